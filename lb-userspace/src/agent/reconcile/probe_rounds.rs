//! Builds and sends the periodic path probes (test SYNs sent to each VIP along a client's path),
//! and handles their results. Also runs the monitors that notice clients who are not served.

use std::{cell::LazyCell, collections::BTreeSet, net::IpAddr, sync::Arc};

use lb_common::{Family, ForwardingMode, Protocol};
use lb_node::{
    datapath::FlowTables,
    net::Mac,
    path_probe::{self, PathProbe, ProbeOutcome},
};

use crate::{agent::state::AgentState, membership::ForwardingFeature};

impl AgentState {
    /// Looks for backends whose clients get no answer, and for attached interfaces that receive no
    /// packets.
    pub(crate) async fn detect_silent_backends_and_interfaces(&mut self) -> anyhow::Result<()> {
        self.connection_attempt_monitor
            .poll(&self.datapath, &self.applied.bpf_map_contents)?;
        let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
        let interfaces = self.links.attached_interfaces();
        let mut monitor = std::mem::take(&mut self.silent_interface_monitor);
        let list_nodes = || {
            let addresses = &self.node_addresses;
            let nodes = addresses.list_addresses_with_node_names(&self.gossip, &self.config_source);
            nodes
                .map(|(ip, _)| ip)
                .chain(self.list_addresses_needing_owner_election())
                .collect()
        };
        let members = self.gossip.other_members();
        let live_peers = members.flat_map(|(_, member)| &member.state.host_addresses);
        let live_peers = live_peers.copied().collect();
        let polled = monitor
            .poll(
                &interfaces,
                &snapshot,
                &self.netlink,
                list_nodes,
                &live_peers,
            )
            .await;
        self.excluded_nodes
            .record_whether_tick_received_packets(monitor.has_received_packets());
        self.silent_interface_monitor = monitor;
        polled
    }

    /// Probes whether packets forwarded by DSR reach each peer. Returns whether a peer has begun or
    /// ceased to answer.
    pub(crate) async fn probe_paths_to_peers(&mut self) -> bool {
        let paths = self
            .forwarding_peers
            .list_paths_to_probe(&self.gossip, &self.links);
        let probed = self
            .dsr_path_monitor
            .probe_paths(paths, &mut self.datapath, &self.netlink);
        if let Err(error) = probed.await {
            tracing::warn!("probing the paths to the other nodes: {error:#}");
        }
        self.dsr_path_monitor
            .forget_failures_of_unprobeable_peers(|name| {
                self.gossip
                    .peer_supports(name, ForwardingFeature::PeerProbes)
            });
        let failing = self.dsr_path_monitor.failing_peers();
        let has_changed = *failing != self.persisted.peers_without_dsr_path;
        if has_changed {
            self.persisted.peers_without_dsr_path.clone_from(failing);
            self.state_writer.save(&self.persisted);
        }
        has_changed
    }

    /// Starts sending the next batch of path probes (test SYNs to the VIPs) on a blocking thread,
    /// if a batch is due.
    pub(crate) async fn start_path_probes_if_due(&mut self) {
        let announceable = self.announceable_vips();
        if !self.path_prober.is_probe_round_due(&announceable) {
            return;
        }
        let vips = self
            .path_prober
            .select_vips_for_next_probe_round(&announceable);
        let interfaces = self.links.client_facing_interfaces();
        // If the neighbour table cannot be read, skip this round. A later round tries again.
        let Ok(neighbours) = self.netlink.resolved_neighbours(&interfaces).await else {
            return;
        };
        // A node that has just started knows no neighbour until it has gossiped.
        let expects_neighbours = neighbours.is_empty() && !self.gossip.is_converged();
        let mut probes = Vec::new();
        for ip in vips {
            match self.build_path_probe(ip, &neighbours) {
                Some(probe) => probes.extend(self.path_prober.source_ports().map(|source_port| {
                    (
                        ip,
                        PathProbe {
                            source_port,
                            ..probe.clone()
                        },
                    )
                })),
                None if expects_neighbours => {}
                None => self.path_prober.record_unprobeable_vip(ip),
            }
        }
        if self.update_vip_health_from_path_probes() {
            self.reconcile_announcements();
        }
        if probes.is_empty() {
            return;
        }
        let flow_tables = self.datapath.flow_tables();
        let round = tokio::task::spawn_blocking(move || send_path_probes(probes, &flow_tables));
        self.path_prober.probe_batch_in_flight = Some(round);
    }

    /// Builds a test SYN for a TCP service on the VIP `ip`, with the address of one of the
    /// `neighbours` as the client. Returns `None` if there is no suitable service or neighbour.
    fn build_path_probe(&self, ip: IpAddr, neighbours: &[(u32, IpAddr, Mac)]) -> Option<PathProbe> {
        let has_no_peers = self.forwarding_peers.on_link_addresses().next().is_none();
        let mut services = self.applied.desired.services.values();
        let frontend = services.find_map(|service| {
            let mut frontends = service.frontends.iter();
            let frontend = frontends.find(|frontend| frontend.addr.ip() == ip);
            // With DSR, the reply does not return through this node, so the probe could not see it.
            let reply_returns_here = service.remote_forwarding_mode != ForwardingMode::Dsr
                || has_no_peers && !service.has_external_servers_without_snat;
            frontend.filter(|frontend| {
                frontend.protocol == Protocol::Tcp
                    && service.has_usable_endpoint()
                    && reply_returns_here
            })
        })?;
        let is_client = |client: &IpAddr| Family::of(*client) == Family::of(ip) && *client != ip;
        let interfaces: Vec<u32> = self
            .links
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
        let link = self.links.by_index.get(&index)?;
        Some(PathProbe {
            ingress_index_name_and_mac: (index, link.name.clone(), link.mac?),
            spoofed_client: (client, mac),
            source_port: 1,
            frontend: frontend.addr,
        })
    }

    /// Records which test SYNs of the last batch got a reply, and updates the announcements if a
    /// VIP started or stopped failing.
    pub(crate) fn on_path_probe_results(&mut self, outcomes: Vec<(IpAddr, ProbeOutcome)>) {
        let services = self.applied.desired.services.values();
        let backends = services.flat_map(|service| service.endpoints.keys().copied());
        // The set is needed only while some backend loses probes.
        let backends = LazyCell::new(|| backends.collect::<BTreeSet<_>>());
        self.path_prober.record_round_results(
            outcomes,
            // The endpoints of a port range have the port 0.
            move |backend| {
                backends.contains(backend) || backends.contains(&(backend.ip(), 0).into())
            },
            &self.links,
            &self.options.interfaces,
        );
        if self.update_vip_health_from_path_probes() {
            self.reconcile_announcements();
        }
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
