//! Counts the connections that this node still has to the backends that the group drains, so that
//! `naru drain` on any node can add them up.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use lb_datapath::{Datapath, DatapathError};
use lb_findings::{Finding, FindingId};
use lb_group::drain::{self, DrainProgress, DrainTarget};

use super::LocalNode;
use crate::runtime::paced_job::PacedJob;

/// The minimum interval between two counts. It is a little shorter than the agent's tick.
const MIN_INTERVAL: Duration = Duration::from_millis(800);
/// The minimum interval between two counts, as a multiple of the duration of the last one. A count scans
/// the flow table, and a drain may last for weeks.
const MIN_INTERVAL_TO_DURATION_RATIO: u32 = 20;

type ProgressByDrain = BTreeMap<DrainTarget, DrainProgress>;

/// Runs the counts on another thread, and keeps the latest result.
#[derive(Default)]
pub(crate) struct DrainProgressCounter {
    count: PacedJob<ProgressByDrain>,
    latest: ProgressByDrain,
    pub(super) failure: Option<Finding>,
}

impl DrainProgressCounter {
    pub(crate) const fn latest(&self) -> &ProgressByDrain {
        &self.latest
    }

    /// Waits until a count ends. Returns whether its result differs from the last one.
    pub(crate) async fn wait_for_count(&mut self) -> bool {
        match self.count.wait_for_result().await {
            Ok(counted) => {
                self.failure = None;
                std::mem::replace(&mut self.latest, counted) != self.latest
            }
            Err(error) => {
                let cause = format!("counting the connections of drained backends failed: {error}");
                self.failure = Some(Finding::new(FindingId::TaskFailed, "drains", cause));
                false
            }
        }
    }
}

/// The connections and clients of one drain's backends on this node.
pub(crate) struct DrainedBackendUse {
    pub(crate) connections_by_backend: BTreeMap<SocketAddr, u64>,
    pub(crate) clients_with_affinity: usize,
}

impl LocalNode {
    /// Starts a count if the group's drains have changed, or the last count is old. The maps must hold
    /// these drains.
    pub(crate) fn count_drained_connections_if_due(&mut self, datapath: &Datapath) {
        let (counter, drains) = (&self.drain_progress, &self.store.state().group_drains);
        let counted = counter.latest.iter();
        let has_changed = !drains
            .list_drained()
            .eq(counted.map(|(target, progress)| (target, progress.stamp)));
        let pause = counter.count.pace().cost.elapsed * MIN_INTERVAL_TO_DURATION_RATIO;
        let is_old = counter.count.is_due(MIN_INTERVAL.max(pause));
        let is_due = match counter.failure {
            Some(_) => is_old,
            None => has_changed || is_old && !counter.latest.is_empty(),
        };
        if !is_due || counter.count.is_running() || self.peers.gossip().is_standalone() {
            return;
        }
        // A count confirms the drain to the other nodes, so the drain must be in the maps.
        if has_changed && !self.is_desired_applied() {
            return;
        }
        let (targets, stamps): (Vec<_>, Vec<_>) = (drains.list_drained())
            .map(|(target, stamp)| (target.clone(), stamp))
            .unzip();
        let count = self.build_drain_count_task(&targets, true, datapath);
        self.drain_progress.count.start(move || {
            let progress = count()?.into_iter().zip(stamps).map(|(used, stamp)| {
                let connections = used.connections_by_backend.into_iter();
                DrainProgress::from_counts(stamp, connections, used.clients_with_affinity)
            });
            anyhow::Ok(targets.into_iter().zip(progress).collect())
        });
    }

    /// Returns a closure that counts the use of each of `targets`. It blocks. With `is_for_group`, it
    /// leaves out the connections that a peer counts.
    pub(crate) fn build_drain_count_task(
        &self,
        targets: &[DrainTarget],
        is_for_group: bool,
        datapath: &Datapath,
    ) -> impl FnOnce() -> Result<Vec<DrainedBackendUse>, DatapathError> + use<> {
        let gossip = self.peers.gossip();
        let peers = gossip.other_members().filter(|_| is_for_group);
        let peers: BTreeSet<&String> = peers.map(|(name, _)| name).collect();
        let counting_nodes: BTreeSet<IpAddr> = (self.list_node_addresses())
            .filter_map(|(ip, name)| peers.contains(name).then_some(ip))
            .collect();
        let backends_by_target = targets.iter().map(|target| {
            let (backends, _) =
                drain::list_drained_backends_and_emptied_services(&self.applied.desired, target);
            (
                self.list_backends_from_before_port_change(&backends),
                backends,
            )
        });
        let backends_by_target: Vec<_> = backends_by_target.collect();
        let flows = datapath.flows().open_flow_reader();
        let affinities = datapath.flows().open_session_affinity_handle();
        move || {
            let counts = flows.count_connections_by_backend(&counting_nodes)?;
            let count_for =
                |address: &SocketAddr| (*address, counts.get(address).copied().unwrap_or_default());
            let uses = backends_by_target.iter().map(|(former, backends)| {
                let former = former.iter().map(count_for).filter(|(_, count)| *count > 0);
                Ok(DrainedBackendUse {
                    connections_by_backend: backends.iter().map(count_for).chain(former).collect(),
                    clients_with_affinity: affinities
                        .count_clients_of_drained_backends(backends)?,
                })
            });
            uses.collect()
        }
    }

    /// Returns the old backends on the IP addresses of `backends` that remain from a change between a
    /// single port and a port range. Those keep only their existing connections.
    fn list_backends_from_before_port_change(&self, backends: &[SocketAddr]) -> Vec<SocketAddr> {
        let image = &self.applied.bpf_map_contents;
        let indices = image.backends_kept_for_old_flows.iter();
        let kept = indices.filter_map(|index| image.backends.get(index));
        let kept = kept.map(|backend| SocketAddr::new(backend.addr.to_ip(), backend.port.get()));
        kept.filter(|old| {
            let mut successors = backends.iter();
            successors.any(|new| new.ip() == old.ip() && (new.port() == 0) != (old.port() == 0))
        })
        .collect()
    }
}
