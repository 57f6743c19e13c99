//! The replication thread: scans the flow table, sends the changes, and receives those of peers.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use lb_common::config::INITIAL_FLOWS;
use lb_datapath::{
    DatapathError, FlowForwardingPath, FlowReplica, Replica, ReplicaExporter, ServiceSnapshot,
};
use lb_findings::Finding;
use lb_gossip::{PeerMessage, PeerSender};
use lb_linux::timer::Timer;
use tokio::sync::{mpsc, watch};

use super::{
    inbound::{InboundReplicas, random_id},
    plan::{RESET_HOLD_PERIOD, ReplicationPlan},
    protocol::{self, Datagram},
    stream::OutboundStream,
};

/// Interval between scans of the flow table. A connection is replicated only once a scan has found it,
/// so a failover can break the connections that are younger than this.
const SCAN_INTERVAL: Duration = Duration::from_millis(350);
/// Minimum pause after a scan of the flow table, as a multiple of the time that the scan took. This
/// bounds the share of CPU time spent on scanning a large table.
const SCAN_PAUSE_FACTOR: u32 = 4;
/// Maximum time between two rounds of the loop while a recipient has not acknowledged every change.
const POLL_INTERVAL: Duration = Duration::from_millis(175);
/// A gap between two iterations of the replication loop that is at least this long means that the agent
/// was suspended. Another node may have owned this node's VIPs meanwhile, without this node ever
/// learning of it.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(550);
/// Interval of the work that is not urgent: removing what has expired or has been handed over.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// The period in which at most `DATAGRAMS_PER_BURST` datagrams of updates are sent, which gives 1,500 a
/// second. The rate is limited because the same thread sends the gossip heartbeats.
const BURST_INTERVAL: Duration = Duration::from_millis(20);
const DATAGRAMS_PER_BURST: u32 = 30;
/// The number of flows from which the recipients learn of it, so that their tables grow before a failover.
const MIN_REPORTED_FLOWS: u32 = INITIAL_FLOWS as u32 / 8;
/// Maximum time for which the thread holds the lock on the peers' entries while it writes them into the
/// BPF maps. The agent's main loop needs the same lock.
const MAX_IMPORT_LOCK_TIME: Duration = Duration::from_millis(2);

/// The replication plan and the services, as the agent's main loop last passed them to the replication
/// thread.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkerInputs {
    pub(super) plan: ReplicationPlan,
    pub(super) services: ServiceSnapshot,
    /// Whether the agent waits for all current entries to be acknowledged.
    pub(super) is_flush_requested: bool,
}

pub(super) struct Worker {
    exporter: ReplicaExporter,
    inbound: Arc<Mutex<InboundReplicas>>,
    outbox: PeerSender,
    /// Set to true once a requested flush is complete.
    is_flush_complete: watch::Sender<bool>,
    /// A finding for each recipient that does not acknowledge its entries.
    stalled_peers: watch::Sender<Vec<Finding>>,
    inputs: WorkerInputs,
    streams: BTreeMap<String, OutboundStream>,
    next_scan_at: Instant,
    /// The earliest time at which a changed plan or a flush may trigger a scan of the flow table.
    scan_allowed_at: Instant,
    /// The datapath's count of forwarded packets just before the last scan of the flow table. A scan
    /// may be skipped while that count is unchanged. `None` if the next scan must not be skipped.
    forwarded_packet_count_at_last_scan: Option<u64>,
    next_cleanup_at: Instant,
    burst_started_at: Instant,
    datagrams_in_burst: u32,
}

/// Locks the shared state. It stays consistent even if a thread has panicked, because it holds
/// independent entries.
pub(super) fn lock_inbound(inbound: &Mutex<InboundReplicas>) -> MutexGuard<'_, InboundReplicas> {
    inbound.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Worker {
    pub(super) fn new(
        exporter: ReplicaExporter,
        inbound: Arc<Mutex<InboundReplicas>>,
        outbox: PeerSender,
        flushed: watch::Sender<bool>,
        stalled_peers: watch::Sender<Vec<Finding>>,
    ) -> Self {
        let now = Instant::now();
        Self {
            exporter,
            inbound,
            outbox,
            is_flush_complete: flushed,
            stalled_peers,
            inputs: WorkerInputs::default(),
            streams: BTreeMap::new(),
            next_scan_at: now,
            scan_allowed_at: now,
            forwarded_packet_count_at_last_scan: None,
            next_cleanup_at: now,
            burst_started_at: now,
            datagrams_in_burst: 0,
        }
    }

    /// Runs until the agent or gossip has stopped.
    pub(super) async fn run_until_stopped(
        mut self,
        mut timer: Timer,
        mut instructions: watch::Receiver<WorkerInputs>,
        mut inbox: mpsc::Receiver<PeerMessage>,
    ) {
        let (mut next_round_at, mut woke_at) = (Instant::now(), Instant::now());
        let mut last_error = None;
        loop {
            let mut messages = Vec::new();
            let has_new_instructions = tokio::select! {
                changed = instructions.changed() => match changed {
                    Ok(()) => true,
                    Err(_) => return,
                },
                count = inbox.recv_many(&mut messages, 256) => match count {
                    0 => return,
                    _ => false,
                },
                slept = timer.sleep_until(next_round_at.into()) => match slept {
                    Ok(()) => false,
                    Err(error) => return tracing::error!("replicating connections has stopped: {error}"),
                },
            };
            let previous_wakeup = std::mem::replace(&mut woke_at, Instant::now());
            let held = self.suppress_resets_after_agent_pause(woke_at - previous_wakeup);
            if has_new_instructions {
                let latest = instructions.borrow_and_update().clone();
                self.apply_inputs(latest);
            }
            for message in messages {
                self.on_message(message);
            }
            let is_importing =
                lock_inbound(&self.inbound).import_pending_replicas(MAX_IMPORT_LOCK_TIME);
            let result = held
                .and(self.scan_flow_table_if_due(woke_at))
                .and(self.clean_up_if_due());
            let error = result.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!("replicating connections: {error}; they may break in a failover");
            }
            last_error = error;
            self.send_updates();
            self.report_stalled_peers();
            next_round_at = match is_importing {
                true => woke_at,
                false => self.schedule_next_round(woke_at),
            };
        }
    }

    /// Returns the time of the round after the one that began at `woke_at`.
    fn schedule_next_round(&self, woke_at: Instant) -> Instant {
        let mut streams = self.streams.values();
        if streams.clone().any(OutboundStream::has_sendable_changes) {
            Instant::now() + BURST_INTERVAL
        } else if self.streams.is_empty() {
            woke_at + CLEANUP_INTERVAL
        } else if streams.all(OutboundStream::is_in_sync) {
            // The pause after a long scan must not look like a suspension.
            self.next_scan_at.min(woke_at + SCAN_INTERVAL)
        } else {
            self.next_scan_at.min(woke_at + POLL_INTERVAL)
        }
    }

    fn suppress_resets_after_agent_pause(
        &self,
        time_since_wakeup: Duration,
    ) -> Result<(), DatapathError> {
        if self.streams.is_empty() || time_since_wakeup < PAUSE_THRESHOLD {
            return Ok(());
        }
        lock_inbound(&self.inbound).suppress_tcp_resets(&self.inputs.plan.owned_vips)
    }

    /// Applies a new replication plan from the agent's main loop: opens and closes the streams to
    /// peers, and queues the flow entries of the VIPs that a peer should newly get or no longer keep.
    fn apply_inputs(&mut self, instructions: WorkerInputs) {
        let previous = std::mem::replace(&mut self.inputs, instructions);
        let WorkerInputs { plan, services, .. } = &self.inputs;
        self.exporter.set_services(services);
        if *plan != previous.plan || self.inputs.is_flush_requested {
            (self.next_scan_at, self.forwarded_packet_count_at_last_scan) =
                (self.scan_allowed_at, None);
        }
        if self.streams.is_empty() {
            self.exporter.record_missed_scans();
        }
        let recipients = &plan.vips_by_recipient;
        self.streams.retain(|peer, _| recipients.contains_key(peer));
        let changed = recipients
            .iter()
            .filter(|(peer, vips)| previous.plan.vips_by_recipient.get(*peer) != Some(vips));
        for (peer, vips) in changed {
            let stream = self.streams.entry(peer.clone());
            let stream = stream.or_insert_with(|| OutboundStream::new(random_id()));
            for index in self.exporter.list_exported_entry_indices() {
                let vip = self.exporter.read_replica(index).as_ref().map(Replica::vip);
                stream.set_whether_peer_needs_entry(
                    index,
                    vip.is_some_and(|vip| vips.contains(&vip)),
                );
            }
        }
    }

    fn on_message(&mut self, PeerMessage { peer, payload }: PeerMessage) {
        match protocol::decode_datagram(&payload) {
            Some(Datagram::Updates(id, updates)) => {
                let epoch =
                    lock_inbound(&self.inbound).receive_updates(&peer, id.session, &updates);
                if let Some(epoch) = epoch {
                    send_to_peer(&self.outbox, peer, protocol::encode_ack(id, epoch));
                }
            }
            Some(Datagram::Ack(id, epoch)) => {
                if let Some(stream) = self.streams.get_mut(&peer) {
                    stream.on_ack(id, epoch, Instant::now());
                }
            }
            Some(Datagram::Load(flow_count)) => {
                lock_inbound(&self.inbound).receive_load(peer, flow_count);
            }
            None => tracing::debug!("ignoring an unknown message from node {peer}"),
        }
    }

    fn scan_flow_table_if_due(&mut self, woke_at: Instant) -> Result<(), DatapathError> {
        let started_at = Instant::now();
        if self.streams.is_empty() || started_at < self.next_scan_at {
            return Ok(());
        }
        self.next_scan_at = woke_at + SCAN_INTERVAL;
        let packets = Some(self.exporter.count_forwarded_packets()?);
        if !lock_inbound(&self.inbound).take_maps_changed_flag()
            && packets == self.forwarded_packet_count_at_last_scan
        {
            return Ok(());
        }
        let plan = &self.inputs.plan;
        self.forwarded_packet_count_at_last_scan = None;
        for index in self
            .exporter
            .scan_for_changed_entries(|vip| plan.new_owner_by_released_vip.contains_key(&vip))?
        {
            let vip = self.exporter.read_replica(index).as_ref().map(Replica::vip);
            // Both maps have the same keys.
            for (stream, vips) in self
                .streams
                .values_mut()
                .zip(plan.vips_by_recipient.values())
            {
                stream.record_change(index, vip.is_some_and(|vip| vips.contains(&vip)));
            }
        }
        let flow_count = self.exporter.estimate_flow_count();
        for peer in self
            .streams
            .keys()
            .filter(|_| flow_count >= MIN_REPORTED_FLOWS)
        {
            send_to_peer(
                &self.outbox,
                peer.clone(),
                protocol::encode_load(flow_count),
            );
        }
        self.forwarded_packet_count_at_last_scan = packets;
        self.scan_allowed_at = Instant::now() + started_at.elapsed() * SCAN_PAUSE_FACTOR;
        self.next_scan_at = self.next_scan_at.max(self.scan_allowed_at);
        Ok(())
    }

    /// Sends datagrams to the recipients in turn, up to the rate limit.
    fn send_updates(&mut self) {
        let now = Instant::now();
        if now >= self.burst_started_at + BURST_INTERVAL {
            (self.burst_started_at, self.datagrams_in_burst) = (now, 0);
        }
        let mut is_sending = true;
        while is_sending && self.datagrams_in_burst < DATAGRAMS_PER_BURST {
            is_sending = false;
            let recipients = &self.inputs.plan.vips_by_recipient;
            for (stream, (peer, vips)) in self.streams.values_mut().zip(recipients) {
                let is_wanted = |replica: &Replica| vips.contains(&replica.vip());
                let read = |index| self.exporter.read_replica(index).filter(is_wanted);
                if let Some(datagram) = stream.next_datagram(now, read) {
                    send_to_peer(&self.outbox, peer.clone(), datagram);
                    self.datagrams_in_burst += 1;
                    is_sending = true;
                }
            }
        }
        let has_scanned = self.forwarded_packet_count_at_last_scan.is_some();
        let is_in_sync = |stream: &OutboundStream| has_scanned && stream.is_in_sync();
        if self.inputs.is_flush_requested && self.streams.values().all(is_in_sync) {
            self.is_flush_complete.send_replace(true);
        }
    }

    fn report_stalled_peers(&self) {
        let now = Instant::now();
        let stalled = self
            .streams
            .iter()
            .filter_map(|(peer, stream)| stream.report_stall(peer, now));
        self.stalled_peers.send_replace(stalled.collect());
    }

    fn clean_up_if_due(&mut self) -> Result<(), DatapathError> {
        let now = Instant::now();
        if now < self.next_cleanup_at {
            return Ok(());
        }
        self.next_cleanup_at = now + CLEANUP_INTERVAL;
        self.remove_handed_over_flows();
        // Flows also end without a client's packet.
        self.forwarded_packet_count_at_last_scan = None;
        self.exporter.switch_to_current_maps();
        lock_inbound(&self.inbound).expire_replicas_and_tcp_reset_suppressions()
    }

    /// Removes the entries of flows that the new owner of their VIP continues without this node.
    /// This node would never see them end.
    fn remove_handed_over_flows(&self) {
        let owners = &self.inputs.plan.new_owner_by_released_vip;
        for (peer, stream) in &self.streams {
            if !stream.is_in_sync() || !owners.values().flatten().any(|owner| owner == peer) {
                continue;
            }
            let is_handed_over = |flow: &FlowReplica| {
                owners
                    .get(&flow.tuple.dst)
                    .is_some_and(|owner| owner.as_ref() == Some(peer))
                    && matches!(
                        flow.forwarding_path,
                        FlowForwardingPath::VipSnat(_) | FlowForwardingPath::Dsr(_)
                    )
                    && u64::from(flow.idle_ticks) >= RESET_HOLD_PERIOD.as_secs()
            };
            for index in stream.sent_indices() {
                self.exporter.remove_flow_if(index, is_handed_over);
            }
        }
    }
}

fn send_to_peer(outbox: &PeerSender, peer: String, payload: Vec<u8>) {
    // A full queue is a loss like any other, which the missing acknowledgement reveals.
    if let Err(error) = outbox.try_send(PeerMessage { peer, payload }) {
        tracing::debug!("sending replicas: {error}");
    }
}
