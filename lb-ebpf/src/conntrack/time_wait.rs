//! Recognises the flows whose SYN has met a socket in TIME_WAIT. [`lb_common::time_wait`] describes what they do.

use lb_common::{Flow, FlowState, time_wait::REJECTED_HANDSHAKE};

use crate::{conntrack::failures, maps::BACKENDS, packet::headers::Headers};

/// Returns whether a packet is the SYN that a client repeats after it has reset the backend's answer.
#[inline(always)]
pub fn is_repeat_after_rejection(headers: &Headers, flow: &Flow) -> bool {
    flow.state == REJECTED_HANDSHAKE && headers.is_initial_syn()
}

/// Returns whether such a SYN keeps the backend and the port of `flow` at tick `now`. It may also be a new connection
/// from the same port, so the backend must still take those.
#[inline(always)]
pub fn may_keep_port(flow: &Flow, now: u32) -> bool {
    let backend = BACKENDS.get(flow.backend.index());
    backend.is_some_and(|backend| {
        backend.is_healthy_with_id(flow.backend) && backend.accepts_new_flows != 0
    }) && failures::read_port_trials(flow.backend).may_keep_port(now)
}

/// Returns whether `flow` has kept its port as a trial, and has got no answer.
#[inline(always)]
pub fn is_unanswered_trial(flow: &Flow) -> bool {
    flow.state == FlowState::NAT
        && failures::read_port_trials(flow.backend).awaits_answer_at(flow.snat_port)
}
