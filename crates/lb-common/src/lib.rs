//! Definitions shared by the BPF programs and the agent: map keys and values, the flow hash, Maglev
//! tables, checksum arithmetic and verdicts.
//!
//! The crate has no I/O, no allocation and no dependencies. It is compiled both for the kernel
//! (`bpfel-unknown-none`) and for the host, so every type has the same layout and meaning on both
//! sides.
//!
//! Byte order is enforced by types: [`Addr`] and [`Port`] store network byte order and expose
//! host-order values only through named accessors.
//!
//! Most packed words are defined with `BitField`, so their fields cannot overlap. An address is 16 bytes everywhere,
//! so that IPv4 and IPv6 share one code path. A change of a pinned map's layout needs a new pin name.
#![cfg_attr(not(test), no_std)]

pub mod addr;
pub mod affinity_link;
pub mod agent_block;
pub mod attempt;
pub mod avoidance;
pub mod backend;
mod bits;
pub mod checksum;
pub mod claim;
pub mod config;
pub mod device;
pub mod eviction;
pub mod filter;
pub mod firewall;
pub mod flow;
pub mod flow_table;
pub mod frontend_cache;
pub mod hash;
pub mod hook_probe;
pub mod host_flow;
pub mod internal;
pub mod link_property;
pub mod local_backend;
pub mod maglev;
pub mod neighbour;
pub mod next_hop;
pub mod offload;
mod open_flows;
mod path_mtu;
pub mod peer_probe;
#[cfg(feature = "user")]
mod pod;
pub mod pod_ip;
pub mod port_range;
pub mod retry;
pub mod service;
pub mod setting;
pub mod slot;
pub mod socket;
pub mod stage;
pub mod stats;
pub mod syn_flood;
pub mod time_wait;
pub mod trace;
pub mod tunnel;
pub mod verdict;
pub mod vlan;

pub use addr::{Addr, Family, Port, Protocol, Tuple};
pub use agent_block::AgentBlock;
pub use backend::{Backend, BackendId, ForwardingMode};
pub use claim::{ArpNdpCounters, ArpNdpResponderKey, SOLE_CLAIM_GRACE_NS};
pub use device::{BridgePort, CachedDevice, Device, SnatSource};
pub use flow::{Flow, FlowState};
pub use flow_table::{FlowBucket, FlowTuples, PackedTableEntry, ReplyBucket, ReverseNatData};
pub use frontend_cache::CachedFrontend;
pub use host_flow::{HostStackConnection, NodePortState};
pub use internal::{FlowOrigin, PodVeth};
pub use link_property::LinkProperty;
pub use local_backend::LocalBackend;
pub use next_hop::{CachedNextHop, ClientNextHop};
pub use offload::StackBypassEntry;
pub use open_flows::OpenFlowCounters;
pub use path_mtu::PacketTooBigRelayTargets;
pub use pod_ip::DirectToPodConnection;
pub use service::{
    AddressRoles, Algorithm, Frontend, FrontendMapValue, ServiceClient, SessionAffinityEntry,
    SlotTable,
};
pub use setting::Setting;
pub use slot::Slot;
pub use socket::SocketTranslation;
pub use stats::{CpuState, EvictionCounters, TrafficCounters, VerdictCount};
pub use trace::DryRunTrace;
pub use verdict::{Hook, Verdict};

/// The version number in the name of the bpffs directory that holds the pinned BPF maps.
///
/// Changing this number discards all maps, and with them all connections. To change the layout of one
/// map, keep this number and give only that map's pin a new version.
pub const ABI_VERSION: u32 = 11;
