//! Finds the port range frontend that contains a packet's destination port, when no single-port
//! frontend matches. See [`lb_common::port_range`].

use core::ffi::c_void;

use lb_common::{Flow, Frontend, FrontendMapValue, NodePortState, Setting, Tuple};

use crate::{
    conntrack::{entry, host_flow, host_socket},
    maps::{FRONTENDS, PORT_RANGES, read_setting},
    packet::{headers::Headers, view::hide_from_optimiser},
};

/// Replaces `key` with the key of the range that contains its port, or returns `None` if there is
/// none. The key is reused, because the callers have no stack space for a second one.
#[inline(always)]
pub fn resolve_range_key(key: &mut Frontend) -> Option<&Frontend> {
    let port = key.port;
    *key = key.port_ranges_key();
    // SAFETY: the agent replaces the value as a whole, and rarely. After a torn read, one packet
    // would match no range or a neighbouring one.
    let ranges = unsafe { PORT_RANGES.get(&*key) }?;
    key.set_port_range_start(ranges.find_branchless(port, hide_from_optimiser)?.first);
    Some(key)
}

/// Looks up the port range that contains the port of `key`, and returns its value in `FRONTENDS`. The
/// lookup overwrites `key`.
#[inline(always)]
pub fn lookup_range(key: &mut Frontend) -> Option<FrontendMapValue> {
    // SAFETY: the value is one word, so it cannot be torn.
    unsafe { FRONTENDS.get(resolve_range_key(key)?) }.copied()
}

/// The sockets of the host that take precedence over a frontend on one of its addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HostPrecedence {
    None,
    ConnectedSockets,
    AllSockets,
}

impl HostPrecedence {
    #[inline(always)]
    pub fn of_frontend(frontend: &Frontend, state: NodePortState) -> Self {
        let is_guarded = state == NodePortState::GUARDED_WILDCARD;
        // Only the agent knows who owns a listener. After its stop the port is free, as after a proxy's.
        let has_stopped = || read_setting(Setting::HostFrontendsEnd) != 0;
        if frontend.is_range() || state == NodePortState::WILDCARD || is_guarded && has_stopped() {
            Self::AllSockets
        } else if is_guarded {
            Self::ConnectedSockets
        } else {
            Self::None
        }
    }
}

/// Returns whether a packet is for the host itself, although its destination, a host address, matches a
/// frontend. That is so if a socket with `precedence` would receive it, or if it answers a
/// connection that netfilter has masqueraded. An existing flow to the service stays with the service,
/// even if a socket is bound to its port later.
#[inline(always)]
pub fn is_packet_for_host_stack(
    ctx: *mut c_void,
    headers: &Headers,
    precedence: HostPrecedence,
    now: u32,
) -> bool {
    if precedence == HostPrecedence::None {
        return false;
    }
    if !headers.is_initial_syn() {
        if host_flow::has_host_flow(&headers.tuple, now) {
            return true;
        }
        if has_open_flow(&headers.tuple, now) {
            return false;
        }
    }
    host_socket::find_receiving_socket(ctx, &headers.tuple)
        .is_some_and(|socket| precedence == HostPrecedence::AllSockets || !socket.is_listener)
}

/// Returns whether the client's `tuple` has a flow that has not ended.
#[inline(always)]
pub fn has_open_flow(tuple: &Tuple, now: u32) -> bool {
    entry::find_flow_entry(tuple).is_some_and(|(found, _)| {
        let flow = Flow::from_entry(found.entry);
        !flow.is_expired(now) && !flow.state.is_closed()
    })
}
