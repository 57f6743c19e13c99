//! The reference model: computes the expected result for a packet. It is written from the design
//! and the RFCs.
//!
//! The model shares no code with the BPF program, only the types for verdicts and hooks. Where the
//! design leaves a choice to the program, such as which free SNAT port to use, the model reads the
//! program's choice and checks that it is valid. The contents of the slot tables are read from the
//! maps that the agent writes.

pub(crate) mod arp_ndp;
mod avoidance;
mod emit;
pub(crate) mod entries;
mod errors;
mod flows;
mod fragments;
pub(crate) mod internal;
mod new_flow;
pub(crate) mod parse;
pub(crate) mod pod_ip;
mod retries;
mod rewrite;
mod routing;
pub(crate) mod slots;
mod snat;
pub(crate) mod state;
mod time_wait;

use lb_common::{Hook, Verdict, verdict::PacketAction};

pub(crate) use state::ModelState;

pub(crate) use crate::common::program::HookAction;

use self::{
    errors::decide_ingress_icmp_error,
    fragments::{restore_fragment_ports, store_fragment_ports},
    parse::{Packet, Payload, QuotedPacket},
    rewrite::ExpectedFrame,
    routing::{plan_nat_forward, plan_return_to_internal_client, route_response},
    state::AddressRoles,
};
use crate::{
    common::variant::Variant,
    node::Device,
    wire::{TCP, Tuple},
};

/// The input of the model: a frame, with the hook, interface and time at which it is processed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Input<'a> {
    pub(crate) variant: Variant,
    pub(crate) hook: Hook,
    /// The interface of the hook. For a veth it is `pods`, which is routed in the same way.
    pub(crate) device: &'static Device,
    pub(crate) frame: &'a [u8],
    /// The current tick of the flow clock.
    pub(crate) now: u32,
}

/// Looks up the program's flow entry for a client tuple. This is the model's only view of the
/// choices that the program made, such as the SNAT port.
pub(crate) type ProgramFlowLookup<'a> = &'a dyn Fn(&Tuple) -> Option<entries::Flow>;

/// The expected result of processing a frame.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) verdict: Verdict,
    pub(crate) action: HookAction,
    pub(crate) output: ExpectedFrame,
    /// The number of bytes that the frame adds to the verdict's counter, or `None` if the program
    /// counts no verdict.
    pub(crate) counted_bytes: Option<usize>,
}

/// The reason why processing ends without a plan: a verdict that passes or drops the frame
/// unchanged, or an invalid choice by the program.
pub(crate) enum EarlyExit {
    Verdict(Verdict),
    InvalidChoice(String),
}

impl From<Verdict> for EarlyExit {
    fn from(verdict: Verdict) -> Self {
        Self::Verdict(verdict)
    }
}

/// The planned treatment of a packet that is neither passed unchanged nor dropped.
enum Plan {
    RewriteAndPass(Tuple),
    RewriteAndForward(Tuple, NextHop),
    /// Translates the packet by the inner plan, and delivers it through the node veth.
    DeliverToNode(Box<Self>),
    /// Forwards the unmodified IP packet to a peer by DSR.
    ForwardDsr(NextHop),
    /// Forwards the unmodified IP packet to the VIP's previous owner.
    ForwardToPreviousOwner(NextHop),
    /// Translates an ICMP error about a flow. Holds the new outer addresses, the quoted packet, its
    /// new tuple, and the next hop if the error is forwarded.
    TranslateIcmpError(Tuple, QuotedPacket, Tuple, Option<NextHop>),
    SendTcpReset,
    SendPortUnreachable,
    SendEchoReply,
    /// Replies with this neighbour advertisement frame.
    SendNeighbourAdvertisement(Vec<u8>),
    SendPacketTooBig(usize),
}

/// The egress interface and destination MAC address of a forwarded packet.
#[derive(Clone, Copy)]
struct NextHop {
    device: &'static Device,
    mac: [u8; 6],
    /// Whether the packet exceeds the interface's MTU.
    needs_fragments: bool,
}

impl Plan {
    /// Returns the size of the fragments into which the packet is cut, if it is.
    fn find_fragment_mtu(&self) -> Option<usize> {
        match self {
            Self::RewriteAndForward(_, next_hop)
            | Self::ForwardDsr(next_hop)
            | Self::ForwardToPreviousOwner(next_hop) => {
                next_hop.needs_fragments.then_some(next_hop.device.mtu)
            }
            _ => None,
        }
    }
}

impl Input<'_> {
    /// Returns the action that sends a frame out of the interface on which it has arrived.
    fn bounce_action(&self) -> HookAction {
        match self.hook {
            Hook::Xdp => HookAction::Tx,
            _ => HookAction::Redirect,
        }
    }

    /// Returns whether the source MAC address carries the marker of a frame that a peer forwarded
    /// by DSR.
    fn is_dsr_from_peer(&self) -> bool {
        self.frame[6..9] == *b"nar"
    }

    /// Returns how many times the frame has been forwarded to a previous owner of its VIP, as
    /// encoded in its source MAC address.
    fn previous_owner_hops(&self) -> usize {
        match &self.frame[6..9] {
            b"nas" => 1,
            b"nat" => 2,
            _ => 0,
        }
    }

    /// Returns whether the frame has arrived on a side interface, whose clients never get DSR.
    fn is_on_side_interface(&self) -> bool {
        self.hook != Hook::Xdp && !self.device.naru_attached
    }

    /// Returns whether another node forwarded the frame, by DSR or to a previous owner, and the
    /// frame has no VLAN tags.
    fn is_forwarded_by_peer(&self, packet: &Packet) -> bool {
        (self.is_dsr_from_peer() || self.previous_owner_hops() > 0) && packet.l3_offset == 14
    }
}

/// Computes the expected outcome for a frame and updates the model's state. Returns an error if the
/// program made an invalid choice.
pub(crate) fn process_frame(
    state: &mut ModelState,
    input: &Input<'_>,
    program_flows: ProgramFlowLookup<'_>,
) -> Result<Outcome, String> {
    let frame = input.frame;
    if input.hook == Hook::TcEgress
        && let Some(outcome) = internal::divert_to_node_veth(state, frame)
    {
        return Ok(outcome);
    }
    let mut packet = match parse::parse_frame(frame) {
        Ok(packet) => packet,
        Err(verdict) => {
            let response = arp_ndp::build_arp_reply(state, input);
            return Ok(match response.filter(|_| verdict == Verdict::NotIp) {
                Some(response) => Outcome {
                    verdict: Verdict::ArpAnswered,
                    action: input.bounce_action(),
                    output: ExpectedFrame::from_bytes(&response),
                    counted_bytes: Some(frame.len()),
                },
                None => unmodified_outcome(verdict, frame, frame.len()),
            });
        }
    };
    let mut counted_bytes = packet.end_offset;
    let decision = match input.hook {
        Hook::TcEgress => decide_egress(state, input, &mut packet),
        _ => decide_ingress(state, input, &mut packet, program_flows),
    };
    if matches!(decision, Err(EarlyExit::Verdict(Verdict::LeftToTc)))
        && input.device.has_native_xdp(input.variant)
    {
        state.uncount_datagram(&packet, input.now);
    }
    let result = decision.and_then(|(verdict, plan)| {
        let next_hop = route_response(input, &packet, &plan)?;
        let (mut frame, packet) =
            fragments::cut_to_next_fragment(frame, &packet, plan.find_fragment_mtu())?;
        counted_bytes = packet.end_offset;
        if let Verdict::ReplyNat | Verdict::ReplyLocal | Verdict::ErrorReply = verdict {
            state.intercept_refusal(&mut frame, &packet, input.now);
        }
        let input = &Input {
            frame: &frame,
            ..*input
        };
        Ok((verdict, emit::execute_plan(input, &packet, plan, next_hop)?))
    });
    match result {
        Ok((verdict, (action, output))) => Ok(Outcome {
            verdict,
            action,
            output,
            counted_bytes: Some(counted_bytes),
        }),
        Err(EarlyExit::Verdict(verdict)) => Ok(unmodified_outcome(verdict, frame, counted_bytes)),
        Err(EarlyExit::InvalidChoice(violation)) => Err(violation),
    }
}

fn unmodified_outcome(verdict: Verdict, frame: &[u8], counted_bytes: usize) -> Outcome {
    Outcome {
        verdict,
        action: match verdict.fate() {
            PacketAction::Pass => HookAction::Pass,
            _ => HookAction::Drop,
        },
        output: ExpectedFrame::from_bytes(frame),
        counted_bytes: Some(counted_bytes),
    }
}

type Decision = Result<(Verdict, Plan), EarlyExit>;

/// Decides the verdict and plan for a packet at XDP or TC ingress.
fn decide_ingress(
    state: &mut ModelState,
    input: &Input<'_>,
    packet: &mut Packet,
    program_flows: ProgramFlowLookup<'_>,
) -> Decision {
    if packet.payload == Payload::NeighbourDiscovery {
        // Neighbour discovery for anything but a claimed VIP is left to the host's stack.
        let response =
            arp_ndp::build_neighbour_advertisement(state, input, packet).ok_or(Verdict::NotOurs)?;
        return Ok((
            Verdict::NdpAnswered,
            Plan::SendNeighbourAdvertisement(response),
        ));
    }
    let roles = state.address_roles(packet.dst).ok_or(Verdict::NotOurs)?;
    let device = input.device;
    let xdp = input.hook == Hook::Xdp;
    let only_local_backend =
        roles.is_local_backend && !roles.is_vip && !roles.is_host_address && !roles.is_snat_address;
    let has_native_xdp = device.has_native_xdp(input.variant);
    // TC behind native XDP also sees the packets that XDP has translated to a backend's address.
    let sees_untranslated = xdp || device.naru_attached && !has_native_xdp;
    if only_local_backend && !sees_untranslated {
        return Err(Verdict::NotOurs.into());
    }
    if input.frame[..6] != device.mac || xdp && !device.naru_attached {
        let has_ports = matches!(packet.payload, Payload::Transport { .. });
        if sees_untranslated && roles.is_local_backend && has_ports {
            state.track_pod_ip_packet(packet, input.now);
        }
        return Err(Verdict::OtherHost.into());
    }
    // XDP leaves the packets to TC until the interface is marked as native.
    if xdp && !has_native_xdp {
        return Err(Verdict::LeftToTc.into());
    }
    match packet.payload {
        Payload::Transport { .. } => {
            if !restore_fragment_ports(state, packet, input.now) {
                return Err(no_service_verdict(roles, Verdict::VipFragment));
            }
            if roles.is_snat_address
                && !input.is_dsr_from_peer()
                && let Some(reply) = state.lookup_and_refresh_reply(packet, input.now)
            {
                let translated = reply.client_tuple.reversed();
                let translation = Plan::RewriteAndPass(translated);
                let decision = match plan_return_to_internal_client(
                    state,
                    input,
                    &reply.client_tuple,
                    translation,
                )? {
                    Some(plan) => {
                        state.record_coverage("internal: reverse NAT on an attached interface");
                        (Verdict::ReplyNat, plan)
                    }
                    None => plan_nat_forward(input, packet, translated, Verdict::ReplyNat)?,
                };
                let bytes = packet.end_offset as u64;
                state.update_stats(reply.service_index, reply.backend_id, |stats| {
                    stats.packets_to_clients += 1;
                    stats.bytes_to_clients += bytes;
                });
                store_fragment_ports(state, packet, input.now);
                return Ok(decision);
            }
            if roles.is_vip
                && let Some(entry) = state.lookup_frontend(packet)
            {
                if !state.is_source_allowed(entry.service_index, packet.src) {
                    return Err(Verdict::SourceDenied.into());
                }
                return state.decide_request(input, packet, entry, program_flows);
            }
            let tuple = packet.tuple();
            let is_dhcp_reply =
                (packet.protocol, tuple.sport, tuple.dport) == (crate::wire::UDP, 67, 68);
            if roles.is_vip && xdp && is_dhcp_reply {
                return Err(no_service_verdict(roles, Verdict::LeftToTc));
            }
            if roles.is_local_backend && sees_untranslated {
                if let Some(decision) = state.decide_pod_ip_packet(input, packet, program_flows)? {
                    return Ok(decision);
                }
                state.track_pod_ip_packet(packet, input.now);
            }
            Err(no_service_verdict(roles, Verdict::VipPort))
        }
        Payload::IcmpError(quote) => {
            if let Some(decision) = decide_ingress_icmp_error(state, input, packet, quote)? {
                return Ok(decision);
            }
            let is_tcp_to_vip = roles.is_vip && quote.tuple.protocol == TCP;
            match flows::forward_to_previous_owner(input, packet).filter(|_| is_tcp_to_vip) {
                Some(decision) => decision,
                None => Err(no_service_verdict(roles, Verdict::VipError)),
            }
        }
        Payload::EchoRequest if roles.answers_ping && !emit::is_remote_unicast(packet.src) => {
            Err(Verdict::RefusalSuppressed.into())
        }
        Payload::EchoRequest if roles.answers_ping => Ok((Verdict::EchoReply, Plan::SendEchoReply)),
        Payload::EchoRequest => Err(no_service_verdict(roles, Verdict::VipEcho)),
        Payload::BadTcp => Err(no_service_verdict(roles, Verdict::BadTcp)),
        Payload::BadUdp => Err(no_service_verdict(roles, Verdict::BadUdp)),
        Payload::Truncated => Err(no_service_verdict(roles, Verdict::Short)),
        Payload::Other | Payload::NeighbourDiscovery => {
            Err(no_service_verdict(roles, Verdict::VipProtocol))
        }
    }
}

/// Returns the verdict for a packet that matches no service. The packet gets `drop_verdict` only if
/// its destination is a VIP that is not also a host address.
fn no_service_verdict(roles: AddressRoles, drop_verdict: Verdict) -> EarlyExit {
    EarlyExit::Verdict(match roles {
        AddressRoles { is_vip: false, .. } => Verdict::NotOurs,
        AddressRoles {
            is_host_address: true,
            ..
        } => Verdict::HostPort,
        _ => drop_verdict,
    })
}

/// Decides the verdict and plan for a packet at TC egress.
fn decide_egress(state: &mut ModelState, input: &Input<'_>, packet: &mut Packet) -> Decision {
    if let Payload::IcmpError(quote) = packet.payload {
        return errors::decide_egress_icmp_error(state, packet, quote);
    }
    let has_ports = matches!(packet.payload, Payload::Transport { .. });
    if !has_ports || !restore_fragment_ports(state, packet, input.now) {
        return Err(Verdict::NotOurs.into());
    }
    let tuple = packet.tuple();
    if !state.is_from_local_backend(&tuple) {
        return Err(Verdict::NotOurs.into());
    }
    if state.pod_ip_connections.contains_key(&tuple) {
        state.record_coverage("reply on a pod IP connection");
    }
    let reply = state
        .lookup_and_refresh_reply(packet, input.now)
        .ok_or(Verdict::NotOurs)?;
    let translated = reply.client_tuple.reversed();
    let (service, backend) = (reply.service_index, reply.backend_id);
    let bytes = packet.end_offset as u64;
    state.update_stats(service, backend, |stats| {
        stats.packets_to_clients += 1;
        stats.bytes_to_clients += bytes;
    });
    store_fragment_ports(state, packet, input.now);
    Ok((Verdict::ReplyLocal, Plan::RewriteAndPass(translated)))
}

/// Plans the refusal of a packet that has no backend: a RST for TCP, otherwise an ICMP port
/// unreachable error.
fn plan_refusal(packet: &Packet) -> (Verdict, Plan) {
    if packet.protocol == TCP {
        (Verdict::RefusedReset, Plan::SendTcpReset)
    } else {
        (Verdict::RefusedUnreachable, Plan::SendPortUnreachable)
    }
}
