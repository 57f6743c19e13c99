//! The agent and the command line. Each folder is a component of the agent, and may use only those that stand
//! before it here. A house rule checks that, and ARCHITECTURE.md follows a change through them.
//!
//! This crate joins the others to the host. A decision that needs no I/O belongs into one of those if it can.
#![forbid(unsafe_code)]

pub mod build_info;

mod runtime;

mod kube_proxy;

mod options;

mod state;

mod host;

mod peers;

mod addresses;

mod forwarding;

mod diagnosis;

mod vips;

mod connections;

mod report;

pub mod agent;

mod cluster_setup;

pub mod cli;

#[cfg(test)]
mod tests {
    pub(crate) mod fixtures;
    mod service_digests;
}
