//! Flow entries for connection tracking: their contents, TCP state and timeouts.

mod exchange;

use self::exchange::{Step, count_step};
use crate::{Addr, BackendId, Port, bits::BitField, flow_table::PackedTableEntry, hash};

/// TCP header flags, byte 13 of the header (RFC 9293 section 3.1).
pub mod tcp_flag {
    /// No more data from the sender.
    pub const FIN: u8 = 0x01;
    /// Synchronise sequence numbers.
    pub const SYN: u8 = 0x02;
    /// Reset the connection.
    pub const RST: u8 = 0x04;
    /// The acknowledgement field is meaningful.
    pub const ACK: u8 = 0x10;

    /// Returns whether SYN, FIN or RST is set, so that the packet may change the connection's
    /// state.
    #[inline(always)]
    pub const fn changes_tcp_state(flags: u8) -> bool {
        flags & (SYN | FIN | RST) != 0
    }

    /// Returns whether RST is set without ACK. TCP sends such a reset in response to a segment of a
    /// connection that it does not know (RFC 9293 section 3.10.7.1). In contrast, the reset that
    /// refuses a SYN has ACK set.
    #[inline(always)]
    pub const fn is_rst_without_ack(flags: u8) -> bool {
        flags & (RST | ACK) == RST
    }
}

/// Returns whether a packet with these TCP flags (0 for UDP) can belong to an existing connection,
/// which is true of everything but an initial SYN.
#[inline(always)]
const fn is_not_initial_syn(tcp_flags: u8) -> bool {
    tcp_flags & (tcp_flag::SYN | tcp_flag::ACK) != tcp_flag::SYN
}

/// The right shift from nanoseconds to ticks.
pub(crate) const TICK_SHIFT: u32 = 30;

/// Converts `CLOCK_MONOTONIC` nanoseconds to ticks, the time unit of flow entries. A tick is 2³⁰
/// ns, about 1.07 s, so the conversion is a shift instead of a division for every packet.
#[inline(always)]
pub const fn ns_to_ticks(monotonic_ns: u64) -> u32 {
    (monotonic_ns >> TICK_SHIFT) as u32
}

/// Returns whether `now` is later than `expires`, the last valid tick of an entry (see
/// [`ns_to_ticks`]).
#[inline(always)]
pub const fn has_expired(expires: u32, now: u32) -> bool {
    // The signed comparison stays correct when the clock wraps around.
    now.wrapping_sub(expires).cast_signed() > 0
}

/// Returns the number of ticks from `earlier` until `now`, using the low `bits` of both. The result is 0 on a CPU
/// whose clock is still a tick before `earlier`.
#[inline(always)]
pub const fn count_ticks_since(earlier: u32, now: u32, bits: u32) -> u32 {
    (now.wrapping_sub(earlier).wrapping_add(1) & ((1 << bits) - 1)).saturating_sub(1)
}

/// Returns the number of ticks from `now` until `expires`, using the low 24 bits of both. A result
/// above [`MAX_TIMEOUT_TICKS`] means that the entry has expired.
#[inline(always)]
pub const fn ticks_left(expires: u32, now: u32) -> u32 {
    expires.wrapping_sub(now) & TICK_MASK
}

/// Upper bound of all flow timeouts, in ticks of about a second. The time until a flow entry expires is
/// computed modulo 2²⁴, so a result above this bound means that the expiry time is in the past. This
/// test works for 206 days after the expiry, until the 24-bit tick wraps around.
pub const MAX_TIMEOUT_TICKS: u32 = (1 << 17) - 1;
/// Number of low bits of its expiry time (in ticks of about a second) that a flow entry stores.
const STORED_TICK_BITS: u32 = 24;
/// Mask of the low 24 bits of a time in ticks (about a second each). A flow entry stores only these
/// bits of its expiry time.
pub const TICK_MASK: u32 = u32::MAX >> (32 - STORED_TICK_BITS);

/// Idle timeout in ticks of an established TCP connection. No other timeout is nearly as long.
pub const ESTABLISHED_TIMEOUT: u32 = 86_400;
/// Idle timeout in ticks of a UDP or SCTP flow that has had a reply.
pub(crate) const REPLIED_DATAGRAM_TIMEOUT: u32 = 120;

/// Idle timeout in ticks of a half-closed TCP connection. It is long because the other side may
/// still have much data to send.
pub(crate) const HALF_CLOSED_TIMEOUT: u32 = 3_600;

/// Returns the tick until which a flow's replies may skip restarting its idle timeout. Call it when a
/// reply at tick `now` has restarted the timeout and moved the flow to `state`. Ticks last about a
/// second, and only their low 24 bits are used.
///
/// Skipping the restart saves an access to the flow entry. Replies for which
/// [`tcp_flag::changes_tcp_state`] holds never skip it. For TCP, the client's ACKs restart the
/// timeout as well. A UDP flow that only the backend keeps alive may expire early by up to the
/// skipped interval. Until such a flow is assured, its replies are counted, and its idle time must be exact.
#[inline(always)]
pub const fn next_timeout_refresh_tick(now: u32, state: FlowState, tcp: bool) -> u32 {
    if state.is_closing() || !tcp && !state.contains(FlowState::CONFIRMED) {
        return overdue_timeout_refresh_tick(now);
    }
    let skipped_ticks = match tcp {
        true => MAX_SKIP_REFRESH_TICKS,
        false => 16 * !state.contains(FlowState::REPLY_DUE) as u32,
    };
    now.wrapping_add(skipped_ticks) & TICK_MASK
}

/// Returns a [`next_timeout_refresh_tick`] deadline that has already passed, so that the next reply
/// restarts its flow's idle timeout, even on a CPU whose clock is one tick behind.
#[inline(always)]
pub const fn overdue_timeout_refresh_tick(now: u32) -> u32 {
    now.wrapping_sub(2) & TICK_MASK
}

/// Returns whether a reply in tick `now` may skip restarting its flow's idle timeout. `until` is
/// the deadline from [`next_timeout_refresh_tick`].
#[inline(always)]
pub const fn can_skip_timeout_refresh(until: u32, now: u32) -> bool {
    ticks_left(until, now) <= MAX_SKIP_REFRESH_TICKS
}

/// The longest interval, in ticks of about a second, for which replies may skip restarting their
/// flow's idle timeout.
const MAX_SKIP_REFRESH_TICKS: u32 = 64;

/// A special key in the `RESET_HOLDS` map, whose other keys are VIPs. While this key has an unexpired
/// entry, a backend's TCP segment that matches no flow is dropped, because the flow's entry may still
/// be on its way from another node. This applies to segments from servers in mode `dnat`, and to
/// segments addressed to a floating IP address.
pub const DROP_UNMATCHED_REPLIES_KEY: Addr = Addr::from_words([0; 4]);

/// The connection tracking state of a flow, as a set of flags. The flags determine the flow's
/// timeout and its displayed state.
///
/// Until a datagram flow is assured, `REPLIED`, `CONFIRMED` and `REPLY_DUE` together count its queries and replies.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlowState(pub u8);

impl FlowState {
    /// The initial state, with no flags set.
    pub const NEW: Self = Self(0);
    /// The backend has replied. For TCP, this is the SYN-ACK or any later packet.
    pub const REPLIED: Self = Self(1);
    /// The client sent FIN.
    pub const CLIENT_FIN: Self = Self(1 << 1);
    /// The backend sent FIN.
    pub const BACKEND_FIN: Self = Self(1 << 2);
    /// The client's most recent packet was an RST.
    pub const CLIENT_RST: Self = Self(1 << 3);
    /// The backend's most recent packet was an RST or, for UDP, ICMP's "port unreachable".
    pub const BACKEND_RST: Self = Self(1 << 4);
    /// The flow is source-NATed. The SNAT address is given by the flow entry's
    /// `snat_addr_cache_index` or, if that is 0, by the flow's [`crate::flow_table::FlowTuples`].
    pub const NAT: Self = Self(1 << 5);
    /// The client has evidently received the backend's reply. For TCP, it has sent a packet other
    /// than the initial SYN or a reset without ACK. For UDP, it has sent a datagram after a reply.
    pub const CONFIRMED: Self = Self(1 << 6);
    /// The entry was created from a TCP segment other than the initial SYN, so its backend was
    /// inferred from a hash. An entry of another node that saw the SYN takes precedence.
    ///
    /// A SYN with data sets the flag until the handshake is complete, so that it is not [retried](crate::retry).
    pub const INFERRED: Self = Self(1 << 7);
    /// The first reply to a datagram flow is not its last. The flag has the bit of [`Self::INFERRED`], which only TCP uses.
    pub const REPLY_DUE: Self = Self::INFERRED;

    /// Returns the state after a flow's first packet, which has `tcp_flags` (0 for UDP).
    #[inline(always)]
    pub const fn of_first_packet(tcp_flags: u8) -> Self {
        Self::NEW.apply_client_flags(tcp_flags)
    }

    /// Returns the state after a further packet from the client with `tcp_flags` (0 for UDP).
    #[inline(always)]
    #[must_use]
    pub const fn after_client_packet(self, tcp_flags: u8) -> Self {
        count_step(
            self.apply_client_flags(tcp_flags),
            self,
            Step::Query,
            tcp_flags == 0,
        )
    }

    #[inline(always)]
    const fn apply_client_flags(self, tcp_flags: u8) -> Self {
        let state = self.apply_fin_and_rst(tcp_flags, Self::CLIENT_FIN, Self::CLIENT_RST);
        // UDP has no handshake, so a datagram confirms the flow only if the backend has replied
        // before. With a bare reset, a client rejects the answer to its SYN.
        let confirms = is_not_initial_syn(tcp_flags)
            & !tcp_flag::is_rst_without_ack(tcp_flags)
            & (tcp_flags != 0 || self.contains(Self::REPLIED));
        Self(state.0 | (confirms as u8 * Self::CONFIRMED.0))
    }

    /// Returns the state after a packet from the backend with `tcp_flags` (0 for UDP).
    #[inline(always)]
    #[must_use]
    pub const fn after_backend_packet(self, tcp_flags: u8) -> Self {
        let state = self.apply_fin_and_rst(tcp_flags, Self::BACKEND_FIN, Self::BACKEND_RST);
        count_step(
            Self(state.0 | Self::REPLIED.0),
            self,
            Step::Reply,
            tcp_flags == 0,
        )
    }

    /// Returns the state from which the datagram that has led to this one leads to it again.
    #[inline(always)]
    #[must_use]
    pub const fn before_repeated_datagram(self, is_reply: bool) -> Self {
        match is_reply {
            true => count_step(self, self, Step::UndoReply, true),
            false => count_step(self, self, Step::UndoQuery, true),
        }
    }

    /// Returns the state after a client packet with `tcp_flags` (0 for UDP), for a flow whose
    /// replies are not tracked, as with DSR. Any packet other than an initial SYN is taken as proof
    /// that the backend has replied. A UDP flow is confirmed only by its second datagram.
    ///
    /// The client's FIN stands for the backend's too, which never passes. Every closed connection
    /// would otherwise count as half-closed, and keep its entry for an hour. The client's ACKs keep
    /// the entry of a connection that really is half-closed.
    #[inline(always)]
    #[must_use]
    pub const fn after_client_packet_of_one_way_flow(self, tcp_flags: u8) -> Self {
        let replied = is_not_initial_syn(tcp_flags) as u8 * Self::REPLIED.0;
        let backend_fin = (tcp_flags & tcp_flag::FIN) * Self::BACKEND_FIN.0;
        Self(self.apply_client_flags(tcp_flags).0 | replied | backend_fin)
    }

    #[inline(always)]
    const fn apply_fin_and_rst(self, tcp_flags: u8, fin: Self, rst: Self) -> Self {
        // Clear this side's RST flag: if it keeps sending, the RST was forged or out of window.
        let mut bits = self.0 & !rst.0;
        if tcp_flags & tcp_flag::FIN != 0 {
            bits |= fin.0;
        }
        if tcp_flags & tcp_flag::RST != 0 {
            bits |= rst.0;
        }
        Self(bits)
    }

    /// Returns whether all flags of `other` are set.
    #[inline(always)]
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether the client has evidently received a reply, as with `nf_conntrack`'s `IPS_ASSURED`. A sender with
    /// a forged address cannot cause that.
    #[inline(always)]
    pub const fn is_assured(self, tcp: bool) -> bool {
        self.contains(Self(Self::REPLIED.0 | Self::CONFIRMED.0))
            & (tcp | !self.contains(Self::REPLY_DUE))
    }

    /// Returns whether the flow is assured, and neither side has closed or reset it.
    #[inline(always)]
    pub const fn is_established(self, tcp: bool) -> bool {
        self.is_assured(tcp) && !self.is_closing()
    }

    /// Returns whether the flow is established, and only a FIN or an RST can change its state.
    #[inline(always)]
    pub const fn is_settled(self) -> bool {
        self.0 & !Self::NAT.0 == Self::REPLIED.0 | Self::CONFIRMED.0
    }

    /// Returns whether a datagram flow has had one reply for each of its first queries and nothing since, or was refused.
    #[inline(always)]
    pub const fn is_finished_exchange(self) -> bool {
        (self.0 & !Self::NAT.0 == Self::REPLIED.0) | self.contains(Self::BACKEND_RST)
    }

    /// Returns whether the client of a TCP flow has sent nothing but its SYN.
    #[inline(always)]
    pub const fn awaits_client(self) -> bool {
        self.0 & (Self::CONFIRMED.0 | Self::CLIENT_RST.0) == 0
    }

    /// Returns whether a TCP flow is in its handshake, and no data can have reached its backend.
    #[inline(always)]
    pub const fn precedes_data(self) -> bool {
        self.0 & (Self::CONFIRMED.0 | Self::INFERRED.0) == 0
    }

    /// Returns whether the backend has reset a TCP flow whose client has sent nothing but its SYN.
    #[inline(always)]
    pub const fn is_refused_before_reaction(self) -> bool {
        let by_client = Self::CONFIRMED.0 | Self::INFERRED.0 | Self::CLIENT_RST.0;
        self.0 & (by_client | Self::BACKEND_RST.0) == Self::BACKEND_RST.0
    }

    /// Returns whether the most recent packet from either side was an RST.
    #[inline(always)]
    pub const fn is_reset(self) -> bool {
        self.0 & (Self::CLIENT_RST.0 | Self::BACKEND_RST.0) != 0
    }

    /// Returns whether the flow was established when an RST was seen, so that the connection may in
    /// fact continue. Naru tracks no sequence numbers, so it cannot tell whether the receiver has
    /// accepted that RST.
    #[inline(always)]
    pub const fn may_continue_after_reset(self) -> bool {
        self.is_reset()
            && Self(self.0 & !(Self::CLIENT_RST.0 | Self::BACKEND_RST.0)).is_established(true)
    }

    /// Returns whether the connection has been reset or both sides have sent FIN.
    #[inline(always)]
    pub const fn is_closed(self) -> bool {
        self.is_reset() || self.contains(Self(Self::CLIENT_FIN.0 | Self::BACKEND_FIN.0))
    }

    /// Returns whether the connection has been reset or at least one side has sent FIN.
    #[inline(always)]
    pub const fn is_closing(self) -> bool {
        self.is_reset() || self.0 & (Self::CLIENT_FIN.0 | Self::BACKEND_FIN.0) != 0
    }

    /// Returns whether the backend may already use the flow's tuple for a different connection.
    /// That requires a reset or a FIN from the backend. It never happens with SNAT, where the tuple
    /// is reserved for this flow.
    #[inline(always)]
    pub const fn backend_may_reuse_tuple(self) -> bool {
        let ended = self.is_reset() | self.contains(Self::BACKEND_FIN);
        ended & !self.contains(Self::NAT)
    }

    /// Returns the idle timeout of a flow in this state, in ticks (see [`ns_to_ticks`]).
    ///
    /// Established and half-closed TCP flows use kube-proxy's conntrack settings (24 hours and one
    /// hour). The other states use `nf_conntrack`'s defaults. A SYN-ACK alone does not establish a
    /// flow, because backends also answer a SYN flood. A closed flow is kept while its sockets may
    /// be in TIME_WAIT, so that SNAT does not reuse its port as long as other ports are free.
    #[inline(always)]
    pub const fn idle_timeout_ticks(self, tcp: bool) -> u32 {
        match (tcp, self.contains(Self::REPLIED)) {
            (true, _) if self.is_reset() => 10,
            (true, _) if self.is_closed() => 60,
            (true, true) if self.is_closing() && self.contains(Self::CONFIRMED) => {
                HALF_CLOSED_TIMEOUT
            }
            (true, _) if self.is_closing() => 120,
            (true, true) if self.contains(Self::CONFIRMED) => ESTABLISHED_TIMEOUT,
            (true, _) => 60,
            (false, true) => REPLIED_DATAGRAM_TIMEOUT,
            (false, false) => 30,
        }
    }

    /// Returns the name of the state as `naru flows` shows it.
    pub const fn name(self, tcp: bool) -> &'static str {
        match (tcp, self.contains(Self::REPLIED)) {
            (true, _) if self.is_reset() => "reset",
            (true, _) if self.is_closed() => "closed",
            (true, _) if self.is_closing() => "closing",
            (true, true) if self.contains(Self::CONFIRMED) => "established",
            (true, true) => "syn-received",
            (true, false) => "syn-sent",
            (false, true) => "replied",
            (false, false) => "unreplied",
        }
    }
}

/// The decoded contents of a flow's entry in the `FLOWS` table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// The backend that serves the flow.
    pub backend: BackendId,
    /// The last tick (see [`ns_to_ticks`]) in which the flow is valid unless another packet
    /// refreshes it: the time of the last refresh plus the timeout of its state. Only the low 24
    /// bits are stored.
    pub expires_at_tick: u32,
    /// For a SNAT flow, the index of its source address in the SNAT address cache, see
    /// [`snat_addr_cache_index`]. It is 0 if the address is stored only in the flow's
    /// [`crate::flow_table::FlowTuples`].
    pub snat_addr_cache_index: u8,
    /// For a SNAT flow, the translated source port that the backend sees.
    pub snat_port: Port,
    /// The flow's connection tracking state.
    pub state: FlowState,
}

impl Flow {
    // Fields of word 0, below the fingerprint.
    const STATE: BitField = BitField::from_low_bits(8);
    const SNAT_PORT: BitField = Self::STATE.next_field(16);
    // Fields of word 1.
    const BACKEND: BitField = BitField::from_low_bits(32);
    const SNAT_ADDR_INDEX: BitField = Self::BACKEND.next_field(8);
    const EXPIRES: BitField = Self::SNAT_ADDR_INDEX.next_field(STORED_TICK_BITS);

    /// Creates a flow in `state` whose timeout starts at tick `now`.
    #[inline(always)]
    pub const fn new(backend: BackendId, now: u32, state: FlowState, tcp: bool) -> Self {
        Self {
            backend,
            expires_at_tick: now.wrapping_add(state.idle_timeout_ticks(tcp)) & TICK_MASK,
            snat_addr_cache_index: 0,
            snat_port: Port::new(0),
            state,
        }
    }

    /// Decodes a flow from a packed table entry.
    #[inline(always)]
    pub const fn from_entry(entry: PackedTableEntry) -> Self {
        Self {
            backend: BackendId(Self::BACKEND.get(entry.0[1]) as u32),
            expires_at_tick: Self::EXPIRES.get(entry.0[1]) as u32,
            snat_addr_cache_index: Self::SNAT_ADDR_INDEX.get(entry.0[1]) as u8,
            snat_port: Port::from_network_order(Self::SNAT_PORT.get(entry.0[0]) as u16),
            state: FlowState(Self::STATE.get(entry.0[0]) as u8),
        }
    }

    /// Encodes the flow as a packed table entry with the given tuple fingerprint.
    #[inline(always)]
    pub const fn to_entry(self, fingerprint: u64) -> PackedTableEntry {
        let word0 = Self::STATE.with_value(
            fingerprint & PackedTableEntry::FINGERPRINT_MASK,
            self.state.0 as u64,
        );
        let word1 = Self::SNAT_ADDR_INDEX
            .with_value(self.backend.0 as u64, self.snat_addr_cache_index as u64);
        PackedTableEntry([
            Self::SNAT_PORT.with_value(word0, self.snat_port.network_order() as u64),
            Self::EXPIRES.with_value(word1, self.expires_at_tick as u64),
        ])
    }

    /// Returns a copy in the new `state`, with its timeout restarted at tick `now`.
    #[inline(always)]
    #[must_use]
    pub const fn with_timeout_restarted(self, now: u32, state: FlowState, tcp: bool) -> Self {
        Self {
            snat_addr_cache_index: self.snat_addr_cache_index,
            snat_port: self.snat_port,
            ..Self::new(self.backend, now, state, tcp)
        }
    }

    /// Returns whether, at tick `now`, the flow has been idle for longer than the timeout of its
    /// state.
    #[inline(always)]
    pub const fn is_expired(&self, now: u32) -> bool {
        ticks_left(self.expires_at_tick, now) > MAX_TIMEOUT_TICKS
    }

    /// Returns whether a packet at tick `now` may still use this flow entry: the entry has not expired,
    /// or the flow was established when an RST was seen. The receiver may have ignored that RST, so the
    /// entry stays usable even after its short timeout. Expiry then only allows a new flow to replace
    /// it.
    #[inline(always)]
    pub const fn is_unexpired_or_may_survive_reset(&self, now: u32) -> bool {
        !self.is_expired(now) || self.state.may_continue_after_reset()
    }

    /// Returns the number of ticks from the flow's last refresh until `now`.
    #[inline(always)]
    pub const fn idle_ticks(&self, now: u32, tcp: bool) -> u32 {
        let refreshed = self
            .expires_at_tick
            .wrapping_sub(self.state.idle_timeout_ticks(tcp));
        // The result can be negative, because this CPU's clock may lag behind that of the CPU that
        // refreshed the flow.
        let idle = (now.wrapping_sub(refreshed) << (32 - STORED_TICK_BITS)).cast_signed();
        if idle < 0 {
            0
        } else {
            idle.cast_unsigned() >> (32 - STORED_TICK_BITS)
        }
    }
}

/// Number of entries in the SNAT address cache, the `SNAT_ADDRS` map.
pub const SNAT_ADDR_CACHE_LEN: usize = 1 << 8;

/// Returns the index of a SNAT address in the SNAT address cache (map `SNAT_ADDRS`). The index is
/// never 0, which a flow entry uses to mean "not cached". A cached address is never replaced,
/// because flow entries refer to it by index.
#[inline(always)]
pub const fn snat_addr_cache_index(addr: &Addr) -> u8 {
    1 + hash::reduce_to_range(hash::addr_hash(addr), SNAT_ADDR_CACHE_LEN as u32 - 1) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_state_follows_handshake_close_and_reset() {
        let syn = FlowState::default().after_client_packet(tcp_flag::SYN);
        assert_eq!(syn.name(true), "syn-sent");
        let answered = syn.after_backend_packet(tcp_flag::SYN | tcp_flag::ACK);
        assert_eq!(answered.name(true), "syn-received");
        assert_eq!(
            answered.after_client_packet(tcp_flag::SYN),
            answered,
            "retransmitted SYN"
        );
        let open = answered.after_client_packet(tcp_flag::ACK);
        assert_eq!(open.name(true), "established");
        let half_closed = open.after_client_packet(tcp_flag::FIN | tcp_flag::ACK);
        assert_eq!(half_closed.name(true), "closing");
        assert_eq!(half_closed.idle_timeout_ticks(true), 3_600);
        assert_eq!(
            syn.after_client_packet(tcp_flag::FIN)
                .idle_timeout_ticks(true),
            120
        );
        assert!(
            !half_closed.backend_may_reuse_tuple()
                && half_closed
                    .after_backend_packet(tcp_flag::FIN)
                    .backend_may_reuse_tuple()
        );
        assert!(
            !FlowState(open.0 | FlowState::NAT.0)
                .after_backend_packet(tcp_flag::RST)
                .backend_may_reuse_tuple()
        );
        let closed = half_closed.after_backend_packet(tcp_flag::FIN | tcp_flag::ACK);
        assert_eq!(closed.name(true), "closed");
        let reset = open.after_backend_packet(tcp_flag::RST);
        assert_eq!(reset.name(true), "reset");
        assert_eq!(reset.after_client_packet(tcp_flag::ACK).name(true), "reset");
        assert_eq!(
            reset.after_backend_packet(tcp_flag::ACK),
            open,
            "the RST was forged"
        );
    }

    #[test]
    fn one_way_flow_is_closed_by_the_clients_fin() {
        let open = FlowState::NEW.after_client_packet_of_one_way_flow(tcp_flag::ACK);
        let closed = open.after_client_packet_of_one_way_flow(tcp_flag::FIN | tcp_flag::ACK);
        assert!(open.is_established(true) && closed.is_closed());
        assert_eq!(closed.idle_timeout_ticks(true), 60);
    }

    #[test]
    fn a_flow_without_tracked_replies_is_assured_by_its_second_packet() {
        for (first, second) in [(0, 0), (tcp_flag::SYN, tcp_flag::ACK)] {
            let (tcp, state) = (
                first != 0,
                FlowState::NEW.after_client_packet_of_one_way_flow(first),
            );
            assert!(!state.is_assured(tcp));
            assert!(
                state
                    .after_client_packet_of_one_way_flow(second)
                    .is_assured(tcp)
            );
        }
    }

    #[test]
    fn a_flow_expires_after_the_timeout_of_its_state() {
        let start = u32::MAX - 10;
        let state = FlowState::default();
        let flow = Flow::new(BackendId::new(1, 0), start, state, true);
        let at = |ticks: u32| start.wrapping_add(ticks);
        assert!(!flow.is_expired(start.wrapping_sub(1)), "an older clock");
        assert!(!flow.is_expired(at(60)));
        assert!(flow.is_expired(at(61)));
        let flow = flow.with_timeout_restarted(at(50), state, true);
        assert_eq!(
            flow.with_timeout_restarted(at(50), state, true),
            flow,
            "once a tick"
        );
        assert!(!flow.is_expired(at(110)));
        assert_eq!(flow.idle_ticks(at(53), true), 3);
        let open = state
            .after_backend_packet(0)
            .after_client_packet(tcp_flag::ACK);
        let flow = flow.with_timeout_restarted(at(50), open, true);
        assert!(!flow.is_expired(at(50 + 86_400)));
        assert!(flow.is_expired(at(50 + 86_401)));
        assert!(flow.is_expired(at(200 * 80_000)), "half a year later");
    }

    #[test]
    fn flow_round_trips_through_its_packed_entry() {
        let state = FlowState(FlowState::NAT.0 | FlowState::REPLIED.0);
        let mut flow = Flow::new(BackendId::new(0xffff, 0xfe), 0xfffe_0000, state, true);
        flow.snat_addr_cache_index = 0xfd;
        flow.snat_port = Port::new(0xfcfb);
        let entry = flow.to_entry(PackedTableEntry::OCCUPIED | 0x00ab_cdef_0123_4567);
        assert_eq!(Flow::from_entry(entry), flow);
        assert_eq!(
            entry.0[0] & PackedTableEntry::FINGERPRINT_MASK,
            PackedTableEntry::OCCUPIED | 0x00ab_cdef_0100_0000
        );
        let later = flow.with_timeout_restarted(0xffff_ffff, state, true);
        assert_eq!(
            (later.snat_addr_cache_index, later.snat_port),
            (flow.snat_addr_cache_index, flow.snat_port)
        );
    }
}
