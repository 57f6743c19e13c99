//! What runs on a node: containerd and a kubelet, with files, mounts and processes of their own.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use ipnet::IpNet;
use serde_json::json;

use super::networking::PodNetwork;
use crate::{
    cgroup::Cgroup,
    cluster::write_private,
    error::{Error, Result},
    images,
    ip_families::{IpFamilies, listed},
    lab::Lab,
    netns::NetNs,
    process::Process,
    topology::{Node, PodRoutes},
};

/// What the first process does.
const SCRIPT: &str = include_str!("machine.sh");
/// The CNI plugin of the Calico imitation.
const CALICO_PLUGIN: &str = include_str!("calico-cni.sh");
/// The machine's CNI plugins that nodes use, and the directory in which Debian installs them.
const PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];
const PLUGIN_DIR: &str = "/usr/lib/cni";
/// Where a pod of the node finds the node's cgroup.
pub(super) const CGROUP: &str = "/run/cgroup";
/// What is left of the LAN's 1,500 bytes in a tunnel.
const TUNNELLED: u32 = 1450;

/// A node. It keeps its disk while it has no power.
#[derive(Debug)]
pub(super) struct Machine {
    node: Node,
    families: IpFamilies,
    namespace: NetNs,
    cgroup: Cgroup,
    disk: PathBuf,
    /// Where the lab's own files are, which the node sees as well.
    files: PathBuf,
    pins: PathBuf,
    kubelet: PathBuf,
    process: Process,
}

impl Machine {
    /// Makes one that has no power yet. `programs` has the kubelet.
    pub(super) fn make(
        lab: &Lab,
        node: &Node,
        network: PodNetwork,
        programs: &Path,
        config: &Path,
    ) -> Result<Self> {
        let disk = lab.disks().join(&node.name);
        let machine = Self {
            namespace: lab.node(&node.name).clone(),
            cgroup: lab.kubelet_cgroup(&node.name)?,
            files: lab.dir(),
            pins: lab.pins(&node.name),
            kubelet: programs.join("kubelet"),
            process: Process::new(
                format!("kubelet on {}", node.name),
                lab.dir().join(format!("{}.log", node.name)),
            ),
            node: node.clone(),
            families: lab.topology().ip_families,
            disk,
        };
        let mtu = match (network, lab.topology().pod_routes) {
            (PodNetwork::Lab, PodRoutes::Lan | PodRoutes::Router) => 1500,
            _ => TUNNELLED,
        };
        machine.write("var/lib/containerd.toml", &containerd())?;
        machine.install_cni_plugins()?;
        let conflist = machine.cni_config(network, mtu);
        machine.write("var/lib/cni/conf/10-pods.conflist", &conflist)?;
        machine.write("var/lib/kubelet/config.json", &machine.config())?;
        let config = fs::read_to_string(config).map_err(Error::io(config.display()))?;
        write_private(&machine.file("var/lib/kubelet/kubeconfig"), &config)?;
        machine.write("var/log/containerd.log", "")?;
        let registry = format!("http://{}:{}", images::ADDRESS.0, images::ADDRESS.1);
        let hosts = format!("server = \"{registry}\"\n[host.\"{registry}\"]\n");
        machine.write("var/lib/registries/_default/hosts.toml", &hosts)?;
        let tmp = machine.disk.join("var/tmp");
        fs::create_dir_all(&tmp).map_err(Error::io(tmp.display()))?;
        let run = machine.disk.join("var/run");
        symlink("/run", &run).map_err(Error::io(run.display()))?;
        Ok(machine)
    }

    /// Switches it on.
    pub(super) fn start(&self) -> Result<()> {
        let run = self.disk.join("run");
        match fs::remove_dir_all(&run) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(Error::io(run.display())(error));
            }
            _ => {}
        }
        fs::create_dir_all(&self.pins).map_err(Error::io(self.pins.display()))?;
        let mut command = self.namespace.command("unshare");
        // All processes of the node end with its first one.
        command
            .args(["--mount", "--propagation", "private", "--pid", "--fork"])
            .args(["--kill-child", "--mount-proc", "sh", "-ec", SCRIPT, "sh"])
            .args([&self.disk, &self.files, &self.pins])
            .args([self.cgroup.path(), &self.kubelet])
            .args(["--config=/var/lib/kubelet/config.json"])
            .args(["--kubeconfig=/var/lib/kubelet/kubeconfig"])
            .arg(format!("--hostname-override={}", self.node.name))
            .arg(format!(
                "--node-ip={}",
                listed(&self.families.addresses(self.node.address))
            ));
        self.process.launch(&mut command)
    }

    /// Takes its power away.
    pub(super) fn kill(&self) -> Result<()> {
        self.process.kill()?;
        self.cgroup.clear()
    }

    pub(super) fn name(&self) -> &str {
        &self.node.name
    }

    pub(super) fn process(&self) -> &Process {
        &self.process
    }

    pub(super) fn cgroup(&self) -> &Cgroup {
        &self.cgroup
    }

    /// Where a file of the node is, by its path there.
    pub(super) fn file(&self, path: &str) -> PathBuf {
        self.disk.join(path.trim_start_matches('/'))
    }

    /// The kubelet's configuration: for a small machine of which it has a part, and quicker to notice
    /// things than by default.
    fn config(&self) -> String {
        let cgroup = self.cgroup.path().file_name().unwrap_or_default();
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": { "anonymous": { "enabled": true }, "webhook": { "enabled": false } },
            "authorization": { "mode": "AlwaysAllow" },
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": format!("/{}", cgroup.to_string_lossy()),
            "clusterDNS": [self.families.primary(super::addons::DNS_ADDRESS)],
            "clusterDomain": "cluster.local",
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "enforceNodeAllocatable": [],
            "evictionHard": { "memory.available": "100Mi" },
            "failCgroupV1": false,
            "imageGCHighThresholdPercent": 100,
            "nodeLeaseDurationSeconds": 8,
            "registryPullQPS": 0,
            "resolvConf": "",
            "serializeImagePulls": false,
            "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        });
        config.to_string()
    }

    fn install_cni_plugins(&self) -> Result<()> {
        let script = "var/lib/cni/bin/calico-imitation";
        self.write(script, CALICO_PLUGIN)?;
        let script = self.file(script);
        let executable = fs::Permissions::from_mode(0o755);
        fs::set_permissions(&script, executable).map_err(Error::io(script.display()))?;
        PLUGINS.iter().try_for_each(|name| {
            let link = script.with_file_name(name);
            symlink(Path::new(PLUGIN_DIR).join(name), &link).map_err(Error::io(link.display()))
        })
    }

    /// Returns the CNI configuration of the node's pods. The bridge exists already.
    fn cni_config(&self, network: PodNetwork, mtu: u32) -> String {
        let nets = self.families.nets(self.node.pod_net);
        let ranges = nets.iter().map(|it| json!([{ "subnet": it.to_string() }]));
        let routes = nets.iter().map(|it| match it {
            IpNet::V4(_) => json!({ "dst": "0.0.0.0/0" }),
            IpNet::V6(_) => json!({ "dst": "::/0" }),
        });
        let (ranges, routes): (Vec<_>, Vec<_>) = (ranges.collect(), routes.collect());
        let ipam = json!({ "type": "host-local", "ranges": ranges, "routes": routes });
        let main_plugin = match network {
            PodNetwork::Lab | PodNetwork::Flannel => json!({
                "type": "bridge",
                "bridge": "cni0",
                "isGateway": true,
                "hairpinMode": true,
                "mtu": mtu,
                "ipam": ipam,
            }),
            PodNetwork::CalicoImitation => {
                json!({ "type": "calico-imitation", "mtu": mtu, "ipam": ipam })
            }
        };
        let config = json!({
            "cniVersion": "0.4.0",
            "name": "pods",
            "plugins": [main_plugin, {
                "type": "portmap",
                "capabilities": { "portMappings": true },
            }],
        });
        config.to_string()
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.file(path);
        let failed = || Error::io(path.display());
        let dir = path.parent().unwrap_or(&path);
        fs::create_dir_all(dir).map_err(failed())?;
        fs::write(&path, text).map_err(failed())
    }
}

/// containerd's configuration: it pulls from the node's registry, whatever an image's name says.
fn containerd() -> String {
    "version = 2
[plugins.\"io.containerd.grpc.v1.cri\"]
  sandbox_image = \"registry.k8s.io/pause:3.10\"
  # The lab's processes may have less than what runc would write.
  restrict_oom_score_adj = true
  [plugins.\"io.containerd.grpc.v1.cri\".registry]
    config_path = \"/var/lib/registries\"
  [plugins.\"io.containerd.grpc.v1.cri\".cni]
    bin_dir = \"/var/lib/cni/bin\"
    conf_dir = \"/var/lib/cni/conf\"
"
    .to_owned()
}
