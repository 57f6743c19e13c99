//! A running lab: its namespaces and pods, and their setup and teardown.

pub(crate) mod lan;
mod vxlan;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use crate::agent::{Agent, AgentOptions};
use crate::cgroup::Cgroup;
use crate::client::Client;
use crate::container_limits::ContainerLimits;
use crate::error::{Error, Result};
use crate::host_command::{run_command, system_command};
use crate::interrupt;
use crate::netns::NetNs;
use crate::pod::Pod;
use crate::registry::{self, LabId};
use crate::topology::{Topology, UPLINK, UPLINK_BRIDGE};

/// A running lab of network namespaces. Dropping this value removes the lab;
/// [`teardown`](Self::teardown) does the same and returns any error.
#[derive(Debug)]
pub struct Lab {
    topology: Topology,
    // Fields drop in declaration order, so the pods stop before their namespaces are removed.
    pods: Vec<Pod>,
    namespaces: BTreeMap<String, NetNs>,
    lab_binary: PathBuf,
    id: LabId,
}

impl Lab {
    /// Creates the namespaces and links of `topology`, starts its pods, and waits until all pods
    /// are serving.
    pub fn build(topology: Topology) -> Result<Self> {
        topology.validate()?;
        if !geteuid().is_root() {
            return Err(Error::NotRoot);
        }
        let program = find_lab_binary()?;
        interrupt::install_signal_handler();
        registry::remove_orphaned_labs()?;
        let id = LabId::allocate()?;
        let machines = topology.machines().map(|(name, _)| name);
        let names = machines.chain(topology.pods.iter().map(|pod| &*pod.name));
        let namespace = |name: &str| (name.to_owned(), NetNs::new(id.namespace_name(name)));
        let namespaces = names.chain(["lan"]).map(namespace).collect();
        let mut lab = Self {
            topology,
            pods: Vec::new(),
            namespaces,
            lab_binary: program,
            id,
        };
        lan::create_network(&lab)?;
        for (machine, _) in lab.topology.machines() {
            lab.write_hosts_file(machine, "")?;
        }
        for spec in &lab.topology.pods {
            let namespace = lab.netns(&spec.name).clone();
            lab.pods.push(Pod::new(
                spec.clone(),
                namespace,
                &lab.lab_binary,
                &lab.dir(),
            ));
        }
        // Spawn all pods before waiting, so that they start in parallel.
        lab.pods.iter().try_for_each(Pod::spawn_server)?;
        lab.pods.iter().try_for_each(Pod::wait_until_serving)?;
        Ok(lab)
    }

    /// Returns the topology that this lab was built from.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the lab ID, which is part of the name of every resource that the lab creates.
    pub fn id(&self) -> &str {
        self.id.as_str()
    }

    /// Returns a temporary directory for manifests, logs and packet captures. The directory is
    /// removed with the lab.
    pub fn dir(&self) -> PathBuf {
        self.id.dir()
    }

    /// Provides a program in [`dir`](Self::dir), and returns its path. The path is a link to the
    /// disk, because distributions mount `/run` with `noexec`.
    pub fn write_program(&self, name: &str, text: &str) -> Result<PathBuf> {
        let (file, link) = (self.disks_dir().join(name), self.dir().join(name));
        let write = || {
            fs::create_dir_all(self.disks_dir())?;
            fs::write(&file, text)?;
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
            match link.is_symlink() {
                true => Ok(()),
                false => symlink(&file, &link),
            }
        };
        write().map_err(Error::io(file.display()))?;
        Ok(link)
    }

    /// Returns the network namespace of a node, client or pod. The name `lan` selects the switch.
    ///
    /// # Panics
    /// Panics if the topology has no machine or pod with this name.
    pub fn netns(&self, name: &str) -> &NetNs {
        let found = self.namespaces.get(name);
        found.unwrap_or_else(|| panic!("no {name} in this lab: {:?}", self.namespaces.keys()))
    }

    /// Makes the port of a node's uplink bridge a macvlan device, because a bridge of veths is that of a
    /// pod network.
    pub fn replace_bridged_veth_by_card(&self, node: &str) -> Result<()> {
        let wire = format!("{node}-wire");
        let (switch, node) = (self.netns("lan"), self.netns(node));
        node.run_ip_batch(&format!(
            "link set {UPLINK} down\nlink set {UPLINK} name {wire}\nlink set {wire} netns {}\n",
            switch.name()
        ))?;
        switch.run_ip_batch(&format!(
            "link set {wire} addrgenmode none\nlink set {wire} up\n\
             link add {UPLINK} link {wire} netns {} type macvlan mode passthru\n",
            node.name()
        ))?;
        node.run_ip_batch(&format!("link set {UPLINK} master {UPLINK_BRIDGE} up\n"))
    }

    /// Creates the network namespace of a machine that is not in the topology. Its IPv6 addresses
    /// are usable at once.
    pub fn add_namespace(&mut self, name: &str) -> Result<&NetNs> {
        let namespace = NetNs::new(self.id.namespace_name(name));
        run_command(system_command("ip").args(["netns", "add", namespace.name()]))?;
        namespace.run_ip_batch("link set lo up\n")?;
        namespace.set_sysctls(&[("ipv6/conf/default/accept_dad", "0")])?;
        Ok(self.namespaces.entry(name.to_owned()).or_insert(namespace))
    }

    /// Returns the names of all machines, all pods and the switch.
    pub fn machine_names(&self) -> impl Iterator<Item = &str> {
        self.namespaces.keys().map(String::as_str)
    }

    /// Returns the path of the `naru-lab` binary, which the pods run.
    pub fn lab_binary(&self) -> &Path {
        &self.lab_binary
    }

    /// Returns the network namespaces of all machines, all pods and the switch.
    pub fn namespaces(&self) -> impl Iterator<Item = &NetNs> {
        self.namespaces.values()
    }

    /// Returns an HTTP client in the namespace of the first client machine.
    pub fn client(&self) -> Client {
        Client::new(self.netns(&self.topology.clients[0].name).clone())
    }

    /// Returns the pod with this name.
    ///
    /// # Panics
    /// Panics if the topology has no such pod.
    pub fn pod(&self, name: &str) -> &Pod {
        let pod = self.pods.iter().find(|pod| pod.spec().name == name);
        pod.unwrap_or_else(|| panic!("no pod {name} in this lab"))
    }

    /// Returns all pods, in the order of the topology.
    pub fn pods(&self) -> &[Pod] {
        &self.pods
    }

    /// Writes the `/etc/hosts` of a node: the lines of Debian's installer, and then `lines`.
    pub fn write_hosts_file(&self, node: &str, lines: &str) -> Result<()> {
        let path = self.hosts_path(node);
        let text = format!(
            "127.0.0.1 localhost\n127.0.1.1 {node}.test {node}\n\
             ::1 localhost ip6-localhost ip6-loopback\n{lines}"
        );
        fs::write(&path, text).map_err(Error::io(path.display()))
    }

    /// Returns a command prefix that gives a program the host name and the `/etc/hosts` of a node.
    fn build_host_launcher(&self, node: &str) -> Vec<String> {
        let script = r#"echo "$0" >/proc/sys/kernel/hostname; mount --bind "$1" /etc/hosts; shift; exec "$@""#;
        let unshare = ["unshare", "--uts", "--mount", "--propagation=slave"];
        let hosts = self.hosts_path(node).display().to_string();
        let words = unshare
            .into_iter()
            .chain(["sh", "-ec", script, node, &hosts]);
        words.map(str::to_owned).collect()
    }

    /// Returns the file that is the `/etc/hosts` of a node.
    pub fn hosts_path(&self, node: &str) -> PathBuf {
        self.dir().join(format!("{node}.hosts"))
    }

    /// Starts an agent on a node and waits until it is ready.
    pub fn start_agent(&self, node: &str, options: AgentOptions) -> Result<Agent> {
        self.start_agent_instance(node, node, options)
    }

    /// Starts an agent with `--api-server` beside the node's other agent, and waits until it is ready.
    pub fn start_api_server_agent(&self, node: &str, options: AgentOptions) -> Result<Agent> {
        let name = format!("{node}-api-server");
        self.start_agent_instance(node, &name, options.arg("--api-server"))
    }

    /// Starts an agent on `node`, whose directories are named after `instance`.
    fn start_agent_instance(
        &self,
        node: &str,
        instance: &str,
        options: AgentOptions,
    ) -> Result<Agent> {
        let (namespace, launcher) = (self.netns(node).clone(), self.build_host_launcher(node));
        let (pin_dir, state_dir) = (self.id.pin_dir(instance), self.dir().join(instance));
        Agent::start(node, namespace, launcher, pin_dir, state_dir, options)
    }

    /// Creates a cgroup v2 for the processes of a node.
    pub fn create_cgroup(&self, node: &str) -> Result<Cgroup> {
        Cgroup::create(&self.id.cgroup_name(node))
    }

    /// Creates a cgroup for the container `name`. Returns a command prefix that runs a program
    /// within `limits`.
    pub fn create_launcher(&self, name: &str, limits: &ContainerLimits) -> Result<Vec<String>> {
        limits.create_launcher(&self.id.cgroup_name(&format!("{name}-container")))
    }

    /// Returns a command prefix that runs a program in a cgroup with this memory limit.
    pub fn create_memory_launcher(&self, limit_mib: u64) -> Result<Vec<String>> {
        let name = self.id.cgroup_name(&format!("memory-{limit_mib}"));
        crate::container_limits::create_memory_launcher(&name, limit_mib)
    }

    /// Creates a node's cgroup in every hierarchy, as a kubelet requires.
    pub(crate) fn create_kubelet_cgroup(&self, node: &str) -> Result<Cgroup> {
        Cgroup::create_in_all_hierarchies(&self.id.cgroup_name(node))
    }

    /// Returns the bpffs pin directory for a node's agent.
    pub fn pin_dir(&self, node: &str) -> PathBuf {
        self.id.pin_dir(node)
    }

    /// Returns the directory for the nodes' filesystems and container images. The directory is
    /// removed with the lab.
    pub(crate) fn disks_dir(&self) -> PathBuf {
        self.id.disks_dir()
    }

    /// Stops the pods and removes the lab. Returns an error if a resource could not be removed.
    pub fn teardown(self) -> Result<()> {
        let Self { pods, id, .. } = self;
        drop(pods);
        id.remove_resources()
    }
}

/// Locates the `naru-lab` binary that the pods run: at `NARU_LAB_BIN`, or near the current
/// executable.
fn find_lab_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("NARU_LAB_BIN") {
        return Ok(path.into());
    }
    let current_exe =
        std::env::current_exe().map_err(Error::io("locating the current executable"))?;
    // Test binaries lie below target/PROFILE, and `naru-lab` lies in it.
    let dirs = current_exe.ancestors().skip(1);
    let mut candidates = dirs.map(|dir| dir.join("naru-lab"));
    let missing =
        "not found near this executable: run `cargo build -p naru-lab`, or set NARU_LAB_BIN";
    let found = candidates.find(|path| path.is_file());
    found.ok_or_else(|| Error::new("naru-lab (the pod server)", missing))
}
