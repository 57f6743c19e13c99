//! The questions by which the host's own netfilter rules judge the first packet of a flow.
//!
//! ```text
//! TC ingress ─┬─► the packet, untranslated ─► PREROUTING ─► INPUT ─► end point: admits the ticket, and drops it
//!             └─► a clone, in the CPU's backlog ─► TC ingress: forwarded if the ticket is admitted
//! ```
//!
//! The first of the two is the *question*, and the second the *held copy*. Netfilter sees the real interface, client,
//! address and port, so limits, sets and REJECT work as for a proxy. The end point comes before conntrack confirms an
//! entry, so a question leaves none behind.
//!
//! The end point is a netfilter BPF link. A kernel without those gets a table of nftables, whose `socket` expressions
//! run an `sk_lookup` program. `nft flush ruleset` removes that table, so it also reports the start of each question,
//! and a question whose start was not reported counts as admitted.

use crate::{Addr, Family, Port, Tuple, flow::count_ticks_since, hash};

/// The capacity of `TICKETS`, which is far more than the backlogs of a busy host hold.
pub const MAX_TICKETS: usize = 8192;
/// The bit of `skb->tc_index` in a question and in its held copy.
pub const TC_INDEX_FLAG: u16 = 1 << 10;
/// The `skb->priority` by which the table recognises a question, because nftables cannot read `tc_index`.
pub const QUESTION_PRIORITY: u32 = 0x6e61_0001;
/// The type of service or traffic class of a question for a virtual IP. A routing rule delivers only such packets
/// locally, so the address stays remote for ARP, for the host's own clients and for the check of martians. No
/// DSCP with these low bits is assigned (RFC 2474, pool 2).
pub const QUESTION_TOS: u8 = 0x1c;
/// The ticks for which a ticket admits the repeats of its SYN, so that a retry costs no second unit of a rate limit.
const ADMISSION_TICKS: u32 = 4;

/// The key of `TICKETS`: half of the tuple's hash. A question has it as `skb->hash`, which outlasts a DNAT.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TicketKey(pub u32);

/// Returns the tuple of the question whose start the table reports by a socket lookup for `reported`. The destination
/// port is inverted, so that Naru's own lookups for a packet report nothing.
#[inline(always)]
pub const fn decode_start_report(reported: &Tuple) -> Tuple {
    let mut tuple = *reported;
    tuple.dst_port = Port::from_network_order(!tuple.dst_port.network_order());
    tuple
}

/// Returns the tuple of the question whose end the table reports by a socket lookup for `reported`. The first byte of
/// the destination is inverted. That address is not the host's, so no client's packet causes the same lookup.
#[inline(always)]
pub const fn decode_end_report(reported: &Tuple) -> Tuple {
    const FIRST_BYTE: u32 = u32::from_ne_bytes([0xff, 0, 0, 0]);
    let (mut tuple, [a, b, c, d]) = (*reported, reported.dst.words());
    tuple.dst = Addr::from_words(match reported.family() {
        Family::V4 => [a, b, c, d ^ FIRST_BYTE],
        Family::V6 => [a ^ FIRST_BYTE, b, c, d],
    });
    tuple
}

/// The state of one question: the value of `TICKETS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// One of the three constants of this type. The netfilter program relies on this being the first field.
    pub state: u32,
    issued_at_tick: u32,
    /// The bits of the tuple's hash that the key lacks.
    pub tuple_check: u32,
    /// The sequence number of a SYN, and zero for other protocols.
    sequence_number: u32,
}

/// What becomes of a packet that could start a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The firewall has admitted the flow.
    Forward,
    /// The packet is a held copy whose question was dropped or rejected.
    Refuse,
    /// The packet must become a question.
    Ask,
    /// The key belongs to an open question about another tuple, whose answer must not admit this one.
    Clash,
}

impl Ticket {
    /// The table has not reported the start of the question.
    pub const UNSEEN: u32 = 0;
    /// The question is in netfilter, or was dropped there.
    pub const ASKED: u32 = 1;
    /// The question has reached its end point.
    pub const ADMITTED: u32 = 2;

    /// Returns the key and an [`Self::ASKED`] ticket for a first packet at tick `now`.
    #[inline(always)]
    pub const fn new(
        tuple: &Tuple,
        sequence_number: u32,
        secret: u64,
        now: u32,
    ) -> (TicketKey, Self) {
        let hash = hash::tuple_hash(tuple, secret);
        let ticket = Self {
            state: Self::ASKED,
            issued_at_tick: now,
            tuple_check: (hash >> 32) as u32,
            sequence_number,
        };
        (TicketKey(hash as u32), ticket)
    }

    /// Decides about the packet for which this ticket was made, given the one that is `stored` under its key.
    #[inline(always)]
    pub const fn decide_admission(&self, stored: Option<&Self>, is_held_copy: bool) -> Admission {
        let without_ticket = match is_held_copy {
            true => Admission::Refuse,
            false => Admission::Ask,
        };
        let Some(stored) = stored else {
            return without_ticket;
        };
        let age = count_ticks_since(stored.issued_at_tick, self.issued_at_tick, 31);
        if stored.tuple_check != self.tuple_check {
            return match !is_held_copy && age <= 1 && stored.state != Self::ADMITTED {
                true => Admission::Clash,
                false => without_ticket,
            };
        }
        let has_passed =
            stored.state == Self::ADMITTED || is_held_copy && stored.state == Self::UNSEEN;
        match has_passed && age <= ADMISSION_TICKS && stored.sequence_number == self.sequence_number
        {
            true => Admission::Forward,
            false => without_ticket,
        }
    }
}

/// How TC ingress prepares a question: the word of [`crate::Setting::QuestionStyle`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuestionStyle(pub u64);

impl QuestionStyle {
    /// A question for a virtual IP must get to INPUT, and so has [`QUESTION_TOS`].
    pub const REACHES_INPUT: Self = Self(1);
    /// The end point is the table. A question has the packet type `multicast` until its first chain, so that the
    /// stack discards it without an answer if the table is gone.
    pub const ENDS_IN_TABLE: Self = Self(2);

    /// Returns whether `flag` is set.
    #[inline(always)]
    pub const fn contains(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission::*, *};

    fn issue_ticket(port: u16, sequence_number: u32, now: u32) -> Ticket {
        let (addr, port) = (Addr::from_v4_word(7), Port::new(port));
        let tuple = Tuple::new(addr, port, addr, port, 6);
        Ticket::new(&tuple, sequence_number, 99, now).1
    }

    /// Returns the decisions about a fresh packet and a held copy.
    fn decide(state: u32, packet: Ticket) -> [Admission; 2] {
        let stored = Ticket {
            state,
            ..issue_ticket(80, 1, 100)
        };
        [false, true].map(|is_held_copy| packet.decide_admission(Some(&stored), is_held_copy))
    }

    #[test]
    fn a_ticket_admits_only_its_own_syn_and_only_for_some_seconds() {
        let state = Ticket::ADMITTED;
        assert_eq!(decide(state, issue_ticket(80, 1, 104)), [Forward; 2]);
        for other in [(80, 1, 105), (80, 2, 100), (81, 1, 100)] {
            let packet = issue_ticket(other.0, other.1, other.2);
            assert_eq!(decide(state, packet), [Ask, Refuse], "{other:?}");
        }
    }

    #[test]
    fn a_held_copy_passes_without_an_answer_only_if_the_table_is_gone() {
        let packet = issue_ticket(80, 1, 100);
        assert_eq!(decide(Ticket::ASKED, packet), [Ask, Refuse]);
        assert_eq!(decide(Ticket::UNSEEN, packet), [Ask, Forward]);
        assert_eq!(packet.decide_admission(None, true), Refuse);
    }

    #[test]
    fn an_open_question_keeps_its_key() {
        assert_eq!(decide(Ticket::ASKED, issue_ticket(81, 1, 101))[0], Clash);
        assert_eq!(decide(Ticket::ASKED, issue_ticket(81, 1, 102))[0], Ask);
    }
}
