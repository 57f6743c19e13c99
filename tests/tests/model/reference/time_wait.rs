//! Models the SYNs that meet a socket in TIME_WAIT (docs/design/flows.md).

use super::{
    ModelState,
    entries::{ConnectionState, Flow},
    parse::Packet,
};

/// The trials of one backend with flows that keep their SNAT port.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PortTrials {
    started_at: u32,
    unanswered_port: Option<u16>,
    is_unanswered: bool,
    answered_at: Option<u32>,
}

impl Flow {
    /// Returns whether the flow has SNAT, and its client has reset the backend's answer to its SYN.
    pub(super) fn is_rejected_handshake(&self) -> bool {
        let rejected = ConnectionState {
            replied: true,
            client_rst: true,
            ..ConnectionState::default()
        };
        self.state == rejected && self.snat.is_some()
    }
}

impl ModelState {
    /// Starts the handshake of a flow anew if `packet` is the SYN that its client repeats after a reset, and if it keeps
    /// its port. Returns whether it does.
    pub(super) fn try_keep_port(&mut self, packet: &Packet, now: u32) -> bool {
        let mut flow = self.flows[&packet.tuple()];
        let backend = self.backends.get(&flow.backend_id);
        if !packet.is_initial_syn()
            || !flow.is_rejected_handshake()
            || !backend.is_some_and(|backend| backend.is_healthy && backend.accepts_new_flows)
        {
            return false;
        }
        let trials = self
            .failures
            .port_trials
            .entry(flow.backend_id)
            .or_default();
        let is_trusted = trials.answered_at.is_some_and(|tick| now <= tick + 4);
        let is_trial = match is_trusted {
            true => now >= trials.started_at + 2,
            false => !trials.is_unanswered || now >= trials.started_at + 8,
        };
        if is_trial {
            (trials.started_at, trials.unanswered_port) = (now, find_snat_port(&flow));
            trials.is_unanswered = true;
        } else if !is_trusted {
            return false;
        }
        flow.state = ConnectionState::default();
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(true);
        self.flows.insert(packet.tuple(), flow);
        self.record_coverage("retry: a SYN keeps its port after TIME_WAIT");
        true
    }

    /// Returns whether `flow` has kept its port as a trial, and has got no answer.
    pub(super) fn is_unanswered_trial(&self, flow: &Flow) -> bool {
        let trials = self.failures.port_trials.get(&flow.backend_id);
        let port = trials.and_then(|trials| trials.unanswered_port);
        flow.state == ConnectionState::default() && port.is_some() && port == find_snat_port(flow)
    }

    /// Records that the trial of `backend` has left its port.
    pub(super) fn end_trial(&mut self, backend: u32) {
        self.failures
            .port_trials
            .entry(backend)
            .or_default()
            .unanswered_port = None;
    }

    /// Records that the first reply of `flow` is a SYN-ACK.
    pub(super) fn record_syn_ack(&mut self, flow: &Flow, now: u32) {
        if let Some(trials) = self.failures.port_trials.get_mut(&flow.backend_id)
            && trials.unanswered_port.is_some()
            && trials.unanswered_port == find_snat_port(flow)
            && now <= trials.started_at + 1
        {
            (trials.unanswered_port, trials.answered_at) = (None, Some(now));
            trials.is_unanswered = false;
        }
    }
}

fn find_snat_port(flow: &Flow) -> Option<u16> {
    flow.snat.map(|(_, port)| port)
}
