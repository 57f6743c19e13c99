//! Decides which packets move between the loopback interface and the node veth, the veth pair on which
//! the connections of the node's own processes get NAT.
//!
//! Such a process connects to an alias, a substitute for a frontend's address. The node's firewall and
//! reverse path filter see that connection as loopback traffic in both directions. If the backend
//! listens on an address of the node, they also see the packets after NAT as loopback traffic, as with
//! kube-proxy.
//!
//! Two kinds of flow have a loopback address at both ends, like the host's own traffic: those with
//! `snat_source: localhost` after NAT, and those to a frontend on localhost before it. Only the flow
//! tables tell them apart. The kernel does not know the flows' ports, so a socket that gets one is translated too.

use lb_common::{
    Addr, Family, FlowOrigin, Frontend, NodePortState, Protocol, Setting, Verdict, internal,
};

use crate::{
    conntrack::{entry, flow, fragment, host_socket},
    internal::frontend,
    maps::{NODE_ADDRESSES, NODE_PORTS, read_setting},
    packet::{
        frame::Context,
        headers::{Headers, PayloadKind},
        simple,
    },
    permit::WritePermit,
    support::{
        addresses::{is_loopback, is_translated_for_loopback_backend},
        plan::{PacketPlan, SlowPathStep},
        scratch::Scratch,
    },
};

/// The type and code of ICMP's "fragmentation needed".
const FRAGMENTATION_NEEDED: [u8; 2] = [3, 4];
/// The type and code of ICMPv6's "packet too big".
const PACKET_TOO_BIG: [u8; 2] = [2, 0];

/// Returns whether `addr` is an address of the node outside the loopback range.
#[inline(always)]
pub fn is_node_address(addr: &Addr) -> bool {
    !is_loopback(addr) && NODE_ADDRESSES.get_ptr(addr).is_some()
}

/// Returns the source address for a packet from the node to a pod: `addr` itself or, if that is a
/// loopback address, to which a pod cannot reply, the address of the node's uplink.
#[inline(always)]
pub fn replace_loopback_source(addr: &Addr) -> Option<&Addr> {
    match is_loopback(addr) {
        // SAFETY: the agent replaces the value as a whole.
        true => unsafe { NODE_ADDRESSES.get(Addr::loopback(addr.family())) },
        false => Some(addr),
    }
}

/// Checks whether a packet of the node's own connections must be delivered on the loopback interface
/// after NAT. Returns `Ok` for a request to a server on the node. Also returns `Ok` for a reply to a
/// process of the node, if the reply's source is a loopback address or an alias (a frontend's substitute
/// address).
#[inline(always)]
pub fn match_packet_for_loopback(ctx: Context<'_>) -> Result<PacketPlan, Verdict> {
    let src = simple::read_source(ctx.view).ok_or(Verdict::NotOurs)?;
    let dst = simple::read_destination(ctx.view).ok_or(Verdict::NotOurs)?;
    let is_for_loopback = src.nonzero_if_different(&dst) == 0
        || is_translated_for_loopback_backend(&src, &dst)
        || (is_loopback(&src) || frontend::resolve_alias_to_frontend_address(&src).is_some())
            && (is_loopback(&dst) || is_node_address(&dst));
    match is_for_loopback {
        true => Ok(SlowPathStep::RewriteAndPass.into_intermediate_plan()),
        false => Err(Verdict::NotOurs),
    }
}

/// Classifies a packet on the loopback interface. The next step is `MatchFrontend` if its destination
/// is an alias (a frontend's substitute address), and `LookupReply` if it may be the reply of a backend
/// that listens on one of the node's addresses. It is `LookupFlow` if the packet is for localhost and may
/// belong to a flow. Returns `Err` for any other packet.
#[inline(always)]
pub fn classify_packet(ctx: Context<'_>) -> Result<PacketPlan, Verdict> {
    let dst = simple::read_destination(ctx.view).ok_or(Verdict::NotOurs)?;
    if internal::is_frontend_alias_addr(&dst) {
        return Ok(SlowPathStep::MatchFrontend.into_intermediate_plan());
    }
    if is_loopback(&dst) {
        // A packet with an ingress interface comes from the node veth, and is translated already.
        return match read_setting(Setting::TranslatesLocalhost) != 0 && ctx.ingress_ifindex() == 0 {
            true => Ok(SlowPathStep::LookupFlow.into_intermediate_plan()),
            false => Err(Verdict::NotOurs),
        };
    }
    simple::read_source(ctx.view)
        .filter(|src| src.nonzero_if_different(&dst) == 0)
        .map(|_| SlowPathStep::LookupReply.into_intermediate_plan())
        .ok_or(Verdict::NotOurs)
}

/// Checks whether a packet that the host sends to localhost needs NAT: a server's reply to a flow, a request to a
/// frontend there, or a request with the same tuple as a flow after NAT. An ICMP error counts like a reply to the
/// packet that it quotes. Returns `Err` for the host's other traffic.
#[inline(always)]
pub fn match_packet_to_localhost(
    permit: WritePermit,
    ctx: Context<'_>,
    headers: &mut Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let has_ports = headers.payload_kind == PayloadKind::Ports
        && fragment::restore_ports_of_later_fragment(headers, flow::flow_clock_now());
    scratch.reply_tuple = match headers.payload_kind {
        PayloadKind::IcmpError => headers.icmp_quoted_tuple.reversed(),
        _ if has_ports => headers.tuple.copy_by_words(),
        _ => return Err(Verdict::NotOurs),
    };
    let tuple = &scratch.with_compiler_barrier().reply_tuple;
    let is_translated = if entry::find_reply_entry(tuple).is_some() {
        tuple.protocol == Protocol::Tcp as u8 || !is_datagram_for_host_socket(ctx, scratch)
    } else if headers.is_initial_syn() || has_ports && !headers.is_tcp() {
        let key = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
        // SAFETY: the value is one word, so it cannot be torn.
        let is_frontend = unsafe { NODE_PORTS.get(&key) } == Some(&NodePortState::LOOPBACK);
        is_frontend
            || !entry::try_leave_tuple_untranslated(
                permit,
                headers,
                flow::flow_clock_now(),
                scratch,
            )
    } else {
        // A connection that is older than the frontend stays with its server.
        entry::find_flow_entry(tuple).is_some()
    };
    match is_translated {
        true => Ok(SlowPathStep::LookupFlow.into_intermediate_plan()),
        false => Err(Verdict::NotOurs),
    }
}

/// Returns whether the datagram in [`Scratch::reply_tuple`] may be meant for a socket that has bound a flow's port
/// since, and so must not go to that flow's client. That is not so once the socket has sent to the server, because
/// NAT has then given it another port.
#[inline(always)]
fn is_datagram_for_host_socket(ctx: Context<'_>, scratch: &mut Scratch) -> bool {
    scratch.translated = scratch.reply_tuple.reversed();
    let scratch = scratch.with_compiler_barrier();
    host_socket::find_receiving_socket(ctx.raw, &scratch.reply_tuple).is_some()
        && entry::find_flow_entry(&scratch.translated).is_none()
}

/// Checks whether a packet on the loopback interface is a reply or an ICMP error for a flow that one of
/// the node's own processes has opened to a backend on the node's address. Returns `Err` if it is not.
#[inline(always)]
pub fn match_reply_to_node_flow(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    scratch.reply_tuple = match headers.payload_kind {
        PayloadKind::Ports => headers.tuple.copy_by_words(),
        PayloadKind::IcmpError => headers.icmp_quoted_tuple.reversed(),
        _ => return Err(Verdict::NotOurs),
    };
    let reply = entry::find_reply_entry(&scratch.reply_tuple).ok_or(Verdict::NotOurs)?;
    match FlowOrigin::unpack_origin_and_service_index(reply.rev_nat_data.service_index).0 {
        FlowOrigin::Node => Ok(SlowPathStep::LookupReply.into_intermediate_plan()),
        FlowOrigin::Pod | FlowOrigin::External => Err(Verdict::NotOurs),
    }
}

/// Prepares to rewrite an ICMP error that quotes an alias (a frontend's substitute address) so that it
/// shows the frontend's real address. The cgroup socket programs cannot do that, because none of them
/// runs when an application reads its error queue.
///
/// Two kinds of error keep the alias: errors for a connected socket, which accepts only errors that
/// quote its peer, and "packet too big" errors, because the kernel stores the path MTU for the quoted
/// address.
#[inline(always)]
pub fn plan_replacing_alias_in_icmp_error(
    ctx: Context<'_>,
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let quote = &headers.icmp_quoted_tuple;
    let too_big = match quote.family() {
        Family::V4 => FRAGMENTATION_NEEDED,
        Family::V6 => PACKET_TOO_BIG,
    };
    if headers.payload_kind != PayloadKind::IcmpError
        || quote.protocol != Protocol::Udp as u8
        || ctx.view.load(headers.l4_offset()) == Some(too_big)
    {
        return Err(Verdict::NotOurs);
    }
    let frontend_addr =
        frontend::resolve_alias_to_frontend_address(&quote.dst).ok_or(Verdict::NotOurs)?;
    scratch.reply_tuple = quote.reversed();
    host_socket::find_receiving_socket(ctx.raw, &scratch.reply_tuple)
        .filter(|socket| !socket.is_connected)
        .ok_or(Verdict::NotOurs)?;
    scratch.translated_icmp_quote = quote.copy_by_words();
    scratch.translated_icmp_quote.dst = frontend_addr.copy_by_words();
    scratch.translated = headers.tuple.copy_by_words();
    scratch.translated.src = frontend_addr.copy_by_words();
    Ok(SlowPathStep::RewriteAndPass.into_intermediate_plan())
}
