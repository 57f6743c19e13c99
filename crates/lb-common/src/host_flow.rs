//! Host flows: connections of the kernel's own network stack that use an address that Naru also
//! uses.
//!
//! The node's sockets and netfilter (masquerading, kube-proxy's DNAT) choose ports without regard
//! to Naru. Their connections are tracked so that Naru neither intercepts their packets nor
//! allocates their ports for SNAT.

use crate::{
    FlowState, Port,
    bits::BitField,
    flow::{count_ticks_since, has_expired, tcp_flag},
};

/// A tracked connection of the host's own network stack: the value of the `HOST_FLOWS` map, one
/// word. The key is the tuple of the connection's inbound packets as they appear on the wire.
///
/// In its [`FlowState`], the host has the role of the client and the remote peer that of the
/// backend.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostStackConnection(pub u64);

impl HostStackConnection {
    const EXPIRES: BitField = BitField::from_low_bits(32);
    const PORT: BitField = Self::EXPIRES.next_field(16);
    const STATE: BitField = Self::PORT.next_field(8);

    /// Creates the entry for a connection whose most recent packet was seen in tick `now`.
    #[inline(always)]
    pub const fn new(stack_port: Port, state: FlowState, tcp: bool, now: u32) -> Self {
        let word =
            Self::EXPIRES.with_value(0, now.wrapping_add(state.idle_timeout_ticks(tcp)) as u64);
        let word = Self::PORT.with_value(word, stack_port.network_order() as u64);
        Self(Self::STATE.with_value(word, state.0 as u64))
    }

    /// Returns the local port as the host's stack sees it. It differs from the key's destination
    /// port if Naru translates the connection.
    #[inline(always)]
    pub const fn local_port_before_nat(self) -> Port {
        Port::from_network_order(Self::PORT.get(self.0) as u16)
    }

    /// Returns the connection's state.
    #[inline(always)]
    pub const fn state(self) -> FlowState {
        FlowState(Self::STATE.get(self.0) as u8)
    }

    /// Returns whether the connection has been idle for longer than its state allows.
    #[inline(always)]
    pub const fn is_expired(self, now: u32) -> bool {
        has_expired(Self::EXPIRES.get(self.0) as u32, now)
    }

    /// Returns the number of ticks from the connection's last packet until `now`.
    #[inline(always)]
    pub const fn idle_ticks(self, now: u32, tcp: bool) -> u32 {
        let expires = Self::EXPIRES.get(self.0) as u32;
        count_ticks_since(
            expires.wrapping_sub(self.state().idle_timeout_ticks(tcp)),
            now,
            31,
        )
    }

    /// Returns whether a TCP connection is closed, and has had a whole tick for its last segments.
    #[inline(always)]
    pub const fn has_finished_closing(self, now: u32) -> bool {
        let state = self.state();
        state.is_closed() && self.is_expired(now.wrapping_add(state.idle_timeout_ticks(true) - 1))
    }

    /// Returns the updated entry after the host has sent a packet with `tcp_flags`.
    #[inline(always)]
    #[must_use]
    pub const fn after_outbound_packet(self, tcp_flags: u8, tcp: bool, now: u32) -> Self {
        // A SYN-ACK on the tuple of a closed connection accepts a new one.
        let reopens = tcp_flags & tcp_flag::SYN != 0 && self.state().is_closing();
        let state = if reopens {
            FlowState::NEW
        } else {
            self.state()
        };
        Self::new(
            self.local_port_before_nat(),
            state.after_client_packet(tcp_flags),
            tcp,
            now,
        )
    }

    /// Returns the updated entry after the remote peer has sent a packet with `tcp_flags`.
    #[inline(always)]
    #[must_use]
    pub const fn after_inbound_packet(self, tcp_flags: u8, tcp: bool, now: u32) -> Self {
        let state = self.state().after_backend_packet(tcp_flags);
        Self::new(self.local_port_before_nat(), state, tcp, now)
    }
}

/// Tells whether a frontend is a node port and whether it is left to kube-proxy: the value of the
/// `NODE_PORTS` map (key: [`crate::Frontend`]).
///
/// Other nodes do not know this node's node port frontends, so their flows never use `dsr` mode.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodePortState(pub u32);

impl NodePortState {
    /// The frontend is not a node port.
    pub const NONE: Self = Self(0);
    /// Naru serves the node port.
    pub const SERVED: Self = Self(1);
    /// kube-proxy has taken the node port over, or the frontend is in mode `announce`. Naru keeps
    /// forwarding its existing flows, and passes all other packets to the host's stack.
    pub const DRAINING: Self = Self(2);
    /// The frontend stands for a wildcard. Naru serves it unless a socket of the host listens there.
    pub const WILDCARD: Self = Self(3);
    /// The user has written the frontend with a loopback address. The program on `lo` takes its packets
    /// from the processes that no socket program serves.
    pub const LOOPBACK: Self = Self(4);
    /// The frontend stands for a wildcard on a port that every user may bind, and no system account listens there. Only
    /// the host's connected sockets take precedence.
    pub const GUARDED_WILDCARD: Self = Self(5);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::tcp_flag::{ACK, FIN, SYN};

    #[test]
    fn tracked_connection_of_the_host_stack_expires_after_the_timeout_of_its_tcp_state() {
        let port = Port::new(30_080);
        let opened =
            HostStackConnection::new(port, FlowState::NEW.after_client_packet(SYN), true, 100);
        assert!(!opened.is_expired(160) && opened.is_expired(161));
        let accepted = opened.after_inbound_packet(SYN | ACK, true, 100);
        let established = accepted.after_outbound_packet(ACK, true, 100);
        assert!(!established.is_expired(86_500));
        let half_closed = established.after_outbound_packet(FIN | ACK, true, 200);
        let closed = half_closed.after_inbound_packet(FIN | ACK, true, 200);
        assert!(!closed.is_expired(260) && closed.is_expired(261));
        assert!(!closed.has_finished_closing(201) && closed.has_finished_closing(202));
        assert!(!half_closed.has_finished_closing(300));
        let reopened = closed.after_outbound_packet(SYN | ACK, true, 210);
        assert!(
            !reopened
                .after_inbound_packet(ACK, true, 210)
                .is_expired(86_500)
        );
        assert_eq!(reopened.local_port_before_nat(), port);
    }
}
