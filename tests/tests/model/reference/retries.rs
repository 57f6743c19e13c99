//! Models retries, and the selection of backends after a refusal (docs/failures.md).

use std::collections::BTreeMap;

use lb_common::{Algorithm, retry::RetryKey};

use super::{
    Input, ModelState,
    avoidance::Avoidance,
    parse::{FragmentPosition, Packet, Payload},
    slots::{ModelSlotTable, dsr_lookup_table_index, hash_tuple},
    time_wait::PortTrials,
};
use crate::{
    tables::to_map_key,
    wire::{ACK, RST, TCP, Tuple, UDP, read_be16, read_be32, write_be16, write_be32},
};

/// The ticks for which a refusal affects new flows at most.
const LONGEST_AVOIDANCE: u32 = 8;

/// The failures that the model remembers. A scenario is too short for the longer timeouts to matter.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures {
    last_affected_tick: u32,
    pub(crate) avoidance: Avoidance,
    pub(super) port_trials: BTreeMap<u32, PortTrials>,
    /// The retries by their places, from which a later one evicts them.
    retries: BTreeMap<usize, Retry>,
}

/// A client's tuple without its port, and its initial sequence number. Without that number, it is the next connection
/// from that address.
type Connection = (Tuple, Option<u32>);

#[derive(Clone, Copy, Debug)]
struct Retry {
    connection: Connection,
    stage: Stage,
    first_backend: u32,
    tick: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    AfterRefusal,
    AfterSilence,
    Exhausted,
    AfterReaction,
}

/// What a client's packet does to a flow whose backend may have failed.
pub(super) enum RetryOutcome {
    /// The flow is looked up as usual.
    Stay,
    /// The flow is gone, and the packet starts one on this backend from the table with this index.
    Move { table_index: u32, backend_id: u32 },
    /// The packet starts a new flow.
    StartAnew,
}

impl Failures {
    /// Returns a backend of `table` other than `failed`, which keeps refusing only if all do.
    fn select_other(
        &self,
        table: &ModelSlotTable,
        failed: u32,
        client: &Tuple,
        now: u32,
    ) -> Option<u32> {
        let (hash, len) = (hash_tuple(client, now.into()), table.slots.len() as u64);
        let first = ((hash >> 32) * len) >> 32;
        let indices = (0..len).map(|distance| match hash & 1 {
            0 => (first + distance) % len,
            _ => (first + len - distance) % len,
        });
        let backends = indices.map(|index| table.slots[index as usize].current_backend);
        let others = backends.filter(|backend| *backend != failed);
        others.min_by_key(|backend| self.avoidance.is_refusing(*backend, client.src))
    }
}

impl ModelState {
    /// Returns whether the service with this index retries flows and avoids backends.
    pub(super) fn allows_retries(&self, service: u32) -> bool {
        self.slot_tables.get(&service).is_some_and(|table| {
            table.algorithm == Algorithm::RoundRobin && !table.has_affinity && table.slots.len() > 1
        })
    }

    /// Returns the client tuples of the flows that their backends may still refuse, in services with retries.
    pub(crate) fn list_refusable_flows(&self) -> Vec<Tuple> {
        let flows = self.flows.iter().filter(|(tuple, flow)| {
            !flow.state.client_confirmed && self.allows_retries(self.flow_services[tuple].index)
        });
        flows.map(|(tuple, _)| *tuple).collect()
    }

    /// Returns whether a new flow's first packet is a SYN with data, which excludes it from retries.
    pub(super) fn is_excluded_from_retries(&self, packet: &Packet, service: u32) -> bool {
        let has_data = matches!(packet.payload, Payload::Transport { header_len, .. }
            if packet.l4_offset + header_len < packet.end_offset);
        packet.is_initial_syn() && has_data && self.allows_retries(service)
    }

    /// The place of a record is the program's choice.
    fn locate_retry(&self, (tuple, sequence_number): Connection) -> usize {
        let key = match sequence_number {
            Some(number) => RetryKey::new(&to_map_key(&tuple), number, self.hash_secret),
            None => RetryKey::of_next_connection(&to_map_key(&tuple), self.hash_secret),
        };
        key.record_index()
    }

    fn find_retry(&self, connection: Connection) -> Option<Retry> {
        let retry = self.failures.retries.get(&self.locate_retry(connection));
        retry.filter(|it| it.connection == connection).copied()
    }

    fn record_retry(
        &mut self,
        connection: Connection,
        stage: Stage,
        first_backend: u32,
        tick: u32,
    ) {
        let retry = Retry {
            connection,
            stage,
            first_backend,
            tick,
        };
        let place = self.locate_retry(connection);
        self.failures.retries.insert(place, retry);
    }

    fn keep_if_healthy(&self, id: u32) -> Option<u32> {
        self.backends.get(&id)?.is_healthy.then_some(id)
    }

    fn select_healthy_other(
        &self,
        index: u32,
        failed: u32,
        client: &Tuple,
        now: u32,
    ) -> Option<u32> {
        let table = self.slot_tables.get(&index)?;
        self.keep_if_healthy(self.failures.select_other(table, failed, client, now)?)
    }

    /// Returns the backend of a new flow from the round-robin table at `index`, which is one of `service`.
    /// Every flow but a retried one advances the counter, even if the flow then fails.
    pub(super) fn select_round_robin_backend(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        (service, index): (u32, u32),
    ) -> u32 {
        let may_skip =
            input.now <= self.failures.last_affected_tick && self.allows_retries(service);
        if may_skip && let Some(backend) = self.select_for_repeated_syn(input, packet, index) {
            self.record_coverage("retry: a repeated SYN gets its backend");
            return backend;
        }
        let (table, turn) = (&self.slot_tables[&index], self.round_robin_counters[&index]);
        let len = table.slots.len() as u64;
        let find_backend = |turn: u64| table.slots[(turn % len) as usize].current_backend;
        let avoidance = &mut self.failures.avoidance;
        if may_skip {
            let do_all_refuse =
                (0..len).all(|turn| avoidance.is_refusing(find_backend(turn), packet.src));
            avoidance.record_search(index, do_all_refuse);
        }
        let is_usable =
            |turn: &u64| !may_skip || !avoidance.is_held(index, find_backend(*turn), packet.src);
        let taken = (turn..turn + len).find(is_usable).unwrap_or(turn);
        let backend = find_backend(taken);
        self.round_robin_counters.insert(index, taken + 1);
        if taken != turn {
            self.record_coverage("retry: a new flow skips an avoided backend");
        }
        backend
    }

    fn select_for_repeated_syn(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        index: u32,
    ) -> Option<u32> {
        let connection = packet
            .is_initial_syn()
            .then(|| identify_connection(input, packet))?;
        let of_address = self.find_retry((connection.0, None));
        if of_address.is_some() {
            let place = self.locate_retry((connection.0, None));
            self.failures.retries.remove(&place);
        }
        let is_recent = |retry: &Retry| input.now <= retry.tick + LONGEST_AVOIDANCE;
        let Some(retry) = self.find_retry(connection).filter(is_recent) else {
            let failed = of_address.filter(is_recent)?.first_backend;
            return self.select_healthy_other(index, failed, &packet.tuple(), input.now);
        };
        let first = self.keep_if_healthy(retry.first_backend)?;
        if retry.stage == Stage::Exhausted {
            return Some(first);
        }
        if retry.stage == Stage::AfterRefusal && self.backends[&first].dsr_peer.is_some() {
            (self.failures.avoidance).record_refusal(index, first, &packet.tuple(), true);
        }
        let other = self.select_healthy_other(index, first, &packet.tuple(), input.now);
        if other.is_none() && !(retry.stage == Stage::AfterRefusal && input.is_dsr_from_peer()) {
            self.record_retry(connection, Stage::Exhausted, first, input.now);
        }
        other
    }

    /// Handles the reset or the repeated SYN that a peer forwards after a local backend's refusal.
    fn record_reaction_to_refusal(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
    ) -> Option<RetryOutcome> {
        let (mut flow, now) = (self.flows[&packet.tuple()], input.now);
        let state = flow.state;
        let has_client_sent_more = state.client_confirmed || state.inferred || state.client_rst;
        let is_reaction = packet.is_initial_syn() || packet.tcp_flags() & RST != 0;
        if !state.backend_rst || has_client_sent_more || !is_reaction || !input.is_dsr_from_peer() {
            return None;
        }
        let connection = identify_connection(input, packet);
        if let Some(retry) = self.find_retry(connection)
            && retry.stage == Stage::AfterRefusal
            && now <= retry.tick + LONGEST_AVOIDANCE
        {
            self.record_retry(connection, Stage::AfterReaction, retry.first_backend, now);
        }
        if packet.is_initial_syn() {
            return Some(RetryOutcome::StartAnew);
        }
        flow.state.client_rst = true;
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(true);
        self.flows.insert(packet.tuple(), flow);
        Some(RetryOutcome::Stay)
    }

    /// Handles a client's packet that has a valid flow entry, if that may show a failure of its backend.
    pub(super) fn retry_flow_if_due(&mut self, input: &Input<'_>, packet: &Packet) -> RetryOutcome {
        let (tuple, now, is_tcp) = (packet.tuple(), input.now, packet.protocol == TCP);
        if let Some(outcome) = self.record_reaction_to_refusal(input, packet) {
            return outcome;
        }
        if self.try_keep_port(packet, now) {
            return RetryOutcome::Stay;
        }
        let (mut flow, service) = (self.flows[&tuple], self.flow_services[&tuple]);
        let (state, is_reset) = (flow.state, packet.tcp_flags() & RST != 0);
        let is_in_handshake = !state.client_confirmed && !state.inferred && !state.is_closing();
        let is_due = if !is_tcp {
            state.backend_rst && packet.fragment != FragmentPosition::NonFirst
        } else if service.is_one_way {
            is_in_handshake && is_reset
        } else {
            let is_overdue = now + state.idle_timeout_ticks(true) > flow.expiry_tick;
            is_in_handshake && packet.is_initial_syn() && !is_reset && !state.replied && is_overdue
        };
        if is_due && self.is_unanswered_trial(&flow) {
            self.end_trial(flow.backend_id);
            self.remove_flow(&tuple);
            return RetryOutcome::StartAnew;
        }
        if !is_due || !self.allows_retries(service.index) {
            return RetryOutcome::Stay;
        }
        if is_reset {
            self.retry_after_refusal(identify_connection(input, packet), flow.backend_id, now);
            flow.state.client_rst = true;
        } else {
            let table_index = match input.is_dsr_from_peer() {
                true => dsr_lookup_table_index(service.index),
                false => service.index,
            };
            if let Some(backend_id) = self.select_next(input, packet, flow.backend_id, table_index)
            {
                self.record_coverage("retry: a flow moves to another backend");
                self.remove_flow(&tuple);
                return RetryOutcome::Move {
                    table_index,
                    backend_id,
                };
            } else if !is_tcp {
                return RetryOutcome::StartAnew;
            }
        }
        flow.expiry_tick = now + flow.state.idle_timeout_ticks(true);
        self.flows.insert(tuple, flow);
        RetryOutcome::Stay
    }

    /// Returns the backend that a refused UDP flow or an unanswered SYN tries after `failed`.
    fn select_next(
        &mut self,
        input: &Input<'_>,
        packet: &Packet,
        failed: u32,
        index: u32,
    ) -> Option<u32> {
        self.keep_if_healthy(failed)?;
        if packet.protocol == TCP {
            let connection = identify_connection(input, packet);
            match self.find_retry(connection) {
                None => self.record_retry(connection, Stage::AfterSilence, failed, input.now),
                Some(retry) if retry.stage == Stage::Exhausted => return None,
                Some(retry) if retry.first_backend != failed => {
                    self.record_retry(connection, Stage::Exhausted, retry.first_backend, input.now);
                    return self.keep_if_healthy(retry.first_backend);
                }
                Some(_) => {}
            }
        }
        self.select_healthy_other(index, failed, &packet.tuple(), input.now)
    }

    /// Records that `backend` has refused `connection`, and returns whether that gets another try.
    fn retry_after_refusal(&mut self, connection: Connection, backend: u32, now: u32) -> bool {
        self.failures.last_affected_tick = now + LONGEST_AVOIDANCE;
        match self.find_retry(connection) {
            None => {
                self.record_retry(connection, Stage::AfterRefusal, backend, now);
                true
            }
            Some(retry) if retry.stage == Stage::Exhausted => false,
            Some(retry) if retry.first_backend == backend => now <= retry.tick + LONGEST_AVOIDANCE,
            Some(retry) => {
                self.record_retry(connection, Stage::Exhausted, retry.first_backend, now);
                retry.stage == Stage::AfterSilence
            }
        }
    }

    /// Records the refusal, if a packet that is about to get reverse NAT is one. Turns a reset in `frame` into
    /// an unacceptable ACK if the connection gets another try.
    pub(super) fn intercept_refusal(
        &mut self,
        frame: &mut [u8],
        packet: &Packet,
        now: u32,
    ) -> Option<()> {
        let l4 = packet.l4_offset;
        let port_unreachable = if packet.is_ipv6 { [1, 4] } else { [3, 3] };
        let reply = match packet.payload {
            Payload::IcmpError(quote) if quote.tuple.protocol == UDP => {
                (frame[l4..l4 + 2] == port_unreachable).then(|| quote.tuple.reversed())?
            }
            _ => (packet.tcp_flags() == RST | ACK).then(|| packet.tuple())?,
        };
        let client = self.replies.get(&reply)?.client_tuple;
        let (mut flow, service) = (self.flows[&client], self.flow_services[&client].index);
        let is_tcp = client.protocol == TCP;
        let may_have_data = is_tcp && (flow.state.client_confirmed || flow.state.inferred);
        if may_have_data || now > flow.expiry_tick || !self.allows_retries(service) {
            return None;
        }
        let backend = flow.backend_id;
        self.backends.get(&backend)?;
        self.failures.last_affected_tick = now + LONGEST_AVOIDANCE;
        (self.failures.avoidance).record_refusal(service, backend, &client, false);
        if !is_tcp {
            flow.state.backend_rst = true;
            flow.expiry_tick = now + flow.state.idle_timeout_ticks(false);
            self.flows.insert(client, flow);
            return Some(());
        }
        let table = &self.slot_tables[&service];
        let other = self.failures.select_other(table, backend, &client, now)?;
        let avoidance = &mut self.failures.avoidance;
        let do_all_refuse = [backend, other]
            .iter()
            .all(|id| avoidance.is_refusing(*id, client.src));
        let is_hopeless = avoidance.record_search(service, do_all_refuse);
        let sequence_number = read_be32(frame, l4 + 8).checked_sub(1)?;
        let connection = (Tuple { sport: 0, ..client }, Some(sequence_number));
        if is_hopeless || !self.retry_after_refusal(connection, backend, now) {
            return None;
        }
        self.record_retry((connection.0, None), Stage::AfterRefusal, backend, now);
        self.record_coverage("retry: a reset becomes an ACK");
        // The window gains what the flag and the acknowledgement lose, so that the checksum holds.
        let window = u32::from(read_be16(frame, l4 + 14)) + u32::from(RST) + 1;
        write_be32(frame, l4 + 8, sequence_number);
        frame[l4 + 13] = ACK;
        write_be16(frame, l4 + 14, ((window & 0xffff) + (window >> 16)) as u16);
        Some(())
    }
}

fn identify_connection(input: &Input<'_>, packet: &Packet) -> Connection {
    let tuple = Tuple {
        sport: 0,
        ..packet.tuple()
    };
    (tuple, Some(read_be32(input.frame, packet.l4_offset + 4)))
}
