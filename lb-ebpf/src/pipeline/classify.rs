//! Headers → plan: what a packet is to the services here.

use lb_common::{AddressUse, Entry, Frontend, Hook, NodePortUse, Verdict, path_probe};

use crate::{
    conntrack::{flow, fragment, host_flow, pod_ip},
    forward::next_hop_cache,
    maps::{ADDRESSES, FRONTENDS, NODE_PORTS},
    packet::{
        frame::{Context, Tag},
        headers::{Fragment, Headers, Payload},
        protocol::is_unicast,
    },
    respond::{arp_ndp, icmp},
    service::affinity,
    support::{
        counters,
        plan::{Plan, Step, unserved},
        scratch::{Arrival, Counted, Recorded, Work},
        trace,
    },
};

/// Tells what a packet that came in is to a service: what shall become of it, or what is to be
/// found out first.
#[inline(always)]
pub fn arrive(ctx: Context<'_>, headers: &mut Headers, work: &mut Work) -> Result<Plan, Verdict> {
    work.begun.ways = Recorded::Not as u32;
    if headers.payload == Payload::Neighbour {
        return arp_ndp::solicited(ctx, headers, work);
    }
    if ctx.has_tag(Tag::Restored) {
        return Err(Verdict::NotOurs);
    }
    // SAFETY: `AddressUse` is one word.
    let usage = match unsafe { ADDRESSES.get(&headers.tuple.dst) } {
        // What is for local backends alone has mostly met XDP, which notes it.
        Some(usage)
            if ctx.hook == Hook::Xdp || *usage != AddressUse::LOCAL_BACKEND || ctx.is_first() =>
        {
            *usage
        }
        _ => return Err(Verdict::NotOurs),
    };
    let now = flow::now();
    let Some(rewrites) = ctx.rewrites() else {
        // Behind a bridge a backend has a link address of its own.
        if ctx.hook == Hook::Xdp
            && headers.payload == Payload::Ports
            && usage.contains(AddressUse::LOCAL_BACKEND)
        {
            pod_ip::note(headers, now, work);
        }
        return Err(Verdict::OtherHost);
    };
    work.arrival = Arrival {
        entry: Entry::default(),
        usage,
        node_port: NodePortUse::NONE,
        now,
        tag: next_hop_cache::tag(),
        handed: ctx.is_handover().into(),
    };
    match headers.payload {
        Payload::Ports => {
            if !fragment::find(headers, now) {
                return Err(unserved(usage, Verdict::VipFragment));
            }
            if usage.contains(AddressUse::SNAT)
                && rewrites
                && !ctx.is_handover()
                && let Some((service, backend)) = flow::find_reply(headers, now, &mut work.to)
            {
                if path_probe::has(work.to.dst_port) {
                    return Err(Verdict::EchoReply);
                }
                work.hop = work.to.dst;
                work.count.set(Counted::Reply, service, backend);
                return Ok(Step::Send.with(Verdict::ReplyNat));
            }
            if usage.contains(AddressUse::VIP) {
                let frontend = Frontend::new(
                    headers.tuple.dst,
                    headers.tuple.dst_port,
                    headers.tuple.protocol,
                );
                // SAFETY: the value is one word.
                if let Some(entry) = unsafe { FRONTENDS.get(frontend) } {
                    if let Some(plan) = host_flow::track_inbound(ctx, headers, true, work) {
                        return plan;
                    }
                    let service = entry.service();
                    if entry.is_guarded() && !affinity::is_admitted(headers.tuple.src, service) {
                        trace::service(service);
                        return Err(Verdict::SourceDenied);
                    }
                    if !rewrites {
                        return Err(Verdict::LeftToTc);
                    }
                    work.arrival.entry = *entry;
                    if usage.contains(AddressUse::HOST)
                        // SAFETY: the value is one word.
                        && let Some(node_port) = unsafe { NODE_PORTS.get(frontend) }
                    {
                        work.arrival.node_port = *node_port;
                    }
                    return Ok(Step::Find.next());
                }
            }
            if ctx.hook != Hook::Xdp
                && usage != AddressUse::LOCAL_BACKEND
                && let Some(plan) = host_flow::track_inbound(ctx, headers, false, work)
            {
                return plan;
            }
            // TC sees there what XDP has sent to a backend, too.
            let first = ctx.hook == Hook::Xdp && rewrites || ctx.is_first();
            if usage.contains(AddressUse::LOCAL_BACKEND) && first {
                return Ok(Step::Bypass.next());
            }
        }
        Payload::Error if !rewrites => return Err(Verdict::LeftToTc),
        Payload::Error => return Ok(Step::FindQuoted.next()),
        Payload::Echo if usage.contains(AddressUse::PINGED) => {
            if !rewrites {
                return Err(Verdict::LeftToTc);
            }
            if !is_unicast(&headers.tuple.src) {
                return Err(Verdict::RefusalSuppressed);
            }
            return Ok(Step::Echo.with(Verdict::EchoReply));
        }
        _ => {}
    }
    Err(unserved(usage, headers.payload.dropped()))
}

/// Decides over a packet that leaves: the reply of a local backend becomes the VIP's.
#[inline(always)]
pub fn egress(ctx: Context<'_>, headers: &mut Headers, work: &mut Work) -> Result<Plan, Verdict> {
    let now = flow::now();
    if headers.payload == Payload::Error {
        if !ctx.has_tag(Tag::Inspected)
            && let Some(plan) = host_flow::plan_outbound_error(headers, now, work)
        {
            return Ok(plan);
        }
        return icmp::outbound(headers, work);
    }
    if headers.payload != Payload::Ports || !fragment::find(headers, now) {
        return Err(Verdict::NotOurs);
    }
    let Some(primary) = pod_ip::primary(&headers.tuple) else {
        work.from_stack = (headers.fragment != Fragment::Later).into();
        return Err(Verdict::NotOurs);
    };
    if let Some((service, backend)) = flow::find_reply(headers, now, &mut work.to) {
        if path_probe::has(work.to.dst_port) {
            return Err(Verdict::EchoReply);
        }
        counters::reply(service, backend, headers.frame_len());
    } else {
        if !pod_ip::restores(primary) || pod_ip::is_known(&headers.tuple) {
            return Err(Verdict::NotOurs);
        }
        if headers.opens() {
            // The backend is a client here, by a port that it serves.
            pod_ip::record(&headers.tuple, headers.tcp_flags, now);
            return Err(Verdict::NotOurs);
        }
        counters::reply(primary.service, primary.backend, headers.frame_len());
        work.to = headers.tuple;
        work.to.src = primary.addr;
        work.to.src_port = primary.port;
    }
    fragment::record(headers, now);
    Ok(Step::Deliver.with(Verdict::ReplyLocal))
}
