//! Recognizes the TCP connections of internal clients that the node has forgotten.
//!
//! A segment without a flow proves nothing, because kube-proxy's rules may translate its connection.
//! So Naru remembers a segment that has evidently stayed untranslated, and resets its retransmission.
//! A single one is not enough: those rules also skip a segment that conntrack regards as invalid.

use lb_common::{Family, Protocol, Tuple};

use crate::{
    internal::loopback,
    maps::UNKNOWN_SEGMENTS,
    packet::{frame::Context, headers::Headers, protocol::TCP_SEQUENCE_NUMBER_OFFSET},
    support::addresses::is_virtual_ip,
};

/// Returns whether a pod's connection to a virtual IP has a remembered segment.
#[inline(always)]
pub fn is_suspected(tuple: &Tuple) -> bool {
    is_virtual_ip(&tuple.dst) && UNKNOWN_SEGMENTS.get_ptr(tuple).is_some()
}

/// Returns whether the segment repeats the remembered one of its connection.
#[inline(always)]
pub fn is_retransmission(ctx: Context<'_>, headers: &Headers) -> bool {
    let numbers = read_numbers(ctx, headers.l4_offset());
    // SAFETY: the value is replaced as a whole.
    let remembered = unsafe { UNKNOWN_SEGMENTS.get(&headers.tuple) };
    remembered.is_some_and(|[sequence, acknowledgment]| {
        numbers.is_some_and(|numbers| (*sequence, *acknowledgment) == numbers.into())
    })
}

/// Remembers the segment whose TCP header is at `l4_offset`.
#[inline(always)]
pub fn remember_segment(ctx: Context<'_>, tuple: &Tuple, l4_offset: usize) {
    if let Some(numbers) = read_numbers(ctx, l4_offset) {
        // If the insert fails, the next retransmission repeats it.
        let _ = UNKNOWN_SEGMENTS.insert(tuple, &numbers, 0);
    }
}

/// Remembers the segment that an ICMP error without a flow quotes, if the node could not deliver it to a
/// virtual IP. Nobody answers the node's ARP request for an address that it announces itself.
#[inline(always)]
pub fn remember_undeliverable_segment(ctx: Context<'_>, headers: &Headers) {
    let quote = &headers.icmp_quoted_tuple;
    if quote.protocol == Protocol::Tcp as u8
        && ctx.view.load(headers.l4_offset()) == Some(select_host_unreachable(quote))
        && is_virtual_ip(&quote.dst)
        && loopback::is_node_address(&headers.tuple.src)
    {
        remember_segment(ctx, quote, headers.quoted_l4_offset());
    }
}

/// Returns the ICMP type and code that report a failed address resolution.
#[inline(always)]
fn select_host_unreachable(tuple: &Tuple) -> [u8; 2] {
    match tuple.family() {
        Family::V4 => [3, 1],
        Family::V6 => [1, 3],
    }
}

/// Returns the sequence and acknowledgment number of a TCP header.
#[inline(always)]
fn read_numbers(ctx: Context<'_>, l4_offset: usize) -> Option<[u32; 2]> {
    ctx.view.load(l4_offset + TCP_SEQUENCE_NUMBER_OFFSET)
}
