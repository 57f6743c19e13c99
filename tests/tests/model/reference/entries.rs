//! The entries of the model's tables: flows, replies, pod IP connections, fragments and session
//! affinity.

use std::net::IpAddr;

use crate::wire::{ACK, FIN, RST, SYN, Tuple};

/// The lifetime in ticks of the entry that stores a fragmented packet's ports.
pub(super) const FRAGMENT_TIMEOUT_TICKS: u32 = 30;

/// The connection tracking state of a flow, derived from the packets seen in each direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionState {
    pub(crate) replied: bool,
    /// Whether the client has sent a TCP segment other than the initial SYN, or a datagram after
    /// the first reply.
    pub(crate) client_confirmed: bool,
    pub(crate) client_fin: bool,
    pub(crate) backend_fin: bool,
    /// Whether the client's most recent packet was a RST. `backend_rst` is the equivalent for the
    /// backend.
    pub(crate) client_rst: bool,
    pub(crate) backend_rst: bool,
    /// Whether the entry was created by a TCP segment other than the initial SYN. For datagrams, the same flag says that
    /// the first reply is not the last.
    pub(crate) inferred: bool,
}

impl ConnectionState {
    pub(crate) fn of_first_packet(flags: u8) -> Self {
        Self::default().with_client_flags(flags)
    }

    /// Returns the state after a further packet of the client. The second datagram before any reply makes another reply
    /// due, and the third an unknown number. One after a reply ends the counting.
    pub(crate) fn after_client_packet(self, flags: u8) -> Self {
        let mut state = self.with_client_flags(flags);
        if flags == 0 && self.is_first_datagram_on_its_way() {
            state.client_confirmed = false;
        } else if flags == 0 {
            state.client_confirmed |= self.inferred;
            state.inferred = !self.replied;
        }
        state
    }

    fn is_first_datagram_on_its_way(self) -> bool {
        self.client_confirmed && !self.replied && !self.inferred
    }

    /// Returns the state after XDP has left a datagram to TC, which must end with the same count.
    pub(crate) fn without_count_of_datagram(mut self, is_reply: bool) -> Self {
        if self.client_confirmed || self.replied != is_reply {
            return self;
        }
        match (is_reply, self.inferred) {
            (false, false) => self.client_confirmed = true,
            (false, true) => self.inferred = false,
            (true, false) => self.inferred = true,
            (true, true) => self.replied = false,
        }
        self
    }

    fn with_client_flags(mut self, flags: u8) -> Self {
        self.client_fin |= flags & FIN != 0;
        self.client_rst = flags & RST != 0;
        self.client_confirmed |=
            is_not_initial_syn(flags) && flags & (RST | ACK) != RST && (flags != 0 || self.replied);
        self
    }

    pub(crate) fn after_backend_packet(mut self, flags: u8) -> Self {
        self.backend_fin |= flags & FIN != 0;
        self.backend_rst = flags & RST != 0;
        self.inferred |= flags == 0 && self.is_first_datagram_on_its_way();
        if flags == 0 && self.replied && !self.client_confirmed {
            // This is either the reply that was due, or the first of an unknown number.
            self.client_confirmed = !self.inferred;
            self.inferred = !self.inferred;
        }
        self.replied = true;
        self
    }

    /// Returns the state after a client's packet on a flow whose replies are not tracked. Any
    /// packet except an initial SYN implies that the backend has replied, and a FIN that it closes too.
    pub(crate) fn after_client_packet_one_way(self, flags: u8) -> Self {
        let mut state = self.with_client_flags(flags);
        state.replied |= is_not_initial_syn(flags);
        state.backend_fin |= flags & FIN != 0;
        state
    }

    /// Returns whether the backend has replied and the client has sent a further packet, like
    /// conntrack's ASSURED flag.
    pub(crate) fn is_assured(self, is_tcp: bool) -> bool {
        self.replied && self.client_confirmed && (is_tcp || !self.inferred)
    }

    pub(crate) fn is_reset(self) -> bool {
        self.client_rst || self.backend_rst
    }

    /// Returns whether only an RST, which may be a stray, keeps the flow from being established.
    pub(crate) fn may_continue_after_reset(self) -> bool {
        let has_fin = self.client_fin || self.backend_fin;
        self.is_reset() && self.replied && self.client_confirmed && !has_fin
    }

    pub(crate) fn is_closed(self) -> bool {
        self.is_reset() || self.client_fin && self.backend_fin
    }

    pub(crate) fn is_closing(self) -> bool {
        self.is_reset() || self.client_fin || self.backend_fin
    }

    /// Returns the idle timeout in ticks for a flow in this state.
    pub(crate) fn idle_timeout_ticks(self, is_tcp: bool) -> u32 {
        if !is_tcp {
            return if self.replied { 120 } else { 30 };
        }
        if self.is_reset() {
            10
        } else if self.is_closed() {
            60
        } else if self.is_closing() {
            if self.replied && self.client_confirmed {
                3600
            } else {
                120
            }
        } else if self.replied && self.client_confirmed {
            86_400
        } else {
            60
        }
    }
}

/// Returns whether the TCP flags are anything other than an initial SYN.
fn is_not_initial_syn(flags: u8) -> bool {
    flags & (SYN | ACK) != SYN
}

/// Selects the flows that may be evicted when a new flow needs their reply tuple. Each variant
/// includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EvictPolicy {
    /// Evicts only flows that have expired or were reset.
    ExpiredOrReset,
    /// Also evicts TCP connections that both sides have closed with a FIN.
    Closed,
    /// Also evicts flows that are not assured: the backend has not replied, or the client has sent
    /// nothing further.
    Unassured,
}

/// The kind of client that has opened a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    External,
    Pod,
    Node,
}

/// The data of an internal client's flow that outlasts its backend and its reply entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InternalFlow {
    pub(crate) service_index: u32,
    pub(crate) tuple_at_backend: Tuple,
}

/// The service of a flow, as it was when the flow started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlowService {
    pub(crate) index: u32,
    /// Whether the flow's replies do not pass this node.
    pub(crate) is_one_way: bool,
}

/// A flow entry, keyed by the client's tuple.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) origin: Origin,
    pub(crate) backend_id: u32,
    /// The translated source address and port, if the flow uses SNAT.
    pub(crate) snat: Option<(IpAddr, u16)>,
    pub(crate) state: ConnectionState,
    /// The last tick in which the flow entry is valid.
    pub(crate) expiry_tick: u32,
}

/// The entry of a connection that uses a backend's own address instead of a frontend. It is keyed
/// by the backend's tuple and updated only from the packets of the side that opened the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodIpConnection {
    pub(crate) state: ConnectionState,
    /// The last tick in which the connection's entry is valid.
    pub(crate) expiry_tick: u32,
}

/// A reply entry: maps the tuple of a backend's packets to the flow that they belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplyEntry {
    pub(crate) client_tuple: Tuple,
    pub(crate) backend_id: u32,
    pub(crate) service_index: u32,
    /// Until this tick, replies do not need to refresh the flow entry. Only the low 24 bits are
    /// stored.
    pub(crate) skip_refresh_until: u32,
}

impl ReplyEntry {
    /// Returns a `skip_refresh_until` value in the past, which makes the next reply refresh the
    /// flow entry.
    pub(crate) fn expired_refresh_deadline(now: u32) -> u32 {
        now.wrapping_sub(2) & 0xff_ffff
    }

    /// Returns whether a reply at tick `now` can skip refreshing the flow entry.
    pub(crate) fn can_skip_refresh(&self, now: u32) -> bool {
        self.skip_refresh_until.wrapping_sub(now) & 0xff_ffff <= 64
    }
}

/// The ports of a fragmented packet and the last tick in which they are valid. The key is the
/// packet's addresses and protocol, with the IP identification in the port fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FragmentPorts {
    pub(crate) sport: u16,
    pub(crate) dport: u16,
    pub(crate) expiry_tick: u32,
}

/// A session affinity entry: the backend for a client's next flow to a service, and the last tick
/// in which the entry is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AffinityEntry {
    pub(crate) backend_id: u32,
    pub(crate) expiry_tick: u32,
}
