//! Path probes, which check that this node really serves clients. The agent periodically sends a
//! synthetic SYN to each VIP along a client's path, through the host's firewall to a backend, and
//! watches for the reply.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::path_probe::LAST_PORT;
use lb_group::findings::{Finding, FindingId};
use lb_node::{
    net::LinkKind,
    path_probe::{DroppingRule, ProbeLastSeenAt, ProbeOutcome},
};
use tokio::task::JoinHandle;

use crate::agent::host::{
    interfaces::{self, InterfaceSelector},
    links::HostInterfaces,
};

/// Interval between rounds of path probes. In each round, test SYNs are sent to a batch of VIPs
/// along a client's path.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between rounds of test SYNs while any VIP is failing, is recovering from a failure or
/// has not been probed yet.
const URGENT_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of VIPs probed in one round.
const MAX_VIPS_PER_ROUND: usize = 32;
/// Number of test SYNs sent to a VIP each time it is probed. Several are sent in order to reach
/// different backends.
pub(crate) const PROBES_PER_VIP: u64 = 4;
/// Number of consecutive rounds with lost probes after which a VIP counts as failing. One round is
/// not enough, because firewall rules are updated in several steps.
const LOSSY_ROUNDS_BEFORE_FAILING: u8 = 2;
/// Number of probe rounds with lost probes after which a node stops announcing a VIP that no client
/// can reach. By then the other nodes have probed it too, so it does not move to a node with the
/// same fault.
const LOSSY_ROUNDS_BEFORE_RELEASE: u8 = LOSSY_ROUNDS_BEFORE_FAILING + 3;
/// Number of probe rounds without loss after which a VIP counts as recovered from a failure, even
/// if each round still reaches backends that were not probed before.
const MAX_VERIFICATION_ROUNDS: u8 = 10;
/// Number of probe rounds after a failure during which elections prefer other nodes for the VIP,
/// even if the failing backend is removed. The period ends early once probes confirm that the VIP
/// works.
const PROBATION_ROUNDS: u64 = 30;
/// Maximum time for which a starting agent leaves a VIP with its current owner while no backend
/// answers this node. After a reboot, the pod network may come up long after the agent.
const MAX_PREEMPTION_DELAY: Duration = Duration::from_secs(120);

/// The results of path probes (test SYNs sent to each VIP) that the other nodes have gossiped.
#[derive(Debug, Default)]
pub(crate) struct PeerProbeResults {
    /// The VIPs whose path probes fail on at least one other node.
    pub(crate) failed_vips: BTreeSet<IpAddr>,
    /// The VIPs that at least one other node has probed successfully since a failure was reported.
    pub(crate) passed_vips: BTreeSet<IpAddr>,
}

/// The VIPs that this node should avoid or must not announce, as concluded from its own and its
/// peers' test SYNs, and the results to gossip.
#[derive(Debug, Default)]
pub(crate) struct ProbeEvaluation {
    /// The VIPs for which elections should prefer other nodes.
    pub(crate) vips_better_served_by_other_nodes: BTreeSet<IpAddr>,
    /// The VIPs that this node must not announce.
    pub(crate) vips_not_to_announce: BTreeSet<IpAddr>,
    /// The results to gossip: whether each VIP passed its path probes.
    pub(crate) results_to_gossip: BTreeMap<IpAddr, bool>,
}

/// Periodically sends test SYNs to the VIPs along a client's path, in numbered rounds, and tracks
/// the results for each VIP.
#[derive(Default)]
pub(crate) struct PathProber {
    state_by_vip: BTreeMap<IpAddr, VipProbeState>,
    pub(crate) probe_batch_in_flight: Option<JoinHandle<Vec<(IpAddr, ProbeOutcome)>>>,
    /// The start time of the last round of probes.
    last_probe_round_started_at: Option<Instant>,
    pub(crate) probe_round_count: u64,
    /// The VIPs that other nodes announced when this agent joined, and for which it is still unknown
    /// whether this node reaches any backend. Elections prefer other nodes for them.
    vips_awaiting_first_reply: BTreeSet<IpAddr>,
    /// The time at which gossip first converged.
    gossip_converged_at: Option<Instant>,
}

#[derive(Default)]
struct VipProbeState {
    /// The sequence number of the last probe round (periodic batch of test SYNs) that included this
    /// VIP.
    last_probed_round: u64,
    /// Whether any test SYN got a reply the last time that this VIP was probed.
    replied_in_last_round: bool,
    /// The backends whose probes get no reply, by backend address.
    failing_backends: BTreeMap<SocketAddr, ProbeLoss>,
    /// Whether another node reports that its probes to this VIP fail. If so, this node probes the
    /// VIP in every round until it has confirmed that the VIP works here.
    peer_reports_failure: bool,
    /// The sequence number of the last probe round (periodic batch of test SYNs) in which the VIP
    /// counted as failing.
    last_failed_probe_round: Option<u64>,
    /// The sequence number of this node's probe round during which another node first reported that
    /// its probes to this VIP succeed.
    round_when_peer_reported_success: Option<u64>,
    recovery_progress: VipRecoveryProgress,
    /// Whether a probe has ever found a backend that answers this node, or the VIP cannot be probed.
    is_first_probe_done: bool,
}

/// Progress in confirming that a VIP works after its probes failed on this or another node,
/// measured in probe rounds without a loss.
#[derive(Default)]
struct VipRecoveryProgress {
    probe_rounds_without_loss: u8,
    replying_backends: BTreeSet<SocketAddr>,
    /// The number of backends that had replied to a probe before the latest probe round. If the
    /// round adds none, all backends have probably been reached.
    replying_backend_count_before_last_round: usize,
    /// Whether probes have confirmed that the VIP works and have probably reached every backend: a
    /// probe round reached no new backend, or `MAX_VERIFICATION_ROUNDS` rounds have succeeded.
    is_recovery_confirmed: bool,
}

impl VipProbeState {
    fn is_failing(&self) -> bool {
        self.failure_reason().is_some()
    }

    /// Returns why probes to some backend are repeatedly lost, or `None` if they are not.
    fn failure_reason(&self) -> Option<&Finding> {
        let mut losses = self.failing_backends.values();
        let loss = losses.find(|loss| loss.rounds_with_lost_probes >= LOSSY_ROUNDS_BEFORE_FAILING);
        loss.and_then(|loss| loss.reason.as_ref())
    }

    /// Returns why no client can reach the VIP through this node, or `None` if some can.
    fn unreachable_reason(&self) -> Option<&Finding> {
        let mut losses = self.failing_backends.values();
        let is_unreachable =
            !self.replied_in_last_round && losses.all(|loss| loss.affects_all_clients);
        self.failure_reason().filter(|_| is_unreachable)
    }

    /// Returns whether probes to the VIP have failed recently, on this node or on a peer, and later
    /// probes have not yet confirmed that it works here.
    fn is_recovery_unconfirmed_after_failure(&self, round: u64) -> bool {
        let on_probation = self
            .last_failed_probe_round
            .is_some_and(|failed_round| round < failed_round + PROBATION_ROUNDS);
        (self.peer_reports_failure || on_probation) && !self.recovery_progress.is_recovery_confirmed
    }

    fn update_recovery_after_probe_round(&mut self, round: u64) {
        if self.is_failing() {
            self.last_failed_probe_round = Some(round);
        }
        let needs_verification = self.is_recovery_unconfirmed_after_failure(round);
        let verification = &mut self.recovery_progress;
        if !self.failing_backends.is_empty() {
            *verification = VipRecoveryProgress::default();
        } else if self.replied_in_last_round && needs_verification {
            verification.probe_rounds_without_loss += 1;
            verification.is_recovery_confirmed = verification.replying_backends.len()
                == verification.replying_backend_count_before_last_round
                || verification.probe_rounds_without_loss >= MAX_VERIFICATION_ROUNDS;
            verification.replying_backend_count_before_last_round =
                verification.replying_backends.len();
        }
        if !needs_verification || verification.is_recovery_confirmed {
            verification.replying_backends.clear();
            verification.replying_backend_count_before_last_round = 0;
        }
    }
}

/// The record of lost path probes to one backend.
#[derive(Default)]
struct ProbeLoss {
    /// The number of rounds in which a probe to this backend was lost since its last reply.
    rounds_with_lost_probes: u8,
    /// The number of the last round in which a probe to this backend was lost.
    last_round_with_lost_probe: u64,
    /// The finding that explains where the probes are lost.
    reason: Option<Finding>,
    /// Whether the loss certainly affects all clients, and cannot be caused by the probe itself or
    /// by a firewall rule for particular clients.
    affects_all_clients: bool,
}

impl PathProber {
    /// Updates the set of VIPs that this node leaves to their current owners until its test SYNs have
    /// shown whether it reaches a backend. The set has only VIPs that other nodes announced when this
    /// agent joined.
    pub(crate) fn update_vips_awaiting_first_reply(
        &mut self,
        announced_by_peers: &BTreeSet<IpAddr>,
        is_gossip_converged: bool,
    ) {
        if self.gossip_converged_at.is_none() {
            self.vips_awaiting_first_reply
                .clone_from(announced_by_peers);
            self.gossip_converged_at = is_gossip_converged.then(Instant::now);
        }
        let is_overdue = self
            .gossip_converged_at
            .is_some_and(|joined_at| joined_at.elapsed() >= MAX_PREEMPTION_DELAY);
        self.vips_awaiting_first_reply.retain(|ip| {
            let is_done = self
                .state_by_vip
                .get(ip)
                .is_some_and(|state| state.is_first_probe_done);
            announced_by_peers.contains(ip) && !is_done && !is_overdue
        });
    }

    /// Returns whether it is still unknown if this node reaches any backend of a VIP.
    pub(crate) fn lacks_first_reply(&self, ip: IpAddr) -> bool {
        (self.state_by_vip.get(&ip)).is_none_or(|state| !state.is_first_probe_done)
    }

    /// Records that no probe can be sent to a VIP, so that this node does not wait for a reply.
    pub(crate) fn record_unprobeable_vip(&mut self, ip: IpAddr) {
        self.state_by_vip.entry(ip).or_default().is_first_probe_done = true;
    }

    /// Decides from the probe results for which VIPs elections should prefer other nodes, and which
    /// VIPs this node must not announce. `peer_results` is `None` if there is no other node.
    ///
    /// An owner keeps a failing VIP until another node has passed the probes. A fault of the
    /// Service itself fails on every node, and moving the VIP would only break more connections.
    pub(crate) fn evaluate_results(
        &mut self,
        peer_results: Option<&PeerProbeResults>,
        owns: impl Fn(IpAddr) -> bool,
    ) -> ProbeEvaluation {
        for ip in peer_results
            .iter()
            .flat_map(|peer_results| &peer_results.failed_vips)
        {
            self.state_by_vip.entry(*ip).or_default();
        }
        let mut evaluation = ProbeEvaluation::default();
        let awaiting = self
            .vips_awaiting_first_reply
            .iter()
            .filter(|ip| !owns(**ip));
        evaluation
            .vips_better_served_by_other_nodes
            .extend(awaiting);
        for (&ip, vip_state) in &mut self.state_by_vip {
            let peer_reports_failure =
                peer_results.is_some_and(|peer_results| peer_results.failed_vips.contains(&ip));
            if peer_reports_failure && !vip_state.peer_reports_failure {
                vip_state.recovery_progress = VipRecoveryProgress::default();
            }
            vip_state.peer_reports_failure = peer_reports_failure;
            let peer_passed =
                peer_results.is_some_and(|peer_results| peer_results.passed_vips.contains(&ip));
            vip_state.round_when_peer_reported_success = peer_passed.then(|| {
                vip_state
                    .round_when_peer_reported_success
                    .unwrap_or(self.probe_round_count)
            });

            let failing = vip_state.is_failing();
            let owns_with_peers = peer_results.is_some() && owns(ip);
            let is_degraded = if owns_with_peers {
                // Count only losses after the peer's pass. An earlier loss may be due to a fault
                // that has just been repaired.
                let peer_passed_round = vip_state
                    .round_when_peer_reported_success
                    .unwrap_or(u64::MAX);
                failing
                    && vip_state
                        .failing_backends
                        .values()
                        .any(|loss| loss.last_round_with_lost_probe > peer_passed_round)
            } else {
                failing || vip_state.is_recovery_unconfirmed_after_failure(self.probe_round_count)
            };
            let is_overdue = vip_state
                .failing_backends
                .values()
                .any(|loss| loss.rounds_with_lost_probes >= LOSSY_ROUNDS_BEFORE_RELEASE);
            if is_degraded {
                evaluation.vips_better_served_by_other_nodes.insert(ip);
            }
            let is_unreachable = vip_state.unreachable_reason().is_some();
            if is_unreachable && (!owns_with_peers || is_degraded || is_overdue) {
                evaluation.vips_not_to_announce.insert(ip);
            }
            if failing || peer_reports_failure && vip_state.recovery_progress.is_recovery_confirmed
            {
                evaluation.results_to_gossip.insert(ip, !failing);
            }
        }
        evaluation
    }

    /// Returns whether a VIP must be probed in every round, because it is new, loses probes or is
    /// recovering from a failure.
    fn must_probe_vip_every_round(&self, ip: &IpAddr) -> bool {
        let vip_state = self.state_by_vip.get(ip);
        vip_state.is_none_or(|vip_state| {
            !vip_state.failing_backends.is_empty()
                || self.vips_awaiting_first_reply.contains(ip)
                || vip_state.is_recovery_unconfirmed_after_failure(self.probe_round_count)
        })
    }

    /// Returns the VIPs whose probes to some backend are repeatedly lost, each with the reason.
    pub(crate) fn failing_vips(&self) -> impl Iterator<Item = (IpAddr, &Finding)> {
        let states = self.state_by_vip.iter();
        states.filter_map(|(ip, vip_state)| Some((*ip, vip_state.failure_reason()?)))
    }

    /// Returns the reason why no client can reach the VIP through this node, or `None` if it is not
    /// unreachable.
    pub(crate) fn unreachable_reason(&self, ip: IpAddr) -> Option<&Finding> {
        self.state_by_vip.get(&ip)?.unreachable_reason()
    }

    /// Returns the reason why probes to this backend are lost, or `None` if they are not.
    pub(crate) fn backend_failure_reason(&self, backend: SocketAddr) -> Option<&Finding> {
        let loss = self
            .state_by_vip
            .values()
            .find_map(|vip_state| vip_state.failing_backends.get(&backend));
        loss.and_then(|loss| loss.reason.as_ref())
    }

    /// Waits for the running round of probes and returns its results. Never completes if no round
    /// is running. Cancel safe.
    pub(crate) async fn wait_for_round_results(&mut self) -> Vec<(IpAddr, ProbeOutcome)> {
        let Some(round) = &mut self.probe_batch_in_flight else {
            return std::future::pending().await;
        };
        let outcomes = round.await.unwrap_or_else(|error| {
            tracing::error!("sending path probes: {error}");
            Vec::new()
        });
        self.probe_batch_in_flight = None;
        outcomes
    }

    pub(crate) fn is_probe_round_due(&self, announceable: &BTreeSet<IpAddr>) -> bool {
        let is_routine = |ip| !self.must_probe_vip_every_round(ip);
        let interval = if announceable.iter().all(is_routine) {
            PROBE_INTERVAL
        } else {
            URGENT_PROBE_INTERVAL
        };
        self.probe_batch_in_flight.is_none()
            && self
                .last_probe_round_started_at
                .is_none_or(|started_at| started_at.elapsed() >= interval)
    }

    /// Returns the source ports for this round's probes. They change with every round.
    pub(crate) fn source_ports(&self) -> impl Iterator<Item = u16> + use<> {
        let first = self.probe_round_count * PROBES_PER_VIP;
        let last = u64::from(LAST_PORT);
        (first..first + PROBES_PER_VIP).map(move |n| 1 + (n % last) as u16)
    }

    /// Starts a new probe round and returns the VIPs to probe in it: new, failing and recovering
    /// VIPs first, then those probed least recently.
    pub(crate) fn select_vips_for_next_probe_round(
        &mut self,
        announceable: &BTreeSet<IpAddr>,
    ) -> Vec<IpAddr> {
        self.state_by_vip.retain(|ip, _| announceable.contains(ip));
        let mut vips: Vec<IpAddr> = announceable.iter().copied().collect();
        let priority = |ip: &IpAddr| {
            self.state_by_vip.get(ip).map(|vip_state| {
                (
                    !self.must_probe_vip_every_round(ip),
                    vip_state.last_probed_round,
                )
            })
        };
        vips.sort_by_key(priority);
        vips.truncate(MAX_VIPS_PER_ROUND);
        self.last_probe_round_started_at = Some(Instant::now());
        self.probe_round_count += 1;
        for ip in &vips {
            self.state_by_vip.entry(*ip).or_default().last_probed_round = self.probe_round_count;
        }
        vips
    }

    /// Records the results of a round of probes, and drops the loss records of backends for which
    /// `is_backend` no longer holds.
    pub(crate) fn record_round_results(
        &mut self,
        outcomes: Vec<(IpAddr, ProbeOutcome)>,
        is_backend: impl Fn(&SocketAddr) -> bool,
        links: &HostInterfaces,
        selectors: &[InterfaceSelector],
    ) {
        let tested: BTreeSet<IpAddr> = outcomes.iter().map(|(ip, _)| *ip).collect();
        for ip in &tested {
            self.state_by_vip
                .entry(*ip)
                .or_default()
                .replied_in_last_round = false;
        }
        for (ip, outcome) in outcomes {
            let vip_state = self.state_by_vip.entry(ip).or_default();
            vip_state.is_first_probe_done |= !matches!(outcome, ProbeOutcome::Inconclusive);
            match outcome {
                ProbeOutcome::Succeeded(backend) => {
                    vip_state.replied_in_last_round = true;
                    vip_state.failing_backends.remove(&backend);
                    vip_state
                        .recovery_progress
                        .replying_backends
                        .insert(backend);
                }
                ProbeOutcome::Inconclusive => {}
                ProbeOutcome::Lost {
                    backend,
                    last_seen,
                    dropped_by,
                } => {
                    let loss = vip_state.failing_backends.entry(backend).or_default();
                    loss.reason = Some(report_probe_loss(
                        (ip, backend),
                        (last_seen, dropped_by),
                        links,
                        selectors,
                    ));
                    loss.affects_all_clients =
                        matches!(last_seen, ProbeLastSeenAt::ReplyLeftVia(_));
                    if loss.last_round_with_lost_probe != self.probe_round_count {
                        loss.last_round_with_lost_probe = self.probe_round_count;
                        loss.rounds_with_lost_probes =
                            loss.rounds_with_lost_probes.saturating_add(1);
                    }
                }
            }
            vip_state
                .failing_backends
                .retain(|backend, _| is_backend(backend));
        }
        for ip in tested {
            self.state_by_vip
                .entry(ip)
                .or_default()
                .update_recovery_after_probe_round(self.probe_round_count);
        }
    }
}

/// Returns the finding that explains where probes to a backend are lost.
pub(crate) fn report_probe_loss(
    (ip, backend): (IpAddr, SocketAddr),
    (last_seen, dropped_by): (ProbeLastSeenAt, Vec<DroppingRule>),
    links: &HostInterfaces,
    selectors: &[InterfaceSelector],
) -> Finding {
    let summary = format!("clients of {ip} get no answer from backend {backend}");
    let report_drop = |dropped: &str, to_accept: &str| {
        let mut cause = format!("{summary}: this host drops {dropped}");
        for (position, rule) in dropped_by.iter().enumerate() {
            cause += &format!("{} {rule}", if position == 0 { ", by" } else { " or" });
        }
        let replies = last_seen == ProbeLastSeenAt::ReplyArrived;
        let commands = dropped_by
            .iter()
            .filter_map(|rule| rule.suggest_accept_command(backend, replies));
        let commands: BTreeSet<String> = commands.map(|command| format!("`{command}`")).collect();
        let advice = match commands.is_empty() {
            true => "see `nft list ruleset` or `iptables-save`".to_owned(),
            false => format!("as with {}", Vec::from_iter(commands).join(" and ")),
        };
        Finding::new(FindingId::HostFirewallDrops, ip, cause).with_remedy(format!(
            "have its firewall accept what {to_accept} {backend}, {advice}"
        ))
    };
    match last_seen {
        ProbeLastSeenAt::ProbeArrived => report_drop("their packets to it", "goes to"),
        ProbeLastSeenAt::ReplyArrived => report_drop("its replies", "comes from"),
        ProbeLastSeenAt::ProbeForwarded => {
            let cause = format!(
                "{summary}, though it answers this host: a firewall behind this host drops their packets"
            );
            Finding::new(FindingId::DroppedBehindHost, ip, cause)
        }
        ProbeLastSeenAt::ReplyLeftVia(index) => {
            // The reply is also seen on the port of a bridge or bond, where attaching would not
            // help, so name the master device.
            let link = links.by_index.get(&index);
            let master = link.and_then(|link| links.by_index.get(&link.master?));
            let link = master
                .filter(|master| master.kind != LinkKind::Vrf)
                .or(link);
            let name = link.map_or("another", |link| &link.name);
            let arguments = interfaces::suggest_flags_to_add_interface(selectors, name);
            let cause = format!(
                "{summary}: its replies leave by interface {name}, which Naru is not attached to"
            );
            let remedy = format!("add {arguments}, or correct the routes (`ip rule`, `ip route`)");
            Finding::new(FindingId::RepliesBypassNaru, ip, cause).with_remedy(remedy)
        }
    }
}
