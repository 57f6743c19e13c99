//! Keeps connections alive while VIPs move between nodes, and ends those that cannot continue.

mod affinity;
mod audits;
mod endings;
mod peer_addresses;
pub(crate) mod replication;
pub(crate) mod rules;
mod snat_neighbours;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use anyhow::Context;
use lb_common::{Addr, AddressRoles};
use lb_datapath::{Datapath, FlowAudit};
use lb_findings::Finding;
use lb_gossip::{PeerMessage, PeerSender};
use lb_group::ownership::Actions;
use tokio::sync::mpsc;

use self::{
    affinity::AffinityRenewal,
    audits::FlowAudits,
    replication::{FlowReplication, RESET_HOLD_PERIOD, ReplicationPlan},
    snat_neighbours::SnatVipNeighbours,
};
use crate::{
    connections::rules::{ConnectionRules, Event, Inputs},
    forwarding::{LocalNode, finishing::FinishingEndpoints},
    host::{HostNetwork, links::HostInterfaces},
    peers::{Peers, members::GossipState},
    runtime::{outdated::Outdated, paced_job::PacedJob},
    state::apply::AppliedState,
    vips::Vips,
};

/// The agent's care for open connections.
#[derive(Default)]
pub(crate) struct Connections {
    rules: ConnectionRules,
    /// The events that the rules have not seen yet.
    pending_events: Vec<Event>,
    /// Exchanges flow entries with other nodes. `None` without gossip.
    replication: Option<FlowReplication>,
    snat_vip_neighbours: SnatVipNeighbours,
    affinity_renewal: AffinityRenewal,
    audits: FlowAudits,
    client_probes: PacedJob<()>,
    /// The floating addresses that were on this host's interfaces after the last announcement.
    floating_addresses: BTreeSet<IpAddr>,
}

impl Connections {
    pub(crate) fn start_replication(
        &mut self,
        channel: (PeerSender, mpsc::Receiver<PeerMessage>),
        datapath: &Datapath,
    ) -> anyhow::Result<()> {
        self.replication = Some(FlowReplication::start_thread(datapath, channel)?);
        Ok(())
    }

    /// Sends the latest flow entries, and waits briefly until the other nodes have them.
    pub(crate) async fn flush_replicas(&mut self) {
        if let Some(replication) = &mut self.replication {
            replication.flush_replicas().await;
        }
    }

    /// Starts a search for the flows that cannot stay as they are, if one is due.
    pub(crate) fn audit_flows_if_due(
        &mut self,
        peers: &Peers,
        finishing_endpoints: &FinishingEndpoints,
        applied: &AppliedState,
        datapath: &Datapath,
    ) {
        self.audits
            .start_if_due(peers, finishing_endpoints, applied, datapath);
    }

    /// Waits until that search ends. Cancel safe.
    pub(crate) async fn wait_for_audit(&mut self) -> anyhow::Result<FlowAudit> {
        self.audits.wait_for_search().await
    }

    /// Corrects the flows that the search has found, and drops the removed endpoints that have finished.
    pub(crate) fn on_audit(
        &mut self,
        audit: anyhow::Result<FlowAudit>,
        node: &mut LocalNode,
        datapath: &Datapath,
    ) -> Outdated {
        let in_use = self
            .audits
            .finish_search(audit, &node.peers, &node.applied, datapath);
        Outdated::MAPS.when(in_use.is_some_and(|in_use| {
            (node.finishing_endpoints).forget_finished(
                &in_use.endpoints,
                in_use.searched_at,
                &mut node.store,
            )
        }))
    }

    /// Queues an event until the maps and the announcements reflect it.
    pub(crate) fn record_event(&mut self, event: Event) {
        self.pending_events.push(event);
    }

    /// Queues the events for the addresses that this node has just `gained`, and for the floating ones that it has lost.
    pub(crate) fn record_moved_addresses(
        &mut self,
        gained: &BTreeSet<IpAddr>,
        links: &HostInterfaces,
        gossip: &GossipState,
        vips: &Vips,
    ) {
        let installed = vips.floating().installer.list_addresses();
        let installed = installed
            .iter()
            .map(|floating| floating.address.addr())
            .collect();
        let lost = &self.floating_addresses - &installed;
        self.floating_addresses = installed;
        if !lost.is_empty() {
            self.record_event(Event::FloatingAddressesLost(lost));
        }
        if gained.is_empty() {
            return;
        }
        let previous_owners: BTreeMap<IpAddr, &String> =
            vips.ownership().list_previous_owners().collect();
        let floating = gained
            .iter()
            .filter(|ip| vips.floating().installer.is_address_installed(**ip));
        let floating = floating.map(|&ip| {
            let previous_owner = previous_owners.get(&ip);
            (
                ip,
                previous_owner.is_none_or(|name| {
                    can_previous_owner_reach_clients(links, gossip, vips, name, ip)
                }),
            )
        });
        self.record_event(Event::FloatingAddressesGained(floating.collect()));
        self.audits.record_failures(self.rules.failures(), true);
    }

    /// Runs the rules for the queued events, and hands their failures to the search for flows.
    pub(crate) fn end_dead_connections(
        &mut self,
        node: &LocalNode,
        vips: &Vips,
        datapath: &Datapath,
    ) {
        if self.pending_events.is_empty() {
            return;
        }
        let inputs = Inputs {
            desired: &node.applied.desired,
            maps: &node.applied.bpf_map_contents,
            ownership: vips.ownership(),
            excluded_nodes: node.peers.excluded_nodes(),
            unplugged_vips: &vips.eligibility().unplugged_vips.served_elsewhere,
            list_host_addresses: &|peer| list_own_addresses_of_peer(node, peer),
            api_server_frontends: match datapath.serves_api_server() {
                true => datapath.services.socket_frontends().collect(),
                false => Vec::new(),
            },
        };
        for event in self.pending_events.drain(..) {
            for ending in self.rules.step(&inputs, event, Instant::now()) {
                endings::start_ending(ending, &mut self.client_probes, datapath);
            }
        }
        self.audits.record_failures(self.rules.failures(), false);
    }

    /// Prepares the datapath for the connections that started on other nodes, and updates which nodes
    /// get this node's flow entries. Call it before this node answers ARP and NDP for the addresses that
    /// it has gained in `actions`.
    pub(crate) fn prepare_for_failover(
        &mut self,
        actions: &Actions,
        node: &LocalNode,
        vips: &Vips,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let (gained, services) = (
            &actions.gained_addresses,
            datapath.flows().snapshot_services(),
        );
        node.host.prepare_conntrack_for_bridge_guests(gained);
        let is_served = |vip: IpAddr| services.has_role(vip.into(), AddressRoles::VIP);
        let previous_owners = vips.list_previous_owner_addresses(&node.peers, is_served);
        let mut result = datapath.set_previous_vip_owners(&previous_owners, gained);
        if let Some(replication) = &self.replication {
            // The longer hold of an address with services replaces this one's entry.
            for &ip in &actions.addresses_to_hold_host_resets_for {
                result = result.and(replication.suppress_resets_of_host_stack(ip.into()));
            }
            let unsettled = actions.addresses_to_suppress_tcp_resets_for.iter();
            result = result.and(
                replication.suppress_tcp_resets(&unsettled.copied().map(Addr::from).collect()),
            );
            if gained.iter().any(|vip| is_served(*vip)) {
                result = result.and(
                    datapath
                        .flows()
                        .open_reset_suppression_handle()
                        .drop_unknown_dnat_replies_briefly(),
                );
            }
            let plan = plan_replication(node, vips, is_served);
            self.pending_events
                .push(Event::DeadEndsListed(plan.nodes_dropping_datagrams.clone()));
            replication.set_plan(plan, services);
        }
        result.context("connections that began at an address's previous node will break")
    }

    /// Runs the timers of the rules, of the session affinities, of replication and of the previous owners.
    pub(crate) async fn on_tick(
        &mut self,
        node: &LocalNode,
        vips: &Vips,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        self.affinity_renewal.start_if_due(datapath);
        let mut result = Ok(());
        if self.replication.is_some() {
            result = self.prepare_for_failover(&Actions::default(), node, vips, datapath);
            self.refresh_snat_vip_neighbours(&node.host, &node.peers, vips, datapath)
                .await;
        }
        self.record_event(Event::Tick);
        self.end_dead_connections(node, vips, datapath);
        result
    }

    async fn refresh_snat_vip_neighbours(
        &mut self,
        host: &HostNetwork,
        peers: &Peers,
        vips: &Vips,
        datapath: &Datapath,
    ) {
        let (claims, services) = (
            vips.ownership().announced_addresses(),
            datapath.flows().snapshot_services(),
        );
        let snat_vips = claims
            .iter()
            .filter(|(vip, _)| services.has_role((**vip).into(), AddressRoles::VIP_SNAT_REPLIES));
        let links = &host.links().by_index;
        let previous_owners: BTreeMap<IpAddr, &String> =
            vips.ownership().list_previous_owners().collect();
        let neighbours = snat_vips.flat_map(|(&vip, interfaces)| {
            let previous_owner = previous_owners.get(&vip);
            interfaces.iter().filter_map(move |&index| {
                let mac =
                    previous_owner.and_then(|name| peers.dsr_paths().find_mac_of_peer(name, index));
                Some(((index, vip), mac.or(links.get(&index)?.mac)?))
            })
        });
        let neighbours = neighbours.collect();
        if let Err(error) = self
            .snat_vip_neighbours
            .sync(&neighbours, host.netlink())
            .await
        {
            tracing::warn!("{error}; connections that moved here may not reach local backends");
        }
    }

    pub(crate) fn list_findings(&self) -> impl Iterator<Item = Finding> {
        let replication = self
            .replication
            .iter()
            .flat_map(FlowReplication::list_findings);
        let scans = [
            self.affinity_renewal.list_findings(),
            self.audits.list_findings(),
        ];
        replication.chain(scans.into_iter().flatten())
    }
}

/// Makes the datapath drop packets of unknown connections to any VIP for a while, instead of resetting
/// them, if this node has had peers. After a reboot, clients and other nodes may still send it
/// connections that another node serves.
pub(crate) fn suppress_resets_at_startup(
    gossip: &GossipState,
    datapath: &Datapath,
) -> anyhow::Result<()> {
    if !gossip.is_standalone() && !gossip.known_peers.is_empty() {
        // A VIP whose backends await their first checks is not announceable yet.
        let addresses = datapath.services.addresses();
        let addresses = addresses
            .filter(|(_, roles)| roles.contains(AddressRoles::VIP))
            .map(|(addr, _)| addr);
        datapath
            .flows()
            .open_reset_suppression_handle()
            .suppress_resets_for_vips(addresses, RESET_HOLD_PERIOD)?;
    }
    Ok(())
}

/// Decides which VIPs' flow entries are replicated to which node.
fn plan_replication(
    node: &LocalNode,
    vips: &Vips,
    is_served: impl Fn(IpAddr) -> bool,
) -> ReplicationPlan {
    let members = node.peers.gossip().other_members();
    let peers: BTreeSet<&String> = members.map(|(name, _)| name).collect();
    let histories = vips.ownership().list_owner_histories();
    let histories = histories.filter(|(vip, _)| is_served(*vip));
    let mut plan = ReplicationPlan::from_histories(histories, &peers, Instant::now());
    let addresses = node.peers.forwarding().on_link_addresses();
    plan.peer_addresses = addresses
        .map(|(name, ip)| (name.clone(), ip.into()))
        .collect();
    let detached = node.peers.dsr_paths().list_peers_that_stopped_answering();
    let failed = vips.ownership().down_nodes().iter().chain(detached);
    let addresses = failed.flat_map(|name| list_own_addresses_of_peer(node, name));
    plan.nodes_dropping_datagrams.failed_nodes = addresses.map(Addr::from).collect();
    let without_backend = vips.eligibility().peers_without_backend.iter();
    plan.nodes_dropping_datagrams.nodes_without_backend = without_backend
        .map(|(vip, peer)| (*vip, peer))
        .chain(
            node.peers
                .missed_changes()
                .list_udp_vips_outdated_on_absent_peers(),
        )
        .filter_map(|(vip, peer)| Some((Addr::from(vip), *plan.peer_addresses.get(peer)?)))
        .collect();
    plan
}

fn list_own_addresses_of_peer(node: &LocalNode, peer: &str) -> Vec<IpAddr> {
    let addresses = node.list_node_addresses();
    let listed = addresses.filter_map(|(ip, name)| (name == peer).then_some(ip));
    peer_addresses::select_own_addresses_of_peer(peer, listed, &node.peers.gossip().membership_view)
}

/// Returns whether `name`, the previous owner of the floating address `ip`, can still reach its clients.
fn can_previous_owner_reach_clients(
    links: &HostInterfaces,
    gossip: &GossipState,
    vips: &Vips,
    name: &str,
    ip: IpAddr,
) -> bool {
    let member = gossip.membership_view.members.get(name);
    let candidacies = &vips.eligibility().candidacy_by_floating_address;
    let placements = candidacies
        .get(&ip)
        .map(|candidacy| &candidacy.addresses_or_ineligibility_reason);
    let (Some(Ok(placements)), Some(member)) = (placements, member) else {
        return true;
    };
    placements.iter().any(|placement| {
        let subnets = links.list_subnets_of(placement.ifindex);
        peer_addresses::has_fixed_address_on_link(
            placement.address,
            subnets.map(|subnet| subnet.addr()),
            member.state.host_addresses.iter().copied(),
            |address| candidacies.contains_key(address),
        )
    })
}
