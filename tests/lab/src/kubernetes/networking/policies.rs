//! The NetworkPolicy controller of kube-router, which k3s runs beside Flannel. It rejects the packets
//! that a policy forbids.

use serde_json::json;

use super::daemon_set::DaemonSet;
use crate::{
    controlplane::SERVICE_CIDR,
    error::{Error, Result},
    ip_families::IpFamilies,
    kubernetes::KubeCluster,
};

const NAME: &str = "network-policies";

impl KubeCluster {
    /// Starts the NetworkPolicy controller, and returns when its rules are on every node.
    pub fn enforce_network_policies(&self) -> Result<()> {
        if self.lab.topology().ip_families != IpFamilies::Ipv4 {
            let subject = "the NetworkPolicy controller";
            return Err(Error::new(subject, "has only IPv4 in the lab"));
        }
        let read = ["get", "list", "watch"];
        self.apply_daemon_set(&DaemonSet {
            name: NAME,
            program: NAME,
            args: vec![
                "--hostname-override=$(NODE_NAME)".to_owned(),
                format!("--service-cluster-ip-range={SERVICE_CIDR}"),
            ],
            rbac_rules: json!([
                { "apiGroups": [""], "resources": ["namespaces", "nodes", "pods"], "verbs": read },
                { "apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": read },
            ]),
            config_files: json!({}),
            privileged: false,
        })?;
        self.wait_for_daemon_set(NAME, |_, node| {
            let rules = node.run("iptables-save", &["-t", "filter"])?;
            Ok(rules.contains("-j KUBE-ROUTER-FORWARD"))
        })
    }
}
