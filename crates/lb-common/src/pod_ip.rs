//! Tracks connections that go directly to a local backend's own IP address instead of to a VIP.
//! A flow through a VIP must not reach the backend with the same tuple.

use crate::{
    FlowState,
    flow::{HALF_CLOSED_TIMEOUT, has_expired, tcp_flag},
};

/// State of a TCP connection to a local backend's own IP address, derived from the client's packets
/// only. It is the value of the `POD_IP_FLOWS` map (key: the reply's [`crate::Tuple`]), 8 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectToPodConnection {
    /// The last clock tick (about a second) in which the entry is valid, as in [`crate::Flow`].
    pub expires_at_tick: u32,
    /// The connection's TCP state.
    pub state: FlowState,
    pad: [u8; 3],
}

impl DirectToPodConnection {
    /// Returns the updated entry after the client has sent a packet with `tcp_flags` in tick `now`.
    #[inline(always)]
    #[must_use]
    pub const fn after_client_packet(self, tcp_flags: u8, now: u32) -> Self {
        // A SYN on the tuple of a closing connection starts a new one. If the backend opens the
        // connection, the client's SYN-ACK has the same effect.
        let has_syn = tcp_flags & tcp_flag::SYN != 0;
        let before = if has_syn && self.state.is_closing() {
            FlowState::NEW
        } else {
            self.state
        };
        let state = before.after_client_packet_of_one_way_flow(tcp_flags);
        let timeout = if state.is_closing() && !state.is_reset() {
            HALF_CLOSED_TIMEOUT
        } else {
            state.idle_timeout_ticks(true)
        };
        Self {
            expires_at_tick: now.wrapping_add(timeout),
            state,
            pad: [0; 3],
        }
    }

    /// Returns whether expiry and state are both equal, in which case the map need not be updated.
    #[inline(always)]
    pub const fn has_same_state_and_expiry(self, other: Self) -> bool {
        self.expires_at_tick == other.expires_at_tick && self.state.0 == other.state.0
    }

    /// Returns whether, at tick `now`, the connection has been idle for longer than the timeout of
    /// its state.
    pub const fn is_expired(&self, now: u32) -> bool {
        has_expired(self.expires_at_tick, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_connection_expires_early_and_a_syn_starts_a_new_one() {
        let open = DirectToPodConnection::default().after_client_packet(tcp_flag::SYN, 100);
        assert!(!open.is_expired(160) && open.is_expired(161));
        let open = open.after_client_packet(tcp_flag::ACK, 100);
        assert!(!open.is_expired(100 + 86_400));
        let closing = open.after_client_packet(tcp_flag::FIN | tcp_flag::ACK, 200);
        let closing = closing.after_client_packet(tcp_flag::ACK, 200);
        assert!(!closing.is_expired(3800) && closing.is_expired(3801));
        let answered = closing.after_client_packet(tcp_flag::SYN | tcp_flag::ACK, 210);
        assert!(!answered.is_expired(210 + 86_400), "the backend opened it");
        let reopened = closing.after_client_packet(tcp_flag::SYN, 210);
        assert_eq!(
            reopened,
            DirectToPodConnection::default().after_client_packet(tcp_flag::SYN, 210)
        );
        let reset = open.after_client_packet(tcp_flag::RST, 200);
        assert!(reset.is_expired(211));
    }
}
