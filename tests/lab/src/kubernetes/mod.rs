//! A Kubernetes cluster of the lab: a control plane, nodes with containerd and a kubelet, and Naru as
//! users deploy it.

mod addons;
mod client;
mod deployed;
mod endpoints;
mod networking;
mod node;
mod objects;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use self::node::Machine;
pub use self::{
    deployed::Deployed,
    endpoints::ReadySince,
    networking::{KubeProxy, PodNetwork},
};
use crate::{
    background::Background,
    cgroup::Cgroup,
    controlplane::ControlPlane,
    error::{Error, Result},
    images::{Images, Programs},
    lab::Lab,
    naru_cli::Naru,
    topology::Topology,
};

/// How long anything may take that is waited for: all of it runs on a few cores.
const PATIENCE: Duration = Duration::from_secs(120);
/// Where Naru's objects are.
const NAMESPACE: &str = "naru-system";

/// How to build a cluster.
#[derive(Clone, Debug)]
pub struct KubeOptions {
    /// The command `naru` for the machines.
    pub naru: PathBuf,
    /// The archive of the image that the cluster runs.
    pub image: PathBuf,
    /// The directory with `etcd`, `kube-apiserver`, `kube-controller-manager`, `kube-scheduler`,
    /// `kubelet`, `kubectl`, `coredns`, `metrics-server`, `agnhost`, `kube-proxy`, `flanneld` and
    /// `network-policies`.
    pub control_plane: PathBuf,
    /// The machines; without pods.
    pub topology: Topology,
    /// The software that connects the pods.
    pub pod_network: PodNetwork,
    /// The kube-proxy that runs before Naru is installed. [`Kube::set_kube_proxy`] changes it later.
    pub kube_proxy: KubeProxy,
    /// Whether NetworkPolicies are enforced.
    pub network_policies: bool,
    /// Whether [`Kube::start`] installs Naru. If not, [`Kube::deploy`] does it later.
    pub installs_naru: bool,
    /// So many controllers.
    pub controllers: usize,
    /// Further arguments of each agent.
    pub args: Vec<String>,
    /// Further arguments of each controller.
    pub controller_args: Vec<String>,
}

/// A cluster. Dropping it removes it.
#[derive(Debug)]
pub struct Kube {
    // What ends first stands first.
    machines: BTreeMap<String, Machine>,
    agents: BTreeMap<String, Deployed>,
    _registries: Vec<Background<()>>,
    plane: ControlPlane,
    options: KubeOptions,
    lab: Lab,
}

impl KubeOptions {
    /// The class room, with one controller.
    pub fn new(
        naru: impl Into<PathBuf>,
        image: impl Into<PathBuf>,
        control_plane: impl Into<PathBuf>,
    ) -> Self {
        Self {
            naru: naru.into(),
            image: image.into(),
            control_plane: control_plane.into(),
            topology: Topology::nuc_without_pods(),
            pod_network: PodNetwork::Lab,
            kube_proxy: KubeProxy::None,
            network_policies: false,
            installs_naru: true,
            controllers: 1,
            args: Vec::new(),
            controller_args: Vec::new(),
        }
    }
}

impl Kube {
    /// Starts all of it; returns when the nodes and the agents are ready.
    pub fn start(options: KubeOptions) -> Result<Self> {
        networking::check_options(&options)?;
        let lab = Lab::build(options.topology.clone())?;
        let nodes = lab.topology().nodes.clone();
        let (first, dir) = (lab.node(&nodes[0].name), lab.dir().join("controlplane"));
        let (programs, families) = (&options.control_plane, lab.topology().ip_families);
        let plane = ControlPlane::start(programs, first.clone(), nodes[0].address, families, &dir)?;
        let images = Programs {
            lab: lab.program().to_owned(),
            cluster: programs.clone(),
            naru: options.image.clone(),
        };
        let images = Arc::new(Images::new(lab.disks().join("images"), images)?);
        let registries = nodes.iter().map(|it| images.serve(lab.node(&it.name)));
        let mut kube = Self {
            machines: BTreeMap::new(),
            agents: BTreeMap::new(),
            _registries: registries.collect(),
            plane,
            options,
            lab,
        };
        for node in &nodes {
            let (name, config) = (&node.name, kube.plane.kubeconfig());
            let (programs, network) = (&kube.options.control_plane, kube.options.pod_network);
            networking::prepare_node(&kube.lab, node, network)?;
            let machine = Machine::make(&kube.lab, node, network, programs, &config)?;
            machine.start()?;
            let naru = Naru {
                program: kube.options.naru.clone(),
                namespace: kube.lab.node(name).clone(),
                pins: kube.lab.pins(name).join("naru"),
                state: machine.file("/var/lib/naru"),
                run: machine.file("/run/naru"),
            };
            let agent = Deployed::new(naru, machine.cgroup().clone());
            kube.agents.insert(name.clone(), agent);
            kube.machines.insert(name.clone(), machine);
        }
        for machine in kube.machines.values() {
            kube.wait_node(machine)?;
        }
        kube.start_neighbours(|| match kube.options.installs_naru {
            true => kube.deploy(),
            false => Ok(()),
        })?;
        Ok(kube)
    }

    /// The LAN.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the options that the cluster was started with.
    pub fn options(&self) -> &KubeOptions {
        &self.options
    }

    /// The control plane.
    pub fn plane(&self) -> &ControlPlane {
        &self.plane
    }

    /// The agent of a node.
    pub fn agent(&self, node: &str) -> Result<&Deployed> {
        known(&self.agents, node)
    }

    /// `kubectl` with these words, as somebody would type them.
    pub fn kubectl(&self, line: &str) -> Result<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        self.plane.kubectl(&words)
    }

    /// `kubectl apply -f -` of these objects.
    pub fn apply(&self, yaml: &str) -> Result<String> {
        self.plane.apply(yaml)
    }

    /// The cgroup of a node, whose processes reach cluster IPs.
    pub fn cgroup(&self, node: &str) -> Result<&Cgroup> {
        Ok(known(&self.machines, node)?.cgroup())
    }

    /// Runs a shell's lines on a node; gives what they print.
    pub fn shell(&self, node: &str, lines: &str) -> Result<String> {
        let shell = self.lab.node(node).command("sh");
        self.cgroup(node)?.run(shell, lines)
    }

    /// The same in a pod.
    pub fn exec(&self, pod: &str, lines: &str) -> Result<String> {
        self.plane.kubectl(&["exec", pod, "--", "sh", "-ec", lines])
    }

    /// Takes a node's power away: its cable, and all that runs on it.
    pub fn off(&self, node: &str) -> Result<()> {
        let machine = known(&self.machines, node)?;
        self.lab.cut(node)?;
        machine.kill()?;
        self.agent(node)?.detach()
    }

    /// Gives it back.
    pub fn on(&self, node: &str) -> Result<()> {
        let machine = known(&self.machines, node)?;
        self.reset_neighbours(node)?;
        self.lab.heal(node)?;
        machine.start()?;
        self.wait_node(machine)?;
        self.agent(node)?.wait_ready(PATIENCE)?;
        self.wait_for_pod_network()
    }

    /// Whether a node has no power.
    pub fn is_off(&self, node: &str) -> bool {
        let machine = self.machines.get(node);
        machine.is_some_and(|it| !it.process().is_running())
    }

    /// Removes it, and says so where something could not be removed.
    pub fn teardown(self) -> Result<()> {
        let Self {
            machines,
            plane,
            lab,
            ..
        } = self;
        drop((machines, plane));
        lab.teardown()
    }

    /// Waits until a node is ready to run pods.
    fn wait_node(&self, machine: &Machine) -> Result<()> {
        let of = format!("get --raw=/api/v1/nodes/{}", machine.name());
        machine.process().wait_ready(PATIENCE, || {
            let node: serde_json::Value =
                serde_json::from_str(&self.kubectl(&of)?).unwrap_or_default();
            let mut conditions = node["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten();
            match conditions.any(|it| it["type"] == "Ready" && it["status"] == "True") {
                true => Ok(()),
                false => Err(Error::new(machine.name(), "is not ready")),
            }
        })
    }
}

/// What a node has.
fn known<'a, T>(all: &'a BTreeMap<String, T>, node: &str) -> Result<&'a T> {
    all.get(node).ok_or_else(|| Error::new(node, "is no node"))
}
