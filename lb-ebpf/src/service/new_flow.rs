//! A client's packet → the backend that serves it.

use lb_common::{
    Addr, AddressUse, Backend, BackendId, Mode, NodePortUse, Slot, SlotTable, SnatSource, Tuple,
    Verdict, path_probe, service::handover_table,
};

use crate::{
    conntrack::{
        entry,
        flow::{self, Known},
        reply_filter,
    },
    forward::fib::{self, Way},
    maps::{BACKENDS, DEVICES, FORMERS},
    packet::{
        frame::Context,
        headers::{Fragment, Headers, Payload},
    },
    service::{
        affinity,
        slots::{self, Place},
    },
    support::{
        counters,
        plan::{Plan, Step, unserved},
        scratch::{Arrival, Counted, Recorded, Search, Work},
        trace,
    },
};

/// The plan for a client's packet to a service: its flow's, or to begin one.
#[inline(always)]
pub fn find(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let Arrival {
        entry, now, handed, ..
    } = work.arrival;
    trace::service(entry.service());
    // At 1 the stack answers; before anything is recorded or advanced.
    if headers.ttl <= 1 {
        return Err(Verdict::TtlExpired);
    }
    let work = work.sealed();
    let place = slots::fixed(&headers.tuple, slots::table(entry.service()));
    let goes_on = headers.is_tcp() && !headers.opens();
    let alone = unrecorded(ctx, headers, place, work)?;
    // It may have a port of its own all the same, which a record says then.
    let local = |backend: &&Backend| backend.mode() == Mode::Local;
    let doubted = alone.filter(local).is_some() && reply_filter::may_be(&headers.tuple);
    let backend = match alone {
        Some(backend) if !doubted => go_alone(headers, place, backend, work),
        _ => match flow::find(headers, now, doubted, work) {
            Known::Live(backend) if handed == 0 || work.mode == Mode::Local as u32 => {
                trace::flow(backend.id);
                backend
            }
            _ if doubted => match alone {
                Some(backend) => go_alone(headers, place, backend, work),
                None => return Ok(Step::Begin.next()),
            },
            // A connection that lost its backend cannot go on elsewhere.
            Known::Orphan if goes_on => return Ok(refusal(headers)),
            known
                if goes_on
                    && began_there(&known, place.slot)
                    && may_give_back(ctx, headers, work) =>
            {
                if place.slot.is_taken_over() && matches!(known, Known::Unknown) {
                    flow::create_former(headers, now, work);
                }
                return Ok(Step::GiveBack.with(Verdict::Returned));
            }
            _ => return Ok(Step::Begin.next()),
        },
    };
    Ok(towards(backend, work.mode, work.sealed()))
}

/// Whether a connection that goes on began at the node that had the VIP before. Of a slot that
/// has changed it may as well have begun here, with the backend from before.
#[inline(always)]
fn began_there(known: &Known, slot: Slot) -> bool {
    matches!(known, Known::Former) || slot.knows_all() || slot.is_taken_over()
}

/// The plan for a packet that goes back to [`Work::hop`], the node that had the VIP before. Where
/// that one is gone what it knew is, too: the flow begins here.
#[inline(always)]
pub fn give_back(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let plan = fib::back(ctx, headers, work);
    if matches!(&plan, Ok(plan) if plan.verdict == Verdict::Returned) {
        return plan;
    }
    work.begun.ways = Recorded::Not as u32;
    match plan {
        // By a fault of the packet's own, or of this node's.
        Err(Verdict::LeftToTc | Verdict::TtlExpired | Verdict::Uncut) | Ok(_) => plan,
        Err(_) if headers.payload == Payload::Error => {
            Err(unserved(work.arrival.usage, Verdict::VipError))
        }
        Err(_) => Ok(Step::Begin.next()),
    }
}

/// The plan for a packet that goes to `backend` in `mode`, a [`Mode`] as its number.
#[inline(always)]
fn towards(backend: &Backend, mode: u32, work: &mut Work) -> Plan {
    let service = work.arrival.entry.service();
    work.count.set(Counted::Request, service, backend.id);
    if mode == Mode::Local as u32 {
        Step::Deliver.with(Verdict::ForwardLocal)
    } else if mode == Mode::Dsr as u32 {
        work.hop = backend.via;
        Step::HandOver.with(Verdict::ForwardDsr)
    } else {
        work.hop = backend.addr;
        Step::Send.with(Verdict::ForwardNat)
    }
}

/// The plan for a packet that nobody serves.
#[inline(always)]
fn refusal(headers: &Headers) -> Plan {
    Step::Refuse.with(if headers.is_tcp() {
        Verdict::RefusedReset
    } else {
        Verdict::RefusedUnreachable
    })
}

/// The backend of a packet whose flow needs no record and has none: its slot is settled.
#[inline(always)]
fn unrecorded(
    ctx: Context<'_>,
    headers: &Headers,
    place: Place,
    work: &mut Work,
) -> Result<Option<&'static Backend>, Verdict> {
    let Arrival { entry, handed, .. } = work.arrival;
    if !place.slot.is_settled() {
        return Ok(None);
    }
    let Some(backend) = flow::backend(place.slot.current()) else {
        return Ok(None);
    };
    let mode = backend.mode();
    let alone = match mode {
        // Where a connection begins, what is left of an earlier one is to be cleared away.
        Mode::Local => !headers.opens() && flow::is_restored(backend, entry, &headers.tuple),
        Mode::Dsr => handed == 0 && may_use_dsr(ctx, headers, backend, work)?,
        Mode::Nat => false,
    };
    Ok(alone.then_some(backend))
}

/// Has a packet go as its slot says.
#[inline(always)]
fn go_alone(
    headers: &Headers,
    place: Place,
    backend: &'static Backend,
    work: &mut Work,
) -> &'static Backend {
    let mode = backend.mode();
    trace::slot(place.index, backend.id);
    counters::begun(headers, work.arrival.entry.service(), backend.id);
    flow::redirect(&mut work.to, &headers.tuple, backend, mode);
    work.mode = mode as u32;
    backend
}

/// Whether a packet of a connection that is not known here, or an error about one, may go back
/// to another node, which had the VIP before: it knows those that began there. Where to is then
/// in [`Work::hop`].
#[inline(always)]
pub fn may_give_back(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> bool {
    if ctx.is_handover() || ctx.returns() > 1 {
        return false;
    }
    // SAFETY: an entry is replaced as a whole, and rarely: half of one is another node, which
    // refuses.
    let Some(former) = (unsafe { FORMERS.get(&headers.tuple.dst) }) else {
        return false;
    };
    work.hop = *former;
    work.to = headers.tuple;
    work.count.what = Counted::Not as u32;
    true
}

/// The first of three stages in which a flow begins, or one goes on that nobody has recorded: where
/// to look for a backend, which is to be one on this node if a peer handed the packet over.
///
/// It is left in `search`, with the candidate where something says which one.
#[inline(always)]
pub fn begin(headers: &Headers, arrival: &Arrival, search: &mut Search) -> Result<Plan, Verdict> {
    // A flow begins with its ports.
    if headers.fragment == Fragment::Later {
        return Err(Verdict::VipFragment);
    }
    let Arrival {
        entry, now, handed, ..
    } = *arrival;
    let service = entry.service();
    let mut table = slots::table(service);
    let place = slots::fixed(&headers.tuple, table);
    let mut index = service;
    // Round robin cannot tell whose connection this was; Maglev computes it anew.
    let stray = headers.is_tcp() && !headers.opens();
    if !stray && arrival.node_port == NodePortUse::DRAINING {
        return Err(Verdict::HostPort);
    }
    let turns = !table.hashes();
    let here = |backend: &&Backend| handed == 0 || backend.mode() == Mode::Local;
    let home = slots::home(headers, service, place.slot).filter(here);
    // Where a connection began goes before where its client has been since.
    let last = if stray && (turns || home.is_some()) {
        None
    } else {
        // As the one that announced the VIP, this node may have sent it to another.
        affinity::last_backend(headers.tuple.src, service, table, now).filter(here)
    };
    let mut candidate = last.or(home);
    // What goes on with a former table, where there is none now, outlasts it by its record.
    let mut records = place.slot.records() || turns || table.is_empty();
    // Nor may an earlier one's record outlive it that names another backend.
    records |= place.slot.is_looked_up() && entry::find(&headers.tuple).is_some();
    if handed != 0 && candidate.is_none() {
        // The slot's own where both nodes see the same endpoints, else any on this node.
        candidate = flow::backend(place.slot.current()).filter(here);
        if candidate.is_none() {
            index = handover_table(service);
            table = slots::table(index);
            records = true;
            if table.is_empty() {
                // The peer will know before the client tries again.
                return Err(Verdict::NotHere);
            }
        }
    }
    if candidate.is_none() && (table.is_empty() || stray && turns) {
        if stray && arrival.usage.contains(AddressUse::HOST) {
            // Conntrack may know the connection. If it does not, the stack sends the reset.
            return Err(Verdict::HostPort);
        }
        if table.is_elsewhere() && !stray {
            return Err(Verdict::NotHere);
        }
        return Ok(refusal(headers));
    }
    search.slot = match candidate {
        // No turn is taken.
        Some(_) => 0,
        // A trip takes nobody's turn.
        None if turns && path_probe::has(headers.tuple.src_port) => {
            let port = u32::from(headers.tuple.src_port.get());
            now.wrapping_add(port) % table.len().max(1)
        }
        None if turns => slots::turn(index, table),
        None => slots::fixed(&headers.tuple, table).index,
    };
    search.candidate = candidate.map_or(BackendId::NONE, |backend| backend.id);
    search.table = index;
    search.records = records.into();
    Ok(Step::Take.next())
}

/// The second stage: the flow is given to a backend on this node as it is. Where that one might take
/// it for another flow, or is elsewhere, it is the candidate for the third.
#[inline(always)]
pub fn take(headers: &Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let Arrival { entry, now, .. } = work.arrival;
    let service = entry.service();
    let table = slots::table(work.search.table);
    let records = work.search.records != 0;
    // None: it was taken away after the slot was read.
    let backend = chosen(table, &work.sealed().search).ok_or(Verdict::TupleClash)?;
    trace::chosen(backend.id);
    if backend.mode() == Mode::Local
        && flow::create_local(headers, entry, backend, records, now, work)
    {
        affinity::remember(headers.tuple.src, service, table, backend.id, now);
        return Ok(towards(backend, Mode::Local as u32, work));
    }
    work.search.candidate = backend.id;
    Ok(Step::Reach.next())
}

/// The candidate, or else the slot's.
#[inline(always)]
fn chosen(table: SlotTable, search: &Search) -> Option<&'static Backend> {
    let candidate = search.candidate;
    if !candidate.is_none() {
        // It may be one that is gone, where connections are left to such.
        return BACKENDS
            .get(candidate.index())
            .filter(|backend| backend.is(candidate));
    }
    let backend = flow::backend(slots::slot(table, search.slot)?.current())?;
    trace::slot(search.slot, backend.id);
    Some(backend)
}

/// The third stage: the flow begins with the candidate, which does not see the packet as it is, or
/// is elsewhere.
#[inline(always)]
pub fn reach(ctx: Context<'_>, headers: &Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let Arrival {
        entry, now, handed, ..
    } = work.arrival;
    let (service, id) = (entry.service(), work.search.candidate);
    let records = work.search.records != 0;
    let Tuple {
        dst,
        dst_port,
        protocol,
        ..
    } = headers.tuple;
    let itself = Backend::new(id, dst, dst_port, protocol, Mode::Local);
    let backend = match BACKENDS.get(id.index()) {
        _ if id == BackendId::DIRECT => &itself,
        Some(backend) if backend.is(id) => backend,
        _ => return Err(Verdict::TupleClash),
    };
    work.ports.count = 0;
    let mode = if backend.mode() == Mode::Local {
        let source = SnatSource::of_client(headers.tuple.src);
        flow::create_nat(headers, service, backend, &source, now, work);
        Mode::Local
    } else if handed != 0 {
        return Err(Verdict::NotHere);
    } else if backend.mode() == Mode::Dsr && may_use_dsr(ctx, headers, backend, work)? {
        flow::create_dsr(headers, service, backend, records, now, work);
        Mode::Dsr
    } else {
        let source = snat_source(ctx, headers, backend, work)?;
        flow::create_nat(headers, service, backend, source, now, work);
        Mode::Nat
    };
    Ok(towards(backend, mode as u32, work))
}

/// Completes a new flow, once it has a source port if it needs one.
#[inline(always)]
pub fn settle(headers: &Headers, work: &mut Work) {
    if work.ports.count != 0 {
        work.begun.flow.port = work.to.src_port;
    }
    let table = slots::table(work.search.table);
    let (service, backend) = (work.count.service, work.count.backend);
    affinity::remember(headers.tuple.src, service, table, backend, work.arrival.now);
}

/// Returns whether the packet can be handed over to the node of a `dsr` backend. That node does not
/// know this node's node ports, and would route their packets back.
#[inline(always)]
fn may_use_dsr(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    work: &mut Work,
) -> Result<bool, Verdict> {
    Ok(work.arrival.node_port == NodePortUse::NONE && !comes_by(ctx, headers, backend, work)?)
}

/// Whether the packet comes from the very node that the backend is on: its reply would not
/// leave that node, and nobody would put the VIP back into it.
#[inline(always)]
fn comes_by(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    work: &mut Work,
) -> Result<bool, Verdict> {
    work.to = headers.tuple;
    work.hop = backend.via;
    // Else the link address is an earlier packet's. One that is too big to go is no worse.
    let known = fib::lookup(ctx, headers, work, 0)? != Way::NotByXdp;
    if fib::by_router(work) {
        return Ok(headers.tuple.src.difference(&backend.via) == 0);
    }
    Ok(known && ctx.view.load::<[u8; 6]>(6) == Some(work.fib.dmac))
}

/// The SNAT source of a new flow: an address of the interface it leaves by.
#[inline(always)]
fn snat_source(
    ctx: Context<'_>,
    headers: &Headers,
    backend: &Backend,
    work: &mut Work,
) -> Result<&'static SnatSource, Verdict> {
    work.to = headers.tuple;
    work.to.src = Addr::UNSPECIFIED;
    work.to.dst_port = backend.port;
    work.hop = backend.addr;
    fib::lookup(ctx, headers, work, 0)?;
    // SAFETY: the agent replaces the value as a whole and rarely; a flow that reads
    // half of a change would be refused by the backend's network, not misdirected.
    let source = unsafe { DEVICES.get(work.fib.ifindex) }
        .ok_or(Verdict::NoDevice)?
        .snat_source(&backend.addr);
    if source.addr.is_unspecified() {
        return Err(Verdict::NoDevice);
    }
    Ok(source)
}
