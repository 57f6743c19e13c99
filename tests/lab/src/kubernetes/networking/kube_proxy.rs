//! kube-proxy as kubeadm installs it: the DaemonSet `kube-proxy` in `kube-system`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::daemon_set::{CONFIG_DIR, DaemonSet};
use crate::{
    controlplane::API_SERVER_PORT,
    error::Result,
    ip_families::{IpFamilies, join_with_commas},
    kubernetes::KubeCluster,
    netns::NetNs,
};

const NAME: &str = "kube-proxy";
/// The directory in which a pod finds the credentials of its ServiceAccount.
const CREDENTIALS: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The mode in which kube-proxy runs, or `None` for a cluster without kube-proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
pub enum KubeProxyMode {
    /// No kube-proxy
    #[default]
    None,
    /// kube-proxy in iptables mode
    Iptables,
    /// kube-proxy in nftables mode
    Nftables,
}

impl KubeProxyMode {
    /// Returns the value of `--kube-proxy` that selects this mode.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Iptables => "iptables",
            Self::Nftables => "nftables",
        }
    }

    /// Checks whether a node has this mode's rules for the Service `default/kubernetes`.
    fn has_rules(self, node: &NetNs, families: IpFamilies) -> Result<bool> {
        let rules = match (self, families) {
            (Self::None, _) => return Ok(false),
            (Self::Iptables, IpFamilies::Ipv6) => node.run("ip6tables-save", &["-t", "nat"])?,
            (Self::Iptables, _) => node.run("iptables-save", &["-t", "nat"])?,
            (Self::Nftables, _) => node.run("nft", &["list", "chains"])?,
        };
        Ok(rules.contains("default/kubernetes"))
    }
}

impl KubeCluster {
    /// Starts kube-proxy, changes its mode or removes it, while the cluster runs. The rules of the
    /// previous kube-proxy are removed. Returns when every node has the rules of the new one.
    pub fn set_kube_proxy(&self, mode: KubeProxyMode) -> Result<()> {
        self.stop_kube_proxy()?;
        for node in self.running_nodes() {
            self.remove_kube_proxy_rules(&node.name)?;
        }
        if mode == KubeProxyMode::None {
            return Ok(());
        }
        self.apply_daemon_set(&self.kube_proxy_daemon_set(mode))?;
        let families = self.lab.topology().ip_families;
        self.wait_for_daemon_set(NAME, |_, node| mode.has_rules(node, families))
    }

    /// Deletes the DaemonSet of kube-proxy and waits for its pods to end. Its rules stay in the nodes'
    /// kernels, as they do in a real cluster until a reboot.
    pub fn stop_kube_proxy(&self) -> Result<()> {
        self.delete_daemon_set(NAME)
    }

    /// Runs `kube-proxy --cleanup` on a node that has rules of kube-proxy.
    pub(super) fn remove_kube_proxy_rules(&self, node: &str) -> Result<()> {
        let (node, families) = (self.lab.netns(node), self.lab.topology().ip_families);
        if KubeProxyMode::Iptables.has_rules(node, families)?
            || KubeProxyMode::Nftables.has_rules(node, families)?
        {
            let program = self.options.binary_dir.join(NAME);
            node.run(&program.to_string_lossy(), &["--cleanup"])?;
        }
        Ok(())
    }

    fn kube_proxy_daemon_set(&self, mode: KubeProxyMode) -> DaemonSet {
        let topology = self.lab.topology();
        let families = topology.ip_families;
        let server = SocketAddr::from((
            families.primary_address(topology.nodes[0].address),
            API_SERVER_PORT,
        ));
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "lab", "cluster": {
                "server": format!("https://{server}"),
                "certificate-authority": format!("{CREDENTIALS}/ca.crt"),
            } }],
            "users": [{ "name": NAME, "user": { "tokenFile": format!("{CREDENTIALS}/token") } }],
            "contexts": [{ "name": "lab", "context": { "cluster": "lab", "user": NAME } }],
            "current-context": "lab",
        });
        let read = ["get", "list", "watch"];
        DaemonSet {
            name: NAME,
            program: NAME,
            args: vec![
                format!("--kubeconfig={CONFIG_DIR}/kubeconfig.conf"),
                "--hostname-override=$(NODE_NAME)".to_owned(),
                format!("--proxy-mode={}", mode.name()),
                format!(
                    "--cluster-cidr={}",
                    join_with_commas(&families.map_subnet(topology.cluster_cidr))
                ),
                // The size of the conntrack table is a setting of the whole machine.
                "--conntrack-max-per-core=0".to_owned(),
                "--oom-score-adj=0".to_owned(),
            ],
            rbac_rules: json!([
                { "apiGroups": [""], "resources": ["nodes", "services"], "verbs": read },
                { "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": read },
                { "apiGroups": ["networking.k8s.io"], "resources": ["servicecidrs"], "verbs": read },
                {
                    "apiGroups": ["", "events.k8s.io"],
                    "resources": ["events"],
                    "verbs": ["create", "patch", "update"],
                },
            ]),
            config_files: json!({ "kubeconfig.conf": kubeconfig.to_string() }),
            privileged: true,
        }
    }
}
