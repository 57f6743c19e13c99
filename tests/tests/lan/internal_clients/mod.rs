//! Pods and the node's own processes as clients, and cluster IPs.

pub mod bypass;
pub mod cgroup_discovery;
pub mod cluster_ips;
pub mod routed_cluster_ips;
pub mod sockets;
pub mod translation;
