//! The two kinds of cluster that the lab daemon manages: agents that read manifest files, and a
//! Kubernetes cluster.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};
use comfy_table::{Table, presets::NOTHING};
use naru_lab::{
    Algorithm, Cluster, ClusterOptions, KubeCluster, KubeOptions, KubeProxyMode, Lab, MachineState,
    Protocol, Result, ServiceSpec, tutorial_services,
};

use super::{KubernetesFiles, LabConfig};

/// The operations that the lab daemon needs from a cluster, with or without Kubernetes.
pub(super) trait ManagedCluster {
    fn lab(&self) -> &Lab;
    /// Returns the PID of a node's agent, or `None` if the agent is not running.
    fn agent_pid(&self, node: &str) -> Result<Option<u32>>;
    /// Returns the environment variables with which a `naru` command finds a node's agent.
    fn cli_environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>>;
    /// Returns the log file of a node's agent, or `None` if Kubernetes stores the log.
    fn agent_log_file(&self, node: &str) -> Option<PathBuf>;
    /// Returns the `cgroup.procs` file of a node's cgroup, or `None` if the node has no cgroup.
    fn cgroup_procs_file(&self, node: &str) -> Option<PathBuf>;
    fn is_powered_off(&self, node: &str) -> bool;
    fn power_off(&self, node: &str) -> Result<()>;
    fn power_on(&self, node: &str) -> Result<()>;
    fn set_kube_proxy(&self, mode: KubeProxyMode) -> anyhow::Result<()>;
    /// Runs the event of a scenario, and returns a line for each of its faults.
    fn run_event(&self, _duration: Duration) -> anyhow::Result<String> {
        bail!("only a lab from `lab up scenario VALUES` has an event")
    }
    /// Formats the Services, with their VIP owners or their pods, for `lab status`.
    fn format_services(&self) -> Result<String>;
    /// Returns the VIP and port of one Service, for use in example commands.
    fn example_frontend(&self) -> SocketAddr;
    /// Returns the kubeconfig path and the directory that holds `kubectl`, or `None` without
    /// Kubernetes.
    fn kubeconfig_and_bin_dir(&self) -> Option<(PathBuf, PathBuf)>;
    fn teardown(self: Box<Self>) -> Result<()>;
}

/// Starts the cluster that `config` describes.
pub(super) fn start_cluster(
    naru: &Path,
    files: &KubernetesFiles,
    config: &LabConfig,
) -> anyhow::Result<Box<dyn ManagedCluster>> {
    if config.kubernetes {
        return Ok(Box::new(start_kubernetes_cluster(naru, files, config)?));
    }
    let options = ClusterOptions::new(naru)
        .with_vip_ownership(config.vip_ownership())
        .with_services(example_services());
    Ok(Box::new(Cluster::start(
        config.topology_with_pods(),
        &options,
    )?))
}

/// Returns the tutorial's TCP and UDP Services, and two more with their own VIPs: one with Maglev
/// and direct server return, and one with the default settings.
fn example_services() -> Vec<ServiceSpec> {
    let [tcp, udp] = tutorial_services();
    let extra_service = |name: &str, last_octet: u8| ServiceSpec {
        name: name.to_owned(),
        address: [192, 168, 56, last_octet].into(),
        ..tcp.clone()
    };
    let maglev = extra_service("nest-maglev", 12)
        .with_algorithm(Algorithm::Maglev)
        .with_annotation("naru.dev/mode", "dsr");
    vec![tcp.clone(), udp, maglev, extra_service("nest-third", 13)]
}

impl ManagedCluster for Cluster {
    fn lab(&self) -> &Lab {
        self.lab()
    }

    fn agent_pid(&self, node: &str) -> Result<Option<u32>> {
        Ok(self.agent(node)?.pid())
    }

    fn cli_environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>> {
        Ok(self.agent(node)?.cli_environment())
    }

    fn agent_log_file(&self, node: &str) -> Option<PathBuf> {
        Some(self.agent(node).ok()?.log_file().to_owned())
    }

    fn cgroup_procs_file(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn is_powered_off(&self, node: &str) -> bool {
        self.machine_state(node) == MachineState::PoweredOff
    }

    fn power_off(&self, node: &str) -> Result<()> {
        self.power_off(node)
    }

    fn power_on(&self, node: &str) -> Result<()> {
        self.power_on(node)
    }

    fn set_kube_proxy(&self, _: KubeProxyMode) -> anyhow::Result<()> {
        bail!("this lab has no cluster for kube-proxy: create one with `lab up nuc --kubernetes`")
    }

    fn format_services(&self) -> Result<String> {
        let mut addresses = borderless_table(&["SERVICE", "ADDRESS", "OWNER"]);
        for service in self.services() {
            let owners = match &self.probe_arp_responders(service.address)?[..] {
                [] => "nobody".to_owned(),
                owners => owners.join(" and "),
            };
            let udp = if service.protocol == Protocol::Udp {
                "/udp"
            } else {
                ""
            };
            let frontend = format!("{}:{}{udp}", service.address, service.port);
            addresses.add_row([&service.name, &frontend, &owners]);
        }
        Ok(addresses.to_string())
    }

    fn example_frontend(&self) -> SocketAddr {
        let first = &self.services()[0];
        (first.address, first.port).into()
    }

    fn kubeconfig_and_bin_dir(&self) -> Option<(PathBuf, PathBuf)> {
        None
    }

    fn teardown(self: Box<Self>) -> Result<()> {
        (*self).teardown()
    }
}

/// The first and last address of the tutorial's address pool.
const POOL: [Ipv4Addr; 2] = [
    Ipv4Addr::new(192, 168, 56, 11),
    Ipv4Addr::new(192, 168, 56, 20),
];

/// The tutorial's Deployment and Service. The placeholder `POOL` is replaced with the pool's first
/// address.
const TUTORIAL_MANIFESTS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: nest-server, namespace: default}
spec:
  replicas: 5
  selector: {matchLabels: {app: nest-server}}
  template:
    metadata: {labels: {app: nest-server}}
    spec: {containers: [{name: nest-server, image: nest-server, ports: [{containerPort: 3000}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: nest-server, namespace: default}
spec:
  type: LoadBalancer
  loadBalancerIP: POOL
  selector: {app: nest-server}
  ports: [{port: 80, targetPort: 3000}]
";

fn start_kubernetes_cluster(
    naru: &Path,
    files: &KubernetesFiles,
    config: &LabConfig,
) -> anyhow::Result<KubeCluster> {
    let binary_dir = files.control_plane.as_ref();
    let binary_dir = binary_dir.context("--kubernetes needs --control-plane")?;
    let image = files.image.as_ref();
    let image = image.context("--kubernetes needs --image")?;
    let options = KubeOptions {
        topology: config.topology_without_pods(),
        pod_network: config.pod_network,
        kube_proxy: config.kube_proxy,
        network_policies: config.network_policies,
        ..KubeOptions::new(naru, image, binary_dir)
    };
    let kube = KubeCluster::start(options)?;
    kube.add_pool(POOL)?;
    let first = config.ip_families.primary_address(POOL[0]).to_string();
    kube.apply_yaml(&TUTORIAL_MANIFESTS.replace("POOL", &first))?;
    kube.install_coredns()?;
    kube.install_metrics_server()?;
    kube.kubectl("rollout status deployment nest-server --timeout=100s")?;
    let link = kubectl_dir(&kube).join("kubectl");
    std::fs::create_dir_all(kubectl_dir(&kube))
        .and_then(|()| symlink(binary_dir.join("kubectl"), &link))
        .with_context(|| link.display().to_string())?;
    Ok(kube)
}

/// Returns the directory that holds the `kubectl` symlink and is added to `PATH` by `lab exec`.
fn kubectl_dir(kube: &KubeCluster) -> PathBuf {
    kube.lab().dir().join("bin")
}

impl ManagedCluster for KubeCluster {
    fn lab(&self) -> &Lab {
        self.lab()
    }

    fn agent_pid(&self, node: &str) -> Result<Option<u32>> {
        Ok(self.agent(node)?.pid())
    }

    fn cli_environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>> {
        Ok(self.agent(node)?.cli_environment())
    }

    fn agent_log_file(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn cgroup_procs_file(&self, node: &str) -> Option<PathBuf> {
        Some(self.node_cgroup(node).ok()?.procs_file())
    }

    fn is_powered_off(&self, node: &str) -> bool {
        self.is_powered_off(node)
    }

    fn power_off(&self, node: &str) -> Result<()> {
        self.power_off(node)
    }

    fn power_on(&self, node: &str) -> Result<()> {
        self.power_on(node)
    }

    fn set_kube_proxy(&self, mode: KubeProxyMode) -> anyhow::Result<()> {
        Ok(self.set_kube_proxy(mode)?)
    }

    fn format_services(&self) -> Result<String> {
        let services = self.kubectl("get services -A")?;
        let pods = self.kubectl("get pods -A -o wide")?;
        Ok(format!("{services}\n{}", pods.trim_end()))
    }

    fn example_frontend(&self) -> SocketAddr {
        let families = self.lab().topology().ip_families;
        (families.primary_address(POOL[0]), 80).into()
    }

    fn kubeconfig_and_bin_dir(&self) -> Option<(PathBuf, PathBuf)> {
        Some((self.control_plane().kubeconfig_path(), kubectl_dir(self)))
    }

    fn teardown(self: Box<Self>) -> Result<()> {
        (*self).teardown()
    }
}

/// Creates a borderless table with the given header.
pub(super) fn borderless_table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(header);
    table
}
