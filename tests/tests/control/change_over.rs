//! Runs the steps and the files of `docs/keepalived.md` on two hosts with the real programs.

use std::{fs, os::unix::fs::PermissionsExt, thread::sleep, time::Duration};

use libtest_mimic::Failed;
use naru_lab::{Agent, AgentOptions, ClientSpec, Lab, Process, Topology, retry_until_ok};
use naru_tests::{
    naru_binary,
    operator::control::peers::{Haproxy, Keepalived},
    start_page::{find_code_block, find_inline_code},
};

const PAGE: &str = include_str!("../../../docs/keepalived.md");
const HOSTS: [&str; 2] = ["nuc01", "nuc02"];
const VIP: &str = "192.168.56.11";
/// A port on which each host answers with its name, as a stand-in for SSH.
const OTHER_PORT: u16 = 2222;

struct Pair {
    agents: Vec<Agent>,
    haproxies: [Haproxy; 2],
    _servers: Vec<Process>,
    lab: Lab,
}

impl Pair {
    /// Starts the old set-up with `extra_line` in HAProxy's file, and changes over to the file that has `words`.
    fn change_over(extra_line: &str, words: &str) -> Result<Self, Failed> {
        let mut topology = Topology::with_node_count(2);
        topology.clients.push(ClientSpec {
            name: "web".to_owned(),
            address: [192, 168, 56, 21].into(),
        });
        let lab = Lab::build(topology)?;
        let servers = [
            ("web", 8080),
            (HOSTS[0], OTHER_PORT),
            (HOSTS[1], OTHER_PORT),
        ]
        .map(|(name, port)| {
            let args = [
                "pod",
                "--name",
                name,
                "--listen",
                &format!("0.0.0.0:{port}"),
            ];
            let log = lab.dir().join(format!("{name}-server.log"));
            lab.netns(name)
                .spawn_process(&lab.lab_binary().to_string_lossy(), &args, &log)
                .unwrap()
        });
        let mut pair = Self {
            agents: Vec::new(),
            haproxies: Default::default(),
            _servers: servers.into(),
            lab,
        };
        for (host, haproxy) in pair.haproxies.iter_mut().enumerate() {
            pair.lab
                .netns(HOSTS[host])
                .set_sysctls(&[("ipv4/ip_nonlocal_bind", "1")])?;
            haproxy.load_section(
                &pair.lab,
                host,
                &format!("bind {VIP}:80\n{extra_line}\nserver web 192.168.56.21:8080"),
            );
        }
        let [master, backup] = [0, 1].map(|host| Keepalived::start(&pair.lab, host));
        pair.wait_for_owner(HOSTS[0])?;

        let (file, key) = (
            pair.lab.dir().join("naru.yaml"),
            pair.lab.dir().join("gossip.key"),
        );
        fs::write(&file, find_code_block(PAGE, words))?;
        fs::write(&key, "no secret, but long enough\n")?;
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
        drop(backup);
        let options = AgentOptions::new(naru_binary())
            .arg("--config")
            .arg(file)
            .arg("--gossip-key")
            .arg(key);
        for host in HOSTS {
            pair.agents
                .push(pair.lab.start_agent(host, options.clone())?);
        }
        sleep(Duration::from_secs(5));
        pair.expect_answer(80, "web")?;
        drop(master);
        pair.wait_for_owner(HOSTS[0])?;
        pair.expect_answer(80, "web")?;
        pair.lab
            .netns(HOSTS[0])
            .run_shell(&format!("ping -c1 -W2 {VIP}"))?;
        Ok(pair)
    }

    fn expect_answer(&self, port: u16, name: &str) -> naru_lab::Result<String> {
        self.lab.netns("client").run_shell(&format!(
            "curl -sS --max-time 3 http://{VIP}:{port}/ | grep {name}"
        ))
    }

    fn wait_for_owner(&self, name: &str) -> naru_lab::Result<String> {
        retry_until_ok(Duration::from_secs(20), || {
            self.expect_answer(OTHER_PORT, name)
        })
    }
}

pub(crate) fn replace_both_programs() -> Result<(), Failed> {
    let mut pair = Pair::change_over("", "services:")?;
    pair.haproxies = Default::default();
    pair.expect_answer(80, "web")?;
    pair.agents[0].detach()?;
    pair.wait_for_owner(HOSTS[1])?;
    pair.expect_answer(80, "web")?;
    Ok(())
}

pub(crate) fn keep_haproxy() -> Result<(), Failed> {
    let mut pair = Pair::change_over(
        find_inline_code(PAGE, "bind 127.0.0.1"),
        "keep_if_all_hosts_fail",
    )?;
    pair.haproxies[0] = Haproxy::default();
    pair.wait_for_owner(HOSTS[1])?;
    pair.expect_answer(80, "web")?;
    // As with `weight`, the address keeps an owner when the check fails on both.
    pair.haproxies[1] = Haproxy::default();
    sleep(Duration::from_secs(8));
    pair.expect_answer(OTHER_PORT, HOSTS[1])?;
    Ok(())
}
