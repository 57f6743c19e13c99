//! Stores the flow entries and session affinities that peers replicate to this node, and writes those
//! for VIPs that this node owns into the BPF maps.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{BuildHasher, RandomState},
    time::{Duration, Instant},
};

use lb_common::Addr;
use lb_datapath::{DatapathError, Replica, ReplicaImporter, ServiceSnapshot, TcpResetSuppression};
use lb_findings::Finding;

use super::{
    plan::{RESET_HOLD_PERIOD, ReplicationPlan},
    protocol::ReplicaUpdate,
    room::TakeoverRoom,
    store::ReplicaStore,
};

/// Number of stored flow entries and affinities that an import processes before it checks its time
/// limit.
const IMPORT_BATCH: usize = 128;

/// The flow entries and session affinities received from peers, and the state of writing them into the
/// BPF maps. The replication thread shares it with the agent, which writes them itself when it gains a
/// VIP, so that they are in the maps before the first packet arrives.
pub(super) struct InboundReplicas {
    store: ReplicaStore,
    room: TakeoverRoom,
    importer: ReplicaImporter,
    tcp_reset_suppressions: TcpResetSuppression,
    owned_vips: BTreeSet<Addr>,
    peer_addresses: BTreeMap<String, Addr>,
    pending_imports: VecDeque<PendingImport>,
    /// Whether an import has changed the maps since [`Self::take_maps_changed_flag`].
    has_import_changed_maps: bool,
}

/// A queued job that writes one peer's replicated flow entries for newly gained VIPs into the BPF maps,
/// with the index at which it continues.
struct PendingImport {
    peer: String,
    vips: BTreeSet<Addr>,
    next_index: u32,
}

/// Returns a number that differs between calls and between processes.
pub(super) fn random_id() -> u64 {
    RandomState::new().hash_one(0_u8)
}

impl InboundReplicas {
    pub(super) fn new(importer: ReplicaImporter, reset_holds: TcpResetSuppression) -> Self {
        Self {
            store: ReplicaStore::new(importer.capacity()),
            room: TakeoverRoom::default(),
            importer,
            tcp_reset_suppressions: reset_holds,
            owned_vips: BTreeSet::new(),
            peer_addresses: BTreeMap::new(),
            pending_imports: VecDeque::new(),
            has_import_changed_maps: false,
        }
    }

    /// Stores a new replication plan. Schedules writing the stored entries of peers into the BPF maps,
    /// for the VIPs that this node has gained and for the peers whose address has changed.
    pub(super) fn set_plan(&mut self, plan: &ReplicationPlan, services: &ServiceSnapshot) {
        let gained: BTreeSet<Addr> = &plan.owned_vips - &self.owned_vips;
        for peer in self.store.peer_names() {
            let [old, new] =
                [&self.peer_addresses, &plan.peer_addresses].map(|all| all.get(peer).copied());
            let mut vips = &gained;
            if old != new {
                self.importer.record_node_address_change(old, new);
                vips = &plan.owned_vips;
            }
            if !vips.is_empty() {
                self.pending_imports.push_back(PendingImport {
                    peer: peer.clone(),
                    vips: vips.clone(),
                    next_index: 0,
                });
            }
        }
        self.owned_vips.clone_from(&plan.owned_vips);
        self.peer_addresses.clone_from(&plan.peer_addresses);
        self.importer
            .set_nodes_dropping_datagrams(&plan.nodes_dropping_datagrams);
        self.importer.set_services(services);
    }

    /// Writes the peers' entries that are queued for import into the BPF maps, for about `time_limit`.
    /// Returns whether some remain.
    pub(super) fn import_pending_replicas(&mut self, time_limit: Duration) -> bool {
        let started_at = Instant::now();
        while started_at.elapsed() < time_limit
            && let Some(mut pending) = self.pending_imports.pop_front()
        {
            let range = (pending.next_index, IMPORT_BATCH);
            let (batch, next_index) =
                self.store
                    .read_batch(&pending.peer, &pending.vips, range, Instant::now());
            self.import_replicas(&pending.peer, batch);
            if let Some(next_index) = next_index {
                pending.next_index = next_index;
                self.pending_imports.push_back(pending);
            }
        }
        !self.pending_imports.is_empty()
    }

    /// Stores the flow entries and affinities in a peer's datagram, and writes those for this node's
    /// VIPs into the BPF maps. Returns the epoch for the acknowledgement, which tells the sender
    /// whether this node has since dropped its entries. Returns `None` if the sender must repeat the
    /// datagram because the store is full.
    pub(super) fn receive_updates(
        &mut self,
        peer: &str,
        session: u64,
        updates: &[ReplicaUpdate],
    ) -> Option<u64> {
        let receipt =
            self.store
                .apply_updates((peer, session), updates, Instant::now(), random_id());
        self.importer
            .reserve_room_for_replicas(self.store.count_replicas());
        let replicas = updates.iter().filter_map(|(_, replica)| *replica);
        self.import_replicas(
            peer,
            replicas.filter_map(|replica| replica.with_added_idle_time(Duration::ZERO)),
        );
        (!receipt.has_overflowed).then_some(receipt.epoch)
    }

    /// Lets the flow table grow for the flows of a peer from which this node would take over.
    pub(super) fn receive_load(&mut self, peer: String, flow_count: u32) {
        self.room.record_load(peer, flow_count, Instant::now());
        self.importer
            .reserve_room_for_flows(self.room.count_flows_of_peers());
    }

    pub(super) fn list_findings(&self) -> impl Iterator<Item = Finding> + use<> {
        let overflow = self.store.report_overflow(Instant::now());
        overflow.into_iter().chain(self.room.report_losses())
    }

    fn import_replicas(&mut self, peer: &str, replicas: impl IntoIterator<Item = Replica>) {
        let origin = self.peer_addresses.get(peer).copied();
        for replica in replicas {
            if !self.owned_vips.contains(&replica.vip()) {
                continue;
            }
            match self.importer.import(&replica, origin) {
                Ok(has_changed) => self.has_import_changed_maps |= has_changed,
                Err(error) => return tracing::warn!("taking over connections of {peer}: {error}"),
            }
        }
        self.room
            .record_losses(self.importer.take_lost_flows(), Instant::now());
    }

    /// Returns whether an import has changed the maps since the last call.
    pub(super) fn take_maps_changed_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_import_changed_maps)
    }

    /// Makes the datapath drop packets of unknown connections to `vips` for [`RESET_HOLD_PERIOD`],
    /// instead of answering them with a TCP reset.
    pub(super) fn suppress_tcp_resets(
        &mut self,
        vips: &BTreeSet<Addr>,
    ) -> Result<(), DatapathError> {
        self.tcp_reset_suppressions
            .suppress_resets_for_vips(vips.iter().copied(), RESET_HOLD_PERIOD)
    }

    pub(super) fn suppress_resets_of_host_stack(
        &mut self,
        address: Addr,
    ) -> Result<(), DatapathError> {
        self.tcp_reset_suppressions
            .suppress_resets_of_host_stack([address], lb_model::timers::HOST_RESET_HOLD)
    }

    /// Drops the entries of peers that have stopped sending, and the expired periods in which resets
    /// are suppressed. Also switches to the new BPF maps after a resize.
    pub(super) fn expire_replicas_and_tcp_reset_suppressions(
        &mut self,
    ) -> Result<(), DatapathError> {
        self.store.remove_silent_peers(Instant::now());
        self.importer
            .reserve_room_for_replicas(self.store.count_replicas());
        self.room.expire(Instant::now());
        self.importer
            .reserve_room_for_flows(self.room.count_flows_of_peers());
        self.importer.switch_to_current_maps();
        self.tcp_reset_suppressions.remove_expired()
    }
}
