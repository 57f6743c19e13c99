//! A Kubernetes cluster in the lab: a control plane, nodes with containerd and a kubelet, and Naru
//! installed from the manifests in `deploy/`.

mod addons;
mod api_servers;
mod client;
mod deployed;
mod endpoints;
mod kubeadm;
mod networking;
mod node;
mod objects;

use std::{collections::BTreeMap, net::Ipv4Addr, path::PathBuf, sync::Arc, time::Duration};

use self::{api_servers::ControlPlaneNode, node::KubeNode};
pub use self::{
    deployed::DeployedAgent,
    endpoints::PodReadyTimes,
    kubeadm::KubeadmCluster,
    networking::{KubeProxyMode, PodNetwork},
    node::OWN_REGISTRY,
};
use crate::{
    background::BackgroundTask,
    cgroup::Cgroup,
    controlplane::ControlPlane,
    error::{Error, Result},
    images::{ImageSources, ImageStore, PullableNaru},
    lab::Lab,
    naru_cli::NaruCli,
    topology::Topology,
};

/// Timeout for every wait in the cluster. It is long because all components share a few CPU cores.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The Kubernetes namespace in which Naru is installed.
const NAMESPACE: &str = "naru-system";

/// Options for building a Kubernetes cluster in the lab.
#[derive(Clone, Debug)]
pub struct KubeOptions {
    /// The path of the `naru` binary used to run CLI commands on the nodes.
    pub naru_binary: PathBuf,
    /// The tar archive of the Naru container image that the cluster runs.
    pub image_archive: PathBuf,
    /// The images of Naru that the nodes can pull.
    pub pullable_naru: PullableNaru,
    /// The directory that holds the binaries `etcd`, `kube-apiserver`, `kube-controller-manager`,
    /// `kube-scheduler`, `kubelet`, `kubectl`, `coredns`, `metrics-server`, `agnhost`,
    /// `kube-proxy`, `flanneld` and `network-policies`.
    pub binary_dir: PathBuf,
    /// The nodes and clients. The topology should have no pods, because Kubernetes creates them.
    pub topology: Topology,
    /// The pod network (CNI) that the cluster uses.
    pub pod_network: PodNetwork,
    /// The mode of the kube-proxy that starts before Naru is installed.
    /// [`KubeCluster::set_kube_proxy`] changes it later.
    pub kube_proxy: KubeProxyMode,
    /// If true, a NetworkPolicy controller runs on every node.
    pub network_policies: bool,
    /// If true, [`KubeCluster::start`] installs Naru. Otherwise, call [`KubeCluster::install_naru`]
    /// later.
    pub installs_naru: bool,
    /// The number of replicas of the Naru controller.
    pub controller_replicas: usize,
    /// Additional command-line arguments for each agent.
    pub agent_args: Vec<String>,
    /// Additional command-line arguments for each controller.
    pub controller_args: Vec<String>,
    /// If set, every node runs an API server and the static pod of `naru api-server-manifest`, and
    /// all kubeconfigs name this address. etcd and the controllers then run on the first client.
    pub api_server_vip: Option<Ipv4Addr>,
}

/// A running Kubernetes cluster in the lab. Dropping this value removes the cluster.
#[derive(Debug)]
pub struct KubeCluster {
    // Fields drop in declaration order: the nodes stop first, and the lab is removed last.
    nodes: BTreeMap<String, KubeNode>,
    agents: BTreeMap<String, DeployedAgent>,
    /// Empty without [`KubeOptions::api_server_vip`].
    control_plane_nodes: BTreeMap<String, ControlPlaneNode>,
    _registries: Vec<BackgroundTask<()>>,
    control_plane: ControlPlane,
    options: KubeOptions,
    lab: Lab,
}

impl KubeOptions {
    /// Creates options for the three-node tutorial topology, with one Naru controller and no
    /// kube-proxy.
    pub fn new(
        naru: impl Into<PathBuf>,
        image: impl Into<PathBuf>,
        binary_dir: impl Into<PathBuf>,
    ) -> Self {
        Self {
            naru_binary: naru.into(),
            image_archive: image.into(),
            pullable_naru: PullableNaru::Current,
            binary_dir: binary_dir.into(),
            topology: Topology::three_nodes_no_pods(),
            pod_network: PodNetwork::Lab,
            kube_proxy: KubeProxyMode::None,
            network_policies: false,
            installs_naru: true,
            controller_replicas: 1,
            agent_args: Vec::new(),
            controller_args: Vec::new(),
            api_server_vip: None,
        }
    }

    fn create_image_store(&self, lab: &Lab) -> Result<ImageStore> {
        let sources = ImageSources {
            lab_binary: lab.lab_binary().to_owned(),
            kubernetes_binary_dir: self.binary_dir.clone(),
            naru_image_archive: self.image_archive.clone(),
            pullable_naru: self.pullable_naru.clone(),
        };
        ImageStore::new(lab.disks_dir().join("images"), sources)
    }
}

impl KubeCluster {
    /// Starts the control plane and the nodes, installs Naru if configured, and waits until all are
    /// ready.
    pub fn start(options: KubeOptions) -> Result<Self> {
        networking::validate_options(&options)?;
        let lab = Lab::build(options.topology.clone().with_pod_network())?;
        let nodes = lab.topology().nodes.clone();
        let (first, dir) = (lab.netns(&nodes[0].name), lab.dir().join("controlplane"));
        let (binary_dir, families) = (&options.binary_dir, lab.topology().ip_families);
        let control_plane = match options.api_server_vip {
            Some(vip) => {
                let client = &lab.topology().clients[0];
                let namespace = lab.netns(&client.name).clone();
                let addresses = (vip.into(), client.address);
                ControlPlane::start_etcd(binary_dir, namespace, addresses, families, &dir)?
            }
            None => {
                ControlPlane::start(binary_dir, first.clone(), nodes[0].address, families, &dir)?
            }
        };
        let images = Arc::new(options.create_image_store(&lab)?);
        let mut kube = Self {
            nodes: BTreeMap::new(),
            agents: BTreeMap::new(),
            control_plane_nodes: BTreeMap::new(),
            _registries: images.start_registries(&lab),
            control_plane,
            options,
            lab,
        };
        for node in &nodes {
            let (name, config) = (&node.name, kube.control_plane.kubeconfig_path());
            let (binary_dir, network) = (&kube.options.binary_dir, kube.options.pod_network);
            networking::prepare_node(&kube.lab, node, network)?;
            let machine = KubeNode::create(&kube.lab, node, network, binary_dir, &config)?;
            machine.start()?;
            let naru = NaruCli {
                binary: kube.options.naru_binary.clone(),
                namespace: kube.lab.netns(name).clone(),
                pin_dir: kube.lab.pin_dir(name).join("naru"),
                state_dir: machine.host_path("/var/lib/naru"),
                run_dir: machine.host_path("/run/naru"),
            };
            let agent = DeployedAgent::new(naru, machine.cgroup().clone());
            kube.agents.insert(name.clone(), agent);
            kube.nodes.insert(name.clone(), machine);
        }
        if let Some(vip) = kube.options.api_server_vip {
            kube.start_api_servers_behind_vip(vip)?;
        }
        for machine in kube.nodes.values() {
            kube.wait_for_node_ready(machine)?;
        }
        kube.start_networking(|| match kube.options.installs_naru {
            true => kube.install_naru(),
            false => Ok(()),
        })?;
        Ok(kube)
    }

    /// Returns the lab that the cluster runs in.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the options that the cluster was started with.
    pub fn options(&self) -> &KubeOptions {
        &self.options
    }

    /// Returns the cluster's control plane.
    pub fn control_plane(&self) -> &ControlPlane {
        &self.control_plane
    }

    /// Returns the Naru agent of a node, or an error if there is no such node.
    pub fn agent(&self, node: &str) -> Result<&DeployedAgent> {
        get_for_node(&self.agents, node)
    }

    /// Runs `kubectl` with the whitespace-separated arguments in `line`, and returns its stdout.
    pub fn kubectl(&self, line: &str) -> Result<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        self.control_plane.kubectl(&words)
    }

    /// Applies YAML manifests with `kubectl apply -f -`.
    pub fn apply_yaml(&self, yaml: &str) -> Result<String> {
        self.control_plane.apply_yaml(yaml)
    }

    /// Returns a node's cgroup. Processes in this cgroup can connect to cluster IPs.
    pub fn node_cgroup(&self, node: &str) -> Result<&Cgroup> {
        Ok(get_for_node(&self.nodes, node)?.cgroup())
    }

    /// Runs a shell script in a node's network namespace and cgroup, and returns its stdout.
    pub fn run_on_node(&self, node: &str, script: &str) -> Result<String> {
        let shell = self.lab.netns(node).command("sh");
        self.node_cgroup(node)?.run_script(shell, script)
    }

    /// Runs a shell script in all namespaces of a node, where it sees the node's files, and returns its stdout.
    pub fn run_as_node(&self, node: &str, script: &str) -> Result<String> {
        get_for_node(&self.nodes, node)?.run_script(script)
    }

    /// Runs a shell script in a pod with `kubectl exec`, and returns its stdout.
    pub fn exec_in_pod(&self, pod: &str, script: &str) -> Result<String> {
        self.control_plane
            .kubectl(&["exec", pod, "--", "sh", "-ec", script])
    }

    /// Simulates a power failure: unplugs the node's cable, kills all its processes, and removes
    /// its BPF state.
    pub fn power_off(&self, node: &str) -> Result<()> {
        let machine = get_for_node(&self.nodes, node)?;
        self.lab.unplug_cable(node)?;
        machine.kill()?;
        if let Some(control_plane_node) = self.control_plane_nodes.get(node) {
            control_plane_node.power_off()?;
        }
        self.agent(node)?.detach()
    }

    /// Powers a node on, and waits until the node, the pod network and any agent of Naru are ready.
    pub fn power_on(&self, node: &str) -> Result<()> {
        self.boot_node(node)?;
        let daemon_set = format!("-n {NAMESPACE} get daemonset naru-agent --ignore-not-found");
        if !self.kubectl(&daemon_set)?.trim().is_empty() {
            self.agent(node)?.wait_ready(WAIT_TIMEOUT)?;
        }
        self.wait_for_pod_network()
    }

    /// Powers a node on, and waits only for its kubelet. A node whose object was deleted joins anew.
    pub fn boot_node(&self, node: &str) -> Result<()> {
        let machine = get_for_node(&self.nodes, node)?;
        let first = &self.lab.topology().nodes[0].name;
        let mut control_plane = self.control_plane_nodes.keys().chain([first]);
        if control_plane.all(|name| name != node && self.is_powered_off(name)) {
            let reason = format!("needs an API server to become ready; turn {first} on first");
            return Err(machine.init_process().make_error(&reason));
        }
        self.reset_node_networking(node)?;
        self.lab.replug_cable(node)?;
        machine.start()?;
        self.wait_for_node_ready(machine)
    }

    /// Returns whether a node is powered off.
    pub fn is_powered_off(&self, node: &str) -> bool {
        let machine = self.nodes.get(node);
        machine.is_some_and(|machine| !machine.init_process().is_running())
    }

    /// Stops the cluster and removes the lab. Returns an error if a resource could not be removed.
    pub fn teardown(self) -> Result<()> {
        let Self {
            nodes,
            control_plane_nodes,
            control_plane,
            lab,
            ..
        } = self;
        drop((nodes, control_plane_nodes, control_plane));
        lab.teardown()
    }

    /// Waits until a node's `Ready` condition is true.
    fn wait_for_node_ready(&self, machine: &KubeNode) -> Result<()> {
        let get_node = format!("get --raw=/api/v1/nodes/{}", machine.name());
        machine.init_process().wait_ready(WAIT_TIMEOUT, || {
            let node: serde_json::Value =
                serde_json::from_str(&self.kubectl(&get_node)?).unwrap_or_default();
            let mut conditions = node["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            match conditions
                .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
            {
                true => Ok(()),
                false => Err(Error::new(machine.name(), "is not ready")),
            }
        })
    }
}

/// Looks up a node's entry in a per-node map, and returns an error for an unknown node.
fn get_for_node<'a, T>(by_node: &'a BTreeMap<String, T>, node: &str) -> Result<&'a T> {
    by_node
        .get(node)
        .ok_or_else(|| Error::new(node, "is not a node of the cluster"))
}
