//! Host flows: connections of the kernel's own stack that use an address of Naru's.
//!
//! The node's sockets and netfilter (masquerading, kube-proxy's DNAT) choose ports without regard to
//! Naru. Their connections are tracked so that Naru neither takes their packets nor allocates their
//! ports.

use crate::{
    FlowState, Port,
    bits::Bits,
    flow::{is_past, tcp_flag},
};

/// Value of map `HOST_FLOWS`, one word. The key is the tuple of the connection's inbound packets as
/// they are on the wire.
///
/// In its [`FlowState`] the stack has the role of the client, and the peer that of the backend.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFlow(pub u64);

impl HostFlow {
    const EXPIRES: Bits = Bits::first(32);
    const PORT: Bits = Self::EXPIRES.next(16);
    const STATE: Bits = Self::PORT.next(8);

    /// Creates the entry of a connection that had a packet in tick `now`.
    #[inline(always)]
    pub const fn new(stack_port: Port, state: FlowState, tcp: bool, now: u32) -> Self {
        let word = Self::EXPIRES.put(0, now.wrapping_add(state.timeout(tcp)) as u64);
        let word = Self::PORT.put(word, stack_port.word() as u64);
        Self(Self::STATE.put(word, state.0 as u64))
    }

    /// Returns the local port as the stack knows it. It differs from the key's destination port if
    /// Naru translates the connection.
    #[inline(always)]
    pub const fn stack_port(self) -> Port {
        Port::from_word(Self::PORT.get(self.0) as u16)
    }

    /// Returns the connection's state.
    #[inline(always)]
    pub const fn state(self) -> FlowState {
        FlowState(Self::STATE.get(self.0) as u8)
    }

    /// Returns whether the connection has been idle for longer than its state allows.
    #[inline(always)]
    pub const fn is_expired(self, now: u32) -> bool {
        is_past(Self::EXPIRES.get(self.0) as u32, now)
    }

    /// Returns the entry after a packet from the stack.
    #[inline(always)]
    #[must_use]
    pub const fn after_outbound(self, tcp_flags: u8, tcp: bool, now: u32) -> Self {
        // A SYN-ACK on the tuple of a closed connection accepts a new one.
        let reopens = tcp_flags & tcp_flag::SYN != 0 && self.state().is_closing();
        let state = if reopens {
            FlowState::NEW
        } else {
            self.state()
        };
        Self::new(self.stack_port(), state.after_client(tcp_flags), tcp, now)
    }

    /// Returns the entry after a packet from the peer.
    #[inline(always)]
    #[must_use]
    pub const fn after_inbound(self, tcp_flags: u8, tcp: bool, now: u32) -> Self {
        let state = self.state().after_backend(tcp_flags);
        Self::new(self.stack_port(), state, tcp, now)
    }
}

/// Value of map `NODE_PORTS` (key: [`crate::Frontend`]), which lists the frontends that are node
/// ports.
///
/// No other node knows such a frontend, so its flows never use mode `dsr`.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodePortUse(pub u32);

impl NodePortUse {
    /// The frontend is no node port.
    pub const NONE: Self = Self(0);
    /// Naru serves the node port.
    pub const SERVED: Self = Self(1);
    /// Naru forwards the flows that it has, and leaves new ones to kube-proxy.
    pub const DRAINING: Self = Self(2);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::tcp_flag::{ACK, FIN, SYN};

    #[test]
    fn a_connection_is_kept_as_long_as_its_state_requires() {
        let port = Port::new(30_080);
        let opened = HostFlow::new(port, FlowState::NEW.after_client(SYN), true, 100);
        assert!(!opened.is_expired(160) && opened.is_expired(161));
        let accepted = opened.after_inbound(SYN | ACK, true, 100);
        let established = accepted.after_outbound(ACK, true, 100);
        assert!(!established.is_expired(86_500));
        let half_closed = established.after_outbound(FIN | ACK, true, 200);
        let closed = half_closed.after_inbound(FIN | ACK, true, 200);
        assert!(!closed.is_expired(260) && closed.is_expired(261));
        let reopened = closed.after_outbound(SYN | ACK, true, 210);
        assert!(!reopened.after_inbound(ACK, true, 210).is_expired(86_500));
        assert_eq!(reopened.stack_port(), port);
    }
}
