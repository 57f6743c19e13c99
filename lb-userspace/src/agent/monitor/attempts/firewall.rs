//! Finds the rule by which this host drops the packets of a failing client, with path probes that pose
//! as that client.
//!
//! The periodic path probes cannot tell: they skip mode `dsr`, and pose as neighbours, which a firewall
//! often admits because they are other nodes. Unlike those, these probes move no address. Otherwise a
//! client that a firewall has banned could move it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{ForwardingMode, Tuple, path_probe::LAST_PORT};
use lb_group::findings::Finding;
use lb_node::{
    datapath::Datapath,
    path_probe::{self, PathProbe, ProbeLastSeenAt, ProbeOutcome},
};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::probes::{build_probe_posing_as, predict_backend};
use crate::agent::{local_node::LocalNode, selftest::path_probe::report_probe_loss};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The latest failed attempt to each backend on this node that does not answer.
pub(super) type SilentBackends = BTreeMap<SocketAddr, Tuple>;

#[derive(Default)]
pub(super) struct FirewallProber {
    /// The finding for each backend whose probes this host drops.
    drops: BTreeMap<SocketAddr, Finding>,
    /// The VIP and the outcomes of the round that is under way.
    round: Option<(IpAddr, oneshot::Receiver<Vec<ProbeOutcome>>)>,
    /// The backend of the last round, and its start.
    last_round: Option<(SocketAddr, Instant)>,
}

impl FirewallProber {
    /// Reads the outcomes of the last round, and starts the next one if it is due.
    pub(super) fn poll(
        &mut self,
        silent: &SilentBackends,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) {
        if let Some((vip, mut receiver)) = self.round.take() {
            match receiver.try_recv() {
                Ok(outcomes) => self.record_outcomes(vip, outcomes, node),
                Err(TryRecvError::Empty) => self.round = Some((vip, receiver)),
                Err(TryRecvError::Closed) => {}
            }
        }
        self.drops.retain(|backend, _| silent.contains_key(backend));
        let (previous, started_at) = self.last_round.unzip();
        let mut later = silent
            .iter()
            .filter(|(backend, _)| Some(**backend) > previous);
        if let Some((&backend, tuple)) = later.next().or(silent.first_key_value())
            && self.round.is_none()
            && started_at.is_none_or(|time| time.elapsed() >= PROBE_INTERVAL)
        {
            self.last_round = Some((backend, Instant::now()));
            self.round =
                start_round(tuple, node, datapath).map(|receiver| (tuple.dst.to_ip(), receiver));
        }
    }

    fn record_outcomes(&mut self, vip: IpAddr, outcomes: Vec<ProbeOutcome>, node: &LocalNode) {
        for outcome in outcomes {
            match outcome {
                ProbeOutcome::Succeeded(backend) => drop(self.drops.remove(&backend)),
                ProbeOutcome::Lost {
                    backend,
                    last_seen:
                        last_seen @ (ProbeLastSeenAt::ProbeArrived | ProbeLastSeenAt::ReplyArrived),
                    dropped_by,
                } => {
                    let (links, selectors) = (node.host.links(), &node.options.interfaces);
                    let finding = report_probe_loss(
                        (vip, backend),
                        (last_seen, dropped_by),
                        links,
                        selectors,
                    );
                    self.drops.insert(backend, finding);
                }
                ProbeOutcome::Lost { .. } | ProbeOutcome::Inconclusive => {}
            }
        }
    }

    pub(super) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.drops.values().cloned()
    }
}

/// Sends probes with the addresses of a client's `tuple`. Returns `None` if no interface leads to it.
fn start_round(
    tuple: &Tuple,
    node: &LocalNode,
    datapath: &mut Datapath,
) -> Option<oneshot::Receiver<Vec<ProbeOutcome>>> {
    let (client, frontend) = (tuple.src.to_ip(), (tuple.dst.to_ip(), tuple.dst_port.get()));
    let probe = build_probe_posing_as(client, frontend.into(), node)?;
    let probes = (1..=LAST_PORT).map(|source_port| PathProbe {
        source_port,
        ..probe.clone()
    });
    // In mode `dsr`, a backend on another node would send its reply to the real client.
    let probes = probes.filter(|probe| {
        predict_backend(probe, datapath)
            .is_some_and(|backend| backend.mode() != ForwardingMode::Dsr)
    });
    let probes: Vec<PathProbe> = probes.collect();
    let (flow_tables, (sender, receiver)) = (datapath.flow_tables(), oneshot::channel());
    tokio::task::spawn_blocking(
        move || match path_probe::run_probes(&probes, &flow_tables) {
            Ok(outcomes) => drop(sender.send(outcomes)),
            // The interface has probably disappeared. The next round uses another.
            Err(error) => tracing::debug!("probing the path of {client}: {error}"),
        },
    );
    Some(receiver)
}
