//! Attaches the programs to interfaces, veths and cgroups.

pub(super) mod cgroup;
pub(super) mod clsact;
pub(super) mod dispatcher;
pub(super) mod firewall;
pub(super) mod hook_probes;
pub(super) mod interfaces;
mod netfilter_program;
pub(super) mod pins;
pub(super) mod pod_veths;
pub(super) mod socket;
pub(super) mod steer;
pub(super) mod tc;
pub(super) mod unpin;
pub(super) mod vlan;
