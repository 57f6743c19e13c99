//! Clients' packets to local backends' own addresses: they pass as they are, unless the client may have
//! another connection by the same ports that came by a frontend.

use lb_common::{BackendId, Entry, Flow, Verdict};

use crate::{
    conntrack::{
        entry::{self, Yields},
        flow, pod_ip, table, vip_clients,
    },
    maps::FLOWS,
    packet::headers::Headers,
    support::{
        plan::{Plan, Step, unserved},
        scratch::{Counted, Work},
    },
};

/// The plan for a packet to a backend's own address.
#[inline(always)]
pub fn arrive(headers: &Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let now = work.arrival.now;
    if let Some(plan) = plan(headers, now, work) {
        return Ok(plan);
    }
    pod_ip::note(headers, now, work);
    Err(unserved(work.arrival.usage, headers.payload.dropped()))
}

/// The same; none where it passes as it is.
///
/// Of a client that comes by frontends, too, nobody knows which ports it has there, as most of those
/// connections have no record. So what it opens here comes from another port.
#[inline(always)]
fn plan(headers: &Headers, now: u32, work: &mut Work) -> Option<Plan> {
    if !vip_clients::know(&headers.tuple.src) {
        return None;
    }
    let reply = headers.tuple.reversed();
    pod_ip::primary(&reply)?;
    if find(headers, now, work) {
        work.count.what = Counted::Not as u32;
        return Some(Step::Deliver.with(Verdict::ForwardLocal));
    }
    work.to = headers.tuple;
    let passes = if headers.is_tcp() {
        !headers.opens() || pod_ip::is_open(&reply, now)
    } else {
        // Those by frontends all have records.
        entry::is_free(headers, now, Yields::Closed as u32, work)
    };
    if passes {
        return None;
    }
    work.arrival.entry = Entry::NONE;
    work.search.table = Entry::NONE.service();
    work.search.candidate = BackendId::DIRECT;
    Some(Step::Reach.next())
}

/// Looks up a client's packet to a backend's own address, and keeps the connection fresh that it
/// belongs to: whether there is one that comes from another port. The packet is in [`Work::to`] then.
#[inline(always)]
fn find(headers: &Headers, now: u32, work: &mut Work) -> bool {
    let Some((found, ends)) = entry::find(&headers.tuple) else {
        return false;
    };
    let known = Flow::read(found.cell);
    work.to = ends.to;
    if known.backend != BackendId::DIRECT
        || known.is_expired(now)
        || headers.opens() && known.state.is_closing()
        || !table::is_still(&FLOWS, found)
    {
        return false;
    }
    let state = flow::seen(known.state, headers.tcp_flags, false);
    flow::refresh(found, state, headers.is_tcp(), now);
    true
}
