//! Tests whether this host drops the packets of a failing client, with path probes that pose as that
//! client.
//!
//! The periodic path probes cannot tell: they skip mode `dsr`, and pose as neighbours, which a firewall
//! often admits because they are other nodes. Unlike those, these probes move no address. Otherwise a
//! client that a firewall has banned could move it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{ForwardingMode, Protocol, Tuple, path_probe::LAST_PORT};
use lb_node::{
    datapath::{Datapath, TestPacket},
    net::Mac,
    path_probe::{self, PathProbe, ProbeLastSeenAt, ProbeOutcome},
};
use tokio::sync::oneshot::{self, error::TryRecvError};

use crate::{
    agent::{local_node::LocalNode, selftest::path_probe::report_probe_loss},
    findings::Finding,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The source of the probes' frames, which never leave the host. A sample lacks the client's own.
const CLIENT_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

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
    /// Reads the outcomes of the last round, and starts the next one if it is due. Returns whether the
    /// host has stopped dropping the packets of a backend.
    pub(super) fn poll(
        &mut self,
        silent: &SilentBackends,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) -> bool {
        let mut is_repaired = false;
        if let Some((vip, mut receiver)) = self.round.take() {
            match receiver.try_recv() {
                Ok(outcomes) => is_repaired = self.record_outcomes(vip, outcomes, node),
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
        is_repaired
    }

    fn record_outcomes(
        &mut self,
        vip: IpAddr,
        outcomes: Vec<ProbeOutcome>,
        node: &LocalNode,
    ) -> bool {
        let mut is_repaired = false;
        for outcome in outcomes {
            match outcome {
                ProbeOutcome::Succeeded(backend) => {
                    is_repaired |= self.drops.remove(&backend).is_some();
                }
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
        is_repaired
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
    let (links, client) = (node.host.links(), tuple.src.to_ip());
    let (_, ifindex) = links
        .interfaces_allowed_to_announce_vip(tuple.dst.to_ip())
        .min_by_key(|(_, index)| {
            let is_on_link = links
                .list_subnets_of(*index)
                .any(|subnet| subnet.contains(&client));
            !is_on_link
        })?;
    let link = links.by_index.get(&ifindex)?;
    let (mac, frontend) = (
        link.mac?,
        SocketAddr::new(tuple.dst.to_ip(), tuple.dst_port.get()),
    );
    // In mode `dsr`, a backend on another node would send its reply to the real client.
    let source_ports = (1..=LAST_PORT).filter(|&port| {
        let result = datapath.dry_run_packet(&TestPacket {
            client: (client, port).into(),
            frontend,
            protocol: Protocol::Tcp,
            ifindex,
            ingress_mac: mac.0,
        });
        // The periodic dry runs report why one fails.
        let backend = result.ok().and_then(|result| result.backend);
        backend.is_some_and(|backend| backend.mode() != ForwardingMode::Dsr)
    });
    let probes = source_ports.map(|source_port| PathProbe {
        ingress_index_name_and_mac: (ifindex, link.name.clone(), mac),
        spoofed_client: (client, CLIENT_MAC),
        source_port,
        frontend,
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
