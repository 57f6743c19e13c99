//! The headings under which the help groups the flags of `naru agent`.

pub(super) const SOURCE: &str = "Source of the services (a cluster, files or the command line)";
pub(super) const KUBERNETES: &str = "Kubernetes";
pub(super) const HOST: &str = "Interfaces and clients";
pub(super) const MONITORING: &str = "Monitoring";
pub(super) const ANNOUNCING: &str = "Announcing and sharing addresses";
pub(super) const FLOW_TABLE: &str = "Flow table";
pub(super) const FORWARDING: &str = "Forwarding";
pub(super) const DIRECTORIES: &str = "Directories";
pub(super) const CLUSTER: &str = "From a workstation";
