//! The order in which flows give their entries and their SNAT ports to new ones. The programs and the agent's import of
//! another node's flows both follow it.
//!
//! A UDP server sends its answer to a port, whoever has that port by then. So a flow keeps its port for
//! [`ANSWER_WAIT_TICKS`] while it waits, even if it loses its entry: the port then gets a *hold*.

use crate::{
    Flow, FlowState, Tuple,
    flow::{MAX_TIMEOUT_TICKS, REPLIED_DATAGRAM_TIMEOUT, ticks_left},
    hash,
};

/// The idle time in ticks from which a full table may evict an established TCP connection. It is longer than the
/// keepalive intervals of common applications. Clients that vanish without a FIN would otherwise block entries for a day.
pub const TCP_ACTIVE_TICKS: u32 = 300;
/// The idle time in ticks from which a full table may evict an established UDP or SCTP flow. It is short because nothing
/// marks the end of such a flow, but longer than the interval of [`crate::flow::next_timeout_refresh_tick`].
pub const DATAGRAM_ACTIVE_TICKS: u32 = 20;
/// The idle time in ticks from which a flow has been silent for over a second, so that no handshake is under way.
pub const SILENT_TICKS: u32 = 2;
/// The longest idle time in ticks at which a datagram flow still waits for its answer. It is over 10 s, the longest
/// timeout of common resolvers.
pub const ANSWER_WAIT_TICKS: u32 = 10;
/// The ticks after a backend's last answer for which its flows count as waiting. Those of a backend that answers
/// nothing, such as a syslog collector, give way at once.
pub const BACKEND_ANSWERS_TICKS: u32 = 30;
/// The length of [`crate::AgentBlock::port_holds`].
pub const PORT_HOLDS: usize = 1 << 15;

/// The loss that the eviction of a flow would cause, from the least to the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionClass {
    /// The flow has expired or was reset.
    Ended,
    /// The flow is closed or was never assured, and has been silent for a second without waiting for an answer.
    Silent,
    /// The flow has just closed, or has just sent to a backend that answers nothing.
    Trailing,
    /// The datagram flow has just got its answer, and its client may be about to continue a handshake.
    JustAnswered,
    /// The datagram flow waits for an answer.
    Waiting,
    /// The TCP connection is in its handshake.
    HalfOpen,
    /// The flow is established but idle, or half closed.
    Idle,
    /// The flow is established and has had a packet recently.
    Active,
}

/// An [`EvictionClass`], and below it a number that is lower for the older flows of that class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EvictionCost(pub u32);

impl EvictionCost {
    const CLASS_SHIFT: u32 = u32::BITS - MAX_TIMEOUT_TICKS.leading_zeros();

    /// Returns the lowest cost in `class`.
    #[inline(always)]
    pub const fn of_class(class: EvictionClass) -> Self {
        Self((class as u32) << Self::CLASS_SHIFT)
    }

    /// Returns the cost of evicting `flow` at tick `now`. `backend_answers` is true if its backend has recently
    /// answered a datagram.
    #[inline(always)]
    pub const fn of_flow(flow: &Flow, is_tcp: bool, backend_answers: bool, now: u32) -> Self {
        let (state, idle) = (flow.state, flow.idle_ticks(now, is_tcp));
        if flow.is_expired(now) || is_tcp && state.is_reset() {
            return Self::of_class(EvictionClass::Ended);
        }
        if state.is_assured(is_tcp) && !state.is_closed() {
            let active_ticks = if is_tcp {
                TCP_ACTIVE_TICKS
            } else {
                DATAGRAM_ACTIVE_TICKS
            };
            let class = match idle < active_ticks && !state.is_closing() {
                true => EvictionClass::Active,
                false => EvictionClass::Idle,
            };
            return Self(Self::of_class(class).0 | ticks_left(flow.expires_at_tick, now));
        }
        let class = if !is_tcp && awaits_answer(state, idle, backend_answers) {
            EvictionClass::Waiting
        } else if idle >= SILENT_TICKS {
            EvictionClass::Silent
        } else if is_tcp && !state.is_closed() {
            EvictionClass::HalfOpen
        } else if !is_tcp && state.contains(FlowState::REPLIED) {
            EvictionClass::JustAnswered
        } else {
            EvictionClass::Trailing
        };
        Self(Self::of_class(class).0 | !idle & MAX_TIMEOUT_TICKS)
    }

    /// Returns whether the cost belongs to `class`.
    #[inline(always)]
    pub const fn is_in_class(self, class: EvictionClass) -> bool {
        self.0 >> Self::CLASS_SHIFT == class as u32
    }

    /// Returns whether a new flow may evict the flow with this cost. While the table can still grow, a new datagram flow
    /// is dropped rather than disturb an exchange, and every new flow rather than end a connection.
    #[inline(always)]
    pub const fn is_acceptable(self, is_for_new_datagram_flow: bool, may_table_grow: bool) -> bool {
        let is_exchange = self.is_in_class(EvictionClass::JustAnswered)
            | self.is_in_class(EvictionClass::Waiting);
        let can_wait =
            is_exchange & is_for_new_datagram_flow | self.is_in_class(EvictionClass::Idle);
        (self.0 < Self::of_class(EvictionClass::Active).0) & !(can_wait & may_table_grow)
    }
}

/// Returns whether a flow is a TCP connection, given the protocol at its backend's index. An entry does not store its
/// protocol, and that index may have passed to another backend.
#[inline(always)]
pub const fn is_tcp_flow(flow: &Flow, backend_protocol: u8, now: u32) -> bool {
    // The clock of this CPU may lag by a tick.
    (backend_protocol == crate::Protocol::Tcp as u8)
        | (ticks_left(flow.expires_at_tick, now) > REPLIED_DATAGRAM_TIMEOUT + 1)
}

/// Returns whether a datagram flow in `state` may still get an answer that must reach no other client.
#[inline(always)]
pub const fn awaits_answer(state: FlowState, idle_ticks: u32, backend_answers: bool) -> bool {
    !state.is_finished_exchange()
        & (idle_ticks <= ANSWER_WAIT_TICKS)
        & (backend_answers | state.contains(FlowState::REPLIED))
}

/// Returns how readily a UDP flow gives its SNAT port to a new one, or 0 if it keeps the port. Finished flows come
/// first, and the oldest of those.
#[inline(always)]
pub const fn rank_port_for_reuse(state: FlowState, idle_ticks: u32, backend_answers: bool) -> u32 {
    if state.is_assured(false) || awaits_answer(state, idle_ticks, backend_answers) {
        return 0;
    }
    let is_finished = state.is_finished_exchange() & (idle_ticks >= SILENT_TICKS);
    1 + idle_ticks + is_finished as u32 * REPLIED_DATAGRAM_TIMEOUT
}

/// Returns the index in [`crate::AgentBlock::port_holds`] for the port to which a backend sends `reply`. Ports with the
/// same index are held together, so that no hold is forgotten.
#[inline(always)]
pub const fn locate_port_hold(reply: &Tuple) -> usize {
    let offset = (hash::addr_hash(&reply.src) >> 32) as usize + reply.src_port.get() as usize;
    (offset + reply.dst_port.get() as usize) % PORT_HOLDS
}

/// The ports that the UDP flows of clients leave to the host's own, if both use the whole range: one in this many. A
/// backend that is slow under load thus still gets the host's queries and health checks.
pub const HOST_PORT_INTERVAL: u16 = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        BackendId,
        flow::tcp_flag::{ACK, FIN, RST, SYN},
    };

    const QUERY: FlowState = FlowState::of_first_packet(0);
    const ANSWERED: FlowState = QUERY.after_backend_packet(0);
    const HALF_ANSWERED: FlowState = QUERY.after_client_packet(0).after_backend_packet(0);
    const LASTING: FlowState = ANSWERED.after_client_packet(0);
    const HALF_OPEN: FlowState = FlowState::of_first_packet(SYN).after_backend_packet(SYN | ACK);
    const OPEN: FlowState = HALF_OPEN.after_client_packet(ACK);
    const HALF_CLOSED: FlowState = OPEN.after_client_packet(FIN | ACK);

    #[test]
    fn flows_give_way_in_the_documented_order() {
        use EvictionClass::*;
        let now = 5;
        // Each row has the state, whether it is TCP, whether the backend answers, the idle ticks and the class.
        let flows = [
            (OPEN.after_backend_packet(RST), true, false, 0, Ended),
            (ANSWERED, false, true, 60, Silent),
            (QUERY, false, true, 11, Silent),
            (HALF_OPEN, true, false, 3, Silent),
            (ANSWERED, false, true, 2, Silent),
            (QUERY, false, false, 1, Trailing),
            (
                HALF_CLOSED.after_backend_packet(FIN),
                true,
                false,
                0,
                Trailing,
            ),
            (ANSWERED, false, true, 1, JustAnswered),
            (ANSWERED, false, true, 0, JustAnswered),
            (QUERY, false, true, 10, Waiting),
            (HALF_ANSWERED, false, false, 5, Waiting),
            (ANSWERED.after_backend_packet(0), false, true, 0, Waiting),
            (HALF_OPEN, true, false, 1, HalfOpen),
            (LASTING, false, true, 20, Idle),
            (HALF_CLOSED, true, false, 0, Idle),
            (OPEN, true, false, 300, Idle),
            (LASTING, false, true, 19, Active),
            (OPEN, true, false, 299, Active),
            // The clock of another CPU is a tick ahead.
            (OPEN, true, false, u32::MAX, Active),
        ];
        let costs = flows.map(|(state, is_tcp, backend_answers, idle, class)| {
            let flow = Flow::new(BackendId::NONE, u32::wrapping_sub(now, idle), state, is_tcp);
            let cost = EvictionCost::of_flow(&flow, is_tcp, backend_answers, now);
            assert!(cost.is_in_class(class), "{state:?} after {idle} ticks");
            cost
        });
        assert!(costs.is_sorted_by(|earlier, later| earlier < later));
    }

    #[test]
    fn a_port_is_taken_from_the_oldest_finished_flow_and_never_from_a_waiting_one() {
        let ranks = [
            (ANSWERED, 0),
            (ANSWERED, 1),
            (QUERY, 11),
            (ANSWERED, 2),
            (ANSWERED, 90),
        ]
        .map(|(state, idle)| rank_port_for_reuse(state, idle, true));
        assert!(ranks[0] > 0 && ranks.is_sorted_by(|earlier, later| earlier < later));
        for (state, idle) in [(QUERY, 10), (HALF_ANSWERED, 10), (LASTING, 100)] {
            assert_eq!(rank_port_for_reuse(state, idle, true), 0);
        }
        assert!(rank_port_for_reuse(QUERY, 0, false) > 0);
    }
}
