//! Reports to the agent the neighbours that the host's stack does not see in use, see
//! [`lb_common::neighbour`].

use lb_common::{Addr, flow::ns_to_ticks, hash, neighbour::MAX_NEXT_HOP_REPORTS_PER_TICK};

use crate::{
    maps::NEIGHBOUR_REPORTS,
    packet::{headers::Headers, view::hide_from_optimiser},
    permit::WritePermit,
    support::{clock, scratch::Scratch},
};

/// `AF_INET`, as a FIB lookup gives the family of the next hop.
const AF_INET: u8 = 2;

/// Reports the next hop of the last FIB lookup, at most once per tick. The kernel revalidates a stale
/// neighbour entry only if it learns that the entry is in use.
#[inline(always)]
pub fn report_next_hop(headers: &Headers, scratch: &mut Scratch) {
    let (fib, report) = (&scratch.fib, &mut scratch.neighbour_report);
    // SAFETY: any bit pattern is valid for this union field. An IPv4 address is its first word.
    let [a, b, c, d] = unsafe { fib.__bindgen_anon_4.ipv6_dst };
    report.addr = match fib.family {
        AF_INET => Addr::from_v4_word(a),
        _ => Addr::from_words([a, b, c, d]),
    };
    (report.ifindex, report.claimed_mac) = (fib.ifindex, [0; 6]);
    let tick = ns_to_ticks(clock::read_coarse_ns());
    let scratch = scratch.with_compiler_barrier();
    let report = &scratch.neighbour_report;
    // The hash covers the tick, so that two next hops do not collide again in the next one.
    let number = u64::from(tick) << 32 | u64::from(report.ifindex);
    let hash = hide_from_optimiser(hash::addr_and_number_hash(&report.addr, number) >> 32);
    let reported_at =
        &mut scratch.next_hops_reported_at_tick[hash as usize % MAX_NEXT_HOP_REPORTS_PER_TICK];
    if *reported_at != tick as u8
        && let Some(permit) = headers.write_permit()
    {
        *reported_at = tick as u8;
        // If the ring buffer is full, the next tick repeats the report.
        let _ = NEIGHBOUR_REPORTS.output(permit, report, 0);
    }
}

/// Reports the sender of an ARP request or neighbour solicitation that is about to be answered. The stack
/// would update the sender's neighbour entry (RFC 826, and RFC 4861 section 7.2.3).
#[inline(always)]
pub fn report_sender_of_request(permit: WritePermit, sender: Addr, scratch: &mut Scratch) {
    let report = &mut scratch.neighbour_report;
    (report.addr, report.ifindex) = (sender, scratch.arp_ndp_target.ifindex);
    report.claimed_mac = scratch.dst_and_src_macs[0];
    // If the ring buffer is full, the kernel corrects the entry when it revalidates it.
    let _ = NEIGHBOUR_REPORTS.output(permit, &*report, 0);
}
