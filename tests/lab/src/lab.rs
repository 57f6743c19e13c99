//! A running lab: what is in it, and its end.

pub(crate) mod lan;
mod vxlan;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use crate::agent::{Agent, AgentOptions};
use crate::cgroup::Cgroup;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::interrupt;
use crate::netns::NetNs;
use crate::pod::Pod;
use crate::registry::{self, LabId};
use crate::topology::Topology;

/// A running lab. Dropping it removes it; [`teardown`](Self::teardown) also says whether
/// that went well.
#[derive(Debug)]
pub struct Lab {
    topology: Topology,
    // Pods end before the namespaces that they are in go.
    pods: Vec<Pod>,
    namespaces: BTreeMap<String, NetNs>,
    program: PathBuf,
    id: LabId,
}

impl Lab {
    /// Builds the LAN and starts its pods; returns when all of them serve.
    pub fn build(topology: Topology) -> Result<Self> {
        topology.check()?;
        if !geteuid().is_root() {
            return Err(Error::NotRoot);
        }
        let program = own_program()?;
        interrupt::watch();
        registry::sweep()?;
        let id = LabId::claim()?;
        let machines = topology.machines().map(|(name, _)| name);
        let names = machines.chain(topology.pods.iter().map(|pod| &*pod.name));
        let namespace = |name: &str| (name.to_owned(), NetNs::new(id.namespace(name)));
        let namespaces = names.chain(["lan"]).map(namespace).collect();
        let mut lab = Self {
            topology,
            pods: Vec::new(),
            namespaces,
            program,
            id,
        };
        lan::make(&lab)?;
        for spec in &lab.topology.pods {
            let namespace = lab.node(&spec.name).clone();
            lab.pods
                .push(Pod::new(spec.clone(), namespace, &lab.program, &lab.dir()));
        }
        // All at once, then wait for each.
        lab.pods.iter().try_for_each(Pod::launch)?;
        lab.pods.iter().try_for_each(Pod::wait_serving)?;
        Ok(lab)
    }

    /// What this lab was built from.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// The lab's id, which is in all its names.
    pub fn id(&self) -> &str {
        self.id.text()
    }

    /// A directory of the lab's own, removed with it: for manifests, logs, captures.
    pub fn dir(&self) -> PathBuf {
        self.id.dir()
    }

    /// The namespace of a node, a client or a pod, or of the switch (`lan`).
    ///
    /// # Panics
    /// Where the topology has nothing of that name.
    pub fn node(&self, name: &str) -> &NetNs {
        let found = self.namespaces.get(name);
        found.unwrap_or_else(|| panic!("no {name} in this lab: {:?}", self.namespaces.keys()))
    }

    /// The `naru-lab` that pods run.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// All namespaces.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &NetNs> {
        self.namespaces.values()
    }

    /// Requests from the (first) client of the LAN.
    pub fn client(&self) -> Client {
        Client::new(self.node(&self.topology.clients[0].name).clone())
    }

    /// A pod, by its name.
    ///
    /// # Panics
    /// Where the topology has no such pod.
    pub fn pod(&self, name: &str) -> &Pod {
        let pod = self.pods.iter().find(|pod| pod.spec().name == name);
        pod.unwrap_or_else(|| panic!("no pod {name} in this lab"))
    }

    /// All pods.
    pub fn pods(&self) -> &[Pod] {
        &self.pods
    }

    /// Starts the agent on a node; returns when it says that it is ready.
    pub fn agent(&self, node: &str, options: AgentOptions) -> Result<Agent> {
        let (pins, state) = (self.id.pins(node), self.dir().join(node));
        Agent::start(node, self.node(node).clone(), pins, state, options)
    }

    /// Makes a cgroup for the processes of a node.
    pub fn cgroup(&self, node: &str) -> Result<Cgroup> {
        Cgroup::make(&self.id.cgroup(node))
    }

    /// The same for a kubelet, which needs it in each hierarchy.
    pub(crate) fn kubelet_cgroup(&self, node: &str) -> Result<Cgroup> {
        Cgroup::make_everywhere(&self.id.cgroup(node))
    }

    /// Where pins of a node's agent are.
    pub(crate) fn pins(&self, node: &str) -> PathBuf {
        self.id.pins(node)
    }

    /// Where the disks of nodes are, which go with the lab.
    pub(crate) fn disks(&self) -> PathBuf {
        self.id.disks()
    }

    /// Removes the lab, and says so where something could not be removed.
    pub fn teardown(self) -> Result<()> {
        let Self { pods, id, .. } = self;
        drop(pods);
        id.remove()
    }
}

/// The `naru-lab` to run pods with.
fn own_program() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("NARU_LAB_BIN") {
        return Ok(path.into());
    }
    let running = std::env::current_exe().map_err(Error::io("the running program"))?;
    // Tests are in target/PROFILE/deps, the program itself in target/PROFILE.
    let dirs = running.ancestors().skip(1).take(2);
    let mut candidates = dirs.map(|dir| dir.join("naru-lab"));
    let missing =
        "is not beside this program: `cargo build -p naru-lab`, or name it in NARU_LAB_BIN";
    let found = candidates.find(|path| path.is_file());
    found.ok_or_else(|| Error::new("naru-lab, which serves as the pods,", missing))
}
