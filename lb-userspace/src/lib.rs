//! Naru's userspace: the agent, the controller and the command line.
//!
//! Data flows in one direction, as drawn in ARCHITECTURE.md. Configuration sources yield the
//! desired state, which is compiled into the intended contents of the BPF maps (the map image) and
//! then written to the kernel. Only [`lb_datapath`] accesses BPF.
#![deny(unsafe_code)]

pub mod agent;
pub mod build_info;
pub mod cli;
mod connections;
mod install;
pub mod kube_proxy;
mod log_writer;

#[cfg(test)]
mod tests {
    pub(crate) mod fixtures;
    mod ownership;
    mod service_digests;
}
