//! Assertions on single packets at the programs of a pod's veth and of the node veth.

use lb_datapath::VethProgram::{self, FromPod, ToPod};

use super::fixtures::{on_node_veth, reflected};
use crate::{
    common::veths::{NODE_VETH, ROUTED_VETH},
    prelude::*,
    verdict_counters::VerdictSnapshot,
};

/// A program on one veth, and the interface through which the frame has entered the node.
#[derive(Clone, Copy)]
pub(super) struct VethHook {
    pub(super) program: VethProgram,
    pub(super) veth: &'static str,
    pub(super) ingress: Option<&'static str>,
}

impl VethHook {
    /// Returns the hook for the frames that a pod or the node sends into `veth`.
    pub(super) const fn sent_into(veth: &'static str) -> Self {
        Self {
            program: FromPod,
            veth,
            ingress: Some(veth),
        }
    }
}

pub(super) const FROM_POD: VethHook = VethHook::sent_into(ROUTED_VETH);
pub(super) const FROM_NODE: VethHook = VethHook::sent_into(NODE_VETH);
pub(super) const TO_POD: VethHook = VethHook {
    program: ToPod,
    veth: ROUTED_VETH,
    ingress: Some("uplink"),
};

impl TestNode {
    /// Sends a frame through a program of a veth, asserts the action, and returns the output. These
    /// programs count a verdict only if they refuse or drop a client's packet.
    #[track_caller]
    pub(super) fn run_on_veth(
        &mut self,
        hook: VethHook,
        frame: &dyn ToFrameBytes,
        action: HookAction,
        verdict: Option<Verdict>,
    ) -> Vec<u8> {
        let (frame, ingress) = (frame.to_bytes(), hook.ingress.map_or(0, ifindex_of));
        let counters = VerdictSnapshot::take(self.datapath.pins());
        let output = (self.datapath)
            .links
            .test_run_on_veth(hook.program, &frame, ifindex_of(hook.veth), ingress)
            .unwrap();
        let counted = Vec::from_iter(verdict.map(|verdict| (TcIngress, verdict)));
        assert_eq!(counters.find_changes(), counted, "verdicts counted");
        assert_eq!(
            HookAction::from_return_code(TcIngress, output.return_code),
            action
        );
        self.record_output(&frame, &output.output_frame);
        output.output_frame
    }

    /// Asserts that a frame passes `hook` as `expected`.
    #[track_caller]
    pub(super) fn assert_passes_as(
        &mut self,
        hook: VethHook,
        frame: &dyn ToFrameBytes,
        expected: &dyn ToFrameBytes,
    ) {
        assert_same_frame(
            &self.run_on_veth(hook, frame, HookAction::Pass, None),
            expected,
        );
    }

    #[track_caller]
    pub(super) fn assert_passes_veth(&mut self, hook: VethHook, frame: &dyn ToFrameBytes) {
        self.assert_passes_as(hook, frame, frame);
    }

    /// Asserts that `hook` redirects a frame as `expected`.
    #[track_caller]
    pub(super) fn assert_redirected_as(
        &mut self,
        hook: VethHook,
        frame: &Packet,
        expected: &Packet,
    ) {
        assert_same_frame(
            &self.run_on_veth(hook, frame, HookAction::Redirect, None),
            expected,
        );
    }

    /// Asserts that `hook` drops a frame and counts `verdict`.
    #[track_caller]
    pub(super) fn assert_dropped(&mut self, hook: VethHook, frame: &Packet, verdict: Verdict) {
        self.run_on_veth(hook, frame, HookAction::Drop, Some(verdict));
    }

    /// Asserts that a pod's packet gets DNAT to `backend`, and nothing else.
    #[track_caller]
    pub(super) fn assert_pod_dnat(&mut self, packet: &Packet, backend: &str) {
        self.assert_passes_as(FROM_POD, packet, &packet.clone().with_dst(backend));
    }

    /// Asserts that a reply enters the pod with the source `frontend` and the destination `client`.
    #[track_caller]
    pub(super) fn assert_reply_to_pod(&mut self, reply: &Packet, frontend: &str, client: &str) {
        let expected = reply.clone().with_src(frontend).with_dst(client);
        self.assert_passes_as(TO_POD, reply, &expected);
    }

    /// Asserts that a packet gets DNAT to `backend` and SNAT, and otherwise becomes `expected`.
    /// Returns the source that the backend sees.
    #[track_caller]
    pub(super) fn assert_full_nat(
        &mut self,
        hook: VethHook,
        (packet, backend): (&Packet, &str),
        action: HookAction,
        expected: Packet,
    ) -> String {
        let output = self.run_on_veth(hook, packet, action, None);
        let (source, _) = src_and_dst(&output);
        assert_same_frame(&output, &expected.with_src(&source).with_dst(backend));
        source
    }

    /// Asserts that a pod's packet returns into its veth for `backend`. Returns the new source.
    #[track_caller]
    pub(super) fn assert_hairpin(&mut self, packet: &Packet, backend: &str) -> String {
        let expected = reflected(packet.clone());
        self.assert_full_nat(FROM_POD, (packet, backend), HookAction::Redirect, expected)
    }

    /// Asserts that a packet of the node is forwarded to `backend`. Returns the new source. The kernel
    /// writes the MAC addresses after the redirect.
    #[track_caller]
    pub(super) fn assert_node_forward(&mut self, packet: &Packet, backend: &str) -> String {
        let packet = &on_node_veth(packet.clone());
        let expected = packet.clone().with_ttl(63);
        self.assert_full_nat(FROM_NODE, (packet, backend), HookAction::Redirect, expected)
    }
}
