//! Lets the host's firewall judge the first packet of a flow. [`lb_common::firewall`] describes the method.

use aya_ebpf::{bindings::__sk_buff, btf_maps::lpm_trie::Key, helpers::generated::bpf_set_hash};
use lb_common::{
    AddressRoles, Family, Frontend, Hook, Protocol, ServiceClient, Setting, Verdict,
    checksum::ChecksumDelta,
    firewall::{
        Admission, Entrance, QUESTION_TOS, QuestionPlan, QuestionStyle, Questions,
        SCTP_INQUIRY_PRIORITY, Ticket, TicketKey,
    },
    service::dsr_lookup_table_index,
};

use crate::{
    conntrack::{fragment, syn_flood, table},
    internal::delivery,
    maps::{AGENT_BLOCK, FRONTENDS, QUESTION_CLIENTS, QUESTION_PLANS, TICKETS, read_setting},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::{FragmentKind, Headers},
        protocol::{
            IPV4_CHECKSUM_OFFSET, IPV4_MORE_FRAGMENTS, IPV4_TTL_OFFSET, IPV6_HEADER_LEN,
            TCP_SEQUENCE_NUMBER_OFFSET, UDP_HEADER_LEN, next_header,
        },
    },
    permit::WritePermit,
    service::{port_range, slots},
    support::{plan::SlowPathStep, scratch::Scratch},
};

const IPV4_LENGTH_OFFSET: usize = 2;
const IPV4_FRAGMENT_FIELD_OFFSET: usize = 6;
const IPV6_LENGTH_OFFSET: usize = 4;
const IPV6_NEXT_HEADER_OFFSET: usize = 6;
const IPV6_FRAGMENT_HEADER_LEN: usize = 8;
const UDP_LENGTH_OFFSET: usize = 4;

/// Stores the questions about the packet's client in [`Scratch::client_questions`].
#[inline(always)]
pub fn select_questions(
    mut ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
    is_from_container: bool,
) {
    (
        scratch.client_questions.kinds,
        scratch.client_questions.container_ifindex,
    ) = (Questions::FIRST, 0);
    if is_from_container {
        delivery::try_use_bridge_as_ingress_interface(&mut ctx);
        scratch.client_questions.container_ifindex = ctx.ifindex;
    }
    let Some(plan) = find_plan(ctx, headers) else {
        return;
    };
    let client = ServiceClient {
        service_index: plan.client_list,
        addr: headers.tuple.src,
    };
    if let Some(questions) = QUESTION_CLIENTS.get(&Key::new(ServiceClient::FULL_PREFIX_LEN, client))
    {
        scratch.client_questions.kinds = *questions;
    }
    scratch.client_questions.mark = plan.mark.into();
    scratch.translated = headers.tuple.copy_by_words();
    scratch.translated.dst = plan.pod.copy_by_words();
    if plan.pod_port.network_order() != 0 {
        scratch.translated.dst_port = plan.pod_port;
    }
}

#[inline(always)]
fn find_plan(ctx: Context<'_>, headers: &Headers) -> Option<&'static QuestionPlan> {
    // XDP leaves every question to TC.
    if ctx.hook == Hook::Xdp || read_setting(Setting::QuestionPlans) == 0 {
        return None;
    }
    let tuple = &headers.tuple;
    let mut frontend = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
    if FRONTENDS.get_ptr(&frontend).is_none() {
        port_range::resolve_range_key(&mut frontend)?;
    }
    let ifindex = ctx.ifindex;
    QUESTION_PLANS.get(&Key::new(
        Entrance::PREFIX_LEN,
        Entrance { frontend, ifindex },
    ))
}

/// Returns `LookupFlow` if the firewall has admitted the flow that the packet starts, and `RewriteAndPass` if the packet is
/// to become the forward question. Otherwise it becomes the ordinary question or is dropped, as the verdict says.
#[inline(always)]
pub fn ask_firewall<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<SlowPathStep, Verdict> {
    const ADMITTED: Result<SlowPathStep, Verdict> = Ok(SlowPathStep::LookupFlow);
    let Some(permit) = headers.write_permit() else {
        return ADMITTED;
    };
    let ctx = frame.context();
    if scratch.client_questions.kinds == Questions::NONE {
        return ADMITTED;
    }
    if scratch.client_questions.container_ifindex == 0 {
        // The peer has asked its own firewall. Any machine on the link can pose as one, so that counts only for `dsr`.
        let dsr_table = dsr_lookup_table_index(scratch.classification.frontend.service_index());
        if ctx.is_dsr_from_peer() && !slots::lookup_slot_table(dsr_table).is_empty() {
            return ADMITTED;
        }
        defend_against_floods(permit, ctx, headers, scratch)?;
    }
    if F::HOOK == Hook::Xdp {
        return Err(Verdict::LeftToTc);
    }
    let now = scratch.classification.arrival_time_ticks;
    let sequence_number = match headers.is_tcp() {
        true => ctx
            .view
            .load(headers.l4_offset() + TCP_SEQUENCE_NUMBER_OFFSET),
        false => None,
    };
    let sequence_number = sequence_number.unwrap_or_default();
    let (key, mut ticket) = Ticket::new(&headers.tuple, sequence_number, table::hash_secret(), now);
    let is_held_copy = ctx.has_tc_index_flag(TcIndexFlag::Question);
    // A packet meets this program twice if a device and its upper device both have it.
    if is_held_copy && read_key(ctx) == key {
        return Err(Verdict::FirewallAsked);
    }
    ctx.clear_tc_index_flag(TcIndexFlag::Question);
    // SAFETY: a map value outlives the program run, and the end point changes only one word of it.
    let stored = unsafe { TICKETS.get(key) };
    let admission = ticket.decide_admission(stored, is_held_copy, scratch.client_questions.kinds);
    match admission {
        Admission::Forward if is_held_copy || headers.is_tcp() => return ADMITTED,
        Admission::Clash => return Err(Verdict::TupleClash),
        Admission::Unheard if headers.tuple.protocol == Protocol::Sctp as u8 => {
            return inquire_about_sctp(permit, frame, headers, key)
                .and(Err(Verdict::FirewallAsked));
        }
        Admission::Unheard => return Err(Verdict::FirewallDenied),
        Admission::Refuse => {
            record_refusal(permit, headers, scratch);
            return Err(Verdict::FirewallDenied);
        }
        Admission::AskForward => {
            let must_ask = headers.fragment_kind != FragmentKind::Later
                && find_ticket(permit, key)
                    .is_some_and(|stored| stored.begin_forward_question(&scratch.translated.dst));
            if !must_ask {
                return Err(Verdict::FirewallHeld);
            }
            ctx.add_tc_index_flag(TcIndexFlag::Question);
            write_key(ctx, key);
            return Ok(SlowPathStep::RewriteAndPass);
        }
        Admission::Forward | Admission::Hold | Admission::Ask => {}
    }
    ctx.add_tc_index_flag(TcIndexFlag::Question);
    frame.reinject_clone()?;
    // A later datagram or fragment must not overtake the first, which is still in the backlog.
    if admission != Admission::Ask || headers.fragment_kind == FragmentKind::Later {
        if admission == Admission::Forward
            && let Some(stored) = find_ticket(permit, key)
        {
            stored.count_held_datagram();
            set_end_of_held_datagrams(permit, now.wrapping_add(1));
        }
        return Err(Verdict::FirewallHeld);
    }
    if scratch.client_questions.kinds == Questions::FIRST_AND_FORWARD {
        frame.reinject_clone()?;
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
    write_key(frame.context(), key);
    if headers.fragment_kind == FragmentKind::First {
        fragment::cache_ports_of_first_fragment(permit, headers, now);
        write_udp_length(frame, headers, headers.end_offset())?;
        mark_as_last_fragment(frame, headers)?;
    }
    if style.contains(QuestionStyle::REACHES_INPUT) && !roles.contains(AddressRoles::HOST) {
        write_question_tos(frame, headers)?;
    }
    Err(Verdict::FirewallAsked)
}

/// Replaces a held copy by a clone, and makes it the datagram that has the table report the answer.
#[inline(always)]
fn inquire_about_sctp<F: Frame>(
    permit: WritePermit,
    frame: &mut F,
    headers: &Headers,
    key: TicketKey,
) -> Result<(), Verdict> {
    let stored = find_ticket(permit, key).filter(|_| headers.fragment_kind != FragmentKind::Later);
    stored
        .ok_or(Verdict::FirewallDenied)?
        .advance_to(Ticket::ASKED);
    frame.context().add_tc_index_flag(TcIndexFlag::Question);
    frame.reinject_clone()?;
    write_key(frame.context(), key);
    let skb = frame.context().raw.cast::<__sk_buff>();
    // SAFETY: the pointer is this program's context.
    unsafe { (&raw mut (*skb).priority).write_volatile(SCTP_INQUIRY_PRIORITY) };
    if headers.tuple.family() == Family::V4 {
        return edit_ipv4_word(frame, headers, IPV4_TTL_OFFSET, |word| {
            u16::from_ne_bytes([word.to_ne_bytes()[0], Protocol::Udp as u8])
        });
    }
    // Behind an extension header, the table would find other ports, and so no answer.
    frame.write_and_update_skb_csum(
        headers.l3_offset() + IPV6_NEXT_HEADER_OFFSET,
        Protocol::Udp as u8,
    )
}

/// Fails for a SYN that its client must retransmit before it gets a question.
#[inline(always)]
fn defend_against_floods(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<(), Verdict> {
    if !headers.is_tcp() {
        return Ok(());
    }
    let service = scratch.classification.frontend.service_index();
    let now = scratch.classification.arrival_time_ticks;
    let (l4, tuple) = (headers.l4_offset(), &headers.tuple);
    if syn_flood::must_drop_syn_until_retransmitted(permit, ctx, l4, tuple, service, now) {
        return Err(Verdict::SynFlood);
    }
    // A held copy has had its question already.
    if !ctx.has_tc_index_flag(TcIndexFlag::Question)
        && syn_flood::must_drop_syn_of_refused_source(permit, ctx, l4, tuple, now)
    {
        return Err(Verdict::FirewallDenied);
    }
    Ok(())
}

#[inline(always)]
fn record_refusal(permit: WritePermit, headers: &Headers, scratch: &Scratch) {
    let ifindex = scratch.client_questions.container_ifindex;
    if ifindex == 0 {
        if headers.is_tcp() {
            let now = scratch.classification.arrival_time_ticks;
            syn_flood::count_refused_syn(permit, &headers.tuple, now);
        }
    } else if let Some(block) = AGENT_BLOCK.get_ptr_mut(permit, 0) {
        // SAFETY: the pointer is to a map value. The agent ignores a torn sample, for which it finds no rule.
        let sample = unsafe { &mut (*block).refused_container };
        if sample.ifindex == 0 {
            (sample.tuple, sample.ifindex) = (headers.tuple.copy_by_words(), ifindex.into());
        }
    }
}

/// Prepares the forward question for its DNAT. A datagram loses its data, because the kernel would drop one that exceeds
/// the MTU of the pod network before FORWARD sees it.
#[inline(always)]
pub fn prepare_forward_question<F: Frame>(
    frame: &mut F,
    headers: &Headers,
    scratch: &Scratch,
) -> Result<(), Verdict> {
    if F::HOOK == Hook::Xdp {
        return Err(Verdict::LeftToTc);
    }
    let skb = frame.context().raw.cast::<__sk_buff>();
    // SAFETY: the pointer is this program's context.
    unsafe {
        let mark = &raw mut (*skb).mark;
        mark.write_volatile(mark.read_volatile() | scratch.client_questions.mark);
    }
    if headers.fragment_kind == FragmentKind::First {
        mark_as_last_fragment(frame, headers)?;
    }
    if headers.tuple.protocol != Protocol::Udp as u8 {
        return Ok(());
    }
    let (l3, end) = (headers.l3_offset(), headers.l4_offset() + UDP_HEADER_LEN);
    frame.resize(0, end)?;
    write_udp_length(frame, headers, end)?;
    let ip_len = end.wrapping_sub(l3) as u16;
    match headers.tuple.family() {
        Family::V4 => edit_ipv4_word(frame, headers, IPV4_LENGTH_OFFSET, |_| ip_len.to_be()),
        Family::V6 => {
            let payload_len = ip_len.wrapping_sub(IPV6_HEADER_LEN as u16);
            frame.write_and_update_skb_csum(l3 + IPV6_LENGTH_OFFSET, payload_len.to_be())
        }
    }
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

#[inline(always)]
fn write_key(ctx: Context<'_>, key: TicketKey) {
    // SAFETY: the helper gets this program's context.
    unsafe { bpf_set_hash(ctx.raw.cast(), key.0) };
}

/// Lets a UDP datagram end at the offset `end`.
#[inline(always)]
fn write_udp_length<F: Frame>(frame: &mut F, headers: &Headers, end: usize) -> Result<(), Verdict> {
    if headers.tuple.protocol != Protocol::Udp as u8 {
        return Ok(());
    }
    let l4 = headers.l4_offset();
    // Conntrack accepts the checksum zero in both families.
    let length = (end.wrapping_sub(l4) as u16).to_be();
    frame.write_and_update_skb_csum(l4 + UDP_LENGTH_OFFSET, [length, 0])
}

/// Makes a first fragment a whole packet, because netfilter would otherwise wait for the others.
#[inline(always)]
fn mark_as_last_fragment<F: Frame>(frame: &mut F, headers: &Headers) -> Result<(), Verdict> {
    let l4 = headers.l4_offset();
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
