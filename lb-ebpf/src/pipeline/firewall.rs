//! Lets the host's firewall judge the first packet of a flow. [`lb_common::firewall`] describes the method.

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_OK, bpf_hdr_start_off::BPF_HDR_START_NET},
    helpers::generated::{bpf_set_hash, bpf_skb_change_type, bpf_skb_load_bytes_relative},
};
use lb_common::{
    Addr, AddressRoles, Family, Hook, Protocol, Setting, Verdict,
    checksum::ChecksumDelta,
    firewall::{Admission, QUESTION_PRIORITY, QUESTION_TOS, QuestionStyle, Ticket, TicketKey},
    flow::has_expired,
    service::dsr_lookup_table_index,
};

use crate::{
    conntrack::{flow::flow_clock_now, fragment, syn_flood, table},
    maps::{AGENT_BLOCK, TICKETS, read_setting},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        headers::{FragmentKind, Headers},
        protocol::{
            ETHERTYPE_IPV4, IPV4_CHECKSUM_OFFSET, IPV4_MORE_FRAGMENTS, TCP_SEQUENCE_NUMBER_OFFSET,
            address_offsets, next_header,
        },
        simple::{parse_ip_header, parse_l4_header},
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::stage::wrap_skb,
    service::slots,
    support::{counters, scratch::Scratch},
};

const PACKET_MULTICAST: u32 = 2;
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
            // A flood of banned SYNs thus starts the flood defence, whose drops are cheaper than questions.
            if headers.is_tcp() {
                syn_flood::count_half_open_flow(permit, service, now);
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

/// Puts a datagram behind those of its flow that are still in the backlog, and returns whether it has. The first of those
/// creates the flow's entry, and the fast path would then let this one overtake the others.
#[inline(always)]
pub fn hold_behind_earlier_datagrams(permit: WritePermit, ctx: Context<'_>) -> bool {
    read_setting(Setting::HeldDatagramsEnd) != 0
        && naru_tc_hold_datagram(permit, ctx.raw.cast()) != 0
}

global_function_with_permit!(
    fn naru_tc_hold_datagram(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = &mut TcFrame::<false>::from_ethernet(wrap_skb(raw));
        hold_datagram(permit, frame).is_some().into()
    }
);

#[inline(always)]
fn hold_datagram(permit: WritePermit, frame: &mut TcFrame<false>) -> Option<()> {
    let (ctx, now) = (frame.context(), flow_clock_now());
    if has_expired(read_setting(Setting::HeldDatagramsEnd) as u32, now) {
        set_end_of_held_datagrams(permit, 0);
        return None;
    }
    let network = parse_ip_header(ctx).filter(|network| network.protocol == Protocol::Udp as u8)?;
    let packet = parse_l4_header(ctx.view, &network)?;
    let (key, fresh) = Ticket::new(&packet.tuple, 0, table::hash_secret(), now);
    let stored = find_ticket(permit, key).filter(|stored| stored.has_held_datagrams(&fresh))?;
    if ctx.has_tc_index_flag(TcIndexFlag::Question) {
        stored.count_released_datagram();
        return None;
    }
    ctx.add_tc_index_flag(TcIndexFlag::Question);
    // If the backlog is full, the datagram goes on at once.
    frame.reinject_clone().ok()?;
    stored.count_held_datagram();
    let bytes = packet.ip_packet_end_offset as u64;
    counters::count_verdict(permit, Hook::TcIngress, Verdict::FirewallHeld, bytes);
    Some(())
}

#[inline(always)]
fn set_end_of_held_datagrams(permit: WritePermit, tick: u32) {
    // Every packet reads the cache line of the settings, so it is written only for a change.
    if read_setting(Setting::HeldDatagramsEnd) != tick.into()
        && let Some(block) = AGENT_BLOCK.get_ptr_mut(permit, 0)
    {
        // SAFETY: the pointer is to a map value, and the setting is one word.
        unsafe { (*block).settings[Setting::HeldDatagramsEnd as usize] = tick.into() };
    }
}

#[inline(always)]
fn find_ticket(permit: WritePermit, key: TicketKey) -> Option<&'static mut Ticket> {
    // SAFETY: the pointer is to a map value, and the packets of one flow run on one CPU.
    TICKETS
        .get_ptr(key)
        .map(|ticket| unsafe { &mut *permit.unlock(ticket) })
}

#[inline(always)]
fn read_key(ctx: Context<'_>) -> TicketKey {
    // SAFETY: only TC handles questions, where the context is an `__sk_buff`.
    TicketKey(unsafe { (&raw const (*ctx.raw.cast::<__sk_buff>()).hash).read_volatile() })
}

/// Returns whether a packet that TC ingress passes on is a question, and not a held copy on its way to a local backend.
#[inline(always)]
pub fn is_question(ctx: Context<'_>) -> bool {
    ctx.has_tc_index_flag(TcIndexFlag::Question) && TICKETS.get_ptr(read_key(ctx)).is_some()
}

/// Returns the action that takes a question to netfilter past all queues. Each device on its way calls this, because a
/// bridge or a VLAN device overwrites some fields.
#[inline(always)]
pub fn pass_question(ctx: Context<'_>) -> i32 {
    /// The `queue_mapping` of a second receive queue. A bridge has only one, and steers no packet of another.
    const SECOND_RECEIVE_QUEUE: u32 = 2;
    let skb = ctx.raw.cast::<__sk_buff>();
    let style = QuestionStyle(read_setting(Setting::QuestionStyle));
    // SAFETY: the pointer is this program's context. The helper fails only for types that do not occur at ingress.
    unsafe {
        if style.contains(QuestionStyle::ENDS_IN_TABLE) {
            (&raw mut (*skb).priority).write_volatile(QUESTION_PRIORITY);
            bpf_skb_change_type(skb, PACKET_MULTICAST);
        }
        let is_on_bridge_port = ctx.ifindex != (*skb).ifindex;
        if is_on_bridge_port {
            (&raw mut (*skb).queue_mapping).write_volatile(SECOND_RECEIVE_QUEUE);
        }
        // With this action, the kernel replaces `tc_index` by the class.
        (&raw mut (*skb).tc_classid).write_volatile((&raw const (*skb).tc_index).read_volatile());
    }
    TC_ACT_OK
}

/// Ends an outgoing packet that is a question, and returns whether it is one. FORWARD has then accepted it.
#[inline(always)]
pub fn end_forwarded_question(permit: WritePermit, ctx: Context<'_>) -> bool {
    if !ctx.has_tc_index_flag(TcIndexFlag::Question) {
        return false;
    }
    // A held copy that the fast path has forwarded still has the flag, which a veth would carry to the next node.
    ctx.clear_tc_index_flag(TcIndexFlag::Question);
    naru_tc_end_forwarded_question(permit, ctx.raw.cast()) != 0
}

global_function_with_permit!(
    fn naru_tc_end_forwarded_question(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let Some(ticket) = find_ticket(permit, read_key(frame.context())) else {
            return 0;
        };
        if let Some(destination) = load_destination(raw) {
            ticket.record_forwarding(&destination);
        }
        1
    }
);

/// Loads the packet's destination, whichever link header precedes it.
#[inline(always)]
fn load_destination(skb: *mut __sk_buff) -> Option<Addr> {
    let mut words = [0_u32; 4];
    let mut load = |family: Family, len: u32| {
        let (offset, to) = (address_offsets(family).1 as u32, words.as_mut_ptr().cast());
        // SAFETY: the helper gets this program's context, and a buffer of at least `len` bytes.
        unsafe { bpf_skb_load_bytes_relative(skb.cast(), offset, to, len, BPF_HDR_START_NET) == 0 }
    };
    // SAFETY: the pointer is this program's context.
    match unsafe { (*skb).protocol } == ETHERTYPE_IPV4.into() {
        true => load(Family::V4, 4).then(|| Addr::from_v4_word(words[0])),
        false => load(Family::V6, 16).then(|| Addr::from_words(words)),
    }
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
