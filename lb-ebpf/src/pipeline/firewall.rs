//! Lets the host's firewall judge the first packet of a flow. [`lb_common::firewall`] describes the method.

use aya_ebpf::{bindings::__sk_buff, helpers::generated::bpf_set_hash};
use lb_common::{
    AddressRoles, Family, Hook, Protocol, Setting, Verdict,
    checksum::ChecksumDelta,
    firewall::{Admission, QUESTION_TOS, QuestionStyle, Ticket, TicketKey},
    service::dsr_lookup_table_index,
};

use crate::{
    conntrack::{fragment, syn_flood, table},
    maps::{AGENT_BLOCK, TICKETS, read_setting},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::{FragmentKind, Headers},
        protocol::{
            IPV4_CHECKSUM_OFFSET, IPV4_MORE_FRAGMENTS, TCP_SEQUENCE_NUMBER_OFFSET, next_header,
        },
    },
    permit::WritePermit,
    service::slots,
    support::scratch::Scratch,
};

const IPV4_FRAGMENT_FIELD_OFFSET: usize = 6;
const IPV6_FRAGMENT_HEADER_LEN: usize = 8;
const UDP_LENGTH_OFFSET: usize = 4;

/// Succeeds if the firewall has admitted the flow that the packet starts. Otherwise the packet becomes a question or
/// is dropped, as the verdict says.
#[inline(always)]
pub fn ask_firewall<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<(), Verdict> {
    let ctx = frame.context();
    let service = scratch.classification.frontend.service_index();
    // The peer has asked its own firewall. Any machine on the link can pose as one, so that counts only for `dsr`.
    let is_from_peer = ctx.is_dsr_from_peer()
        && !slots::lookup_slot_table(dsr_lookup_table_index(service)).is_empty();
    let Some(permit) = headers.write_permit().filter(|_| !is_from_peer) else {
        return Ok(());
    };
    let now = scratch.classification.arrival_time_ticks;
    let (l4, tuple) = (headers.l4_offset(), &headers.tuple);
    if headers.is_tcp()
        && syn_flood::must_drop_syn_until_retransmitted(permit, ctx, l4, tuple, service, now)
    {
        return Err(Verdict::SynFlood);
    }
    // A held copy has had its question already.
    if headers.is_tcp()
        && !ctx.has_tc_index_flag(TcIndexFlag::Question)
        && syn_flood::must_drop_syn_of_refused_source(permit, ctx, l4, tuple, now)
    {
        return Err(Verdict::FirewallDenied);
    }
    if F::HOOK == Hook::Xdp {
        return Err(Verdict::LeftToTc);
    }
    let sequence_number = match headers.is_tcp() {
        true => ctx.view.load(l4 + TCP_SEQUENCE_NUMBER_OFFSET),
        false => None,
    };
    let sequence_number = sequence_number.unwrap_or_default();
    let (key, mut ticket) = Ticket::new(tuple, sequence_number, table::hash_secret(), now);
    let is_held_copy = ctx.has_tc_index_flag(TcIndexFlag::Question);
    // A packet meets this program twice if a device and its upper device both have it.
    if is_held_copy && read_key(ctx) == key {
        return Err(Verdict::FirewallAsked);
    }
    ctx.clear_tc_index_flag(TcIndexFlag::Question);
    // SAFETY: a map value outlives the program run, and the end point changes only one word of it.
    let admission = ticket.decide_admission(unsafe { TICKETS.get(key) }, is_held_copy);
    match admission {
        Admission::Forward if is_held_copy || headers.is_tcp() => return Ok(()),
        Admission::Clash => return Err(Verdict::TupleClash),
        Admission::Refuse => {
            if headers.is_tcp() {
                syn_flood::count_refused_syn(permit, tuple, now);
            }
            return Err(Verdict::FirewallDenied);
        }
        Admission::Forward | Admission::Ask => {}
    }
    ctx.add_tc_index_flag(TcIndexFlag::Question);
    frame.reinject_clone()?;
    // A later datagram or fragment must not overtake the first, which is still in the backlog.
    if admission == Admission::Forward || headers.fragment_kind == FragmentKind::Later {
        if admission == Admission::Forward
            && let Some(stored) = find_ticket(permit, key)
        {
            stored.count_held_datagram();
            set_end_of_held_datagrams(permit, now.wrapping_add(1));
        }
        return Err(Verdict::FirewallHeld);
    }
    let roles = scratch.classification.dst_address_roles;
    // A host that lacks the floating address routes its question towards the one that has it.
    if roles.contains(AddressRoles::FLOATING) {
        ticket.expect_forwarding();
    }
    let style = QuestionStyle(read_setting(Setting::QuestionStyle));
    if style.contains(QuestionStyle::ENDS_IN_TABLE) {
        ticket.state = Ticket::UNSEEN;
    }
    // The clone is still in this CPU's backlog. It finds no ticket if the insert fails, and is dropped.
    TICKETS
        .insert(permit, key, ticket, 0)
        .map_err(|_| Verdict::EmitFailed)?;
    if headers.fragment_kind == FragmentKind::First {
        fragment::cache_ports_of_first_fragment(permit, headers, now);
        turn_first_fragment_into_datagram(frame, headers)?;
    }
    if style.contains(QuestionStyle::REACHES_INPUT) && !roles.contains(AddressRoles::HOST) {
        write_question_tos(frame, headers)?;
    }
    // SAFETY: the helper gets this program's context.
    unsafe { bpf_set_hash(frame.context().raw.cast(), key.0) };
    Err(Verdict::FirewallAsked)
}

#[inline(always)]
pub(super) fn set_end_of_held_datagrams(permit: WritePermit, tick: u32) {
    // Every packet reads the cache line of the settings, so it is written only for a change.
    if read_setting(Setting::HeldDatagramsEnd) != tick.into()
        && let Some(block) = AGENT_BLOCK.get_ptr_mut(permit, 0)
    {
        // SAFETY: the pointer is to a map value, and the setting is one word.
        unsafe { (*block).settings[Setting::HeldDatagramsEnd as usize] = tick.into() };
    }
}

#[inline(always)]
pub(super) fn find_ticket(permit: WritePermit, key: TicketKey) -> Option<&'static mut Ticket> {
    // SAFETY: the pointer is to a map value, and the packets of one flow run on one CPU.
    TICKETS
        .get_ptr(key)
        .map(|ticket| unsafe { &mut *permit.unlock(ticket) })
}

#[inline(always)]
pub(super) fn read_key(ctx: Context<'_>) -> TicketKey {
    // SAFETY: only TC handles questions, where the context is an `__sk_buff`.
    TicketKey(unsafe { (&raw const (*ctx.raw.cast::<__sk_buff>()).hash).read_volatile() })
}

/// Makes a first fragment a whole, shorter packet, because netfilter would otherwise wait for the others.
#[inline(always)]
fn turn_first_fragment_into_datagram<F: Frame>(
    frame: &mut F,
    headers: &Headers,
) -> Result<(), Verdict> {
    let l4 = headers.l4_offset();
    if headers.tuple.protocol == Protocol::Udp as u8 {
        // Conntrack accepts the checksum zero in both families.
        let length = (headers.end_offset().wrapping_sub(l4) as u16).to_be();
        frame.write_and_update_skb_csum(l4 + UDP_LENGTH_OFFSET, [length, 0])?;
    }
    if headers.tuple.family() == Family::V4 {
        return edit_ipv4_word(frame, headers, IPV4_FRAGMENT_FIELD_OFFSET, |field| {
            field & !IPV4_MORE_FRAGMENTS
        });
    }
    // Only a fragment header directly before the transport header is found. Any other question gets no answer.
    let offset = l4.wrapping_sub(IPV6_FRAGMENT_HEADER_LEN) & 0x1ff;
    match frame.context().view.load::<[u8; 4]>(offset) {
        Some([next, 0, 0, 1]) if next != next_header::DESTINATION => {
            frame.write_and_update_skb_csum(offset, [next, 0, 0, 0])
        }
        _ => Err(Verdict::VipFragment),
    }
}

#[inline(always)]
fn write_question_tos<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    if headers.tuple.family() == Family::V4 {
        return edit_ipv4_word(frame, headers, 0, |word| {
            u16::from_ne_bytes([word.to_ne_bytes()[0], QUESTION_TOS])
        });
    }
    let (view, l3) = (frame.context().view, headers.l3_offset());
    let [_, flow_label]: [u8; 2] = view.load(l3).ok_or(Verdict::EmitFailed)?;
    let start = [
        0x60 | QUESTION_TOS >> 4,
        QUESTION_TOS << 4 | flow_label & 0xf,
    ];
    frame.write_and_update_skb_csum(l3, start)
}

/// Replaces the word at `offset` in the IPv4 header, and updates the header's checksum.
#[inline(always)]
fn edit_ipv4_word<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    offset: usize,
    edit: impl FnOnce(u16) -> u16,
) -> Result<(), Verdict> {
    let (view, l3) = (frame.context().view, headers.l3_offset());
    let before: u16 = view.load(l3 + offset).ok_or(Verdict::EmitFailed)?;
    let checksum = view.load(l3 + IPV4_CHECKSUM_OFFSET);
    let checksum: u16 = checksum.ok_or(Verdict::EmitFailed)?;
    let after = edit(before);
    let checksum = ChecksumDelta::NONE
        .replace_u16(before, after)
        .apply(checksum);
    frame.write_bytes_at(l3 + offset, after)?;
    frame.write_bytes_at(l3 + IPV4_CHECKSUM_OFFSET, checksum)
}
