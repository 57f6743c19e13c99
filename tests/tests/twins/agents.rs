//! Naru on the hosts, with the arguments and capabilities of the package's unit.

use std::{path::PathBuf, thread};

use naru_lab::{Agent, AgentOptions, Cgroup, Lab};
use naru_tests::{HIDE_BTF, naru_binary, operator::agents::write_private_file};
use serde_json::{Value, json};

use crate::{
    plan::{FAMILIES, HOSTS, Machine},
    sequence::{EndPoint, OutageCause, State, Step},
    twin::{Balancer, Site},
};

const ENVIRONMENT_FILE: &str = include_str!("../../../crates/naru/debian/naru.env");
const UNIT: &str = include_str!("../../../crates/naru/debian/naru.service");

pub(crate) struct Agents {
    agents: Vec<Agent>,
    end_point: EndPoint,
    outage: Option<(usize, OutageCause)>,
}

impl Agents {
    pub(crate) const fn new(end_point: EndPoint) -> Self {
        Self {
            agents: Vec::new(),
            end_point,
            outage: None,
        }
    }

    pub(crate) fn read_logs(&self) -> String {
        let logs = self
            .agents
            .iter()
            .map(|agent| format!("--- {}\n{}", agent.node_name(), agent.read_log()));
        logs.collect()
    }

    fn start_agent(&self, lab: &Lab, host: usize, cgroup: &Cgroup) -> Agent {
        let key = lab.dir().join(format!("gossip-{host}.key"));
        write_private_file(&key, "no secret, but long enough\n");
        // No test may attach to the machine's own cgroup.
        let package_args = read_setting(ENVIRONMENT_FILE, "NARU_ARGS").map(|arg| match arg {
            "/sys/fs/cgroup" => cgroup.path().to_str().unwrap(),
            _ => arg,
        });
        let capabilities = read_setting(UNIT, "CapabilityBoundingSet")
            .map(|name| name.replace("CAP_", ",+").to_lowercase());
        let mut launcher = cgroup.build_launcher();
        if self.end_point == EndPoint::Table {
            launcher.extend(HIDE_BTF.map(String::from));
        }
        // `CAP_SYS_NICE` stands in for the unit's `LimitNICE=`, which not every machine lets a test set.
        launcher.extend(["setpriv", "--no-new-privs"].map(String::from));
        launcher.push(format!(
            "--bounding-set=-all,+sys_nice{}",
            String::from_iter(capabilities)
        ));
        let options = AgentOptions::new(naru_binary())
            .with_launcher(launcher)
            .args(package_args)
            .arg("--gossip-key")
            .arg(key)
            .arg("--config")
            .arg(config_path(lab, host));
        lab.start_agent(&Machine::Host(host).name(), options)
            .unwrap()
    }
}

impl Balancer for Agents {
    fn follow_step(&mut self, site: &mut Site, step: &Step, state: &State) {
        let (lab, cgroups) = (&site.lab, &site.cgroups);
        if matches!(step, Step::Start | Step::NewAddress | Step::Edit(_)) {
            for host in HOSTS {
                write_private_file(&config_path(lab, host), &render_config(host, state));
            }
        }
        let set_maintenance = |host: usize, switch| {
            self.agents[host]
                .run_cli(&["maintenance", switch])
                .map(drop)
        };
        match (step, self.outage) {
            (Step::Start, _) => {
                let this = &*self;
                self.agents = thread::scope(|scope| {
                    let starts = HOSTS.map(|host| {
                        scope.spawn(move || this.start_agent(lab, host, &cgroups[host]))
                    });
                    starts.map(|start| start.join().unwrap()).into()
                });
            }
            (&Step::Restart(host), _) => self.agents[host].restart_like_systemd().unwrap(),
            (&Step::Outage(host, OutageCause::Stop), _) => self.agents[host].stop().unwrap(),
            (&Step::Outage(host, OutageCause::Kill), _) => self.agents[host].kill().unwrap(),
            (&Step::Outage(host, OutageCause::Maintenance), _) => {
                set_maintenance(host, "on").unwrap();
            }
            (Step::Recover, Some((host, OutageCause::Stop | OutageCause::Kill))) => {
                self.agents[host].restart().unwrap();
            }
            (Step::Recover, Some((host, OutageCause::Maintenance))) => {
                set_maintenance(host, "off").unwrap();
            }
            (Step::Detach, _) => self.agents.iter().for_each(|agent| agent.detach().unwrap()),
            _ => {}
        }
        self.outage = state.outage;
    }
}

/// Returns the words of a setting in a unit or an environment file.
fn read_setting(file: &'static str, name: &str) -> impl Iterator<Item = &'static str> {
    let value = file
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    value.unwrap().trim_matches('"').split_whitespace()
}

fn config_path(lab: &Lab, host: usize) -> PathBuf {
    lab.dir().join(format!("naru-{host}.yaml"))
}

fn render_config(host: usize, state: &State) -> String {
    let backend = state.backend.address();
    let services = state.list_frontends(host).into_iter().flat_map(|frontend| {
        FAMILIES.map(|family| {
            let [frontend, backend] = [frontend, backend].map(|address| family.map_socket_address(address));
let backend = match backend.ip().is_loopback() {
                true => format!("localhost:{}", backend.port()),
                false => backend.to_string(),
            };
            let name = format!("at-{}", frontend.ip().to_string().replace("::", "-").replace([':', '.'], "-"));
            json!({"name": name, "frontends": [frontend, format!("{frontend}/udp")], "backends": [backend]})
        })
    });
    let nodes = HOSTS
        .map(Machine::Host)
        .map(|host| (host.name(), json!(host.address())));
    format!(
        "{:#}\n",
        json!({"nodes": Value::from_iter(nodes), "services": Value::from_iter(services)})
    )
}
