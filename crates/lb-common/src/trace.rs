//! Dry runs: the agent passes a test packet to the loaded TC ingress program with `BPF_PROG_TEST_RUN`, and the program
//! records what it would do. It sends nothing and changes no state.

use crate::{BackendId, Tuple};

/// The bit of `skb->ingress_ifindex` that selects a dry run. The kernel's interface indices are positive integers, and
/// neither a packet's content nor a mark reaches that field, so only a test run can have the bit.
pub const DRY_RUN_IFINDEX_BIT: u32 = 1 << 31;

/// The decisions that the program has made in a dry run.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DryRunTrace {
    /// The packet's tuple on arrival.
    pub tuple_before_nat: Tuple,
    /// The packet's tuple after NAT. All zeros if the packet would not be rewritten.
    pub tuple_after_nat: Tuple,
    /// The tuple of the outer GUE header. All zeros if the packet would not be encapsulated.
    pub outer_gue_tuple: Tuple,
    /// The [`crate::Verdict`], stored as its discriminant.
    pub verdict: u32,
    /// The service's index plus one, or 0 if no frontend matched.
    pub service_index_plus_one: u32,
    /// The slot's index within the service's table plus one, or 0 if no slot was consulted.
    pub slot_index_plus_one: u32,
    /// The chosen backend, or `BackendId::NONE` if none was chosen.
    pub backend: BackendId,
    /// 1 if the backend came from an existing flow entry instead of a slot.
    pub matched_existing_flow: u32,
    /// Index of the egress interface, or 0 if the packet would be passed to the host's stack.
    pub egress_ifindex: u32,
}
