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
mod burn;
mod cables;
mod cgroup;
mod client;
mod cluster;
mod controlplane;
mod error;
mod families;
mod fault;
mod gate;
mod held;
mod images;
pub mod interrupt;
mod kubernetes;
mod lab;
mod load;
mod manifests;
mod naru;
mod netns;
mod nginx;
mod pass;
mod pod;
mod prober;
mod process;
mod reach;
mod registry;
mod router;
pub mod testbed;
mod timeline;
mod tool;
mod topology;
mod trial;
mod wait;

pub use agent::{Agent, AgentOptions};
pub use arping::Arping;
pub use background::{Background, Shared};
pub use burn::Burners;
pub use cgroup::Cgroup;
pub use client::{Answer, Client, Http, http_get};
pub use cluster::{
    Cluster, ClusterOptions, Condition, OwnerChoice, can_fake_clocks, tutorial_services,
};
pub use controlplane::ControlPlane;
pub use error::{Error, Result};
pub use families::IpFamilies;
pub use fault::Fault;
pub use held::{Connection, HeldOpen};
pub use kubernetes::{Deployed, Kube, KubeOptions, KubeProxy, PodNetwork, ReadySince};
pub use lab::Lab;
pub use load::{Load, LoadOptions, Tally};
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
