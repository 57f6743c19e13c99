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
//! The question must end before the backlog runs, so it passes no queue: neither a later TC filter, which may redirect it
//! to an `ifb` device, nor the receive packet steering (RPS) of a bridge.
//!
//! The end point is a netfilter BPF link. A kernel without those gets a table of nftables, whose `socket` expressions
//! run an `sk_lookup` program. `nft flush ruleset` removes that table, and nobody is admitted until it is back. The table
//! also reports the start of each question, so that such a client does not count as refused. The table can report only
//! TCP and UDP. So it notes an admitted SCTP question in a set, and a further clone, made a datagram, *inquires* about it.
//!
//! In a cluster, a question ends before DNAT. If a ban behind DNAT may concern the client, a second clone precedes the
//! held copy, and becomes the *forward question*: it has the address of a pod on another node, and ends in FORWARD. The
//! table cannot report from there, so it keeps conntrack off that question, and TC egress ends it.

use core::net::Ipv4Addr;

use crate::{Addr, Family, Frontend, Port, Protocol, Tuple, flow::count_ticks_since, hash};

/// The capacity of `TICKETS`, which is far more than the backlogs of a busy host hold.
pub const MAX_TICKETS: usize = 8192;
/// The bit of `skb->tc_index` in a question and in its held copy.
pub const TC_INDEX_FLAG: u16 = 1 << 10;
/// The capacity of `QUESTION_PLANS` and of `QUESTION_CLIENTS`. Both take memory only for their entries.
pub const MAX_QUESTION_ENTRIES: usize = 1 << 18;
/// The `skb->priority` by which the table recognises a forward question.
pub const FORWARD_QUESTION_PRIORITY: u32 = 0x6e61_0003;
/// The `skb->priority` by which the table recognises an inquiry about an SCTP question.
pub const SCTP_INQUIRY_PRIORITY: u32 = 0x6e61_0004;
/// The type of service or traffic class of a question for a virtual IP. The host delivers only such packets
/// locally, so the address stays remote for ARP, for the host's own clients and for the check of martians. No
/// DSCP with these low bits is assigned (RFC 2474, pool 2).
pub const QUESTION_TOS: u8 = 0x1c;
/// A reserved address that has a hidden route beside those of the virtual IPs, and a blackhole behind it. Its lookup
/// tells whether the host's rules still hide those routes.
pub const HIDDEN_CANARY: Ipv4Addr = Ipv4Addr::new(247, 77, 0, 1);
/// The factor of [`digest_address`].
pub const DIGEST_FACTOR: u32 = 0x61c8_8647;
/// The ticks for which a ticket admits the repeats of its SYN, so that a retry costs no second unit of a rate limit.
const ADMISSION_TICKS: u32 = 4;

/// The bit of a ticket's tick that says that the forward question has been asked.
pub const FORWARD_FLAG: u32 = 1 << 31;

/// The agents that may ask one host's firewall at the same time. Each has a table and routes of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Asker {
    /// The agent of the host's or the cluster's services.
    #[default]
    Services,
    /// The agent of the API server's address.
    ApiServer,
}

impl Asker {
    /// Returns the agent whose programs are loaded with this setting.
    #[inline(always)]
    pub const fn new(serves_api_server: bool) -> Self {
        match serves_api_server {
            true => Self::ApiServer,
            false => Self::Services,
        }
    }

    /// Returns the `skb->priority` by which the table recognises a question, because nftables cannot read `tc_index`.
    #[inline(always)]
    pub const fn question_priority(self) -> u32 {
        0x6e61_0001 + self as u32
    }
}

/// The questions that are asked about a client.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Questions(u32);

impl Questions {
    /// No question, because a rule that matches the client would spoil it.
    pub const NONE: Self = Self(0);
    /// The ordinary question.
    pub const FIRST: Self = Self(1);
    /// The ordinary question, and then the forward question.
    pub const FIRST_AND_FORWARD: Self = Self(2);
}

/// A frontend and the interface on which its client arrives: the key of `QUESTION_PLANS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entrance {
    /// The key in `FRONTENDS`.
    pub frontend: Frontend,
    /// The index of the interface with the program, or that of a container's bridge.
    pub ifindex: u32,
}

impl Entrance {
    /// The prefix length of each key. The map is a trie only because a hash map would allocate all its buckets.
    pub const PREFIX_LEN: u32 = 8 * size_of::<Self>() as u32;
}

/// The questions about the clients of an [`Entrance`]. Without a plan, each gets [`Questions::FIRST`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuestionPlan {
    /// The number of the list in `QUESTION_CLIENTS` that names the questions of each network.
    pub client_list: u32,
    /// The destination of the forward question.
    pub pod: Addr,
    /// The port of that pod, or 0 for the port that the client has asked for.
    pub pod_port: Port,
    /// The `skb->mark` of the forward question.
    pub mark: u16,
}

/// A container's packet that the firewall has refused. The program fills it only while it is free.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct RefusedContainer {
    /// The index of the container's bridge or veth, or 0 while the entry is free.
    pub ifindex: u64,
    /// The packet's addresses and ports.
    pub tuple: Tuple,
}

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
    invert_start_of_destination(reported, [0xff, 0, 0, 0])
}

/// Does the work of [`decode_end_report`] for the inquiry about an SCTP question, in which the table inverts two bytes.
#[inline(always)]
pub const fn decode_end_report_of_sctp(reported: &Tuple) -> Tuple {
    let mut tuple = invert_start_of_destination(reported, [0xff, 0xff, 0, 0]);
    tuple.protocol = Protocol::Sctp as u8;
    tuple
}

#[inline(always)]
const fn invert_start_of_destination(tuple: &Tuple, mask: [u8; 4]) -> Tuple {
    let (mut inverted, [a, b, c, d]) = (*tuple, tuple.dst.words());
    let mask = u32::from_ne_bytes(mask);
    inverted.dst = Addr::from_words(match tuple.family() {
        Family::V4 => [a, b, c, d ^ mask],
        Family::V6 => [a ^ mask, b, c, d],
    });
    inverted
}

/// Returns 16 bits that stand for an address. The netfilter program computes the same from the words in a packet.
#[inline(always)]
pub const fn digest_address(address: &Addr) -> u16 {
    const fn add_word(digest: u32, word: u32) -> u32 {
        digest.wrapping_add(word).wrapping_mul(DIGEST_FACTOR)
    }
    let [a, b, c, d] = address.words();
    let prefix = match address.family() {
        Family::V4 => 0,
        Family::V6 => add_word(add_word(add_word(0, a), b), c),
    };
    (add_word(prefix, d) >> 16) as u16
}

/// The state of one question: the value of `TICKETS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// One of the three constants of this type. The netfilter program relies on the places of the first three fields.
    pub state: u16,
    /// Until the admission, the [`digest_address`] of the destination. Afterwards, the number of the flow's datagrams
    /// that wait in the backlog, once there is more than the first.
    note: u16,
    /// 31 bits of the tick, and [`FORWARD_FLAG`].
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
    /// The packet is a held copy whose question has found no table, or is of SCTP.
    Unheard,
    /// The packet must become a question.
    Ask,
    /// The packet is the clone for the forward question.
    AskForward,
    /// The packet must wait behind the forward question of its flow.
    Hold,
    /// The key belongs to an open question about another tuple, whose answer must not admit this one.
    Clash,
}

impl Ticket {
    /// The table has not reported the start of the question.
    pub const UNSEEN: u16 = 0;
    /// The question is in netfilter, or was dropped there.
    pub const ASKED: u16 = 1;
    /// The question has reached its end point.
    pub const ADMITTED: u16 = 2;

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
            note: digest_address(&tuple.dst),
            issued_at_tick: now & !FORWARD_FLAG,
            tuple_check: (hash >> 32) as u32,
            sequence_number,
        };
        (TicketKey(hash as u32), ticket)
    }

    /// Records that the question has got as far as `state`. A later question about the same flow takes no admission
    /// back.
    #[inline(always)]
    pub const fn advance_to(&mut self, state: u16) {
        if state > self.state {
            self.note = if state == Self::ADMITTED {
                0
            } else {
                self.note
            };
            self.state = state;
        }
    }

    /// Records that FORWARD has accepted the question with `destination`. That admits it only after a DNAT, as for a port
    /// that Docker publishes too. Otherwise it was routed wrongly, and the rules that should judge it have not seen it.
    #[inline(always)]
    pub const fn record_forwarding(&mut self, destination: &Addr) {
        if digest_address(destination) != self.note {
            self.advance_to(Self::ADMITTED);
        }
    }

    /// Lets FORWARD admit the question also without a DNAT.
    #[inline(always)]
    pub const fn expect_forwarding(&mut self) {
        self.note = !self.note;
    }

    /// Records that the clone for the forward question to `pod` has arrived. Returns whether to ask it, which is in vain
    /// after a refusal.
    #[inline(always)]
    pub const fn begin_forward_question(&mut self, pod: &Addr) -> bool {
        self.issued_at_tick |= FORWARD_FLAG;
        let is_admitted = self.state == Self::ADMITTED;
        if is_admitted {
            (self.state, self.note) = (Self::ASKED, !digest_address(pod));
        }
        is_admitted
    }

    /// Returns whether the state is that of the forward question.
    #[inline(always)]
    pub const fn is_about_forward(&self) -> bool {
        self.issued_at_tick & FORWARD_FLAG != 0
    }

    /// Records that an admitted flow's datagram joins the held copy of its first in the backlog.
    #[inline(always)]
    pub const fn count_held_datagram(&mut self) {
        self.note = self.note.saturating_add(if self.note == 0 { 2 } else { 1 });
    }

    /// Records that a held datagram has left the backlog.
    #[inline(always)]
    pub const fn count_released_datagram(&mut self) {
        self.note = self.note.saturating_sub(1);
    }

    /// Returns whether the flow of the ticket `fresh` has datagrams in the backlog. The count lapses with the next tick
    /// but one, because a copy may be lost, and a fast sender could keep it up for good.
    #[inline(always)]
    pub const fn has_held_datagrams(&self, fresh: &Self) -> bool {
        self.tuple_check == fresh.tuple_check
            && self.state == Self::ADMITTED
            && self.note != 0
            && count_ticks_since(self.issued_at_tick, fresh.issued_at_tick, 31) <= 1
    }

    /// Decides about the packet for which this ticket was made, given the one that is `stored` under its key.
    #[inline(always)]
    pub fn decide_admission(
        &self,
        stored: Option<&Self>,
        is_held_copy: bool,
        questions: Questions,
    ) -> Admission {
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
        if age > ADMISSION_TICKS || stored.sequence_number != self.sequence_number {
            return without_ticket;
        }
        let awaits_forward =
            questions == Questions::FIRST_AND_FORWARD && !stored.is_about_forward();
        match (stored.state, is_held_copy) {
            (Self::UNSEEN, true) => Admission::Unheard,
            (_, true) if awaits_forward => Admission::AskForward,
            (Self::ADMITTED, false) if awaits_forward => Admission::Hold,
            (Self::ADMITTED, _) => Admission::Forward,
            _ => without_ticket,
        }
    }
}

/// How TC ingress prepares a question: the word of [`crate::Setting::QuestionStyle`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuestionStyle(pub u64);

impl QuestionStyle {
    /// A question for a virtual IP must get to INPUT, and so has [`QUESTION_TOS`]. INPUT also judges containers.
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
    fn decide(state: u16, packet: Ticket) -> [Admission; 2] {
        let stored = Ticket {
            state,
            ..issue_ticket(80, 1, 100)
        };
        [false, true].map(|is_held_copy| {
            packet.decide_admission(Some(&stored), is_held_copy, Questions::FIRST)
        })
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
    fn a_held_copy_never_passes_without_an_answer() {
        let packet = issue_ticket(80, 1, 100);
        assert_eq!(decide(Ticket::ASKED, packet), [Ask, Refuse]);
        assert_eq!(decide(Ticket::UNSEEN, packet), [Ask, Unheard]);
        assert_eq!(
            packet.decide_admission(None, true, Questions::FIRST),
            Refuse
        );
    }

    #[test]
    fn a_client_with_two_questions_needs_both_answers() {
        let (packet, pod) = (issue_ticket(80, 1, 100), Addr::from_v4_word(8));
        let decide = |stored: &Ticket| {
            [false, true].map(|is_held_copy| {
                packet.decide_admission(Some(stored), is_held_copy, Questions::FIRST_AND_FORWARD)
            })
        };
        let (mut refused, mut admitted) = (packet, packet);
        assert_eq!(decide(&refused), [Ask, AskForward]);
        assert!(!refused.begin_forward_question(&pod));
        assert_eq!(decide(&refused), [Ask, Refuse]);

        admitted.advance_to(Ticket::ADMITTED);
        assert_eq!(decide(&admitted), [Hold, AskForward]);
        assert!(admitted.begin_forward_question(&pod));
        assert_eq!(decide(&admitted), [Ask, Refuse]);
        admitted.record_forwarding(&pod);
        assert_eq!(decide(&admitted), [Forward; 2]);
    }

    #[test]
    fn a_forwarded_question_is_admitted_only_with_another_destination() {
        let forward = |mut ticket: Ticket, word| {
            ticket.record_forwarding(&Addr::from_v4_word(word));
            ticket.state
        };
        let mut ticket = issue_ticket(80, 1, 100);
        assert_eq!(
            [7, 8].map(|word| forward(ticket, word)),
            [Ticket::ASKED, Ticket::ADMITTED]
        );
        ticket.expect_forwarding();
        assert_eq!(forward(ticket, 7), Ticket::ADMITTED);
    }

    #[test]
    fn datagrams_are_held_until_the_first_and_its_followers_have_left_the_backlog() {
        let (mut ticket, fresh) = (issue_ticket(80, 0, 100), issue_ticket(80, 0, 101));
        ticket.advance_to(Ticket::ADMITTED);
        assert!(!ticket.has_held_datagrams(&fresh));
        ticket.count_held_datagram();
        ticket.count_held_datagram();
        assert!(!ticket.has_held_datagrams(&issue_ticket(80, 0, 102)));
        for _ in 0..3 {
            assert!(ticket.has_held_datagrams(&fresh));
            ticket.count_released_datagram();
        }
        assert!(!ticket.has_held_datagrams(&fresh));
    }

    #[test]
    fn an_open_question_keeps_its_key() {
        assert_eq!(decide(Ticket::ASKED, issue_ticket(81, 1, 101))[0], Clash);
        assert_eq!(decide(Ticket::ASKED, issue_ticket(81, 1, 102))[0], Ask);
    }
}
