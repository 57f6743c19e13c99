//! A frame on its way through a host, as the network stack and the TC programs share it.

use std::net::Ipv4Addr;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Ingress,
    Egress,
}

/// `struct __sk_buff`.
#[repr(C, align(8))]
#[derive(Clone, Copy, Default)]
pub(crate) struct Context {
    pub(super) len: u32,
    pub(crate) packet_type: u32,
    mark_and_queue: [u32; 2],
    pub(super) protocol: u32,
    vlan_and_priority: [u32; 4],
    pub(super) ingress_ifindex: u32,
    pub(super) ifindex: u32,
    tc_index: u32,
    control_block: [u32; 5],
    hash_and_class: [u32; 2],
    pub(super) data: u32,
    pub(super) data_end: u32,
    rest: [u32; 27],
}

/// A frame, with the metadata that it keeps on its way through a host.
#[derive(Clone)]
pub(crate) struct Packet {
    pub(crate) frame: Vec<u8>,
    pub(crate) context: Context,
    /// Whether the test only asks what would become of the frame. The agent then gets no report of it.
    pub(crate) is_observation: bool,
}

/// The action that the TC programs of a hook have returned for a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pass,
    Drop,
    /// The frame leaves as it is, through the card with this index.
    Send(u32),
    /// The frame gets a new Ethernet header for its route, or for the route to this next hop.
    Route(Option<Ipv4Addr>),
}

impl Packet {
    pub(crate) fn new(frame: Vec<u8>) -> Self {
        Self {
            frame,
            context: Context::default(),
            is_observation: false,
        }
    }
}
