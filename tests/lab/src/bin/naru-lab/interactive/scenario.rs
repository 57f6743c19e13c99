//! A scenario of the generated tests as an interactive lab.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::bail;
use naru_lab::{
    Agent, Error, KubeProxyMode, Lab, Result,
    scenario::{RunningScenario, Scenario, Value, node_name},
};

use super::managed_cluster::ManagedCluster;

/// A running scenario without its clients' traffic.
pub(super) struct ScenarioLab {
    running: RunningScenario,
    powered_off: RefCell<BTreeSet<String>>,
}

impl ScenarioLab {
    pub(super) fn start(scenario: Scenario, naru: &Path) -> Result<Self> {
        Ok(Self {
            running: RunningScenario::start(scenario, naru)?,
            powered_off: RefCell::default(),
        })
    }

    fn find_node(&self, name: &str) -> Result<u8> {
        let mut nodes = 0..self.running.scenario().node_count();
        let found = nodes.find(|node| node_name(*node) == name);
        found.ok_or_else(|| Error::Component {
            subject: name.to_owned(),
            reason: "is not a node".to_owned(),
        })
    }

    fn find_agent(&self, node: &str) -> Result<&Agent> {
        Ok(&self.running.agents()[usize::from(self.find_node(node)?)])
    }
}

impl ManagedCluster for ScenarioLab {
    fn lab(&self) -> &Lab {
        self.running.lab()
    }

    fn agent_pid(&self, node: &str) -> Result<Option<u32>> {
        Ok(self.find_agent(node)?.pid())
    }

    fn cli_environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>> {
        Ok(self.find_agent(node)?.cli_environment())
    }

    fn agent_log_file(&self, node: &str) -> Option<PathBuf> {
        Some(self.find_agent(node).ok()?.log_file().to_owned())
    }

    fn cgroup_procs_file(&self, machine: &str) -> Option<PathBuf> {
        let scenario = self.running.scenario();
        let node = match machine == scenario.client_machine(Value::PodClient) {
            true => scenario.client_node(Value::PodClient),
            false => self.find_node(machine).ok(),
        };
        Some(self.running.cgroup(node?)?.procs_file())
    }

    fn is_powered_off(&self, node: &str) -> bool {
        self.powered_off.borrow().contains(node)
    }

    fn power_off(&self, node: &str) -> Result<()> {
        self.running.power_off(self.find_node(node)?)?;
        self.powered_off.borrow_mut().insert(node.to_owned());
        Ok(())
    }

    fn power_on(&self, node: &str) -> Result<()> {
        self.powered_off.borrow_mut().remove(node);
        self.running.power_on(self.find_node(node)?)
    }

    fn set_kube_proxy(&self, _: KubeProxyMode) -> anyhow::Result<()> {
        bail!("a scenario has no cluster for kube-proxy")
    }

    fn run_event(&self, duration: Duration) -> anyhow::Result<String> {
        let faults = self.running.scenario().plan_faults(duration);
        if faults.is_empty() {
            bail!("this scenario has no event: name one in `lab up scenario`");
        }
        let mut lines = Vec::new();
        for (timed, (period, result)) in faults.iter().zip(self.running.run_faults(&faults)) {
            result?;
            let length = period.end.saturating_sub(period.start);
            lines.push(format!("{}, for {length:.1?}", timed.fault));
        }
        Ok(lines.join("\n"))
    }

    fn format_services(&self) -> Result<String> {
        let scenario = self.running.scenario();
        let clients = scenario
            .clients()
            .map(|client| scenario.client_machine(client));
        Ok(format!(
            "{}\nThe service is at {}, and `lab event` runs the event. The clients are: {}",
            scenario.describe(),
            scenario.frontend(),
            clients.collect::<Vec<_>>().join(", ")
        ))
    }

    fn example_frontend(&self) -> SocketAddr {
        self.running.scenario().frontend()
    }

    fn kubeconfig_and_bin_dir(&self) -> Option<(PathBuf, PathBuf)> {
        None
    }

    fn teardown(self: Box<Self>) -> Result<()> {
        self.running.teardown()
    }
}
