//! Models flow lookup: finds the backend for a client's packet and the flow for a backend's reply.

use std::net::{IpAddr, SocketAddr};

use lb_common::Verdict;

use super::{
    Decision, EarlyExit, Input, Plan, ProgramFlowLookup,
    entries::{ConnectionState, Flow, Origin, ReplyEntry},
    fragments::store_fragment_ports,
    parse::{FragmentPosition, Packet},
    plan_refusal,
    retries::RetryOutcome,
    routing::{peer_lookup_tuple, plan_dsr_forward, plan_nat_forward, route_or_verdict},
    slots::{PREVIOUS_OWNER_ID, Slot},
    state::{Backend, FrontendEntry, ModelState, is_dsr},
};
use crate::{
    node,
    wire::{FIN, RST, SYN, TCP, Tuple, UDP},
};

impl ModelState {
    /// Returns the frontend that matches the packet's destination address, port and protocol.
    pub(super) fn lookup_frontend(&self, packet: &Packet) -> Option<FrontendEntry> {
        let destination = SocketAddr::new(packet.dst, packet.tuple().dport);
        self.frontends.get(&(destination, packet.protocol)).copied()
    }

    /// Takes back the count of a datagram with SNAT that XDP leaves to TC.
    pub(super) fn uncount_datagram(&mut self, packet: &Packet, now: u32) {
        let reply = self.replies.get(&packet.tuple());
        let client = reply.map_or(packet.tuple(), |reply| reply.client_tuple);
        let is_counted = packet.protocol != TCP
            && (reply.is_none() || packet.fragment != FragmentPosition::NonFirst);
        if let Some(flow) = self
            .flows
            .get_mut(&client)
            .filter(|flow| is_counted && flow.snat.is_some())
        {
            let state = flow.state.without_count_of_datagram(reply.is_some());
            if state != flow.state {
                (flow.state, flow.expiry_tick) = (state, now + state.idle_timeout_ticks(false));
            }
        }
    }

    /// Looks up the reply entry for a backend's packet and refreshes the flow's state and expiry.
    pub(super) fn lookup_and_refresh_reply(
        &mut self,
        packet: &Packet,
        now: u32,
    ) -> Option<ReplyEntry> {
        let reply = *self.replies.get(&packet.tuple())?;
        let flags = packet.tcp_flags();
        if flags & (SYN | FIN | RST) == 0 && reply.can_skip_refresh(now)
            || packet.fragment == FragmentPosition::NonFirst
        {
            return Some(reply);
        }
        let flow = self.flows.get_mut(&reply.client_tuple)?;
        // A backend's SYN on a finished flow answers a client that connected to the backend's own
        // address and reused the port. The reply entry is removed, so that this connection is not
        // reverse-NATed. This cannot happen with SNAT, where only the flow uses the tuple.
        let finished = flow.state.is_reset() || flow.state.backend_fin || now > flow.expiry_tick;
        if flags & SYN != 0 && finished && flow.snat.is_none() {
            self.replies.remove(&packet.tuple());
            return None;
        }
        let is_accepted = !flow.state.replied && flags & RST == 0;
        let ends_avoidance =
            is_accepted && (self.failures.avoidance).record_acceptance(flow.backend_id);
        let before = *flow;
        flow.state = flow.state.after_backend_packet(flags);
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(packet.protocol == TCP);
        let skip_refresh_until = match (flow.state.is_closing(), packet.protocol == TCP) {
            (true, _) => ReplyEntry::expired_refresh_deadline(now),
            (false, true) => now + 64,
            (false, false) if flow.state.is_assured(false) => now + 16,
            (false, false) if flow.state.client_confirmed => now,
            (false, false) => ReplyEntry::expired_refresh_deadline(now),
        };
        let refreshed = ReplyEntry {
            skip_refresh_until: skip_refresh_until & 0xff_ffff,
            ..reply
        };
        self.replies.insert(packet.tuple(), refreshed);
        if is_accepted && flags & SYN != 0 {
            self.record_syn_ack(&before, now);
        }
        if ends_avoidance {
            self.record_coverage("retry: an accepted flow ends the avoidance");
        }
        Some(reply)
    }

    /// Decides the verdict and plan for a client's packet to a frontend.
    pub(super) fn decide_request(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        frontend: FrontendEntry,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Decision {
        if packet.ttl <= 1 {
            return Err(Verdict::TtlExpired.into());
        }
        let tuple = packet.tuple();
        let hashed_slot = self.lookup_slot(frontend.service_index, &tuple);
        let flow = if let Some(id) = self.find_stateless_backend(input, packet, hashed_slot)? {
            self.record_coverage("DSR backend, stateless slot");
            if packet.is_initial_syn() {
                self.update_stats(frontend.service_index, id, |stats| stats.flows_started += 1);
            }
            Flow {
                origin: Origin::External,
                backend_id: id,
                snat: None,
                state: ConnectionState::default(),
                expiry_tick: 0,
            }
        } else {
            let lookup = match self.retry_external_flow_if_due(input, packet, frontend) {
                RetryOutcome::Stay => self.lookup_and_refresh_flow(input, packet),
                RetryOutcome::StartAnew => None,
                RetryOutcome::Move { backend_id, .. } => {
                    let selected = (backend_id, true);
                    let flow = self.open_flow(input, packet, frontend, selected, program_flows)?;
                    return self.forward_to_backend(input, packet, frontend, &flow);
                }
            };
            if lookup.is_some() && hashed_slot.is_some_and(Slot::may_have_stale_entries) {
                self.record_coverage("flow entry found in a slot with stale entries");
            }
            if let Some(FlowLookup::Active(flow)) = lookup {
                return self.forward_to_backend(input, packet, frontend, &flow);
            }
            if matches!(lookup, Some(FlowLookup::BackendRemoved)) {
                // A TCP connection whose backend is gone cannot continue on another backend.
                return Ok(plan_refusal(packet));
            }
            let is_established = packet.protocol == TCP && !packet.is_initial_syn();
            let taken_over = hashed_slot.is_some_and(Slot::is_taken_over);
            let may_belong_to_previous_owner =
                lookup.is_some() || taken_over || hashed_slot.is_none_or(Slot::tracks_all_flows);
            if is_established
                && may_belong_to_previous_owner
                && let Some(decision) = forward_to_previous_owner(input, packet)
            {
                let decision = decision?;
                store_fragment_ports(self, packet, input.now);
                if matches!(decision.1, Plan::ForwardToPreviousOwner(_)) {
                    self.track_previous_owner_flow(
                        packet,
                        lookup.is_none() && taken_over,
                        input.now,
                    );
                }
                return Ok(decision);
            }
            if packet.fragment == FragmentPosition::NonFirst {
                return Err(Verdict::VipFragment.into());
            }
            match self.start_flow(input, packet, frontend, program_flows)? {
                Some(flow) => flow,
                None => return Ok(plan_refusal(packet)),
            }
        };
        self.forward_to_backend(input, packet, frontend, &flow)
    }

    fn retry_external_flow_if_due(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        frontend: FrontendEntry,
    ) -> RetryOutcome {
        let tuple = packet.tuple();
        let is_of_frontend = self.flows.get(&tuple).is_some_and(|flow| {
            input.now <= flow.expiry_tick
                && flow.origin == Origin::External
                && self.flow_services[&tuple].index == frontend.service_index
        });
        match is_of_frontend {
            true => self.retry_flow_if_due(input, packet),
            false => RetryOutcome::Stay,
        }
    }

    /// Creates a flow entry for a connection that was forwarded to the VIP's previous owner. Does
    /// nothing unless `is_first_packet` is set.
    fn track_previous_owner_flow(&mut self, packet: &Packet, is_first_packet: bool, now: u32) {
        if !is_first_packet {
            return;
        }
        self.record_coverage("previous owner's flow: entry created");
        let mut flow = Flow {
            origin: Origin::External,
            backend_id: PREVIOUS_OWNER_ID,
            snat: None,
            state: ConnectionState::default().after_client_packet_one_way(packet.tcp_flags()),
            expiry_tick: 0,
        };
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(true);
        self.insert_flow(packet.tuple(), flow, 0, None);
    }

    /// Plans the forwarding of a packet to its flow's backend (locally, by DSR or by NAT) and
    /// updates the counters.
    fn forward_to_backend(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        frontend: FrontendEntry,
        flow: &Flow,
    ) -> Decision {
        let backend = self.backends[&flow.backend_id];
        let translated = self.tuple_at_backend(&packet.tuple(), &backend, flow);
        let decision = if backend.is_local {
            (Verdict::ForwardLocal, Plan::RewriteAndPass(translated))
        } else if let Some(peer) = backend.dsr_peer.filter(|_| flow.snat.is_none()) {
            plan_dsr_forward(input, packet, peer, Verdict::ForwardDsr)?
        } else {
            plan_nat_forward(input, packet, translated, Verdict::ForwardNat)?
        };
        store_fragment_ports(self, packet, input.now);
        let bytes = packet.end_offset as u64;
        self.update_stats(frontend.service_index, flow.backend_id, |stats| {
            stats.packets_from_clients += 1;
            stats.bytes_from_clients += bytes;
        });
        Ok(decision)
    }

    /// Returns the backend if the packet can be forwarded statelessly, by its slot alone. A flow
    /// entry for the packet is then ignored.
    fn find_stateless_backend(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        hashed_slot: Option<Slot>,
    ) -> Result<Option<u32>, EarlyExit> {
        let Some(id) = hashed_slot
            .filter(|slot| slot.is_stateless())
            .map(|slot| slot.current_backend)
        else {
            return Ok(None);
        };
        let Some(backend) = self.backends.get(&id).copied() else {
            return Ok(None);
        };
        let is_stateless = match backend.dsr_peer {
            Some(peer) if !input.is_dsr_from_peer() && !input.is_on_side_interface() => {
                let from_backend_node = is_from_peer_node(input, packet, peer)?;
                if from_backend_node {
                    self.record_coverage("stateless DSR slot, client on the backend's node");
                }
                !from_backend_node
            }
            _ => false,
        };
        Ok(is_stateless.then_some(id))
    }

    /// Looks up and refreshes the flow entry of a client's packet. Returns `None` if the packet
    /// must start a new flow.
    fn lookup_and_refresh_flow(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
    ) -> Option<FlowLookup> {
        let tuple = packet.tuple();
        let tcp = packet.protocol == TCP;
        let mut flow = *self.flows.get(&tuple)?;
        let reopens = packet.is_initial_syn() && flow.state.is_closing();
        if input.now > flow.expiry_tick && !flow.state.may_continue_after_reset() || reopens {
            return None;
        }
        // UDP flows and TCP SYNs move away from an unhealthy backend. Established connections stay.
        let movable = packet.is_initial_syn() || packet.protocol == UDP;
        let keeps_flow = |backend: &&Backend| backend.is_healthy || !movable;
        if flow.backend_id == PREVIOUS_OWNER_ID && !packet.is_initial_syn() {
            self.record_coverage("previous owner's flow: entry found");
            flow.state = flow.state.after_client_packet_one_way(packet.tcp_flags());
            flow.expiry_tick = input.now + flow.state.idle_timeout_ticks(tcp);
            self.flows.insert(tuple, flow);
            return Some(FlowLookup::AtPreviousOwner);
        }
        let Some(backend) = self.backends.get(&flow.backend_id).filter(keeps_flow) else {
            return (tcp && !packet.is_initial_syn()).then_some(FlowLookup::BackendRemoved);
        };
        let is_usable = !input.is_dsr_from_peer() || backend.is_local;
        let awaited_client = !flow.state.client_confirmed && !flow.state.client_rst;
        flow.state = match is_dsr(backend, &flow) {
            true => flow.state.after_client_packet_one_way(packet.tcp_flags()),
            false => flow.state.after_client_packet(packet.tcp_flags()),
        };
        // The flag also marks a SYN with data, so it ends with the handshake.
        let ends_handshake = tcp && awaited_client && flow.state.client_confirmed;
        flow.state.inferred &= !ends_handshake;
        if ends_handshake && is_dsr(backend, &flow) {
            self.failures.avoidance.record_acceptance(flow.backend_id);
        }
        flow.expiry_tick = input.now + flow.state.idle_timeout_ticks(tcp);
        // A lookup refreshes the entry even if the entry is then not used.
        self.flows.insert(tuple, flow);
        is_usable.then_some(FlowLookup::Active(flow))
    }

    /// Returns the backend of a stateless flow, given the client's tuple.
    pub(super) fn backend_of_stateless_flow(&self, client: &Tuple) -> Option<Backend> {
        let destination = SocketAddr::new(client.dst, client.dport);
        let frontend = self.frontends.get(&(destination, client.protocol))?;
        let slot = self.lookup_slot(frontend.service_index, client)?;
        let backend = self.backends.get(&slot.previous_backend)?;
        backend.dsr_peer.is_some().then_some(*backend)
    }
}

/// The result of finding a flow entry for a client's packet.
enum FlowLookup {
    Active(Flow),
    /// The connection's backend no longer exists.
    BackendRemoved,
    /// The connection was opened on the VIP's previous owner.
    AtPreviousOwner,
}

/// Returns whether the frame's source MAC address belongs to the node at `peer`. DSR cannot serve
/// such a packet, because the backend's reply would never leave that node.
pub(super) fn is_from_peer_node(
    input: &Input<'_>,
    packet: &Packet,
    peer: IpAddr,
) -> Result<bool, EarlyExit> {
    let route = route_or_verdict(input.device, &peer_lookup_tuple(packet, peer))?;
    Ok(route
        .next_hop_mac
        .is_some_and(|mac| input.frame[6..12] == mac))
}

/// Plans to forward a packet of an unknown connection, or an ICMP error about it, to the VIP's
/// previous owner. Returns `None` if there is no previous owner, its MAC address is unresolved, the
/// frame came from it or by DSR, or the frame has already made two such hops.
pub(super) fn forward_to_previous_owner(input: &Input<'_>, packet: &Packet) -> Option<Decision> {
    let previous_owner = node::previous_owner_of(packet.dst)?;
    if input.is_dsr_from_peer() || input.previous_owner_hops() > 1 {
        return None;
    }
    match plan_dsr_forward(input, packet, previous_owner, Verdict::Returned) {
        Ok((_, Plan::ForwardDsr(next_hop))) if input.frame[6..12] == next_hop.mac => None,
        Ok((verdict, Plan::ForwardDsr(next_hop))) => {
            Some(Ok((verdict, Plan::ForwardToPreviousOwner(next_hop))))
        }
        Err(EarlyExit::Verdict(verdict))
            if !matches!(
                verdict,
                Verdict::LeftToTc | Verdict::Uncut | Verdict::TtlExpired
            ) =>
        {
            None
        }
        decision => Some(decision),
    }
}
