//! Hears the reports of the table that ends the firewall's questions on a kernel without netfilter links. See
//! [`lb_common::firewall`].

use aya_ebpf::{bindings::sk_action::SK_PASS, macros::sk_lookup, programs::SkLookupContext};
use lb_common::{
    Protocol, Tuple,
    firewall::{Ticket, decode_end_report, decode_end_report_of_sctp, decode_start_report},
};

use crate::{
    conntrack::table, maps::TICKETS, permit::WritePermit, socket::lookup_context::read_tuple,
};

#[sk_lookup]
fn naru_answers(ctx: SkLookupContext) -> u32 {
    // SAFETY: this program has no dry runs.
    let permit = unsafe { WritePermit::new_unchecked() };
    let reported = read_tuple(&ctx);
    advance_ticket(permit, &decode_start_report(&reported), Ticket::ASKED);
    advance_ticket(permit, &decode_end_report(&reported), Ticket::ADMITTED);
    if reported.protocol == Protocol::Udp as u8 {
        advance_ticket(
            permit,
            &decode_end_report_of_sctp(&reported),
            Ticket::ADMITTED,
        );
    }
    SK_PASS
}

#[inline(always)]
fn advance_ticket(permit: WritePermit, tuple: &Tuple, state: u16) {
    let (key, reported) = Ticket::new(tuple, 0, table::hash_secret(), 0);
    // SAFETY: the pointer is to a map value, of which only one word changes.
    if let Some(ticket) = TICKETS
        .get_ptr(key)
        .map(|ticket| unsafe { &mut *permit.unlock(ticket) })
        && ticket.tuple_check == reported.tuple_check
    {
        ticket.advance_to(state);
    }
}
