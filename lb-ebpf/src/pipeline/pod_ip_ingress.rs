//! Handling of client packets addressed directly to a local backend's pod IP. They pass unchanged,
//! unless the client has a service connection with the same ports; then their source port is
//! translated.

use lb_common::{BackendId, Flow, FlowOrigin, FrontendMapValue, Verdict};

use crate::{
    conntrack::{
        entry::{self, EvictPolicy},
        flow, local_backend, pod_ip, table,
    },
    maps::FLOWS,
    packet::headers::Headers,
    support::{
        plan::{PacketPlan, SlowPathStep, verdict_when_no_service_matches},
        scratch::{Scratch, StatsDirection},
    },
};

/// Handles a packet addressed directly to a local backend's pod IP. Returns the rewrite to apply if
/// its source port must be translated. Otherwise tracks the connection, and returns as `Err` the
/// verdict under which the packet is counted.
#[inline(always)]
pub fn handle_pod_ip_packet(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let now = scratch.classification.arrival_time_ticks;
    if let Some(plan) = plan_source_port_rewrite_to_pod(headers, now, scratch) {
        return Ok(plan);
    }
    pod_ip::track_direct_packet_to_pod(headers, now, scratch);
    Err(verdict_when_no_service_matches(
        scratch.classification.dst_address_roles,
        headers.payload_kind.drop_verdict_if_no_service(),
    ))
}

/// Returns the source port rewrite for a packet addressed directly to a pod IP, or `None` if the
/// packet can pass unchanged.
///
/// A client that also reaches pods through a VIP could use the same source port both ways, and the
/// pod could not distinguish the connections.
#[inline(always)]
fn plan_source_port_rewrite_to_pod(
    headers: &Headers,
    now: u32,
    scratch: &mut Scratch,
) -> Option<PacketPlan> {
    let reply = headers.tuple.reversed();
    local_backend::lookup_by_reply_source(&reply)?;
    if lookup_port_translated_pod_connection(headers, now, scratch) {
        scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
        return Some(SlowPathStep::RewriteAndPass.into_plan_with_verdict(Verdict::ForwardLocal));
    }
    scratch.translated = headers.tuple;
    if headers.is_tcp()
        && (!headers.is_initial_syn() || pod_ip::has_live_direct_pod_connection(&reply, now))
    {
        return None;
    }
    if entry::is_reply_tuple_available(headers, now, EvictPolicy::ExpiredOrReset as u32, scratch) {
        if let Some(permit) = headers.write_permit() {
            // The entry of an ended flow would translate the replies to this connection.
            entry::evict_conflicting_flow(permit, scratch);
            // The entry of an earlier connection from this port would translate the next packets.
            entry::remove_flow(permit, &headers.tuple, scratch);
        }
        return None;
    }
    // The packet may be that very flow's, translated on a pod's veth or by another node.
    let (_, other) = entry::find_flow_by_reply(&scratch.reply_tuple)?;
    let (origin, _) = FlowOrigin::unpack_origin_and_service_index(other.service_index);
    if origin != FlowOrigin::External
        || other.original.src.nonzero_if_different(&headers.tuple.src) != 0
    {
        return None;
    }
    scratch.classification.frontend = FrontendMapValue::NONE;
    scratch.selection.slot_table_index = FrontendMapValue::NONE.service_index();
    scratch.selection.sticky_backend_override = BackendId::POD_IP;
    Some(SlowPathStep::NewNatOrDsrFlow.into_intermediate_plan())
}

/// Looks up and refreshes the flow entry of a direct pod-IP connection whose source port is
/// translated. Returns whether there is one; the translated tuple is then in
/// [`Scratch::translated`].
#[inline(always)]
fn lookup_port_translated_pod_connection(
    headers: &Headers,
    now: u32,
    scratch: &mut Scratch,
) -> bool {
    let Some((found, tuples)) = entry::find_flow_entry(&headers.tuple) else {
        return false;
    };
    let flow = Flow::from_entry(found.entry);
    scratch.translated = tuples.translated;
    if flow.backend != BackendId::POD_IP
        || flow.is_expired(now)
        || headers.is_initial_syn() && flow.state.is_closing()
        || !table::is_fingerprint_unchanged(&FLOWS, found)
    {
        return false;
    }
    let state = flow::state_after_client_packet(flow.state, headers.tcp_flags, false);
    if let Some(permit) = headers.write_permit() {
        flow::update_flow_state_and_timeout(permit, found, state, headers.is_tcp(), now);
    }
    true
}
