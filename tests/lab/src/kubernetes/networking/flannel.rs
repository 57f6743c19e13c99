//! Flannel with its VXLAN backend. flanneld creates the tunnel, the routes and the iptables rules.
//!
//! Flannel's CNI plugin only passes the node's subnet and MTU to the plugin `bridge`, so the nodes call
//! `bridge` directly.

use serde_json::json;

use super::daemon_set::{CONFIG_DIR, DaemonSet};
use crate::{
    error::{Error, Result},
    kubernetes::KubeCluster,
    netns::NetNs,
    topology::TUNNEL,
};

const NAME: &str = "kube-flannel";

/// Enables iptables for bridged packets on a node, which Flannel requires.
pub(super) fn prepare_node(node: &NetNs) -> Result<()> {
    let enabled = node.set_sysctls(&[("bridge/bridge-nf-call-iptables", "1")]);
    enabled.map_err(|error| Error::new("Flannel needs `modprobe br_netfilter`", error))
}

pub(super) fn remove_tunnel(node: &NetNs) -> Result<()> {
    let script = format!("if ip link show {TUNNEL} 2>&1; then ip link delete {TUNNEL}; fi");
    node.run_shell(&script).map(drop)
}

impl KubeCluster {
    pub(super) fn apply_flannel(&self) -> Result<()> {
        let topology = self.lab.topology();
        // The controller manager would assign subnets in the order in which the nodes register.
        for node in &topology.nodes {
            let patch = json!({ "spec": { "podCIDR": node.pod_cidr.to_string() } });
            self.kubectl(&format!("patch node {} -p {patch}", node.name))?;
        }
        let network = topology.cluster_cidr.to_string();
        let net_conf = json!({ "Network": network, "Backend": { "Type": "vxlan" } });
        self.apply_daemon_set(&DaemonSet {
            name: NAME,
            program: "flanneld",
            args: vec![format!("--net-config-path={CONFIG_DIR}/net-conf.json")],
            rbac_rules: json!([
                { "apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "list", "watch"] },
                { "apiGroups": [""], "resources": ["nodes/status"], "verbs": ["patch"] },
            ]),
            config_files: json!({ "net-conf.json": net_conf.to_string() }),
            privileged: false,
        })
    }

    /// Waits until each node has a route through the tunnel to the pods of all others.
    pub(super) fn wait_for_flannel(&self) -> Result<()> {
        self.wait_for_daemon_set(NAME, |node, namespace| {
            let routes = namespace.run("ip", &["route", "show", "dev", TUNNEL])?;
            let mut others = self.lab.topology().other_nodes(node);
            Ok(others.all(|other| routes.contains(&other.pod_cidr.to_string())))
        })
    }
}
