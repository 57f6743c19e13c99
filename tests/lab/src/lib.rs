//! A test lab: a LAN built from network namespaces, with real server processes as pods.
//!
//! A [`Topology`] describes the machines and pods, [`Lab::build`] creates them, and dropping the
//! [`Lab`] removes them. An [`Agent`] runs the real `naru` binary on one node, configured by the
//! Kubernetes YAML that [`Manifests`] writes. A [`Client`] sends requests from another machine on
//! the LAN.
//!
//! See `tests/tests/lan/forwarding/balancing.rs` for an example.
//!
//! # Guarantees
//! - A lab changes only its own namespaces, never a device, address or sysctl of the host.
//! - A lab removes its resources on drop, on SIGINT and on SIGTERM. After SIGKILL, the next lab
//!   removes them when it starts ([`remove_orphaned_labs`]).
//! - Every resource name contains the lab ID, so several labs can run concurrently.
#![forbid(unsafe_code)]

mod agent;
mod arping;
mod background;
mod cgroup;
mod cleanup_lock;
mod client;
mod cluster;
mod container_limits;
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
pub mod scenario;
mod start_slots;
pub mod testbed;
mod timeline;
mod topology;
mod trial;
mod wait;
mod xdp_pass;

pub use agent::{Agent, AgentOptions};
pub use arping::ArpProber;
pub use background::{BackgroundTask, TaskState};
pub use cgroup::Cgroup;
pub use client::{Client, HttpClient, PodResponse, http_get};
pub use cluster::{
    Cluster, ClusterOptions, MachineState, VipOwnership, can_fake_clocks, tutorial_services,
};
pub use container_limits::ContainerLimits;
pub use controlplane::ControlPlane;
pub use cpu_load::CpuBurners;
pub use error::{Error, Result};
pub use fault::Fault;
pub use images::PullableNaru;
pub use ip_families::IpFamilies;
pub use kubernetes::{
    DeployedAgent, KubeCluster, KubeOptions, KubeProxyMode, KubeadmCluster, OWN_REGISTRY,
    PodNetwork, PodReadyTimes,
};
pub use lab::Lab;
pub use link_faults::PacketLoss;
pub use load::{LoadGenerator, LoadOptions, RequestStats};
pub use long_lived::{ConnectionStatus, LongLivedConnections};
pub use manifests::{Algorithm, Endpoint, Manifests, Protocol, ServiceSpec};
pub use netns::NetNs;
pub use nginx::{BULK_BYTES, BULK_PATH};
pub use pod::Pod;
pub use prober::{PROBE_PREFIX, SourcePorts, UdpProber};
pub use process::Process;
pub use reach::{LargeTraffic, Reachability};
pub use registry::{leftover_resources, remove_orphaned_labs};
pub use router::BirdRouter;
pub use timeline::{ArpProbe, ArpProbeLog, UdpProbe, UdpProbeLog};
pub use topology::{
    ClientSpec, Node, PodKind, PodRoutes, PodSpec, Role, TUNNEL, Topology, UPLINK, UPLINK_BRIDGE,
};
pub use trial::{ConnectionFate, TrialMetrics, TrialPlan, TrialRecording};
pub use wait::retry_until_ok;
pub use xdp_pass::build_constant_program;
