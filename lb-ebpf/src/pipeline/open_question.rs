//! Follows a question that [`super::firewall`] has made: takes it to netfilter, ends it if the host forwards it, and keeps
//! the datagrams behind it in order.

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_OK, bpf_hdr_start_off::BPF_HDR_START_NET},
    helpers::generated::{bpf_skb_change_type, bpf_skb_load_bytes_relative},
};
use lb_common::{
    Addr, Family, Hook, Protocol, Setting, Verdict,
    firewall::{Asker, FORWARD_QUESTION_PRIORITY, QuestionStyle, SCTP_INQUIRY_PRIORITY, Ticket},
    flow::has_expired,
};

use crate::{
    conntrack::{flow::flow_clock_now, table},
    maps::{SERVES_API_SERVER, TICKETS, read_setting},
    packet::{
        frame::{Context, Frame, TcIndexFlag},
        protocol::{ETHERTYPE_IPV4, address_offsets},
        simple::{parse_ip_header, parse_l4_header},
        tc::TcFrame,
    },
    permit::{WritePermit, global_function_with_permit},
    pipeline::{
        firewall::{find_ticket, read_key, set_end_of_held_datagrams},
        stage::wrap_skb,
    },
    support::counters,
};

const PACKET_MULTICAST: u32 = 2;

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
            let priority = match TICKETS.get(read_key(ctx)) {
                _ if (&raw const (*skb).priority).read_volatile() == SCTP_INQUIRY_PRIORITY => {
                    SCTP_INQUIRY_PRIORITY
                }
                Some(ticket) if ticket.is_about_forward() => FORWARD_QUESTION_PRIORITY,
                _ => Asker::new(SERVES_API_SERVER.load() != 0).question_priority(),
            };
            (&raw mut (*skb).priority).write_volatile(priority);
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
    // The programs of the API server's agent may have cleared the first flag, but a forward question has the second too.
    ctx.has_any_tc_index_flag(TcIndexFlag::Question as u32 | TcIndexFlag::Translated as u32)
        && naru_tc_end_forwarded_question(permit, ctx.raw.cast()) != 0
}

global_function_with_permit!(
    fn naru_tc_end_forwarded_question(permit: WritePermit, raw: *mut __sk_buff) -> u32 {
        let frame = TcFrame::<true>::from_ethernet(wrap_skb(raw));
        let ctx = frame.context();
        let has_flag = ctx.has_tc_index_flag(TcIndexFlag::Question);
        // A held copy that the fast path has forwarded still has the flag, which a veth would carry to the next node.
        ctx.clear_tc_index_flag(TcIndexFlag::Question);
        if !has_flag && read_setting(Setting::QuestionPlans) == 0 {
            return 0;
        }
        let ticket = find_ticket(permit, read_key(ctx));
        let Some(ticket) = ticket.filter(|ticket| {
            has_flag || ticket.is_about_forward() && ticket.state == Ticket::ASKED
        }) else {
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
