//! Finds the nodes whose replies cannot go straight to the clients, so that DSR spares them.
//!
//! Only routes and probes count. If repeated SYNs sufficed, any client could have its address replaced by
//! a node's, and so pass a backend's allow list.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::{FlowState, Protocol, hook_probe::HookProbeToken, tunnel};
use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};
use lb_linux::{
    net::{self, RouteKind},
    peer_probe::PeerProbeSender,
};
use lb_model::{DesiredState, Frontend};

use super::{members::GossipState, paths::DsrPathMonitor};
use crate::host::HostNetwork;

const MAX_UNROUTED_CLIENTS: usize = 16;
const MAX_PROBES_PER_TICK: usize = 32;
const TICKS_BETWEEN_PROBES: u8 = 5;
const LOST_PROBES_BEFORE_NAT_FALLBACK: u8 = 3;

/// Watches the way back from this node to the clients, and evaluates the peers' reports about theirs.
#[derive(Default)]
pub(crate) struct ReturnPathMonitor {
    /// The VIPs for which this node has backends of mode `dsr`.
    vips: BTreeMap<IpAddr, ProbedVip>,
    pending_probes: Vec<(IpAddr, HookProbeToken)>,
    sender: PeerProbeSender,
    obstacles: ReturnObstacles,
}

/// The facts that rule out DSR.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ReturnObstacles {
    /// The VIPs that the switch does not admit as this node's source.
    pub(crate) filtered_vips: BTreeSet<IpAddr>,
    /// The unanswered clients to which this node has no route.
    pub(crate) unrouted_clients: BTreeSet<IpAddr>,
    /// The peers that have no route to a client which this node reaches, each with that client.
    pub(crate) unrouted_client_by_peer: BTreeMap<String, IpAddr>,
}

#[derive(Default)]
struct ProbedVip {
    /// Whether a service has the port to which the reply to a probe would go.
    is_probe_port_taken: bool,
    ticks_until_probe: u8,
    lost_probe_count: u8,
}

impl ProbedVip {
    /// Records the fate of a probe. A loss is checked again at once.
    fn record_probe(&mut self, is_answered: bool) {
        self.lost_probe_count = match is_answered {
            true => 0,
            false => self.lost_probe_count.saturating_add(1),
        };
        if is_answered || self.is_filtered() {
            self.ticks_until_probe = TICKS_BETWEEN_PROBES;
        }
    }

    const fn is_filtered(&self) -> bool {
        self.lost_probe_count >= LOST_PROBES_BEFORE_NAT_FALLBACK
    }
}

impl ReturnPathMonitor {
    pub(super) const fn obstacles(&self) -> &ReturnObstacles {
        &self.obstacles
    }

    /// Records the `frontends` for which the maps accept DSR.
    pub(super) fn record_frontends(
        &mut self,
        frontends: &BTreeSet<Frontend>,
        applied: &DesiredState,
    ) {
        let vips = BTreeSet::from_iter(frontends.iter().map(|frontend| frontend.addr.ip()));
        self.vips.retain(|ip, _| vips.contains(ip));
        for &ip in &vips {
            self.vips.entry(ip).or_default().is_probe_port_taken = false;
        }
        let services = applied.services.values().take_while(|_| !vips.is_empty());
        for frontend in
            services.flat_map(|service| service.load_balancer_and_external_ip_frontends())
        {
            let ip = frontend.addr.ip();
            if let Some(vip) = self.vips.get_mut(&ip) {
                vip.is_probe_port_taken |= frontend.overlaps(&Frontend::new(
                    (ip, tunnel::PORT.get()).into(),
                    Protocol::Udp,
                ));
            }
        }
    }

    /// Sends peer probes from the VIPs, if the switch filters source addresses. Call it on every tick.
    pub(super) fn probe_from_vips(
        &mut self,
        paths: &DsrPathMonitor,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let responder = paths.find_peer_behind_source_filter();
        for (ip, token) in self.pending_probes.drain(..) {
            let is_answered = datapath.finish_peer_probe(token)?.is_some();
            if let Some(vip) = self
                .vips
                .get_mut(&ip)
                .filter(|_| is_answered || responder.is_some())
            {
                vip.record_probe(is_answered);
            }
        }
        for (&ip, vip) in &mut self.vips {
            vip.ticks_until_probe = vip.ticks_until_probe.saturating_sub(1);
            if !paths.needs_tunnel_on_link() {
                vip.lost_probe_count = 0;
            } else if let Some((link, peer, mac)) = responder
                && peer.is_ipv4() == ip.is_ipv4()
                && !vip.is_probe_port_taken
                && vip.ticks_until_probe == 0
                && self.pending_probes.len() < MAX_PROBES_PER_TICK
            {
                let token = datapath.register_probe_packet_token()?;
                self.pending_probes.push((ip, token));
                if let Err(error) = self.sender.send_on_link(link, (ip, peer), mac, token) {
                    tracing::debug!("probing the path to {peer} from {ip}: {error}");
                }
            }
        }
        let filtered = self
            .vips
            .iter()
            .filter_map(|(ip, vip)| vip.is_filtered().then_some(*ip));
        self.obstacles.filtered_vips = filtered.collect();
        Ok(())
    }

    /// Looks up the routes to the clients that this node has left unanswered, and to those of its peers.
    pub(super) async fn check_routes_to_clients(
        &mut self,
        gossip: &GossipState,
        host: &HostNetwork,
        datapath: &Datapath,
    ) -> anyhow::Result<()> {
        let mut suspects = Vec::new();
        if !self.vips.is_empty() && !gossip.is_standalone() {
            let attempts = datapath
                .stats()
                .read_sampled_connection_attempts()?
                .into_iter();
            let unanswered = attempts.filter(|attempt| {
                attempt.sample.syn_retransmissions > 0
                    && !attempt.is_internal
                    && attempt
                        .state
                        .is_some_and(|state| !state.contains(FlowState::REPLIED))
                    && self.vips.contains_key(&attempt.sample.tuple.dst.to_ip())
            });
            suspects.extend(
                unanswered
                    .map(|attempt| attempt.sample.tuple.src.to_ip())
                    .take(MAX_UNROUTED_CLIENTS),
            );
        }
        let mut unrouted = BTreeSet::new();
        for &client in suspects.iter().chain(&self.obstacles.unrouted_clients) {
            unrouted.extend(
                (unrouted.len() < MAX_UNROUTED_CLIENTS && net::lacks_route_to(client)?)
                    .then_some(client),
            );
        }
        // A rule may give the backends' replies a route that the host's own packets lack.
        if !unrouted.is_empty()
            && !host
                .netlink()
                .policy_rule_source_prefixes()
                .await?
                .is_empty()
        {
            unrouted.clear();
        }
        self.obstacles.unrouted_clients = unrouted;

        let by_peer = &mut self.obstacles.unrouted_client_by_peer;
        by_peer.retain(|name, _| gossip.is_known_peer(name));
        for (name, member) in gossip.other_members() {
            by_peer.remove(name);
            for &client in member
                .state
                .unrouted_clients
                .iter()
                .take(MAX_UNROUTED_CLIENTS)
            {
                if net::look_up_packet_route(None, client, None)?.kind == RouteKind::Unicast {
                    by_peer.insert(name.clone(), client);
                    break;
                }
            }
        }
        Ok(())
    }

    pub(super) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        self.obstacles.filtered_vips.iter().map(|vip| {
            let cause = format!("the switch drops this node's frames from {vip}, so its backends are reached by nat instead of dsr");
            Finding::new(FindingId::DsrUnavailable, vip, cause).with_remedy("let every node send from that address")
        })
    }
}
