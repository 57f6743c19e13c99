//! Runs the periodic self-tests of the VIPs: dry runs, and path probes along a client's path.

use std::{
    cell::LazyCell,
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use lb_common::{Family, ForwardingMode, Protocol};
use lb_model::Mac;
use lb_node::{
    datapath::{Datapath, FlowTables},
    path_probe::{self, PathProbe, ProbeOutcome},
};

use super::Vips;
use crate::agent::{
    local_node::LocalNode,
    selftest::{
        dry_run,
        path_probe::{PROBES_PER_VIP, PeerProbeResults},
    },
};

impl Vips {
    /// Starts sending the next batch of path probes (test SYNs to the VIPs) on a blocking thread,
    /// if a batch is due. Returns whether a VIP's eligibility has changed.
    pub(super) async fn start_path_probes_if_due(
        &mut self,
        node: &LocalNode,
        datapath: &Datapath,
    ) -> bool {
        let announceable = self.list_announceable(&node.applied, datapath);
        if !self.path_prober.is_probe_round_due(&announceable) {
            return false;
        }
        let vips = self
            .path_prober
            .select_vips_for_next_probe_round(&announceable);
        let interfaces = node.host.links().client_facing_interfaces();
        // If the neighbour table cannot be read, skip this round. A later round tries again.
        let Ok(neighbours) = node.host.netlink().resolved_neighbours(&interfaces).await else {
            return false;
        };
        // A node that has just started knows no neighbour until it has gossiped.
        let expects_neighbours = neighbours.is_empty() && !node.peers.gossip().is_converged();
        let (mut probes, mut proxied) = (Vec::new(), Vec::new());
        for ip in vips {
            match self.build_path_probe(node, ip, &neighbours) {
                Some(probe) => probes.extend(self.path_prober.source_ports().map(|source_port| {
                    (
                        ip,
                        PathProbe {
                            source_port,
                            ..probe.clone()
                        },
                    )
                })),
                None if self.path_prober.lacks_first_reply(ip)
                    && let Some(backends) = list_backends_of_other_proxy(node, ip) =>
                {
                    proxied.extend(backends.into_iter().map(|backend| (ip, backend)));
                }
                None if expects_neighbours => {}
                None => self.path_prober.record_unprobeable_vip(ip),
            }
        }
        if !(probes.is_empty() && proxied.is_empty()) {
            let flow_tables = datapath.flow_tables();
            let round = tokio::task::spawn_blocking(move || {
                [
                    send_path_probes(probes, &flow_tables),
                    probe_from_host(&proxied),
                ]
                .concat()
            });
            self.path_prober.probe_batch_in_flight = Some(round);
        }
        self.update_vip_health_from_path_probes(node)
    }

    /// Builds a test SYN for a TCP service on the VIP `ip`, with the address of one of the
    /// `neighbours` as the client. Returns `None` if there is no suitable service or neighbour.
    fn build_path_probe(
        &self,
        node: &LocalNode,
        ip: IpAddr,
        neighbours: &[(u32, IpAddr, Mac)],
    ) -> Option<PathProbe> {
        let has_no_peers = node.peers.forwarding().on_link_addresses().next().is_none();
        let mut services = node.applied.desired.services.values();
        let frontend = services.find_map(|service| {
            let mut frontends = service.frontends.iter();
            let frontend = frontends.find(|frontend| frontend.addr.ip() == ip);
            // With DSR, the reply does not return through this node, so the probe could not see it.
            let reply_returns_here = service.remote_forwarding_mode != ForwardingMode::Dsr
                || has_no_peers && !service.has_external_servers_without_snat;
            frontend.filter(|frontend| {
                frontend.protocol == Protocol::Tcp
                    && service.has_usable_endpoint()
                    && !service.is_announced_only
                    && reply_returns_here
            })
        })?;
        let is_client = |client: &IpAddr| Family::of(*client) == Family::of(ip) && *client != ip;
        let interfaces: Vec<u32> = node
            .host
            .links()
            .interfaces_allowed_to_announce_vip(ip)
            .map(|(_, index)| index)
            .collect();
        let clients = neighbours
            .iter()
            .filter(|(index, client, _)| interfaces.contains(index) && is_client(client));
        // Rotate through the neighbours, because a firewall may block one particular client.
        let count = clients.clone().count().max(1) as u64;
        let position = (self.path_prober.probe_round_count % count) as usize;
        let &(index, client, mac) = { clients }.nth(position)?;
        let link = node.host.links().by_index.get(&index)?;
        Some(PathProbe {
            ingress_index_name_and_mac: (index, link.name.clone(), link.mac?),
            spoofed_client: (client, mac),
            source_port: 1,
            frontend: frontend.addr,
        })
    }

    /// Records which test SYNs of the last batch got a reply, and returns whether a
    /// VIP started or stopped failing.
    pub(super) fn on_path_probe_results(
        &mut self,
        node: &LocalNode,
        outcomes: Vec<(IpAddr, ProbeOutcome)>,
    ) -> bool {
        let services = node.applied.desired.services.values();
        let backends = services.flat_map(|service| service.endpoints.keys().copied());
        // The set is needed only while some backend loses probes.
        let backends = LazyCell::new(|| backends.collect::<BTreeSet<_>>());
        self.path_prober.record_round_results(
            outcomes,
            // The endpoints of a port range have the port 0.
            move |backend| {
                backends.contains(backend) || backends.contains(&(backend.ip(), 0).into())
            },
            node.host.links(),
            &node.options.interfaces,
        );
        self.update_vip_health_from_path_probes(node)
    }

    /// Combines this node's results of path probes (test SYNs sent to each VIP) with those gossiped
    /// by other nodes, and updates which VIPs this node should avoid and which it must not
    /// announce. Returns whether anything changed.
    pub(super) fn update_vip_health_from_path_probes(&mut self, node: &LocalNode) -> bool {
        let mut peer_results = None;
        let mut announced_by_peers = BTreeSet::new();
        for (_, member) in node.peers.gossip().other_members() {
            announced_by_peers.extend(&member.state.vip_election_state.announced_vips);
            let peer_results: &mut PeerProbeResults = peer_results.get_or_insert_default();
            for (&ip, &passed) in &member.state.forwarding_self_test_passed_by_vip {
                match passed {
                    true => peer_results.passed_vips.insert(ip),
                    false => peer_results.failed_vips.insert(ip),
                };
            }
        }
        self.path_prober.update_vips_awaiting_first_reply(
            &announced_by_peers,
            node.peers.gossip().is_converged(),
        );
        let eligibility = &mut self.eligibility;
        let evaluation = self
            .path_prober
            .evaluate_results(peer_results.as_ref(), |ip| {
                self.ownership.announced_addresses().contains_key(&ip)
            });
        let changed = eligibility.vips_better_served_by_other_nodes
            != evaluation.vips_better_served_by_other_nodes
            || eligibility.vips_unreachable_via_this_node != evaluation.vips_not_to_announce
            || eligibility.path_probe_passed_by_vip != evaluation.results_to_gossip;
        (
            eligibility.vips_better_served_by_other_nodes,
            eligibility.vips_unreachable_via_this_node,
            eligibility.path_probe_passed_by_vip,
        ) = (
            evaluation.vips_better_served_by_other_nodes,
            evaluation.vips_not_to_announce,
            evaluation.results_to_gossip,
        );
        changed
    }

    /// Runs test packets for the next batch of VIPs through the BPF program, without sending them.
    /// Returns whether any VIP changed between working and failing.
    pub(super) fn self_test_next_batch_of_vips(
        &mut self,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) -> bool {
        let mut runner = dry_run::TestPacketRunner::new(
            node.addresses.desired(),
            datapath,
            node.host.links(),
            &node.applied,
        );
        self.eligibility
            .dry_run_checks
            .recheck_next_batch_of_vips(&mut runner)
    }
}

fn send_path_probes(
    probes: Vec<(IpAddr, PathProbe)>,
    flow_tables: &Arc<FlowTables>,
) -> Vec<(IpAddr, ProbeOutcome)> {
    let (addresses, probes): (Vec<IpAddr>, Vec<PathProbe>) = probes.into_iter().unzip();
    match path_probe::run_probes(&probes, flow_tables) {
        Ok(outcomes) => addresses.into_iter().zip(outcomes).collect(),
        Err(error) => {
            // The interface has probably disappeared. The next round uses another.
            tracing::debug!("sending path probes: {error}");
            Vec::new()
        }
    }
}

/// Returns some backends of a VIP in mode `announce`, or `None` if it has none.
fn list_backends_of_other_proxy(node: &LocalNode, ip: IpAddr) -> Option<Vec<SocketAddr>> {
    let services = node.applied.desired.services.values().filter(|service| {
        let mut frontends = service.frontends.iter();
        service.is_announced_only && frontends.any(|frontend| frontend.addr.ip() == ip)
    });
    let backends: Vec<SocketAddr> = services
        .flat_map(|service| &service.endpoints)
        .filter(|(addr, endpoint)| endpoint.is_usable() && addr.is_ipv4() == ip.is_ipv4())
        .map(|(addr, _)| *addr)
        .take(PROBES_PER_VIP as usize)
        .collect();
    (!backends.is_empty()).then_some(backends)
}

/// Returns a success for each pair of a VIP and a backend that answers the host. No path probe can follow
/// another proxy's translation, but this shows that the pod network is up.
fn probe_from_host(backends: &[(IpAddr, SocketAddr)]) -> Vec<(IpAddr, ProbeOutcome)> {
    let responsive =
        path_probe::find_responsive_servers(backends.iter().map(|(_, backend)| *backend).collect());
    backends
        .iter()
        .filter(|(_, backend)| responsive.contains(backend))
        .map(|&(ip, backend)| (ip, ProbeOutcome::Succeeded(backend)))
        .collect()
}
