//! Naru on the hosts, with a service on a floating address.

use std::path::Path;

use naru_lab::{Agent, AgentOptions, Lab};
use serde_json::{Value, json};

use super::{
    peers::rank_host,
    site::{Balancer, ServerAddresses},
};
use crate::operator::{
    Intent, Step, VIP,
    agents::{command_agents, write_private_file},
    files::{Config, host_address, host_name},
};

pub(super) struct Agents<'a> {
    agents: Vec<Agent>,
    program: &'a Path,
}

impl<'a> Agents<'a> {
    pub(super) const fn new(program: &'a Path) -> Self {
        Self {
            agents: Vec::new(),
            program,
        }
    }

    pub(super) fn read_logs(&self) -> String {
        let logs = self
            .agents
            .iter()
            .map(|agent| format!("--- {}\n{}", agent.node_name(), agent.read_log()));
        logs.collect()
    }
}

impl Balancer for Agents<'_> {
    fn carry_out(
        &mut self,
        lab: &Lab,
        step: Option<&Step>,
        intent: &Intent,
        servers: &ServerAddresses,
    ) {
        for (host, member) in intent.members.iter().enumerate() {
            let (name, text) = (
                host_name(host),
                render_config(host, &member.config, servers),
            );
            let (file, key) = (
                lab.dir().join(format!("{name}.yaml")),
                lab.dir().join(format!("{name}.key")),
            );
            write_private_file(
                &file,
                &if member.has_typo {
                    text.replace('}', "")
                } else {
                    text
                },
            );
            if host == self.agents.len() {
                write_private_file(&key, "no secret, but long enough\n");
                let options = AgentOptions::new(self.program)
                    .arg("--gossip-key")
                    .arg(key)
                    .arg("--config")
                    .arg(file);
                self.agents.push(lab.start_agent(&name, options).unwrap());
            }
        }
        if let Some(step) = step {
            command_agents(&mut self.agents, step, |server| servers[server]);
        }
    }
}

fn render_config(host: usize, config: &Config, servers: &ServerAddresses) -> String {
    let backends = config
        .weight_by_server
        .iter()
        .map(|(&server, weight)| json!({"address": servers[server], "weight": weight}));
    let service = json!({
        "name": "web",
        "frontends": Value::from_iter(config.list_ports().iter().map(|port| format!(":{port}"))),
        "algorithm": if config.uses_maglev { "least-connections" } else { "round-robin" },
        "health_check": {"check": "http:/", "interval": "1s", "timeout": "1s", "fall": 2, "rise": 2},
        "backends": Value::from_iter(backends),
    });
    let nodes = (0..config.host_count).map(|host| (host_name(host), json!(host_address(host))));
    let floating = json!({"addresses": [VIP], "priority": rank_host(host)});
    format!(
        "{:#}\n",
        json!({"nodes": Value::from_iter(nodes), "floating_addresses": [floating], "services": [service]})
    )
}
