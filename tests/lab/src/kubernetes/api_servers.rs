//! Runs an API server on every node, behind the address that Naru's static pod serves.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::{DeployedAgent, KubeCluster, KubeOptions, WAIT_TIMEOUT, get_for_node};
use crate::{
    error::{Error, Result},
    host_command::{run_command, system_command},
    naru_cli::NaruCli,
    process::Process,
};

/// The parts that a node has in addition if it belongs to the control plane.
#[derive(Debug)]
pub(super) struct ControlPlaneNode {
    address: IpAddr,
    agent: DeployedAgent,
    api_server: Mutex<Option<Process>>,
}

impl ControlPlaneNode {
    /// Kills the API server, and removes the programs of the static pod from the kernel.
    pub(super) fn power_off(&self) -> Result<()> {
        *self.lock_api_server() = None;
        self.agent.detach()
    }

    fn lock_api_server(&self) -> MutexGuard<'_, Option<Process>> {
        self.api_server
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl KubeCluster {
    /// Proceeds in the order of kubeadm: the first node's static pod runs before any API server does,
    /// and that node registers through `vip` before the next one gets its pod and its server.
    pub(super) fn start_api_servers_behind_vip(&mut self, vip: Ipv4Addr) -> Result<()> {
        let nodes = self.lab.topology().nodes.clone();
        let servers = nodes.iter().map(|node| node.address);
        let addresses: Vec<IpAddr> = servers.chain([vip]).map(IpAddr::from).collect();
        let cert_dir = self.control_plane.write_shared_certificates(&addresses)?;
        let manifest = print_static_pod(&self.options, vip, cert_dir)?;
        for node in &nodes {
            let machine = get_for_node(&self.nodes, &node.name)?;
            let cli = NaruCli {
                binary: self.options.naru_binary.clone(),
                namespace: self.lab.netns(&node.name).clone(),
                pin_dir: self.lab.pin_dir(&node.name).join("naru-api-server"),
                state_dir: machine.host_path("/var/lib/naru-api-server"),
                run_dir: machine.host_path("/run/naru-api-server"),
            };
            let parts = ControlPlaneNode {
                address: node.address.into(),
                agent: DeployedAgent::new(cli, machine.cgroup().clone()),
                api_server: Mutex::default(),
            };
            self.control_plane_nodes.insert(node.name.clone(), parts);
        }
        for (name, machine) in &self.nodes {
            machine.add_static_pod("naru-api-server", &manifest)?;
            let agent = self.api_server_agent(name)?;
            let has_started = || agent.run_cli_json(&["status"]).map(drop);
            machine
                .init_process()
                .wait_ready(WAIT_TIMEOUT, has_started)?;
            self.start_api_server_on(name)?;
            self.wait_for_node_ready(machine)?;
        }
        self.control_plane.start_controllers(None)
    }

    /// Returns the agent of the static pod on a node.
    pub fn api_server_agent(&self, node: &str) -> Result<&DeployedAgent> {
        Ok(&get_for_node(&self.control_plane_nodes, node)?.agent)
    }

    /// Returns the log of the static pod on a node. It needs no API server.
    pub fn read_api_server_agent_log(&self, node: &str) -> Result<String> {
        let dir = get_for_node(&self.nodes, node)?.host_path("/var/log/pods");
        let mut pods = fs::read_dir(&dir)
            .map_err(Error::io(dir.display()))?
            .flatten();
        let pod = pods.find(|pod| {
            pod.file_name()
                .to_string_lossy()
                .contains("naru-api-server")
        });
        let pod = pod.ok_or_else(|| Error::new(node, "has no static pod"))?;
        let log = pod.path().join("agent/0.log");
        fs::read_to_string(&log).map_err(Error::io(log.display()))
    }

    /// Starts the API server of a node, and waits until it is ready.
    pub fn start_api_server_on(&self, node: &str) -> Result<()> {
        let parts = get_for_node(&self.control_plane_nodes, node)?;
        let (namespace, log) = (self.lab.netns(node), format!("kube-apiserver-{node}.log"));
        let control_plane = &self.control_plane;
        let server = control_plane.spawn_api_server(namespace, parts.address, &log)?;
        control_plane.wait_for_api_server(&server, parts.address)?;
        *parts.lock_api_server() = Some(server);
        Ok(())
    }

    /// Kills the API server of a node.
    pub fn stop_api_server_on(&self, node: &str) -> Result<()> {
        *get_for_node(&self.control_plane_nodes, node)?.lock_api_server() = None;
        Ok(())
    }
}

/// Returns the output of `naru api-server-manifest kubeadm`, with the node's own cgroup.
pub(super) fn print_static_pod(
    options: &KubeOptions,
    vip: Ipv4Addr,
    cert_dir: &Path,
) -> Result<String> {
    let servers = options.topology.nodes.iter();
    run_command(
        system_command(&options.naru_binary)
            .args(["api-server-manifest", "kubeadm", &format!("--vip={vip}")])
            .args(servers.map(|node| format!("--server={}", node.address)))
            .arg("--cert-dir")
            .arg(cert_dir),
    )
}
