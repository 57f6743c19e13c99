//! Writes the flow entries and session affinities that other nodes have sent (replicas) into this node's
//! maps.
//!
//! A flow that this node can continue by itself gets an ordinary entry. Any other flow
//! gets an entry that forwards its packets to the node that serves it.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use lb_common::{
    Addr, AddressRoles, Backend, BackendId, Flow, FlowState, ForwardingMode, Frontend, Port,
    ServiceClient, SessionAffinityEntry, Setting, Slot, Tuple, affinity_link::ServiceBackend,
    eviction::EvictionClass, flow, hash,
};
use lb_compile::{flow_failures::NodesDroppingDatagrams, image};
use lb_linux::net;

use super::types::{AffinityReplica, FlowForwardingPath, FlowReplica, Replica, ServiceSnapshot};
use crate::{
    Flows,
    error::Result,
    maps::{
        flow_tables::{NewFlow, StoredFlow},
        shared::{CurrentMaps, MapSet},
    },
    resize::PeerDemand,
    services::{caches::snat_cache_offset_and_words, drain_window::slot_range},
};

/// Number of attempts to insert a flow while packets change the same entries.
const INSERT_ATTEMPTS: usize = 3;
/// The idle time, in ticks of about a second, up to which a connection that another node reports is
/// assumed to be still open.
const MAX_IDLE_TICKS_WHILE_OPEN: u32 = 30;
/// The duration of one tick, the unit of flow timeouts: about 1.07 s.
const TICK: Duration = Duration::from_nanos(1 << 30);

/// Writes the flow entries and session affinities of other nodes into this node's maps. It runs on
/// another thread.
pub struct ReplicaImporter {
    current_maps: CurrentMaps,
    /// The handles to the BPF maps as of the last import. A resize may have replaced the maps since.
    maps: MapSet,
    /// The number of entries that the flow table can grow to.
    max_flow_table_capacity: u32,
    peer_demand: Arc<PeerDemand>,
    slot_update_counter: Arc<AtomicU64>,
    flow_hash_seed: u64,
    services: ServiceSnapshot,
    /// The addresses that other nodes no longer have. A flow entry that forwards to one of them is
    /// replaced by any replica of that flow.
    former_node_addresses: BTreeSet<Addr>,
    nodes_dropping_datagrams: NodesDroppingDatagrams,
    has_logged_conntrack_insert_failure: bool,
    /// The flows that imports have lost since [`Self::take_lost_flows`].
    lost_flows: Vec<Tuple>,
}

impl Flows<'_> {
    /// Creates a handle that writes other nodes' flow entries and session affinities into this node's
    /// maps.
    pub fn create_replica_importer(&self) -> ReplicaImporter {
        ReplicaImporter {
            current_maps: self.current_maps.clone(),
            maps: self.services.maps.clone(),
            max_flow_table_capacity: self.services.max_flow_table_capacity(),
            peer_demand: Arc::clone(&self.map_resize_state.peer_demand),
            slot_update_counter: self
                .services
                .cached_map_state
                .drain_timers
                .slot_update_counter(),
            flow_hash_seed: self.services.options.flow_hash_seed,
            services: self.snapshot_services(),
            former_node_addresses: BTreeSet::new(),
            nodes_dropping_datagrams: NodesDroppingDatagrams::default(),
            has_logged_conntrack_insert_failure: false,
            lost_flows: Vec::new(),
        }
    }
}

impl ReplicaImporter {
    /// Sets the snapshot of frontends and backends that translates the addresses in replicas to this
    /// node's indices.
    pub fn set_services(&mut self, services: &ServiceSnapshot) {
        self.services.clone_from(services);
    }

    /// Records that another node's address has changed, so that importing its replicas again
    /// corrects the entries that forward to it. `None` means that it has no address on a shared link.
    pub fn record_node_address_change(&mut self, old: Option<Addr>, new: Option<Addr>) {
        self.former_node_addresses.extend(old);
        self.former_node_addresses.retain(|addr| Some(*addr) != new);
    }

    /// Sets the nodes that would drop a datagram flow. A flow that would be forwarded to one of them is
    /// not imported, so that it gets a new backend.
    pub fn set_nodes_dropping_datagrams(&mut self, dead_ends: &NodesDroppingDatagrams) {
        self.nodes_dropping_datagrams.clone_from(dead_ends);
    }

    /// Returns the number of flows and session affinities that the maps can grow to hold.
    pub fn capacity(&self) -> usize {
        self.max_flow_table_capacity as usize + lb_common::config::MAX_AFFINITY_CLIENTS
    }

    /// Records how many flow entries and session affinities of other nodes this node would import in a
    /// failover, so that the maps grow before one happens.
    pub fn reserve_room_for_replicas(&self, count: usize) {
        self.peer_demand.replicas.store(count, Ordering::Relaxed);
    }

    /// Records how many flows the nodes have from which this one would take over. Most short flows have no replica, but
    /// as many new ones arrive after a failover.
    pub fn reserve_room_for_flows(&self, count: usize) {
        self.peer_demand.flows.store(count, Ordering::Relaxed);
    }

    /// Returns the flows that have found no room since the last call, and the idle connections that have given way.
    pub fn take_lost_flows(&mut self) -> Vec<Tuple> {
        std::mem::take(&mut self.lost_flows)
    }

    /// Writes another node's flow entry or session affinity into the maps, unless this node's own entry
    /// takes precedence or the map is full. `origin` is the address to which packets for the exporting
    /// node are forwarded, if it has one. Returns whether the maps changed.
    ///
    /// # Errors
    ///
    /// Fails if the clock cannot be read or a session affinity cannot be written.
    pub fn import(&mut self, replica: &Replica, origin: Option<Addr>) -> Result<bool> {
        let current_maps = self.current_maps.clone();
        let maps = current_maps.prevent_replacement();
        self.maps.clone_from(&maps);
        let now = maps.clock.read_tick()?;
        match replica {
            Replica::Flow(flow) => {
                let new = self.build_flow(flow, origin, now);
                if let Some(new) = &new {
                    self.create_conntrack_entry_if_backend_is_local(new, now);
                }
                Ok(new.is_some_and(|new| self.insert_flow(&new, flow, now)))
            }
            Replica::Affinity(affinity) => self.import_affinity(affinity, now),
        }
    }

    /// Creates a conntrack entry for an open flow to a local backend, because its packets will pass
    /// this node's network stack. This is also needed if the flow was on this node before, because the
    /// TCP windows that conntrack recorded then are out of date.
    fn create_conntrack_entry_if_backend_is_local(&mut self, new: &NewFlow, now: u32) {
        let Flow { backend, state, .. } = new.flow;
        let passes_stack = self
            .services
            .backends
            .get(backend.index())
            .is_some_and(|stored| stored.has_id(backend) && stored.mode() == ForwardingMode::Local);
        let is_open =
            state.contains(FlowState::REPLIED) && !state.is_closed() && !new.flow.is_expired(now);
        if !passes_stack || !is_open {
            return;
        }
        let timeout = TICK * flow::ticks_left(new.flow.expires_at_tick, now);
        if let Err(error) = net::insert_conntrack_entry(&new.tuple_after_nat, timeout)
            && !std::mem::replace(&mut self.has_logged_conntrack_insert_failure, true)
        {
            tracing::warn!(
                "conntrack refuses a connection of another node: {error}; such connections may stall \
                 behind masquerading or a firewall (the kernel needs the module nf_conntrack_netlink)"
            );
        }
    }

    /// Switches to the current BPF maps, so that those which a resize has replaced can be freed.
    pub fn switch_to_current_maps(&mut self) {
        self.maps
            .clone_from(&self.current_maps.prevent_replacement());
    }

    /// Builds the flow entry with which this node takes over another node's flow. Returns `None` if this
    /// node needs no entry for it, or cannot forward it.
    fn build_flow(&self, replica: &FlowReplica, origin: Option<Addr>, now: u32) -> Option<NewFlow> {
        let tuple = replica.tuple;
        let frontend = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
        let (frontends, ranges) = (&self.services.frontends, &self.services.port_ranges);
        let service_index = image::lookup_frontend(frontends, ranges, &frontend)?.service_index();
        // One node may have a single port where the other has a range, while their files differ.
        let (server, port) = replica.backend;
        let equivalent_port = match port {
            _ if port == Port::default() => Some(tuple.dst_port),
            _ if port == tuple.dst_port => Some(Port::default()),
            _ => None,
        };
        let with_mode = |mode: ForwardingMode| {
            let ports = std::iter::once(port).chain(equivalent_port);
            let mut backends =
                ports.flat_map(|port| self.find_backends((server, port), tuple.protocol));
            backends.find(|backend| backend.mode() == mode)
        };
        let last_packet = now.wrapping_sub(replica.idle_ticks);
        let without_nat = |backend: BackendId, dst: Addr| NewFlow {
            tuple,
            tuple_after_nat: Tuple::new(tuple.src, tuple.src_port, dst, tuple.dst_port, 0),
            flow: Flow::new(
                backend,
                last_packet,
                FlowState(replica.state.0 & !FlowState::NAT.0),
                replica.is_tcp(),
            ),
            service_index,
        };
        // An endpoint that has fallen back to NAT keeps its DSR backend for a while, whose path may not work.
        let by_dsr = || {
            let backend = with_mode(ForwardingMode::Dsr)?;
            let is_replaced =
                backend.accepts_new_flows == 0 && with_mode(ForwardingMode::Nat).is_some();
            (!is_replaced).then(|| without_nat(backend.id, tuple.dst))
        };
        // The replies of a plain server follow its gateway address to this node. A replica does not
        // say which source port a flow was given after a collision.
        let by_dnat = || {
            let backend = with_mode(ForwardingMode::Local)?;
            let port = backend.target_port_for(tuple.dst_port);
            let keeps_source = !replica.state.contains(FlowState::NAT);
            (backend.is_external_server_without_snat() && keeps_source).then(|| NewFlow {
                tuple_after_nat: Tuple::new(
                    tuple.src,
                    tuple.src_port,
                    backend.addr,
                    port,
                    tuple.protocol,
                ),
                ..without_nat(backend.id, tuple.dst)
            })
        };
        // A connection waits for a failed node. A datagram is better sent to a new backend.
        let through = |node: Addr| {
            (replica.is_tcp() || !self.nodes_dropping_datagrams.contains(tuple.dst, node))
                .then(|| without_nat(BackendId::PREVIOUS_OWNER, node))
        };
        match replica.forwarding_path {
            // This node has seen every packet of the flow, and has chosen the backend itself.
            FlowForwardingPath::Dsr(_) if with_mode(ForwardingMode::Local).is_some() => None,
            FlowForwardingPath::Dsr(node) => by_dsr().or_else(|| through(node)),
            FlowForwardingPath::Local => by_dnat().or_else(by_dsr).or_else(|| through(origin?)),
            FlowForwardingPath::NodeSnat => through(origin?),
            FlowForwardingPath::VipSnat(snat_port) => {
                let modes = [
                    ForwardingMode::Nat,
                    ForwardingMode::Local,
                    ForwardingMode::Dsr,
                ];
                let backend = modes.into_iter().find_map(with_mode)?;
                let flow = Flow {
                    snat_port,
                    snat_addr_cache_index: self.snat_cache_index(tuple.dst, backend),
                    ..Flow::new(
                        backend.id,
                        last_packet,
                        FlowState(replica.state.0 | FlowState::NAT.0),
                        replica.is_tcp(),
                    )
                };
                let translated = Tuple::new(
                    tuple.dst,
                    snat_port,
                    backend.addr,
                    backend.target_port_for(tuple.dst_port),
                    tuple.protocol,
                );
                let accepts_replies = self
                    .services
                    .has_role(tuple.dst, AddressRoles::VIP_SNAT_REPLIES);
                accepts_replies.then_some(NewFlow {
                    tuple,
                    tuple_after_nat: translated,
                    flow,
                    service_index,
                })
            }
        }
    }

    /// Returns the backends that exist for an endpoint, one for each way of reaching it.
    fn find_backends(
        &self,
        (addr, port): (Addr, Port),
        protocol: u8,
    ) -> impl Iterator<Item = &Backend> {
        let endpoint = Frontend::new(addr, port, protocol);
        let backends = self.services.backends.for_endpoint(endpoint);
        backends.filter(|backend| backend.liveness != 0)
    }

    /// Returns the [`Flow::snat_addr_cache_index`] for a flow that is source-NATed to `vip`, or 0 if
    /// `vip` is not in the SNAT address cache. A flow to a local `backend` always gets the index,
    /// because a non-zero index tells the BPF program's fast path that its source address is
    /// translated.
    fn snat_cache_index(&self, vip: Addr, backend: &Backend) -> u8 {
        let (offset, words) = snat_cache_offset_and_words(&vip);
        let is_cached = [offset, offset + 1].map(|word| self.maps.snat_addrs.get(word)) == words;
        match is_cached || backend.mode() == ForwardingMode::Local {
            true => flow::snat_addr_cache_index(&vip),
            false => 0,
        }
    }

    fn insert_flow(&mut self, new: &NewFlow, replica: &FlowReplica, now: u32) -> bool {
        let tables = &self.maps.flow_tables;
        let may_grow = self.maps.read_setting(Setting::FlowTableMayGrow) != 0;
        let reply = (new.tuple_after_nat.protocol != 0).then(|| new.tuple_after_nat.reversed());
        let names_former_address = |stored: &StoredFlow| {
            let node = stored.serving_node();
            node.is_some_and(|node| self.former_node_addresses.contains(&node))
        };
        for _ in 0..INSERT_ATTEMPTS {
            let same_reply = reply.and_then(|reply| tables.get_by_reply_tuple(&reply));
            let same_reply = same_reply.filter(|stored| stored.tuple != new.tuple);
            let existing = [tables.get(&new.tuple), same_reply];
            let mut existing = existing.iter().flatten();
            if !existing.clone().all(|stored| {
                names_former_address(stored)
                    || should_replica_replace_entry(replica, &new.flow, stored, now)
            }) {
                return false;
            }
            if !existing.all(|stored| self.maps.remove_flow(stored, now)) {
                continue;
            }
            // An imported flow has lasted, so unlike a new datagram flow it does not wait for a larger table.
            if let Some((cost, stored)) = tables.find_flow_to_evict(&new.tuple, now)
                && cost.is_acceptable(false, may_grow)
                && self.maps.remove_flow(&stored, now)
                && cost.is_in_class(EvictionClass::Idle)
            {
                self.lost_flows.push(stored.tuple);
            }
            if tables.insert(new, now).is_some() {
                self.flag_slot_for_flow_table_lookup(new);
                return true;
            }
        }
        if tables.get(&new.tuple).is_none() {
            self.lost_flows.push(new.tuple);
        }
        false
    }

    /// Flags the Maglev slot of an imported flow so that its packets are looked up in the flow table.
    /// Otherwise they could go by hash alone to another backend than the entry names.
    fn flag_slot_for_flow_table_lookup(&self, new: &NewFlow) {
        let table = self.services.slot_tables.get(&new.service_index);
        let Some(table) = table.filter(|table| table.is_hash_based() && !table.has_affinity())
        else {
            return;
        };
        let hash = hash::tuple_hash(&new.tuple, self.flow_hash_seed);
        let index = (table.first_slot_index() + hash::reduce_to_range(hash, table.len())) as usize;
        let slot = Slot(self.maps.slots.get(index));
        if table.is_empty()
            || slot.creates_flow_entries()
            || slot.current_backend() == new.flow.backend
        {
            return;
        }
        self.maps.slots.update(index, |word| match Slot(word) {
            slot if slot.is_stateless() => slot.with_old_backend_flows_flag().0,
            slot => slot.0,
        });
        // Invalidate any sweep in progress, so that it does not report the slot as drained.
        self.slot_update_counter.fetch_add(1, Ordering::AcqRel);
    }

    fn import_affinity(&mut self, replica: &AffinityReplica, now: u32) -> Result<bool> {
        let Some((service_index, backend)) = self.find_affinity_backend(replica) else {
            return Ok(false);
        };
        let client = ServiceClient {
            service_index,
            addr: replica.client,
        };
        let is_local = |id: BackendId| {
            let backend = self.services.backends.get(id.index());
            backend.is_some_and(|backend| {
                backend.exists_with_id(id)
                    && backend.mode() == ForwardingMode::Local
                    && !backend.is_external_server_without_snat()
            })
        };
        let existing = self.maps.affinity.map.get(&client, 0).ok();
        let keeps_existing = existing.is_some_and(|existing| {
            // With DSR, the backend's node chooses among its own backends.
            !existing.is_expired(now)
                && (existing.ticks_left(now) >= replica.ticks_left
                    || existing.backend() != backend
                        && is_local(existing.backend())
                        && is_local(backend))
        });
        if !keeps_existing {
            let affinity = SessionAffinityEntry::new(backend, now.wrapping_add(replica.ticks_left));
            self.maps.affinity.insert(client, affinity)?;
        }
        Ok(!keeps_existing)
    }

    /// Returns this node's service index and backend ID for a session affinity that another node has
    /// sent.
    fn find_affinity_backend(&self, replica: &AffinityReplica) -> Option<(u32, BackendId)> {
        let mut key = replica.frontend;
        if replica.backend.1 == Port::default() {
            key.set_port_range_start(key.port.get());
        }
        let service_index = self.services.frontends.get(&key)?.service_index();
        let table = self.services.slot_tables.get(&service_index)?;
        let backends = self.find_backends(replica.backend, replica.frontend.protocol);
        let usable = backends.filter(|backend| backend.accepts_clients_with_session_affinity());
        let ids: Vec<BackendId> = usable.map(|backend| backend.id).collect();
        if ids.is_empty() || !table.has_affinity() {
            return None;
        }
        let slots = slot_range(table).map(|index| Slot(self.maps.slots.get(index as usize)));
        let drained = ids.iter().copied().filter(|&backend| {
            (self.services.backends_kept_for_affinities).contains(&ServiceBackend {
                service_index,
                backend,
            })
        });
        let backend = drained
            .chain(slots.map(Slot::current_backend))
            .find(|id| ids.contains(id))?;
        Some((service_index, backend))
    }
}

/// Returns whether another node's `replica`, which would become the flow entry `new`, should replace
/// this node's entry `stored`, which has the same client tuple or reply tuple.
///
/// An entry that was created by a SYN beats one whose backend was inferred from a hash. If both were
/// created by a SYN, the one with the more recent packet wins, because the older one is left over from
/// a connection that ended without its node noticing.
fn should_replica_replace_entry(
    replica: &FlowReplica,
    new: &Flow,
    stored: &StoredFlow,
    now: u32,
) -> bool {
    let is_inferred = |state: FlowState| replica.is_tcp() && state.contains(FlowState::INFERRED);
    let names_no_node =
        stored.flow.backend == BackendId::PREVIOUS_OWNER && stored.serving_node().is_none();
    if stored.flow.is_expired(now) || names_no_node {
        return true;
    }
    // The clocks of two nodes do not tick at the same moment.
    let is_later = replica.idle_ticks + 1 < stored.flow.idle_ticks(now, replica.is_tcp());
    // Recent packets prove nothing for an entry without an open connection. The client may have used the port
    // again on another node, or completed its handshake there by a repeated SYN.
    let has_other_backend =
        (new.backend, new.snat_port) != (stored.flow.backend, stored.flow.snat_port);
    let is_open_elsewhere = (stored.flow.state.is_closing() && has_other_backend
        || replica.is_tcp() && stored.flow.state.awaits_client())
        && replica.state.is_established(replica.is_tcp())
        && replica.idle_ticks <= MAX_IDLE_TICKS_WHILE_OPEN;
    !is_inferred(replica.state) && (is_inferred(stored.flow.state) || is_later || is_open_elsewhere)
}
