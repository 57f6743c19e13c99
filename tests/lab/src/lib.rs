//! The lab: a LAN made of network namespaces, with real servers as pods.
//!
//! A [`Topology`] says what there is, [`Lab::build`] makes it, and dropping the
//! [`Lab`] removes it again. An [`Agent`] runs the real `naru` on one of the nodes, fed
//! with the ordinary Kubernetes YAML that [`Manifests`] writes; a [`Client`] asks for
//! answers from outside, as a user on the LAN would.
//!
//! `tests/tests/lan/balancing.rs` shows one in use.
//!
//! # What a lab promises
//! - It touches its own namespaces only: no device, address or sysctl of the machine.
//! - What it made it removes: on drop, on SIGINT and SIGTERM, and, where its process
//!   was killed outright, when the next lab starts ([`sweep`]).
//! - Names carry the lab's id, so labs run side by side.
#![forbid(unsafe_code)]

mod agent;
mod arping;
mod background;
mod cgroup;
mod cleanup_lock;
mod client;
mod cluster;
mod controlplane;
mod cpu_load;
mod error;
mod fault;
mod host_command;
mod images;
pub mod interrupt;
mod ip_families;
mod kubernetes;
mod lab;
mod link_faults;
mod load;
mod long_lived;
mod manifests;
mod naru_cli;
mod netns;
mod nginx;
mod pod;
mod prober;
mod process;
mod reach;
mod registry;
mod router;
pub mod testbed;
mod timeline;
mod topology;
mod trial;
mod wait;
mod xdp_pass;

pub use agent::{Agent, AgentOptions};
pub use arping::Arping;
pub use background::{Background, Shared};
pub use cgroup::Cgroup;
pub use client::{Answer, Client, Http, http_get};
pub use cluster::{
    Cluster, ClusterOptions, Condition, OwnerChoice, can_fake_clocks, tutorial_services,
};
pub use controlplane::ControlPlane;
pub use cpu_load::Burners;
pub use error::{Error, Result};
pub use fault::Fault;
pub use ip_families::IpFamilies;
pub use kubernetes::{Deployed, Kube, KubeOptions, KubeProxy, PodNetwork, ReadySince};
pub use lab::Lab;
pub use load::{Load, LoadOptions, Tally};
pub use long_lived::{Connection, HeldOpen};
pub use manifests::{Algorithm, Endpoint, Manifests, Protocol, ServiceSpec};
pub use netns::NetNs;
pub use nginx::{BULK, BULK_BYTES};
pub use pod::Pod;
pub use prober::{MARK, Ports, Prober};
pub use process::Process;
pub use reach::Reach;
pub use registry::{left_of, sweep};
pub use router::Router;
pub use timeline::{ArpProbe, ArpReplies, Probe, Requests};
pub use topology::{ClientSpec, Node, PodKind, PodRoutes, PodSpec, Role, TUNNEL, Topology, UPLINK};
pub use trial::{Fate, Outcome, Plan, Seen};
pub use wait::until;
