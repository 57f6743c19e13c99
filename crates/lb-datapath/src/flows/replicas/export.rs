//! Finds the flow entries and session affinities that have changed, and reads them as replicas.
//!
//! The BPF programs report nothing, so replication adds no work to the path of a packet. The flow
//! table is scanned instead, through shared memory. An entry is identified by its index: that in
//! the flow table, or a higher one for a session affinity.

use std::collections::{BTreeMap, HashMap};

use lb_common::{
    Addr, AddressRoles, Backend, BackendId, Flow, FlowOrigin, FlowState, ForwardingMode, Frontend,
    Hook, PackedTableEntry, Protocol, ServiceClient, SessionAffinityEntry, Verdict,
    config::MAX_AFFINITY_CLIENTS,
    flow::{self, TICK_MASK},
};

use super::types::{AffinityReplica, FlowForwardingPath, FlowReplica, Replica, ServiceSnapshot};
use crate::{
    Flows,
    error::Result,
    maps::{
        flow_tables::positions_of_set_bits,
        shared::{CurrentMaps, MapSet},
    },
};

/// Reads this node's flow entries and session affinities from the maps, as replicas for other nodes. It
/// runs on another thread.
pub struct ReplicaExporter {
    current_maps: CurrentMaps,
    /// The handles to the BPF maps as of the last scan. A resize may have replaced the maps since.
    maps: MapSet,
    services: ServiceSnapshot,
    /// A frontend of each service with session affinity, by service index.
    frontend_by_service_with_affinity: BTreeMap<u32, Frontend>,
    /// Whether the services have changed since `frontend_by_service_with_affinity` was computed.
    affinity_frontends_are_stale: bool,
    /// The [`FlowVersion`] of each entry of the flow table at the last scan, or 0 if the entry is not
    /// exported. Session affinities are numbered from the end of this vector. Its length is therefore
    /// the table's maximum capacity, so that their numbers do not change when the table grows.
    flow_versions: Vec<u64>,
    /// A bitmap of the flow table entries that are replicated to other nodes: those whose element of
    /// `flow_versions` is not 0.
    exported_flow_bitmap: Vec<u64>,
    /// The session affinities that the last scan found. The index under which one is exported is its
    /// position here plus the length of `flow_versions`.
    affinities: Vec<Option<(ServiceClient, SessionAffinityEntry)>>,
    /// The time of the last scan, in ticks of about a second.
    last_scan_tick: u32,
    /// Whether flows may have begun and lasted unobserved since the last scan.
    has_missed_scans: bool,
}

/// A summary of a flow entry. When it changes, the entry is sent to the other nodes again.
#[derive(Clone, Copy)]
struct FlowVersion {
    /// A hash of the flow entry without its expiry time.
    hash_without_expiry: u64,
    /// Whether the flow's idle timeout has been restarted, which shows that the flow has lasted longer
    /// than a tick (about a second).
    has_refreshed_idle_timer: bool,
    expires_at_tick: u32,
}

impl FlowVersion {
    const REFRESHED: u64 = TICK_MASK as u64 + 1;
    const IDENTITY_MASK: u64 = !(2 * Self::REFRESHED - 1);

    fn from_entry(entry: PackedTableEntry) -> Self {
        let flow = Flow::from_entry(entry);
        let mixed = (entry.0[0].rotate_right(PackedTableEntry::FINGERPRINT_SHIFT)
            ^ u64::from(flow.backend.0))
        .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self {
            // The top bit keeps the word from being 0.
            hash_without_expiry: (mixed ^ entry.0[0] << 32) & Self::IDENTITY_MASK | 1 << 63,
            has_refreshed_idle_timer: false,
            expires_at_tick: flow.expires_at_tick,
        }
    }

    const fn from_word(word: u64) -> Self {
        Self {
            hash_without_expiry: word & Self::IDENTITY_MASK,
            has_refreshed_idle_timer: word & Self::REFRESHED != 0,
            expires_at_tick: word as u32 & TICK_MASK,
        }
    }

    fn to_word(self) -> u64 {
        self.hash_without_expiry
            | (u64::from(self.has_refreshed_idle_timer) * Self::REFRESHED)
            | u64::from(self.expires_at_tick)
    }

    /// Returns the version to record after a scan has found the flow entry as `current` at tick `now`.
    /// Each new version sends the entry to the other nodes again. To limit that traffic, an entry of
    /// which only the expiry has changed gets a new version only once per quarter of its timeout. As an
    /// exception, a flow that may be a datagram flow also gets one when its expiry is first extended.
    fn version_after_scan(self, current: Self, now: u32) -> Self {
        if current.hash_without_expiry != self.hash_without_expiry {
            return current;
        }
        let extended_by = flow::ticks_left(current.expires_at_tick, self.expires_at_tick);
        let ticks_left = flow::ticks_left(current.expires_at_tick, now);
        let may_be_datagrams = ticks_left <= FlowState::REPLIED.idle_timeout_ticks(false) + 1;
        let is_first_refresh =
            may_be_datagrams && !self.has_refreshed_idle_timer && extended_by > 0;
        match is_first_refresh || extended_by > ticks_left / 4 {
            true => Self {
                has_refreshed_idle_timer: true,
                ..current
            },
            false => self,
        }
    }
}

impl Flows<'_> {
    /// Creates a handle that reads this node's flow entries and session affinities, for replication to
    /// other nodes.
    pub fn create_replica_exporter(&self) -> ReplicaExporter {
        let capacity = self.services.max_flow_table_capacity() as usize;
        ReplicaExporter {
            current_maps: self.current_maps.clone(),
            maps: self.services.maps.clone(),
            services: self.snapshot_services(),
            frontend_by_service_with_affinity: BTreeMap::new(),
            affinity_frontends_are_stale: true,
            // The pages stay unallocated until flows use them.
            flow_versions: vec![0; capacity],
            exported_flow_bitmap: vec![0; capacity.div_ceil(u64::BITS as usize)],
            affinities: Vec::new(),
            last_scan_tick: 0,
            has_missed_scans: false,
        }
    }
}

impl ReplicaExporter {
    /// Sets the snapshot of frontends and backends that translates the indices in map entries to
    /// addresses.
    pub fn set_services(&mut self, services: &ServiceSnapshot) {
        if self.services != *services {
            self.services.clone_from(services);
            self.affinity_frontends_are_stale = true;
        }
    }

    /// Returns the number of clients' packets that have been forwarded so far. While it stays the
    /// same, the BPF programs create no flow, and a scan is unnecessary.
    ///
    /// # Errors
    ///
    /// Fails if the counters cannot be read.
    pub fn count_forwarded_packets(&self) -> Result<u64> {
        let mut packets = 0_u64;
        for hook in [Hook::Xdp, Hook::TcIngress] {
            for verdict in [
                Verdict::ForwardLocal,
                Verdict::ForwardNat,
                Verdict::ForwardDsr,
            ] {
                let count = self
                    .maps
                    .verdicts
                    .sum_over_cpus(verdict.counter_index(hook))?;
                packets = packets.wrapping_add(count.packets);
            }
        }
        Ok(packets)
    }

    /// Estimates the number of flows at the last scan, including those without a replica.
    pub fn estimate_flow_count(&self) -> u32 {
        self.maps
            .flow_tables
            .estimate_flow_count(self.last_scan_tick)
    }

    /// Makes the next scan count the datagram flows with a recent packet as long-lived. Call it after a time
    /// without scans: two scans need over a second to tell, and an address can move sooner.
    pub const fn record_missed_scans(&mut self) {
        self.has_missed_scans = true;
    }

    /// Scans the maps, and returns the indices of the flow entries and session affinities that have
    /// appeared, changed or ended since the last scan. Connections that have not completed their
    /// handshake count only for the VIPs for which `includes_handshakes` holds, because a SYN flood
    /// consists of them.
    ///
    /// # Errors
    ///
    /// Fails if the clock or the session affinities cannot be read. The next scan then reports the
    /// changes.
    pub fn scan_for_changed_entries(
        &mut self,
        includes_handshakes: impl Fn(Addr) -> bool,
    ) -> Result<Vec<u32>> {
        self.switch_to_current_maps();
        self.last_scan_tick = self.maps.clock.read_tick()?;
        let mut changed = self.scan_affinities()?;
        let has_missed_scans = std::mem::take(&mut self.has_missed_scans);
        for (chunk, exported) in self.exported_flow_bitmap.iter_mut().enumerate() {
            let first = chunk as u32 * u64::BITS;
            let candidates = self.maps.flow_tables.read_occupancy_bitmask_from(first) | *exported;
            if candidates == 0 {
                continue;
            }
            for bit in positions_of_set_bits(candidates) {
                let entry = self.maps.flow_tables.read_packed_entry(first + bit);
                let flow = Flow::from_entry(entry);
                let is_exported = entry.is_occupied()
                    && flow.backend.index() != 0
                    && !flow.is_expired(self.last_scan_tick)
                    && !flow.state.is_closed()
                    && (flow.state.contains(FlowState::CONFIRMED)
                        || self
                            .maps
                            .flow_tables
                            .read_flow(first + bit)
                            .is_some_and(|stored| includes_handshakes(stored.tuple.dst)));
                let stored = &mut self.flow_versions[(first + bit) as usize];
                let current = FlowVersion {
                    has_refreshed_idle_timer: has_missed_scans
                        && flow.idle_ticks(self.last_scan_tick, false) <= 1,
                    ..FlowVersion::from_entry(entry)
                };
                let version = match is_exported {
                    true => FlowVersion::from_word(*stored)
                        .version_after_scan(current, self.last_scan_tick)
                        .to_word(),
                    false => 0,
                };
                if version != *stored {
                    *stored = version;
                    *exported = *exported & !(1 << bit) | u64::from(is_exported) << bit;
                    changed.push(first + bit);
                }
            }
        }
        Ok(changed)
    }

    /// Switches to the current BPF maps, so that those which a resize has replaced can be freed. The
    /// flows then have other indices, which the next scan reports as changes.
    pub fn switch_to_current_maps(&mut self) {
        self.maps
            .clone_from(&self.current_maps.prevent_replacement());
    }

    fn scan_affinities(&mut self) -> Result<Vec<u32>> {
        if std::mem::take(&mut self.affinity_frontends_are_stale) {
            self.frontend_by_service_with_affinity =
                find_frontend_per_service_with_affinity(&self.services);
        }
        let frontends = &self.frontend_by_service_with_affinity;
        let mut current = HashMap::new();
        if !frontends.is_empty() {
            // The iteration starts again whenever its current key is evicted.
            for entry in self.maps.affinity.map.iter().take(2 * MAX_AFFINITY_CLIENTS) {
                let (client, affinity) = self.maps.affinity.add_map_name_to_error(entry)?;
                if frontends.contains_key(&client.service_index)
                    && !affinity.is_expired(self.last_scan_tick)
                {
                    current.insert(client, affinity);
                }
            }
        }
        let (first_index, mut changed) = (self.flow_versions.len() as u32, Vec::new());
        for (index, known) in (first_index..).zip(&mut self.affinities) {
            let latest = known.and_then(|(client, _)| current.remove_entry(&client));
            if std::mem::replace(known, latest) != latest {
                changed.push(index);
            }
        }
        let mut position = 0;
        for added in current {
            while self.affinities.get(position).is_some_and(Option::is_some) {
                position += 1;
            }
            match self.affinities.get_mut(position) {
                Some(free) => *free = Some(added),
                None => self.affinities.push(Some(added)),
            }
            changed.push(first_index + position as u32);
        }
        Ok(changed)
    }

    /// Returns the indices of all flow entries and session affinities that the last scan found for
    /// replication to other nodes. [`Self::read_replica`] takes such an index.
    pub fn list_exported_entry_indices(&self) -> impl Iterator<Item = u32> {
        let chunks = (0..)
            .step_by(u64::BITS as usize)
            .zip(&self.exported_flow_bitmap);
        let flows = chunks
            .flat_map(|(first, mask)| positions_of_set_bits(*mask).map(move |bit| first + bit));
        let affinities = (self.flow_versions.len() as u32..).zip(&self.affinities);
        flows.chain(affinities.filter_map(|(index, affinity)| affinity.map(|_| index)))
    }

    /// Returns the flow entry or session affinity at `index` in a form that another node can import, or
    /// `None` if there is none that it could use.
    pub fn read_replica(&self, index: u32) -> Option<Replica> {
        match (index as usize).checked_sub(self.flow_versions.len()) {
            None => self.read_flow(index).map(Replica::Flow),
            Some(position) => self.read_affinity(position).map(Replica::Affinity),
        }
    }

    fn read_flow(&self, index: u32) -> Option<FlowReplica> {
        let version = *self.flow_versions.get(index as usize)?;
        let stored = self
            .maps
            .flow_tables
            .read_flow(index)
            .filter(|_| version != 0)?;
        let (tuple, flow) = (stored.tuple, stored.flow);
        let is_tcp = tuple.protocol == Protocol::Tcp as u8;
        if stored.origin != FlowOrigin::External || flow.state.is_closed() {
            return None;
        }
        let backend = self.find_backend(flow.backend)?;
        let route = match (stored.snat_endpoint(), backend.mode()) {
            (Some((source, port)), _) if source == tuple.dst => FlowForwardingPath::VipSnat(port),
            (_, ForwardingMode::Local) => FlowForwardingPath::Local,
            (None, ForwardingMode::Dsr) => FlowForwardingPath::Dsr(backend.dsr_node_addr),
            _ => FlowForwardingPath::NodeSnat,
        };
        // Most datagram flows are one request and one reply. Without the replies in sight, only the
        // passing of time tells the others apart.
        let is_long_lived = flow.state.is_assured(false)
            && (stored.reply_tuple.is_some()
                || FlowVersion::from_word(version).has_refreshed_idle_timer);
        (is_tcp || is_long_lived).then(|| FlowReplica {
            tuple,
            backend: (backend.addr, backend.port),
            forwarding_path: route,
            state: flow.state,
            idle_ticks: flow.idle_ticks(self.last_scan_tick, is_tcp),
        })
    }

    fn read_affinity(&self, position: usize) -> Option<AffinityReplica> {
        let (client, affinity) = (*self.affinities.get(position)?)?;
        let backend = self.find_backend(affinity.backend())?;
        let key = self
            .frontend_by_service_with_affinity
            .get(&client.service_index)?;
        Some(AffinityReplica {
            frontend: Frontend::new(key.addr, key.port, key.protocol),
            client: client.addr,
            backend: (backend.addr, backend.port),
            ticks_left: affinity.ticks_left(self.last_scan_tick),
        })
    }

    fn find_backend(&self, id: BackendId) -> Option<Backend> {
        let has_id = |backend: &Backend| backend.has_id(id);
        let known = self
            .services
            .backends
            .get(id.index())
            .copied()
            .filter(has_id);
        // A flow can use a new backend before the snapshot has it.
        known.or_else(|| self.maps.backends.get(id.index()).ok().filter(has_id))
    }

    /// Removes the flow at `index` from the flow table if `is_obsolete` returns true for it. Returns
    /// whether it was removed.
    pub fn remove_flow_if(&self, index: u32, is_obsolete: impl Fn(&FlowReplica) -> bool) -> bool {
        let replica = self.read_flow(index).filter(is_obsolete);
        let stored = replica.and_then(|replica| self.maps.flow_tables.get(&replica.tuple));
        stored.is_some_and(|stored| self.maps.flow_tables.remove(&stored))
    }
}

/// Returns one frontend of each service with session affinity, by service index. Only frontends whose
/// address may move to another node are chosen: those on announced VIPs, and those on host addresses,
/// which may be floating addresses. Node ports on host addresses are not chosen.
fn find_frontend_per_service_with_affinity(services: &ServiceSnapshot) -> BTreeMap<u32, Frontend> {
    let frontends = services.frontends.iter();
    let with_affinity = frontends.filter(|(frontend, value)| {
        let table = services.slot_tables.get(&value.service_index());
        let may_be_floating = services.has_role(frontend.addr, AddressRoles::HOST)
            && !services.node_ports.contains_key(*frontend)
            || services.has_role(frontend.addr, AddressRoles::FLOATING);
        table.is_some_and(|table| table.has_affinity())
            && (may_be_floating || services.has_role(frontend.addr, AddressRoles::ANNOUNCED))
    });
    with_affinity
        .map(|(frontend, value)| (value.service_index(), *frontend))
        .collect()
}
