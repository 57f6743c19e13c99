//! Models the first packet of a flow of an internal client: the choice of its backend and its source.

use std::net::{IpAddr, SocketAddr};

use lb_common::{Algorithm, Verdict};

use super::delivery::Decision;
use crate::{
    common::node::list_client_facing_addresses,
    node::{self, RouteError},
    reference::{
        EarlyExit, Input, ModelState, ProgramFlowLookup,
        entries::{ConnectionState, EvictPolicy, Flow, InternalFlow, Origin, ReplyEntry},
        parse::{FragmentPosition, Packet},
        pod_ip::NO_SERVICE,
        retries::RetryOutcome,
        slots::POD_IP_BACKEND_ID,
        snat::unspecified_address,
    },
    wire::{TCP, Tuple, read_be32},
};

/// The source with which the packets of a new flow reach the backend.
enum Source {
    Unchanged,
    /// This address, with a port below the ephemeral range.
    Remapped(IpAddr),
    /// The SNAT address and a SNAT port of the interface towards the backend.
    Interface,
}

impl ModelState {
    /// Decides what happens to a client's packet that has no usable flow entry, or whose flow `retry` moves.
    pub(super) fn start_internal_flow(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        sender: Origin,
        retry: &RetryOutcome,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<Decision, EarlyExit> {
        let tuple = packet.tuple();
        if packet.fragment == FragmentPosition::NonFirst {
            return Err(Verdict::NotOurs.into());
        }
        if packet.protocol == TCP && !packet.is_initial_syn() {
            // kube-proxy's rules may translate a connection to any address but an alias, and miss one
            // of its segments.
            let numbers = [4, 8].map(|offset| read_be32(input.frame, packet.l4_offset + offset));
            let is_forgotten = match sender {
                Origin::Node => {
                    node::is_alias(packet.dst)
                        || self.unknown_segments.insert(tuple, numbers) == Some(numbers)
                }
                _ => {
                    self.address_roles(packet.dst)
                        .is_some_and(|roles| roles.is_vip)
                        && self.unknown_segments.get(&tuple) == Some(&numbers)
                }
            };
            return match is_forgotten {
                true => Ok(Decision::Refuse),
                false => Err(Verdict::NotOurs.into()),
            };
        }
        let Some((frontend, service)) = self.lookup_internal_frontend(&tuple) else {
            return match sender {
                Origin::Node => Ok(Decision::Refuse),
                _ => self.start_direct_flow(input, packet, program_flows),
            };
        };
        let is_load_balancer_frontend = self.frontends.contains_key(&(frontend, packet.protocol));
        let own_addresses = list_client_facing_addresses()
            .filter(|ip: &IpAddr| sender == Origin::Node && ip.is_ipv4() == packet.src.is_ipv4());
        let mut sources = own_addresses.chain([packet.src]);
        if is_load_balancer_frontend && !sources.any(|ip| self.is_source_allowed(service, ip)) {
            return Err(Verdict::SourceDenied.into());
        }
        let selected = match *retry {
            RetryOutcome::Move {
                table_index,
                backend_id,
            } if table_index == service => Some(backend_id),
            _ => self.select_internal_backend(input, packet, service),
        };
        let Some(backend_id) = selected else {
            return Ok(Decision::Refuse);
        };
        let backend = self.backends[&backend_id];
        let after_dnat = with_destination(tuple, backend.addr);
        let source = match sender {
            Origin::Node => self.select_source_of_node_flow(input, &after_dnat),
            _ => self.select_source_of_pod_flow(packet, &after_dnat, frontend, input.now),
        };
        let snat = match source {
            Source::Unchanged => None,
            Source::Remapped(src) => {
                let at_backend = Tuple { src, ..after_dnat };
                Some((
                    src,
                    self.resolve_remapped_port(input, packet, &at_backend, program_flows)?,
                ))
            }
            Source::Interface => {
                Some(self.resolve_snat_source(input, packet, &backend, program_flows)?)
            }
        };
        self.insert_internal_flow(
            packet,
            sender,
            (service, backend_id),
            after_dnat,
            snat,
            input.now,
        );
        self.update_stats(service, backend_id, |stats| stats.flows_started += 1);
        let table = self.slot_tables[&service].clone();
        self.update_affinity(service, &table, packet.src, backend_id, input.now);
        Ok(self.send_to_internal_backend(&tuple))
    }

    /// Handles a pod's first packet to an address that is no frontend. It needs a flow only if a flow
    /// to a service has the same tuple at the backend.
    fn start_direct_flow(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<Decision, EarlyExit> {
        let (tuple, reply) = (packet.tuple(), packet.tuple().reversed());
        if !self.is_reply_tuple_in_use(&reply, &tuple, EvictPolicy::ExpiredOrReset, input.now) {
            self.evict_reply_owner(&reply);
            // The entry of an earlier flow would translate the further packets.
            self.remove_flow(&tuple);
            return Err(Verdict::NotOurs.into());
        }
        self.record_coverage("internal: source port remapped, to a pod IP");
        let port = self.resolve_remapped_port(input, packet, &tuple, program_flows)?;
        let (backend, snat) = ((NO_SERVICE, POD_IP_BACKEND_ID), Some((packet.src, port)));
        self.insert_internal_flow(packet, Origin::Pod, backend, tuple, snat, input.now);
        Ok(self.send_to_internal_backend(&tuple))
    }

    /// Returns the ID of the backend for a new flow, or `None` if the service has none.
    fn select_internal_backend(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        service: u32,
    ) -> Option<u32> {
        let table = self.slot_tables[&service].clone();
        let hashed_slot = table.hashed_slot(&packet.tuple());
        let preferred = self
            .affinity_backend(input, packet, service, &table)
            .or_else(|| self.find_previous_backend(packet, service, hashed_slot));
        if preferred.is_some() || table.slots.is_empty() {
            return preferred;
        }
        Some(match table.algorithm {
            Algorithm::RoundRobin => {
                self.select_round_robin_backend(input, packet, (service, service))
            }
            _ => hashed_slot?.current_backend,
        })
    }

    fn select_source_of_pod_flow(
        &mut self,
        packet: &Packet,
        after_dnat: &Tuple,
        frontend: SocketAddr,
        now: u32,
    ) -> Source {
        let (tuple, reply) = (packet.tuple(), after_dnat.reversed());
        if after_dnat.dst == packet.src {
            self.record_coverage("internal: a pod is its own backend");
            return Source::Remapped(frontend.ip());
        }
        let is_retransmission = packet.is_initial_syn()
            && self.flows.get(&tuple).is_some_and(|flow| {
                let backend = self.backends.get(&flow.backend_id);
                now <= flow.expiry_tick
                    && !flow.state.is_closing()
                    && backend.is_some_and(|backend| backend.is_healthy)
            });
        if is_retransmission && self.has_lost_reply_tuple(&tuple) {
            self.record_coverage("internal: a SYN yields to a direct connection");
        } else if self.is_reply_tuple_in_use(&reply, &tuple, EvictPolicy::ExpiredOrReset, now) {
            self.record_coverage("internal: source port remapped, through a frontend");
        } else {
            return Source::Unchanged;
        }
        Source::Remapped(packet.src)
    }

    /// Chooses a source to which the backend's replies pass one of the programs.
    fn select_source_of_node_flow(&mut self, input: &Input<'_>, after_dnat: &Tuple) -> Source {
        let is_ipv6 = after_dnat.dst.is_ipv6();
        let route = node::lookup_route(input.device, unspecified_address(is_ipv6), after_dnat.dst);
        if node::is_host_address(after_dnat.dst) {
            self.record_coverage("internal: from the node to its own server");
            Source::Remapped(after_dnat.dst)
        } else if matches!(route, Err(RouteError::NoRoute))
            // A pod cannot reply to a loopback address. The test node has no uplink address to use
            // in its place.
            || node::is_local_pod(after_dnat.dst) && after_dnat.src.is_loopback()
        {
            self.record_coverage("internal: from the node through the hairpin source");
            Source::Remapped(node::hairpin_source(is_ipv6))
        } else if node::is_local_pod(after_dnat.dst) {
            self.record_coverage("internal: from the node to a local pod");
            Source::Remapped(after_dnat.src)
        } else {
            Source::Interface
        }
    }

    fn insert_internal_flow(
        &mut self,
        packet: &Packet,
        origin: Origin,
        (service_index, backend_id): (u32, u32),
        after_dnat: Tuple,
        snat: Option<(IpAddr, u16)>,
        now: u32,
    ) {
        let tuple = packet.tuple();
        let (src, sport) = snat.unwrap_or((tuple.src, tuple.sport));
        let tuple_at_backend = Tuple {
            src,
            sport,
            ..after_dnat
        };
        let mut state = ConnectionState::of_first_packet(packet.tcp_flags());
        state.inferred = self.is_excluded_from_retries(packet, service_index);
        let flow = Flow {
            origin,
            backend_id,
            snat,
            state,
            expiry_tick: now + state.idle_timeout_ticks(packet.protocol == TCP),
        };
        let reply_entry = ReplyEntry {
            client_tuple: tuple,
            backend_id,
            service_index,
            skip_refresh_until: ReplyEntry::expired_refresh_deadline(now),
        };
        self.evict_reply_owner(&tuple_at_backend.reversed());
        self.insert_flow(
            tuple,
            flow,
            service_index,
            Some((tuple_at_backend.reversed(), reply_entry)),
        );
        self.internal_flows.insert(
            tuple,
            InternalFlow {
                service_index,
                tuple_at_backend,
            },
        );
    }
}

fn with_destination(tuple: Tuple, destination: SocketAddr) -> Tuple {
    Tuple {
        dst: destination.ip(),
        dport: destination.port(),
        ..tuple
    }
}
