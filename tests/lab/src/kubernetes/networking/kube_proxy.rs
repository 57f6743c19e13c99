//! kube-proxy as kubeadm installs it: the DaemonSet `kube-proxy` in `kube-system`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::daemon_set::{CONFIG_DIR, DaemonSet};
use crate::{
    controlplane::PORT,
    error::Result,
    ip_families::{IpFamilies, listed},
    kubernetes::Kube,
    netns::NetNs,
};

const NAME: &str = "kube-proxy";
/// The directory in which a pod finds the credentials of its ServiceAccount.
const CREDENTIALS: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Whether kube-proxy runs, and in which mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
pub enum KubeProxy {
    /// No kube-proxy
    #[default]
    None,
    /// kube-proxy in iptables mode
    Iptables,
    /// kube-proxy in nftables mode
    Nftables,
}

impl KubeProxy {
    /// Returns its name on the command line.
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

impl Kube {
    /// Starts kube-proxy, changes its mode or removes it, while the cluster runs. The rules of the
    /// previous kube-proxy are removed. Returns when every node has the rules of the new one.
    pub fn set_kube_proxy(&self, mode: KubeProxy) -> Result<()> {
        self.stop_kube_proxy()?;
        for node in self.running_nodes() {
            self.remove_kube_proxy_rules(&node.name)?;
        }
        if mode == KubeProxy::None {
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
        let (node, families) = (self.lab.node(node), self.lab.topology().ip_families);
        if KubeProxy::Iptables.has_rules(node, families)?
            || KubeProxy::Nftables.has_rules(node, families)?
        {
            let program = self.options.control_plane.join(NAME);
            node.run(&program.to_string_lossy(), &["--cleanup"])?;
        }
        Ok(())
    }

    fn kube_proxy_daemon_set(&self, mode: KubeProxy) -> DaemonSet {
        let topology = self.lab.topology();
        let families = topology.ip_families;
        let server = SocketAddr::from((families.primary(topology.nodes[0].address), PORT));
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
                    listed(&families.nets(topology.cluster))
                ),
                // The size of the conntrack table is a setting of the whole machine.
                "--conntrack-max-per-core=0".to_owned(),
                "--oom-score-adj=0".to_owned(),
            ],
            rules: json!([
                { "apiGroups": [""], "resources": ["nodes", "services"], "verbs": read },
                { "apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": read },
                { "apiGroups": ["networking.k8s.io"], "resources": ["servicecidrs"], "verbs": read },
                {
                    "apiGroups": ["", "events.k8s.io"],
                    "resources": ["events"],
                    "verbs": ["create", "patch", "update"],
                },
            ]),
            config: json!({ "kubeconfig.conf": kubeconfig.to_string() }),
            privileged: true,
        }
    }
}
