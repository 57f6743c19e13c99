//! Models the programs on the veths of pods and on the node veth (docs/internal-clients.md).

mod delivery;
mod flows;
mod new_flow;

use lb_common::{Verdict, verdict::PacketAction};
use lb_datapath::VethProgram;

pub(super) use self::delivery::divert_to_node_veth;
use self::delivery::{Decision, Delivery, Rewrite, deliver};
use super::{
    EarlyExit, HookAction, Input, ModelState, Outcome, ProgramFlowLookup,
    entries::Origin,
    fragments::restore_fragment_ports,
    parse::{self, Packet, Payload},
    retries::RetryOutcome,
    rewrite::ExpectedFrame,
};
use crate::common::veths::{BRIDGED_VETH, NODE_VETH};

/// Computes the expected outcome for a frame at a program of `veth`, and updates the model's state.
/// Returns an error if the program made an invalid choice.
pub(crate) fn process_veth_frame(
    state: &mut ModelState,
    (program, veth): (VethProgram, &str),
    input: &Input<'_>,
    program_flows: ProgramFlowLookup<'_>,
) -> Result<Outcome, String> {
    let sender = match veth {
        NODE_VETH => Origin::Node,
        _ => Origin::Pod,
    };
    let parsed = parse::parse_frame(input.frame).map_err(EarlyExit::from);
    let outcome = parsed.and_then(|mut packet| {
        let is_translatable = match packet.payload {
            Payload::Transport { .. } => restore_fragment_ports(state, &mut packet, input.now),
            Payload::IcmpError(_) => true,
            _ => false,
        };
        if !is_translatable {
            return Err(Verdict::NotOurs.into());
        }
        let decision = match program {
            VethProgram::FromPod => decide_sent(state, input, &packet, sender, program_flows)?,
            VethProgram::ToPod => state.decide_packet_to_pod(&packet, input.now)?,
        };
        deliver(state, input, &packet, decision, veth == BRIDGED_VETH)
    });
    let verdict = match outcome {
        Ok(outcome) => return Ok(outcome),
        Err(EarlyExit::InvalidChoice(violation)) => return Err(violation),
        Err(EarlyExit::Verdict(verdict)) => verdict,
    };
    // The stack would route a packet of the node into the node veth again, so none may pass.
    let is_unrelated = verdict.fate() == PacketAction::Pass;
    Ok(Outcome {
        verdict,
        action: match is_unrelated && sender == Origin::Pod {
            true => HookAction::Pass,
            false => HookAction::Drop,
        },
        output: ExpectedFrame::from_bytes(input.frame),
        counted_bytes: (!is_unrelated).then_some(input.frame.len()),
    })
}

/// Decides what happens to a packet that a pod or the node has sent, as a client or as a backend.
fn decide_sent(
    state: &mut ModelState,
    input: &Input<'_>,
    packet: &Packet,
    sender: Origin,
    program_flows: ProgramFlowLookup<'_>,
) -> Result<Decision, EarlyExit> {
    let tuple = packet.tuple();
    if let Payload::IcmpError(quote) = packet.payload {
        let key = quote.tuple.reversed();
        if !state.flows.contains_key(&key) {
            let (origin, client) = state.internal_client_of_reply(&key)?;
            let delivery = Delivery::from_backends_veth(origin, &client, &key)?;
            state.record_coverage("internal: ICMP error from a backend");
            return Ok(Decision::translate(Rewrite::QuotedPacket(client), delivery));
        }
        if state.flows[&key].origin != sender {
            return Err(Verdict::NotOurs.into());
        }
        state.record_coverage("internal: ICMP error from a client");
        let translated = state.translate_internal_request(&key);
        let delivery = Delivery::to_backend(sender, &key, &translated);
        return Ok(Decision::translate(
            Rewrite::QuotedPacket(translated.reversed()),
            delivery,
        ));
    }
    let mut retry = RetryOutcome::Stay;
    if let Some(flow) = state.flows.get(&tuple) {
        if flow.origin == sender && input.now <= flow.expiry_tick {
            retry = state.retry_flow_if_due(input, packet);
        }
        if matches!(retry, RetryOutcome::Stay)
            && let Some(decision) = state.continue_internal_flow(packet, sender, input.now)?
        {
            return Ok(decision);
        }
    } else if state.replies.contains_key(&tuple) {
        let (origin, client) = state.internal_client_of_reply(&tuple)?;
        let delivery = Delivery::from_backends_veth(origin, &client, &tuple)?;
        state.record_coverage("internal: reverse NAT on the backend's veth");
        return state.apply_internal_reverse_nat(packet, delivery, input.now);
    }
    state.start_internal_flow(input, packet, sender, &retry, program_flows)
}
