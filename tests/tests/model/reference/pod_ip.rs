//! Models the connections to a local backend's own IP address.

use std::net::SocketAddr;

use lb_common::Verdict;

use super::{
    EarlyExit, Input, Plan, ProgramFlowLookup,
    entries::{ConnectionState, EvictPolicy, Flow, Origin, PodIpConnection, ReplyEntry},
    fragments::store_fragment_ports,
    parse::{FragmentPosition, Packet},
    slots::POD_IP_BACKEND_ID,
    state::ModelState,
};
use crate::wire::{SYN, TCP, Tuple};

/// The service index in the reply entry of a connection that used no frontend.
pub(super) const NO_SERVICE: u32 = (1 << 29) - 1;

impl ModelState {
    /// Returns whether a packet with this tuple comes from a local backend.
    pub(super) fn is_from_local_backend(&self, reply: &Tuple) -> bool {
        let addr = SocketAddr::new(reply.src, reply.sport);
        self.local_backends.contains(&(addr, reply.protocol))
    }

    /// Returns whether a connection to a backend's own address may still be open on this reply
    /// tuple.
    pub(super) fn has_open_pod_ip_connection(&self, reply: &Tuple, now: u32) -> bool {
        let is_live = |connection: &PodIpConnection| {
            now <= connection.expiry_tick && !connection.state.is_reset()
        };
        self.pod_ip_connections.get(reply).is_some_and(is_live)
    }

    /// Decides whether a packet to a backend's own address needs a different source port. Returns
    /// `None` if the packet passes unchanged. A client that also uses frontends may already have a
    /// connection with the same tuple at the backend.
    pub(super) fn decide_pod_ip_packet(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<Option<(Verdict, Plan)>, EarlyExit> {
        let (tuple, tcp, now) = (packet.tuple(), packet.protocol == TCP, input.now);
        let reply = tuple.reversed();
        if !self.is_from_local_backend(&reply) {
            return Ok(None);
        }
        let existing = self.flows.get(&tuple).filter(|flow| {
            let reopens = packet.is_initial_syn() && flow.state.is_closing();
            flow.backend_id == POD_IP_BACKEND_ID && now <= flow.expiry_tick && !reopens
        });
        let mut flow = if let Some(flow) = existing {
            Flow {
                state: flow.state.after_client_packet(packet.tcp_flags()),
                ..*flow
            }
        } else {
            let is_new =
                !tcp || packet.is_initial_syn() && !self.has_open_pod_ip_connection(&reply, now);
            if !is_new {
                return Ok(None);
            }
            if !self.is_reply_tuple_in_use(&reply, &tuple, EvictPolicy::ExpiredOrReset, now) {
                self.evict_reply_owner(&reply);
                // The entry of an earlier flow would translate the further packets.
                self.remove_flow(&tuple);
                return Ok(None);
            }
            let owner = self.reply_tuple_owner(&reply);
            let is_external = |owner| self.flows[&owner].origin == Origin::External;
            if !owner.is_some_and(|owner| is_external(owner) && owner.src == tuple.src) {
                return Ok(None);
            }
            self.record_coverage("source port remapped, to a pod IP");
            let port = self.resolve_remapped_port(input, packet, &tuple, program_flows)?;
            let backend_tuple = Tuple {
                sport: port,
                ..tuple
            };
            let reply_entry = ReplyEntry {
                client_tuple: tuple,
                backend_id: POD_IP_BACKEND_ID,
                service_index: NO_SERVICE,
                skip_refresh_until: ReplyEntry::expired_refresh_deadline(now),
            };
            self.evict_reply_owner(&backend_tuple.reversed());
            let flow = Flow {
                origin: Origin::External,
                backend_id: POD_IP_BACKEND_ID,
                snat: Some((packet.src, port)),
                state: ConnectionState::of_first_packet(packet.tcp_flags()),
                expiry_tick: 0,
            };
            self.insert_flow(
                tuple,
                flow,
                NO_SERVICE,
                Some((backend_tuple.reversed(), reply_entry)),
            );
            flow
        };
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(tcp);
        self.flows.insert(tuple, flow);
        store_fragment_ports(self, packet, now);
        let sport = flow.snat.map_or(tuple.sport, |(_, port)| port);
        let translated = Tuple { sport, ..tuple };
        Ok(Some((
            Verdict::ForwardLocal,
            Plan::RewriteAndPass(translated),
        )))
    }

    /// Tracks a client's TCP packet to a local backend's own address, so that no flow through a
    /// frontend takes its tuple.
    pub(super) fn track_pod_ip_packet(&mut self, packet: &Packet, now: u32) {
        let reply = packet.tuple().reversed();
        let is_local_backend = self.is_from_local_backend(&reply);
        if packet.protocol == TCP
            && packet.fragment != FragmentPosition::NonFirst
            && is_local_backend
        {
            self.update_pod_ip_connection(reply, packet, now);
        }
    }

    /// Creates or refreshes the entry of a connection that uses no frontend.
    fn update_pod_ip_connection(&mut self, reply: Tuple, packet: &Packet, now: u32) {
        let previous = self
            .pod_ip_connections
            .get(&reply)
            .copied()
            .unwrap_or_default();
        let reopens = packet.tcp_flags() & SYN != 0 && previous.state.is_closing();
        let previous = if reopens {
            ConnectionState::default()
        } else {
            previous.state
        };
        let state = previous.after_client_packet_one_way(packet.tcp_flags());
        // After the client's FIN, the backend may stay silent for up to an hour before it responds.
        let timeout = match state.is_closing() && !state.is_reset() {
            true => 3600,
            false => state.idle_timeout_ticks(true),
        };
        let expires = now + timeout;
        self.pod_ip_connections.insert(
            reply,
            PodIpConnection {
                state,
                expiry_tick: expires,
            },
        );
    }
}
