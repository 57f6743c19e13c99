//! Handling of client packets addressed directly to a local backend's pod IP. They pass unchanged,
//! unless the client may have a service connection with the same ports; then their source port is
//! translated.

use lb_common::{BackendId, Flow, FrontendValue, Verdict};

use crate::{
    conntrack::{
        entry::{self, EvictPolicy},
        flow, pod_ip, table, vip_clients,
    },
    maps::FLOWS,
    packet::headers::Headers,
    support::{
        plan::{PacketPlan, Step, no_service_verdict},
        scratch::{Scratch, StatsDirection},
    },
};

/// Returns the plan for a packet addressed directly to a local backend's pod IP. If no translation
/// is needed, tracks the connection and returns the verdict as `Err`.
#[inline(always)]
pub fn handle_pod_ip_packet(
    headers: &Headers,
    scratch: &mut Scratch,
) -> Result<PacketPlan, Verdict> {
    let now = scratch.classification.now;
    if let Some(plan) = plan_port_translation(headers, now, scratch) {
        return Ok(plan);
    }
    pod_ip::track_pod_ip_packet(headers, now, scratch);
    Err(no_service_verdict(
        scratch.classification.dst_roles,
        headers.payload.drop_verdict(),
    ))
}

/// Returns a plan to translate the source port of a packet to a pod IP, or `None` if the packet can
/// pass unchanged.
///
/// If the client also uses VIPs, its ports on those connections are unknown, because most of them
/// have no flow entry. Its new direct connections therefore get a different source port.
#[inline(always)]
fn plan_port_translation(headers: &Headers, now: u32, scratch: &mut Scratch) -> Option<PacketPlan> {
    if !vip_clients::contains_vip_client(&headers.tuple.src) {
        return None;
    }
    let reply = headers.tuple.reversed();
    pod_ip::lookup_stateless_rev_nat(&reply)?;
    if lookup_translated_pod_ip_flow(headers, now, scratch) {
        scratch.pending_stats.direction = StatsDirection::Uncounted as u32;
        return Some(Step::RewriteAndPass.with_verdict(Verdict::ForwardLocal));
    }
    scratch.translated = headers.tuple;
    let passes_unchanged = if headers.is_tcp() {
        !headers.is_initial_syn() || pod_ip::has_live_pod_ip_flow(&reply, now)
    } else {
        // All non-TCP flows through a frontend have flow entries, so a collision can be looked up.
        entry::is_reply_tuple_available(headers, now, EvictPolicy::Closed as u32, scratch)
    };
    if passes_unchanged {
        return None;
    }
    scratch.classification.frontend = FrontendValue::NONE;
    scratch.selection.table_index = FrontendValue::NONE.service();
    scratch.selection.preferred_backend = BackendId::POD_IP;
    Some(Step::NewNatOrDsrFlow.without_verdict())
}

/// Looks up and refreshes the flow entry of a direct pod-IP connection whose source port is
/// translated. Returns whether there is one; the translated tuple is then in
/// [`Scratch::translated`].
#[inline(always)]
fn lookup_translated_pod_ip_flow(headers: &Headers, now: u32, scratch: &mut Scratch) -> bool {
    let Some((found, tuples)) = entry::find_flow_entry(&headers.tuple) else {
        return false;
    };
    let flow = Flow::from_entry(found.entry);
    scratch.translated = tuples.translated;
    if flow.backend != BackendId::POD_IP
        || flow.is_expired(now)
        || headers.is_initial_syn() && flow.state.is_closing()
        || !table::has_same_fingerprint(&FLOWS, found)
    {
        return false;
    }
    let state = flow::state_after_client_packet(flow.state, headers.tcp_flags, false);
    flow::refresh_flow(found, state, headers.is_tcp(), now);
    true
}
