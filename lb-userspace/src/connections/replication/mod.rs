//! Replicates flow entries and session affinities, so that connections survive when their VIP moves.
//!
//! A VIP's current and former owners send its entries to the current owner, to the node that would
//! be elected next, and to one that is about to return. The recipient keeps the entries in memory, and writes them into its BPF maps once
//! it owns the VIP.
//!
//! ```text
//! maps ─► ReplicaExporter ─► OutboundStream ══ peer channel ══► ReplicaStore ─► ReplicaImporter ─► maps
//!                                          ◄══ acknowledgements ══
//! ```

mod inbound;
mod plan;
pub mod protocol;
mod room;
mod store;
mod stream;
mod worker;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use anyhow::Context;
use lb_common::Addr;
use lb_datapath::{Datapath, DatapathError, ServiceSnapshot};
use lb_findings::Finding;
use lb_gossip::{PeerMessage, PeerSender};
use lb_linux::timer::Timer;
use tokio::{
    runtime,
    sync::{mpsc, watch},
    time::timeout,
};

pub(super) use self::plan::{RESET_HOLD_PERIOD, ReplicationPlan};
use self::{
    inbound::InboundReplicas,
    worker::{Worker, WorkerInputs, lock_inbound},
};

/// Maximum time that the agent spends writing peers' flow entries into the BPF maps before it announces
/// a gained VIP. The replication thread writes the rest, and their connections lose packets until then.
const IMPORT_TIME_LIMIT: Duration = Duration::from_millis(10);
/// Maximum time that a stopping agent waits for its last entries to be acknowledged. It allows four repeats,
/// because the check for replays also drops a datagram that another has overtaken.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(800);

/// Handle to the replication thread, which ends when this is dropped.
pub(super) struct FlowReplication {
    inbound: Arc<Mutex<InboundReplicas>>,
    worker_inputs: watch::Sender<WorkerInputs>,
    is_flush_complete: watch::Receiver<bool>,
    stalled_peers: watch::Receiver<Vec<Finding>>,
}

impl FlowReplication {
    /// Starts the replication thread, which sends nothing until [`Self::set_plan`] names the
    /// recipients.
    pub(super) fn start_thread(
        datapath: &Datapath,
        (outbox, inbox): (PeerSender, mpsc::Receiver<PeerMessage>),
    ) -> anyhow::Result<Self> {
        let inbound = InboundReplicas::new(
            datapath.flows().create_replica_importer(),
            datapath.flows().open_reset_suppression_handle(),
        );
        let inbound = Arc::new(Mutex::new(inbound));
        let (instructions, instructions_rx) = watch::channel(WorkerInputs::default());
        let (flushed_tx, flushed) = watch::channel(false);
        let (stalled_peers_tx, stalled_peers) = watch::channel(Vec::new());
        let exporter = datapath.flows().create_replica_exporter();
        let worker = Worker::new(
            exporter,
            Arc::clone(&inbound),
            outbox,
            flushed_tx,
            stalled_peers_tx,
        );
        let runtime = runtime::Builder::new_current_thread().enable_io().build();
        let runtime = runtime.context("starting the runtime for flow replication")?;
        let timer = {
            let _context = runtime.enter();
            Timer::new().context("creating the timer for flow replication")?
        };
        thread::Builder::new()
            .name("replication".to_owned())
            .spawn(move || {
                runtime.block_on(worker.run_until_stopped(timer, instructions_rx, inbox));
            })
            .context("starting the thread for flow replication")?;
        Ok(Self {
            inbound,
            worker_inputs: instructions,
            is_flush_complete: flushed,
            stalled_peers,
        })
    }

    /// Makes the datapath drop packets of unknown connections to `vips` for [`RESET_HOLD_PERIOD`],
    /// instead of answering them with a TCP reset.
    pub(super) fn suppress_tcp_resets(&self, vips: &BTreeSet<Addr>) -> Result<(), DatapathError> {
        match vips.is_empty() {
            true => Ok(()),
            false => lock_inbound(&self.inbound).suppress_tcp_resets(vips),
        }
    }

    /// Keeps the host's stack from resetting the unknown connections to a floating address, for a few seconds.
    pub(super) fn suppress_resets_of_host_stack(&self, address: Addr) -> Result<(), DatapathError> {
        lock_inbound(&self.inbound).suppress_resets_of_host_stack(address)
    }

    /// Sets which flow entries go to which peer. Also writes the entries that peers have sent for newly
    /// gained VIPs into the BPF maps.
    pub(super) fn set_plan(&self, plan: ReplicationPlan, services: ServiceSnapshot) {
        self.worker_inputs.send_if_modified(|current| {
            if current.plan == plan && current.services == services {
                return false;
            }
            let mut inbound = lock_inbound(&self.inbound);
            inbound.set_plan(&plan, &services);
            inbound.import_pending_replicas(IMPORT_TIME_LIMIT);
            (current.plan, current.services) = (plan, services);
            true
        });
    }

    /// Returns a finding for each reason why connections are not replicated.
    pub(super) fn list_findings(&self) -> Vec<Finding> {
        let mut findings = self.stalled_peers.borrow().clone();
        findings.extend(lock_inbound(&self.inbound).list_findings());
        findings
    }

    /// Sends the latest entries, and waits briefly until the recipients have them.
    pub(super) async fn flush_replicas(&mut self) {
        self.worker_inputs
            .send_modify(|current| current.is_flush_requested = true);
        let flushed = self.is_flush_complete.wait_for(|is_flushed| *is_flushed);
        if !matches!(timeout(FLUSH_TIMEOUT, flushed).await, Ok(Ok(_))) {
            tracing::info!("not all nodes have confirmed the newest connections");
        }
    }
}

#[cfg(test)]
mod tests;
