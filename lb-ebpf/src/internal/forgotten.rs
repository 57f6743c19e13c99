//! Recognizes the TCP connections from pods and the node's own processes whose NAT state the node has
//! lost, so that they can be reset.
//!
//! A missing flow entry does not prove such a loss, because kube-proxy's rules may translate the
//! connection. Naru therefore records a segment that neither it nor kube-proxy has translated, and
//! answers the retransmission of that segment with a reset. It waits for the retransmission because
//! kube-proxy's rules also skip a single segment that conntrack regards as invalid.
//!
//! This needs a route to the cluster IP, such as the default route. For a VIP that no node
//! answers for, the reset comes after a few seconds, when the node's ARP requests for it have failed.

use lb_common::{Family, Protocol, Tuple};

use crate::{
    internal::loopback,
    maps::UNKNOWN_SEGMENTS,
    packet::{frame::Context, headers::Headers, protocol::TCP_SEQUENCE_NUMBER_OFFSET},
    permit::WritePermit,
    support::addresses::is_virtual_ip,
};

/// Returns whether a pod's TCP connection to a virtual IP may have lost its NAT state. The evidence is
/// an earlier segment, recorded in `UNKNOWN_SEGMENTS`, that neither Naru nor kube-proxy has translated.
#[inline(always)]
pub fn has_untranslated_segment(tuple: &Tuple) -> bool {
    is_virtual_ip(&tuple.dst) && UNKNOWN_SEGMENTS.get_ptr(tuple).is_some()
}

/// Returns whether a TCP segment has the same sequence and acknowledgment numbers as the untranslated
/// segment that `UNKNOWN_SEGMENTS` has for its connection.
#[inline(always)]
pub fn is_retransmission_of_untranslated_segment(ctx: Context<'_>, headers: &Headers) -> bool {
    let numbers = read_sequence_and_ack_numbers(ctx, headers.l4_offset());
    // SAFETY: the value is replaced as a whole.
    let remembered = unsafe { UNKNOWN_SEGMENTS.get(&headers.tuple) };
    remembered.is_some_and(|[sequence, acknowledgment]| {
        numbers.is_some_and(|numbers| (*sequence, *acknowledgment) == numbers.into())
    })
}

/// Stores the sequence and acknowledgment numbers of an untranslated TCP segment in `UNKNOWN_SEGMENTS`,
/// so that its retransmission can be answered with a reset. Its TCP header is at `l4_offset`.
#[inline(always)]
pub fn record_untranslated_segment(
    permit: WritePermit,
    ctx: Context<'_>,
    tuple: &Tuple,
    l4_offset: usize,
) {
    if let Some(numbers) = read_sequence_and_ack_numbers(ctx, l4_offset) {
        // If the insert fails, the next retransmission repeats it.
        let _ = UNKNOWN_SEGMENTS.insert(permit, tuple, &numbers, 0);
    }
}

/// Stores the TCP segment that an ICMP error quotes in `UNKNOWN_SEGMENTS`, if the error is this node's
/// own "host unreachable" for a virtual IP. That shows that the segment stayed untranslated.
#[inline(always)]
pub fn remember_undeliverable_segment(permit: WritePermit, ctx: Context<'_>, headers: &Headers) {
    let quote = &headers.icmp_quoted_tuple;
    if quote.protocol == Protocol::Tcp as u8
        && ctx.view.load(headers.l4_offset()) == Some(host_unreachable_type_and_code(quote))
        && is_virtual_ip(&quote.dst)
        && loopback::is_node_address(&headers.tuple.src)
    {
        record_untranslated_segment(permit, ctx, quote, headers.quoted_l4_offset());
    }
}

/// Returns the ICMP type and code that report a failed address resolution.
#[inline(always)]
fn host_unreachable_type_and_code(tuple: &Tuple) -> [u8; 2] {
    match tuple.family() {
        Family::V4 => [3, 1],
        Family::V6 => [1, 3],
    }
}

/// Returns the sequence and acknowledgment number of a TCP header.
#[inline(always)]
fn read_sequence_and_ack_numbers(ctx: Context<'_>, l4_offset: usize) -> Option<[u32; 2]> {
    ctx.view.load(l4_offset + TCP_SEQUENCE_NUMBER_OFFSET)
}
