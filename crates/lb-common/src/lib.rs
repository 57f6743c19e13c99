//! What the kernel program and the agent share: map keys and values, the flow
//! hash, Maglev tables, checksum arithmetic, verdicts.
//!
//! No I/O, no allocation, no dependency: the crate is compiled for the kernel
//! (`bpfel-unknown-none`) and for the host alike, so what it defines has one
//! layout and one meaning on both sides.
//!
//! Byte order is carried by types: [`Addr`] and [`Port`] hold what stands on the
//! wire and only hand out host values through named accessors.
#![cfg_attr(not(test), no_std)]

pub mod addr;
pub mod backend;
mod bits;
pub mod checksum;
pub mod claim;
pub mod config;
pub mod device;
pub mod filter;
pub mod flow;
pub mod flow_table;
pub mod frontend_cache;
pub mod hash;
pub mod host_flow;
pub mod maglev;
pub mod next_hop;
pub mod offload;
pub mod path_probe;
#[cfg(feature = "user")]
mod pod;
pub mod pod_ip;
pub mod reply_filter;
pub mod rev_nat;
pub mod service;
pub mod slot;
pub mod socket;
pub mod stats;
pub mod trace;
pub mod tunnel;
pub mod verdict;

pub use addr::{Addr, Family, Port, Protocol, Tuple};
pub use backend::{Backend, BackendId, Mode};
pub use claim::{Claim, ClaimCount};
pub use device::{Device, Near, SnatSource};
pub use flow::{Flow, FlowState};
pub use flow_table::{Bucket, Cell, Ends, Reply, ReplyBucket};
pub use frontend_cache::NearFrontend;
pub use host_flow::{HostFlow, NodePortUse};
pub use next_hop::{ClientHop, Hop};
pub use offload::Offload;
pub use pod_ip::Direct;
pub use rev_nat::Primary;
pub use service::{AddressUse, Affinity, Algorithm, Client, Entry, Frontend, SlotTable};
pub use slot::Slot;
pub use socket::{Peer, Socket};
pub use stats::{Stats, VerdictCount};
pub use trace::Trace;
pub use verdict::{Hook, Verdict};

/// Version of the layout and meaning of every pinned map.
///
/// Maps are pinned below a directory that carries this number; contents written
/// under another number are never reused. Raise it with every change of a type in
/// this crate that stands in a map.
pub const ABI_VERSION: u32 = 10;
