//! The status of the proxy that serves a node's cluster IPs and node ports.

use serde::{Deserialize, Serialize};

/// The values of `--replace-kube-proxy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the flag's help describes the values")]
pub enum ReplaceKubeProxyMode {
    True,
    False,
    Auto,
}

/// The proxy that serves cluster IPs and node ports on this node, as shown by `naru status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceProxyStatus {
    /// The value of `--replace-kube-proxy`.
    #[serde(rename = "mode")]
    pub replace_kube_proxy: ReplaceKubeProxyMode,
    /// The name of the active proxy: `naru`, `kube-proxy`, `kube-router`, `cilium` or `calico`.
    #[serde(rename = "served_by")]
    pub active_proxy_name: String,
    /// A human-readable explanation of why this proxy is the active one.
    #[serde(rename = "reason")]
    pub selection_reason: String,
    /// Whether that proxy is another one than Naru, and does not seem to run.
    #[serde(rename = "absent", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_absent: bool,
}

impl ServiceProxyStatus {
    /// Returns whether Naru serves cluster IPs and node ports on this node.
    pub fn is_served_by_naru(&self) -> bool {
        self.active_proxy_name == "naru"
    }
}
