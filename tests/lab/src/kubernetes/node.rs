//! Runs a Kubernetes node: containerd and a kubelet in their own mount and PID namespaces.

use std::{
    ffi::OsString,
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
    cluster::write_private_file,
    error::{Error, Result},
    host_command::system_command,
    images,
    ip_families::{IpFamilies, join_with_commas},
    lab::Lab,
    netns::NetNs,
    process::Process,
    topology::{Node, PodRoutes},
};

/// The shell script that runs as PID 1 of the node.
const INIT_SCRIPT: &str = include_str!("machine.sh");
/// The wrapper of runc that keeps each agent in the cgroup of its node.
const RUNC_WRAPPER: &str = include_str!("runc.sh");
/// The CNI plugin of the Calico imitation.
const CALICO_PLUGIN: &str = include_str!("calico-cni.sh");
/// The host's CNI plugins that the nodes use, and the directory in which Debian installs them.
const PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];
const PLUGIN_DIR: &str = "/usr/lib/cni";
/// The address at which a test may run a registry on a node. The lab serves all other image names.
pub const OWN_REGISTRY: &str = "127.0.0.1:5001";
/// The directory from which the kubelet reads static pods.
const STATIC_POD_DIR: &str = "/var/lib/kubelet/manifests";
/// The pod MTU with VXLAN: the LAN's 1,500 bytes minus 50 bytes of encapsulation.
const VXLAN_MTU: u32 = 1450;

/// A Kubernetes node that runs containerd and a kubelet. Its files persist while it is powered off.
#[derive(Debug)]
pub(super) struct KubeNode {
    spec: Node,
    families: IpFamilies,
    namespace: NetNs,
    cgroup: Cgroup,
    disk_dir: PathBuf,
    /// The lab's directory on the host, which is also visible inside the node.
    lab_dir: PathBuf,
    pin_dir: PathBuf,
    /// The program and first arguments that run the kubelet.
    kubelet_command: Vec<OsString>,
    init_process: Process,
}

impl KubeNode {
    /// Creates a node whose kubelet registers with `kubeconfig`, without starting it. `binary_dir`
    /// holds the kubelet binary.
    pub(super) fn create(
        lab: &Lab,
        node: &Node,
        network: PodNetwork,
        binary_dir: &Path,
        kubeconfig: &Path,
    ) -> Result<Self> {
        let command = vec![
            binary_dir.join("kubelet").into(),
            "--config=/var/lib/kubelet/config.json".into(),
            "--kubeconfig=/var/lib/kubelet/kubeconfig".into(),
        ];
        let machine = Self::create_unconfigured(lab, node, network, command)?;
        machine.write_file("var/lib/kubelet/config.json", &machine.kubelet_config())?;
        let config = fs::read_to_string(kubeconfig).map_err(Error::io(kubeconfig.display()))?;
        write_private_file(&machine.host_path("var/lib/kubelet/kubeconfig"), &config)?;
        let dir = machine.host_path(STATIC_POD_DIR);
        fs::create_dir_all(&dir).map_err(Error::io(dir.display()))?;
        Ok(machine)
    }

    /// Creates a node's cgroup and the files of its container runtime. The node will run
    /// `kubelet_command` again whenever that exits.
    pub(super) fn create_unconfigured(
        lab: &Lab,
        node: &Node,
        network: PodNetwork,
        kubelet_command: Vec<OsString>,
    ) -> Result<Self> {
        let disk_dir = lab.disks_dir().join(&node.name);
        let machine = Self {
            namespace: lab.netns(&node.name).clone(),
            cgroup: lab.create_kubelet_cgroup(&node.name)?,
            lab_dir: lab.dir(),
            pin_dir: lab.pin_dir(&node.name),
            kubelet_command,
            init_process: Process::new(
                format!("kubelet on {}", node.name),
                lab.dir().join(format!("{}.log", node.name)),
            ),
            spec: node.clone(),
            families: lab.topology().ip_families,
            disk_dir,
        };
        let mtu = match (network, lab.topology().pod_routes) {
            (PodNetwork::Lab, PodRoutes::Lan | PodRoutes::Router) => 1500,
            _ => VXLAN_MTU,
        };
        machine.write_file("var/lib/containerd.toml", &containerd_config())?;
        machine.write_script("var/lib/runtime/runc", RUNC_WRAPPER)?;
        machine.install_cni_plugins()?;
        let conflist = machine.cni_config(network, mtu);
        machine.write_file("var/lib/cni/conf/10-pods.conflist", &conflist)?;
        machine.write_file("var/log/containerd.log", "")?;
        let (ip, port) = images::REGISTRY_ADDRESS;
        let lab_registry = format!("{ip}:{port}");
        for (name, address) in [("_default", &*lab_registry), (OWN_REGISTRY, OWN_REGISTRY)] {
            let hosts = format!("server = \"http://{address}\"\n[host.\"http://{address}\"]\n");
            machine.write_file(&format!("var/lib/registries/{name}/hosts.toml"), &hosts)?;
        }
        let tmp = machine.host_path("/var/tmp");
        fs::create_dir_all(&tmp).map_err(Error::io(tmp.display()))?;
        let run = machine.disk_dir.join("var/run");
        symlink("/run", &run).map_err(Error::io(run.display()))?;
        Ok(machine)
    }

    /// Boots the node: clears its `/run`, then starts containerd and the kubelet.
    pub(super) fn start(&self) -> Result<()> {
        let run = self.disk_dir.join("run");
        match fs::remove_dir_all(&run) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(Error::io(run.display())(error));
            }
            _ => {}
        }
        fs::create_dir_all(&self.pin_dir).map_err(Error::io(self.pin_dir.display()))?;
        let cgroup_name = self.cgroup.path().file_name().unwrap_or_default();
        let mut command = self.namespace.command("unshare");
        // With a PID namespace, killing the node's first process kills all its other processes.
        command
            .args(["--mount", "--propagation", "private", "--pid", "--fork"])
            .args([
                "--uts",
                "--kill-child",
                "--mount-proc",
                "sh",
                "-ec",
                INIT_SCRIPT,
                "sh",
            ])
            .args([&self.disk_dir, &self.lab_dir, &self.pin_dir])
            .arg(self.cgroup.path())
            .args(&self.kubelet_command)
            .arg(format!("--cgroup-root=/{}", cgroup_name.display()))
            .arg(format!("--hostname-override={}", self.spec.name))
            .arg(format!(
                "--node-ip={}",
                join_with_commas(&self.families.map_address(self.spec.address))
            ));
        self.init_process.spawn(&mut command)
    }

    /// Runs a shell script in all namespaces and in the cgroup of the node, and returns its stdout.
    pub(super) fn run_script(&self, script: &str) -> Result<String> {
        let pid = self.init_process.pid();
        let pid = pid.ok_or_else(|| Error::new(self.name(), "is powered off"))?;
        let namespaces = [
            ("mount", "mnt"),
            ("net", "net"),
            ("pid", "pid_for_children"),
            ("uts", "uts"),
        ];
        let mut shell = system_command("nsenter");
        shell.args(namespaces.map(|(flag, file)| format!("--{flag}=/proc/{pid}/ns/{file}")));
        shell.arg("sh");
        self.cgroup.run_script(shell, script)
    }

    /// Kills all processes of the node and removes the cgroups that its kubelet created.
    pub(super) fn kill(&self) -> Result<()> {
        self.init_process.kill()?;
        self.cgroup.remove_kubelet_cgroups()
    }

    /// Makes the kubelet run the pod in `manifest`.
    pub(super) fn add_static_pod(&self, name: &str, manifest: &str) -> Result<()> {
        self.write_file(&format!("{STATIC_POD_DIR}/{name}.yaml"), manifest)
    }

    pub(super) fn name(&self) -> &str {
        &self.spec.name
    }

    pub(super) fn init_process(&self) -> &Process {
        &self.init_process
    }

    pub(super) fn cgroup(&self) -> &Cgroup {
        &self.cgroup
    }

    /// Translates a path inside the node to the corresponding path on the host.
    pub(super) fn host_path(&self, path: &str) -> PathBuf {
        self.disk_dir.join(path.trim_start_matches('/'))
    }

    /// Returns the KubeletConfiguration as JSON. It suits a node that shares a small host, and has
    /// a shorter node lease than the default.
    fn kubelet_config(&self) -> String {
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": { "anonymous": { "enabled": true }, "webhook": { "enabled": false } },
            "authorization": { "mode": "AlwaysAllow" },
            "cgroupDriver": "cgroupfs",
            "clusterDNS": [self.families.primary_address(super::addons::DNS_ADDRESS)],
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
            "staticPodPath": STATIC_POD_DIR,
            "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        });
        config.to_string()
    }

    fn install_cni_plugins(&self) -> Result<()> {
        let script = "var/lib/cni/bin/calico-imitation";
        self.write_script(script, CALICO_PLUGIN)?;
        let script = self.host_path(script);
        PLUGINS.iter().try_for_each(|name| {
            let link = script.with_file_name(name);
            symlink(Path::new(PLUGIN_DIR).join(name), &link).map_err(Error::io(link.display()))
        })
    }

    /// Returns the CNI configuration for the node's pods. The lab has already created the bridge.
    fn cni_config(&self, network: PodNetwork, mtu: u32) -> String {
        let nets = self.families.map_subnet(self.spec.pod_cidr);
        let ranges = nets
            .iter()
            .map(|subnet| json!([{ "subnet": subnet.to_string() }]));
        let routes = nets.iter().map(|subnet| match subnet {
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

    fn write_script(&self, path: &str, text: &str) -> Result<()> {
        self.write_file(path, text)?;
        let (path, executable) = (self.host_path(path), fs::Permissions::from_mode(0o755));
        fs::set_permissions(&path, executable).map_err(Error::io(path.display()))
    }

    pub(super) fn write_file(&self, path: &str, text: &str) -> Result<()> {
        let path = self.host_path(path);
        let io_error = || Error::io(path.display());
        let dir = path.parent().unwrap_or(&path);
        fs::create_dir_all(dir).map_err(io_error())?;
        fs::write(&path, text).map_err(io_error())
    }
}

/// Returns the containerd configuration, which pulls every image from the node's local registry,
/// whichever registry the image name specifies.
fn containerd_config() -> String {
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
