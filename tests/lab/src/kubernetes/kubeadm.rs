//! A cluster of control-plane nodes that the real kubeadm sets up, behind Naru's address for the API
//! server.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde_json::{Value, json};

use super::{
    KubeOptions, KubeProxyMode, WAIT_TIMEOUT, api_servers::print_static_pod, get_for_node,
    networking, node::KubeNode,
};
use crate::{
    background::BackgroundTask,
    cluster::write_private_file,
    error::{Error, Result},
    host_command::{run_command, system_command},
    lab::Lab,
};

const KUBELET_SERVICE: &str = include_str!("kubeadm-kubelet.sh");
const SYSTEMCTL: &str = include_str!("kubeadm-systemctl.sh");
const NARU_MANIFEST: &str = include_str!("../../../../deploy/single/naru.yaml");
const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
const BOOTSTRAP_TOKEN: &str = "naru00.0123456789abcdef";
const CERTIFICATE_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// The path of kubeadm's configuration file on a node.
const CONFIG_PATH: &str = "/var/lib/kubeadm.yaml";

/// Running nodes for kubeadm. Dropping this value removes them.
#[derive(Debug)]
pub struct KubeadmCluster {
    // Fields drop in declaration order: the nodes stop first, and the lab is removed last.
    nodes: BTreeMap<String, KubeNode>,
    _registries: Vec<BackgroundTask<()>>,
    vip: Ipv4Addr,
    options: KubeOptions,
    lab: Lab,
}

impl KubeadmCluster {
    /// Boots the nodes of `options`, which are in no cluster yet. `vip` will be the address of the
    /// API server. If `options` ask for kube-proxy, it runs in its default mode.
    pub fn boot(options: KubeOptions, vip: Ipv4Addr) -> Result<Self> {
        let lab = Lab::build(options.topology.clone().with_pod_network())?;
        let images = Arc::new(options.create_image_store(&lab)?);
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            _registries: images.start_registries(&lab),
            vip,
            options,
            lab,
        };
        let (lab, options) = (&cluster.lab, &cluster.options);
        for node in &lab.topology().nodes {
            networking::prepare_node(lab, node, options.pod_network)?;
            let shell = ["sh", "-ec", KUBELET_SERVICE, "sh"].map(OsString::from);
            let arguments = [options.binary_dir.clone().into(), node.name.clone().into()];
            let command = shell.into_iter().chain(arguments).collect();
            let machine = KubeNode::create_unconfigured(lab, node, options.pod_network, command)?;
            machine.write_file("/var/lib/systemctl.sh", SYSTEMCTL)?;
            let client = lab.topology().clients[0].address;
            machine.write_file("/var/lib/resolv.conf", &format!("nameserver {client}\n"))?;
            boot_node(&machine)?;
            cluster.nodes.insert(node.name.clone(), machine);
        }
        Ok(cluster)
    }

    /// Returns the lab that the nodes run in.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Runs a shell script as root on a node, and returns its stdout.
    pub fn run_on_node(&self, node: &str, script: &str) -> Result<String> {
        get_for_node(&self.nodes, node)?.run_script(script)
    }

    /// Runs `kubeadm init` on a node. The images of every `version` hold the same programs.
    pub fn init(&self, node: &str, version: &str) -> Result<()> {
        let own = json!({
            "kind": "InitConfiguration",
            "bootstrapTokens": [{ "token": BOOTSTRAP_TOKEN }],
            "certificateKey": CERTIFICATE_KEY,
            "localAPIEndpoint": { "advertiseAddress": self.lab.topology().machine_address(node)? },
        });
        self.prepare_node(node, own, &self.build_cluster_config(version))?;
        let init = format!("kubeadm init --config {CONFIG_PATH} --upload-certs");
        self.run_on_node(node, &init)?;
        let kubeconfig = self.run_on_node(node, "cat /etc/kubernetes/admin.conf")?;
        write_private_file(&self.kubeconfig_path(), &kubeconfig)
    }

    /// Runs `kubeadm join` on a node, which becomes part of the control plane.
    pub fn join(&self, node: &str) -> Result<()> {
        let own = json!({
            "kind": "JoinConfiguration",
            "discovery": { "bootstrapToken": {
                "apiServerEndpoint": format!("{}:6443", self.vip),
                "token": BOOTSTRAP_TOKEN,
                "unsafeSkipCAVerification": true,
            } },
            "controlPlane": {
                "certificateKey": CERTIFICATE_KEY,
                "localAPIEndpoint": {
                    "advertiseAddress": self.lab.topology().machine_address(node)?,
                },
            },
        });
        self.prepare_node(node, own, &[])?;
        let join = format!("kubeadm join --config {CONFIG_PATH}");
        self.run_on_node(node, &join).map(drop)
    }

    /// Runs `kubeadm join` on a node, which becomes a worker.
    pub fn join_as_worker(&self, node: &str) -> Result<()> {
        let join = format!(
            "kubeadm join {}:6443 --token {BOOTSTRAP_TOKEN} --discovery-token-unsafe-skip-ca-verification \
             --ignore-preflight-errors=ContainerRuntimeVersion,SystemVerification",
            self.vip
        );
        self.run_on_node(node, &join).map(drop)
    }

    /// Applies the single manifest of a release.
    pub fn install_naru(&self) -> Result<()> {
        let path = self.lab.dir().join("naru.yaml");
        write_private_file(&path, NARU_MANIFEST)?;
        self.kubectl(&format!("apply -f {}", path.display()))
            .map(drop)
    }

    /// Runs `kubectl` on the client machine with the whitespace-separated arguments in `line`.
    pub fn kubectl(&self, line: &str) -> Result<String> {
        let client = self.lab.netns(&self.lab.topology().clients[0].name);
        let mut command = client.command(self.options.binary_dir.join("kubectl"));
        command.env("KUBECONFIG", self.kubeconfig_path());
        command.env("KUBECACHEDIR", self.lab.dir().join("cache"));
        run_command(command.args(line.split_whitespace()))
    }

    /// Simulates a power failure: unplugs the node's cable, kills all its processes, and removes
    /// its BPF state.
    pub fn power_off(&self, node: &str) -> Result<()> {
        self.lab.unplug_cable(node)?;
        get_for_node(&self.nodes, node)?.kill()?;
        for agent in ["naru", "naru-api-server"] {
            let mut detach = self.lab.netns(node).command(&self.options.naru_binary);
            detach.args(["detach", "--pin-dir"]);
            detach.arg(self.lab.pin_dir(node).join(agent));
            run_command(detach.arg("--state-dir").arg(self.lab.dir().join(node)))?;
        }
        Ok(())
    }

    /// Powers a node on, without waiting for its kubelet.
    pub fn power_on(&self, node: &str) -> Result<()> {
        self.lab.replug_cable(node)?;
        boot_node(get_for_node(&self.nodes, node)?)
    }

    /// Returns the version of kubeadm and of the control plane's programs, as in `v1.37.2`.
    pub fn read_kubernetes_version(&self) -> Result<String> {
        let mut kubeadm = system_command(self.options.binary_dir.join("kubeadm"));
        let version = run_command(kubeadm.args(["version", "-o", "short"]))?;
        Ok(version.trim().to_owned())
    }

    /// Returns the path of the administrator's kubeconfig, which exists after [`Self::init`].
    pub fn kubeconfig_path(&self) -> PathBuf {
        self.lab.dir().join("admin.conf")
    }

    /// Gives a node Naru's static pod, and a configuration file with the documents `own` and `shared`.
    fn prepare_node(&self, node: &str, mut own: Value, shared: &[Value]) -> Result<()> {
        let machine = get_for_node(&self.nodes, node)?;
        own["apiVersion"] = API_VERSION.into();
        // The checks expect a whole machine with a distribution's kernel and a recent containerd.
        own["nodeRegistration"] =
            json!({ "ignorePreflightErrors": ["ContainerRuntimeVersion", "SystemVerification"] });
        let documents: Vec<String> = [&own]
            .into_iter()
            .chain(shared)
            .map(Value::to_string)
            .collect();
        machine.write_file(CONFIG_PATH, &format!("---\n{}", documents.join("\n---\n")))?;
        let cert_dir = Path::new("/etc/kubernetes/pki");
        let pod = print_static_pod(&self.options, self.vip, cert_dir)?;
        machine.write_file("/var/lib/naru-api-server.yaml", &pod)?;
        let copy = "cp /var/lib/naru-api-server.yaml /etc/kubernetes/manifests/";
        machine.run_script(copy).map(drop)
    }

    /// Returns the configuration of the cluster, its kubelets and kube-proxy. It differs from the
    /// defaults because three control planes share one small host.
    fn build_cluster_config(&self, version: &str) -> [Value; 3] {
        let build_args = |args: &[(&str, &str)]| {
            let args = args.iter();
            let args = args.map(|(name, value)| json!({ "name": name, "value": value }));
            json!({ "extraArgs": args.collect::<Vec<_>>() })
        };
        let long_lease = build_args(&[
            ("leader-elect-lease-duration", "30s"),
            ("leader-elect-renew-deadline", "25s"),
        ]);
        let patient_etcd = build_args(&[
            ("heartbeat-interval", "300"),
            ("election-timeout", "3000"),
            ("unsafe-no-fsync", "true"),
        ]);
        let cluster = json!({
            "apiVersion": API_VERSION,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version,
            "controlPlaneEndpoint": format!("{}:6443", self.vip),
            "controllerManager": long_lease,
            "scheduler": long_lease,
            "etcd": { "local": patient_etcd },
            "proxy": { "disabled": self.options.kube_proxy == KubeProxyMode::None },
        });
        let [kubelet, kube_proxy] = self.build_node_configs();
        [cluster, kubelet, kube_proxy]
    }

    /// Returns the configurations of the kubelet and of kube-proxy for nodes that share a kernel.
    pub fn build_node_configs(&self) -> [Value; 2] {
        let kubelet = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "cgroupDriver": "cgroupfs",
            "enforceNodeAllocatable": ["none"],
            "evictionHard": { "memory.available": "100Mi" },
            "failCgroupV1": false,
            "imageGCHighThresholdPercent": 100,
            "resolvConf": "/var/lib/resolv.conf",
            "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        });
        let kube_proxy = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clusterCIDR": self.lab.topology().cluster_cidr.to_string(),
            // The size of the conntrack table is a setting of the whole machine.
            "conntrack": { "maxPerCore": 0 },
            "oomScoreAdj": 0,
        });
        [kubelet, kube_proxy]
    }
}

/// Starts a node, and waits until it has its own `/etc` and containerd answers.
fn boot_node(machine: &KubeNode) -> Result<()> {
    machine.start()?;
    let has_booted = || match machine.host_path("/run/booted").exists() {
        true => machine.run_script("ctr version").map(drop),
        false => Err(Error::new(machine.name(), "has not booted")),
    };
    machine.init_process().wait_ready(WAIT_TIMEOUT, has_booted)
}
