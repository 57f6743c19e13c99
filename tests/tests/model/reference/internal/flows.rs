//! Models the packets of existing flows of internal clients.

use std::net::SocketAddr;

use lb_common::Verdict;

use super::delivery::{Decision, Delivery, Rewrite, Traffic};
use crate::{
    node,
    reference::{
        EarlyExit, ModelState,
        entries::Origin,
        parse::{Packet, Payload},
        slots::POD_IP_BACKEND_ID,
    },
    wire::{FIN, RST, SYN, TCP, Tuple, UDP},
};

impl ModelState {
    /// Returns the frontend that a client's tuple is addressed to, directly or through an alias, and
    /// the index of its service.
    pub(super) fn lookup_internal_frontend(&self, client: &Tuple) -> Option<(SocketAddr, u32)> {
        let addr = node::resolve_alias(client.dst).unwrap_or(client.dst);
        let frontend = SocketAddr::new(addr, client.dport);
        let service = self.internal_frontends.get(&(frontend, client.protocol))?;
        Some((frontend, *service))
    }

    /// Returns the origin and the client's tuple of the flow that a reply belongs to.
    pub(super) fn internal_client_of_reply(
        &self,
        reply: &Tuple,
    ) -> Result<(Origin, Tuple), Verdict> {
        let client = self
            .replies
            .get(reply)
            .ok_or(Verdict::NotOurs)?
            .client_tuple;
        Ok((self.flows[&client].origin, client))
    }

    /// Returns the tuple with which the packets of an internal flow reach its backend.
    pub(super) fn translate_internal_request(&self, client: &Tuple) -> Tuple {
        self.internal_flows[client].tuple_at_backend
    }

    /// Decides what happens to a client's packet that has a flow entry. Returns `None` if the packet
    /// must start a new flow.
    pub(super) fn continue_internal_flow(
        &mut self,
        packet: &Packet,
        sender: Origin,
        now: u32,
    ) -> Result<Option<Decision>, EarlyExit> {
        let (tuple, is_tcp) = (packet.tuple(), packet.protocol == TCP);
        let mut flow = self.flows[&tuple];
        let has_ended = now > flow.expiry_tick && !flow.state.may_continue_after_reset();
        if has_ended || packet.is_initial_syn() && flow.state.is_closing() {
            return Ok(None);
        }
        if flow.origin != sender {
            return Err(Verdict::NotOurs.into());
        }
        let needs_healthy_backend = packet.is_initial_syn() || packet.protocol == UDP;
        let backend = self.backends.get(&flow.backend_id);
        let has_backend =
            backend.is_some_and(|backend| backend.is_healthy || !needs_healthy_backend);
        if !has_backend && flow.backend_id != POD_IP_BACKEND_ID {
            if !is_tcp || packet.is_initial_syn() {
                return Ok(None);
            }
            if self.lookup_internal_frontend(&tuple).is_some() {
                self.record_coverage("internal: reset for a removed backend");
                flow.state.backend_rst = true;
                flow.expiry_tick = now + flow.state.idle_timeout_ticks(true);
                self.flows.insert(tuple, flow);
                return Ok(Some(Decision::Refuse));
            }
            self.record_coverage("internal: connection outlives its service");
        }
        if packet.is_initial_syn() && self.has_lost_reply_tuple(&tuple) {
            return Ok(None);
        }
        if is_tcp && !flow.state.replied && self.has_lost_reply_tuple(&tuple) {
            return Err(Verdict::TupleClash.into());
        }
        flow.state = flow.state.after_client_packet(packet.tcp_flags());
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(is_tcp);
        self.flows.insert(tuple, flow);
        Ok(Some(self.send_to_internal_backend(&tuple)))
    }

    /// Returns whether a flow has given up its reply tuple to a direct connection.
    pub(super) fn has_lost_reply_tuple(&self, client: &Tuple) -> bool {
        let reply = self.translate_internal_request(client).reversed();
        !self.replies.contains_key(&reply)
    }

    /// Returns the decision that sends a client's packet to the backend of its flow.
    pub(super) fn send_to_internal_backend(&self, client: &Tuple) -> Decision {
        let (flow, internal) = (self.flows[client], self.internal_flows[client]);
        let traffic = Traffic {
            service_index: internal.service_index,
            backend_id: flow.backend_id,
            is_request: true,
        };
        Decision::Translate {
            rewrite: Rewrite::Packet(internal.tuple_at_backend),
            delivery: Delivery::to_backend(flow.origin, client, &internal.tuple_at_backend),
            traffic: self
                .backends
                .contains_key(&flow.backend_id)
                .then_some(traffic),
        }
    }

    /// Decides what happens to a packet that is about to enter a pod.
    pub(super) fn decide_packet_to_pod(
        &mut self,
        packet: &Packet,
        now: u32,
    ) -> Result<Decision, EarlyExit> {
        let reply = match packet.payload {
            Payload::IcmpError(quote) => quote.tuple.reversed(),
            _ => packet.tuple(),
        };
        let (Origin::Pod, client) = self.internal_client_of_reply(&reply)? else {
            return Err(Verdict::NotOurs.into());
        };
        if matches!(packet.payload, Payload::IcmpError(_)) {
            self.record_coverage("internal: ICMP error to a pod");
            return Ok(Decision::translate(
                Rewrite::QuotedPacket(client),
                Delivery::Pass,
            ));
        }
        // Such a segment cannot answer the flow's SYN. It belongs to a direct connection from the
        // same port. A bare ACK makes the connecting socket retransmit its SYN at once.
        let answers_syn = packet.tcp_flags() & (SYN | RST) != 0;
        if packet.protocol == TCP && !answers_syn && !self.flows[&client].state.replied {
            self.replies.remove(&reply);
            let has_no_data = matches!(packet.payload, Payload::Transport { header_len, .. }
                if packet.l4_offset + header_len >= packet.end_offset);
            return match has_no_data && packet.tcp_flags() & FIN == 0 {
                true => Ok(Decision::translate(
                    Rewrite::Packet(client.reversed()),
                    Delivery::Pass,
                )),
                false => Err(Verdict::NotOurs.into()),
            };
        }
        self.record_coverage("internal: reverse NAT on the client's veth");
        self.apply_internal_reverse_nat(packet, Delivery::Pass, now)
    }

    pub(super) fn apply_internal_reverse_nat(
        &mut self,
        packet: &Packet,
        delivery: Delivery,
        now: u32,
    ) -> Result<Decision, EarlyExit> {
        let reply = self
            .lookup_and_refresh_reply(packet, now)
            .ok_or(Verdict::NotOurs)?;
        Ok(Decision::Translate {
            rewrite: Rewrite::Packet(reply.client_tuple.reversed()),
            delivery,
            traffic: Some(Traffic {
                service_index: reply.service_index,
                backend_id: reply.backend_id,
                is_request: false,
            }),
        })
    }
}
