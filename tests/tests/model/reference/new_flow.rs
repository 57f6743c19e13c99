//! Backend selection for packets without a usable flow entry: new flows, and stateless flows that
//! continue.

use std::net::IpAddr;

use lb_common::{Algorithm, Verdict};

use super::{
    EarlyExit, Input, ProgramFlowLookup,
    entries::{AffinityEntry, ConnectionState, EvictPolicy, Flow, FlowService, Origin, ReplyEntry},
    flows,
    parse::{FragmentPosition, Packet},
    slots::{ModelSlotTable, Slot, dsr_lookup_table_index},
    state::{Backend, FrontendEntry, ModelState},
};
use crate::{
    node,
    wire::{TCP, Tuple},
};

impl ModelState {
    /// Selects a backend for a packet without a usable flow entry, and creates entries if the flow
    /// needs them. Returns `None` if no backend is available.
    pub(super) fn start_flow(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        frontend: FrontendEntry,
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<Option<Flow>, EarlyExit> {
        let (service, tuple) = (frontend.service_index, packet.tuple());
        let mut table = self.slot_tables[&service].clone();
        let is_round_robin = table.algorithm == Algorithm::RoundRobin;
        // Round robin cannot determine the backend of an established connection that has no flow
        // entry.
        let is_untracked_round_robin =
            is_round_robin && packet.protocol == TCP && !packet.is_initial_syn();
        let hashed_slot = table.hashed_slot(&tuple);
        let is_usable =
            |state: &Self, id: &u32| !input.is_dsr_from_peer() || state.backends[id].is_local;
        let previous_backend = self.find_previous_backend(packet, service, hashed_slot);
        let previous_backend = previous_backend.filter(|id| is_usable(self, id));
        // An established connection keeps its original backend, even if the client's session
        // affinity now points elsewhere.
        let keeps_previous =
            packet.protocol == TCP && !packet.is_initial_syn() && previous_backend.is_some();
        let affinity_backend = self
            .affinity_backend(input, packet, service, &table)
            .filter(|id| !is_untracked_round_robin && !keeps_previous && is_usable(self, id));
        let mut preferred = affinity_backend.or(previous_backend);
        if affinity_backend.is_none() && preferred.is_some() {
            let slot_has_previous = hashed_slot.is_some_and(|slot| slot.previous_backend != 0);
            self.record_coverage(if slot_has_previous {
                "previous backend of the slot"
            } else {
                "previous backend from the previous table"
            });
        }
        // Without a hashed slot, only a flow entry can identify the backend of later packets.
        let mut needs_entry = hashed_slot.is_none_or(|slot| slot.tracks_new_flows());
        needs_entry |= packet.fragment == FragmentPosition::First;
        if hashed_slot.is_some_and(Slot::may_have_stale_entries) && self.flows.contains_key(&tuple)
        {
            self.record_coverage("entry of an earlier flow replaced");
            needs_entry = true;
        }
        let mut index = service;
        if input.is_dsr_from_peer() && preferred.is_none() {
            let current = hashed_slot.map(|slot| slot.current_backend);
            preferred = current.filter(|id| is_usable(self, id));
            if preferred.is_none() {
                index = dsr_lookup_table_index(service);
                needs_entry = true;
                table = match self.slot_tables.get(&index) {
                    Some(table) if !table.slots.is_empty() => table.clone(),
                    _ => return Err(Verdict::NotHere.into()),
                };
            }
        }
        if preferred.is_none() && (table.slots.is_empty() || is_untracked_round_robin) {
            // The kernel's conntrack may know a connection to one of the host's own addresses.
            if packet.protocol == TCP
                && !packet.is_initial_syn()
                && node::is_host_address(packet.dst)
            {
                return Err(Verdict::HostPort.into());
            }
            return Ok(None);
        }
        let id = match preferred {
            // A preferred backend does not advance the round-robin counter.
            Some(id) => id,
            None if is_round_robin => {
                self.select_round_robin_backend(input, packet, (service, index))
            }
            None => table.slots[table.hashed_slot_index(&tuple)].current_backend,
        };
        let flow = self.open_flow(input, packet, frontend, (id, needs_entry), program_flows)?;
        self.update_affinity(service, &table, packet.src, id, input.now);
        Ok(Some(flow))
    }

    /// Starts a flow on the backend `id`, and creates entries if `needs_entry` or the backend asks for them.
    pub(super) fn open_flow(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        frontend: FrontendEntry,
        (id, needs_entry): (u32, bool),
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<Flow, EarlyExit> {
        let backend = self.backends[&id];
        if input.is_dsr_from_peer() && !backend.is_local {
            return Err(Verdict::NotHere.into());
        }
        let mut flow = self.build_new_flow(input, packet, (id, &backend), program_flows)?;
        flow.state.inferred |= self.is_excluded_from_retries(packet, frontend.service_index);
        self.insert_entries_if_needed(
            frontend,
            &packet.tuple(),
            &flow,
            needs_entry,
            packet.is_initial_syn(),
            input.now,
        );
        Ok(flow)
    }

    /// Records the backend of a client's new flow, if the service's `table` has session affinity.
    pub(super) fn update_affinity(
        &mut self,
        service: u32,
        table: &ModelSlotTable,
        client: IpAddr,
        backend_id: u32,
        now: u32,
    ) {
        if table.has_affinity
            && let Some(ticks) = self.affinity_ticks.get(&service)
        {
            let affinity = AffinityEntry {
                backend_id,
                expiry_tick: now + ticks,
            };
            self.affinity.insert((service, client), affinity);
        }
    }

    /// Returns the backend from the client's session affinity, if that has not expired and the
    /// backend accepts new flows or is drained.
    pub(super) fn affinity_backend(
        &self,
        input: &Input<'_>,
        packet: &Packet,
        service: u32,
        table: &ModelSlotTable,
    ) -> Option<u32> {
        let affinity = self.affinity.get(&(service, packet.src))?;
        let backend = self.backends.get(&affinity.backend_id)?;
        let accepts_client = backend.accepts_new_flows || backend.keeps_affinities;
        (table.has_affinity && accepts_client && input.now <= affinity.expiry_tick)
            .then_some(affinity.backend_id)
    }

    /// Returns whether a local backend could confuse the packet with another flow if the client's
    /// source port stayed unchanged.
    fn has_tuple_conflict(&self, input: &Input<'_>, packet: &Packet, backend: &Backend) -> bool {
        let tuple = packet.tuple();
        let reply = tuple_after_dnat(backend, &tuple).reversed();
        packet.is_initial_syn() && self.has_open_pod_ip_connection(&reply, input.now)
            || self.is_reply_tuple_in_use(&reply, &tuple, EvictPolicy::ExpiredOrReset, input.now)
    }

    /// Builds the flow's state after its first packet, including the SNAT address and port if it
    /// needs them.
    fn build_new_flow(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        (id, backend): (u32, &Backend),
        program_flows: ProgramFlowLookup<'_>,
    ) -> Result<Flow, EarlyExit> {
        let mut flow = Flow {
            origin: Origin::External,
            backend_id: id,
            snat: None,
            state: ConnectionState::of_first_packet(packet.tcp_flags()),
            expiry_tick: 0,
        };
        flow.state.inferred = packet.protocol == TCP && !packet.is_initial_syn();
        let uses_dsr = match backend.dsr_peer {
            Some(peer) if !input.is_on_side_interface() => {
                !flows::is_from_peer_node(input, packet, peer)?
            }
            _ => false,
        };
        if backend.is_local && self.has_tuple_conflict(input, packet, backend) {
            self.record_coverage("source port remapped, through a frontend");
            let translated = tuple_after_dnat(backend, &packet.tuple());
            let port = self.resolve_remapped_port(input, packet, &translated, program_flows)?;
            flow.snat = Some((packet.src, port));
        }
        if uses_dsr {
            flow.state = flow.state.after_client_packet_one_way(packet.tcp_flags());
        }
        if !uses_dsr && !backend.is_local {
            flow.snat = Some(self.resolve_snat_source(input, packet, backend, program_flows)?);
        }
        flow.expiry_tick = input.now + flow.state.idle_timeout_ticks(packet.protocol == TCP);
        Ok(flow)
    }

    /// Inserts the flow entry and the reply entry if the flow needs them, and counts the new flow.
    fn insert_entries_if_needed(
        &mut self,
        frontend: FrontendEntry,
        tuple: &Tuple,
        flow: &Flow,
        mut needs_entry: bool,
        is_syn: bool,
        now: u32,
    ) {
        let backend = self.backends[&flow.backend_id];
        let mut reverse_entry = None;
        if backend.is_local || flow.snat.is_some() {
            let reply = self.tuple_at_backend(tuple, &backend, flow).reversed();
            self.evict_reply_owner(&reply);
            needs_entry = true;
            let reply_entry = ReplyEntry {
                client_tuple: *tuple,
                backend_id: flow.backend_id,
                service_index: frontend.service_index,
                skip_refresh_until: ReplyEntry::expired_refresh_deadline(now),
            };
            reverse_entry = Some((reply, reply_entry));
        }
        if needs_entry {
            self.insert_flow(*tuple, *flow, frontend.service_index, reverse_entry);
        } else {
            self.record_coverage("new stateless DSR flow");
        }
        // A stateless flow is counted only on a TCP SYN, because no other packet shows that the
        // flow is new.
        if needs_entry || is_syn {
            self.update_stats(frontend.service_index, flow.backend_id, |stats| {
                stats.flows_started += 1;
            });
        }
    }

    /// Removes the reply entry for a tuple and the flow that owns it. That flow's packets would
    /// otherwise reach the backend with the same tuple as the new flow's.
    pub(super) fn evict_reply_owner(&mut self, reply: &Tuple) {
        if let Some(owner) = self.reply_tuple_owner(reply) {
            self.flows.remove(&owner);
        }
        self.replies.remove(reply);
    }

    /// Removes the flow entry of a client's tuple, and its reply entry.
    pub(super) fn remove_flow(&mut self, tuple: &Tuple) {
        self.replies.retain(|_, reply| reply.client_tuple != *tuple);
        self.flows.remove(tuple);
    }

    /// Inserts a flow entry and its optional reply entry, replacing any earlier entries of the same
    /// client tuple.
    pub(super) fn insert_flow(
        &mut self,
        tuple: Tuple,
        flow: Flow,
        service_index: u32,
        reverse_entry: Option<(Tuple, ReplyEntry)>,
    ) {
        let service = FlowService {
            index: service_index,
            is_one_way: reverse_entry.is_none(),
        };
        self.flow_services.insert(tuple, service);
        self.remove_flow(&tuple);
        self.replies.extend(reverse_entry);
        self.flows.insert(tuple, flow);
    }
}

/// Returns the tuple that a local backend sees after DNAT, with the client's source address and
/// port unchanged.
fn tuple_after_dnat(backend: &Backend, client: &Tuple) -> Tuple {
    Tuple {
        dst: backend.addr.ip(),
        dport: backend.addr.port(),
        ..*client
    }
}
