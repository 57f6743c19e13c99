//! The step of a reconcile that keeps connections alive while VIPs move between nodes.

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_common::{Addr, AddressRoles};
use tokio::task::spawn_blocking;

use crate::{
    agent::{
        replication::{FlowReplication, RESET_HOLD_PERIOD, ReplicationPlan},
        state::AgentState,
    },
    ownership::LocalOwnership,
};

impl AgentState {
    /// Starts flow replication, if gossip is running.
    pub(crate) fn start_flow_replication(&mut self) -> anyhow::Result<()> {
        let membership = self.gossip.membership.as_mut();
        if let Some(channel) =
            membership.and_then(|membership| membership.take_peer_message_channel())
        {
            self.flow_replication = Some(FlowReplication::start_thread(&self.datapath, channel)?);
        }
        Ok(())
    }

    /// Makes the datapath drop packets of unknown connections to any VIP for a while, instead of
    /// resetting them, if this node has had peers. After a reboot, clients and other nodes may still
    /// send it connections that another node serves.
    pub(crate) fn suppress_resets_at_startup(&self) -> anyhow::Result<()> {
        if !self.gossip.is_standalone() && !self.gossip.known_peers.is_empty() {
            let vips = self.announceable_vips().into_iter().map(Addr::from);
            self.datapath
                .open_reset_suppression_handle()
                .suppress_resets_for_vips(vips, RESET_HOLD_PERIOD)?;
        }
        Ok(())
    }

    /// Prepares the datapath for the connections that started on other nodes, and updates which nodes
    /// get this node's flow entries. Call it before this node answers ARP and NDP for newly gained
    /// VIPs.
    ///
    /// `gained` has the VIPs that this node did not serve, or did not serve alone, until now. For the
    /// VIPs in `unsettled`, packets of unknown connections are dropped for a while instead of being
    /// answered with a TCP reset.
    pub(crate) fn prepare_connections_for_vip_failover(
        &mut self,
        gained: &BTreeSet<IpAddr>,
        unsettled: &BTreeSet<IpAddr>,
    ) {
        let services = self.datapath.snapshot_services();
        if self.address_assigner.desired_with_addresses().is_some() {
            self.resolve_previous_vip_owners_to_node_names();
        }
        self.bridge_ports
            .prepare_conntrack_for_bridge_guests(gained);
        let is_served = |vip: IpAddr| services.has_role(vip.into(), AddressRoles::VIP);
        let mut previous_owners = self.previous_vip_owners_found_at_startup.clone();
        let nodes = self.ownership.list_previous_owners();
        previous_owners.extend(nodes.filter_map(|(vip, node)| {
            let address = self
                .forwarding_peers
                .peer_address_for_forwarding(node, vip)?;
            is_served(vip).then_some((vip, address))
        }));
        let mut result = self
            .datapath
            .set_previous_vip_owners(&previous_owners, gained);
        if let Some(replication) = &self.flow_replication {
            let unsettled = unsettled.iter().copied().map(Addr::from).collect();
            result = result.and(replication.suppress_tcp_resets(&unsettled));
            if gained.iter().any(|vip| is_served(*vip)) {
                result = result.and(
                    self.datapath
                        .open_reset_suppression_handle()
                        .drop_unknown_dnat_replies_briefly(),
                );
            }
            let plan = self.plan_replication(is_served);
            let new_dead_ends = (!replication
                .already_knows_nodes_dropping_datagrams(&plan.nodes_dropping_datagrams))
            .then(|| plan.nodes_dropping_datagrams.clone());
            replication.set_plan(plan, services);
            if let Some(dead_ends) = new_dead_ends {
                let flows = self.datapath.open_flow_reader();
                spawn_blocking(move || {
                    flows.remove_datagram_flows_by_vip_and_node(|vip, node| {
                        dead_ends.contains(vip, node)
                    });
                });
            }
        }
        if let Err(error) = result {
            let failure =
                format!("{error}; connections that began at an address's previous node will break");
            self.warnings.reconcile_failures.push(failure);
        }
    }

    /// Decides which VIPs' flow entries are replicated to which node.
    fn plan_replication(&self, is_served: impl Fn(IpAddr) -> bool) -> ReplicationPlan {
        let (now, mut plan) = (Instant::now(), ReplicationPlan::default());
        let members = self.gossip.other_members();
        let peers: BTreeSet<&String> = members
            .filter(|(_, member)| member.state.answers_pings)
            .map(|(name, _)| name)
            .collect();
        let histories = self.ownership.list_owner_histories();
        for (vip, history) in histories.filter(|(vip, _)| is_served(*vip)) {
            for name in history
                .list_flow_replication_targets(now)
                .filter(|name| peers.contains(name))
            {
                let vips = plan.vips_by_recipient.entry(name.clone()).or_default();
                vips.insert(vip.into());
            }
            match history.local_ownership {
                LocalOwnership::Never => {}
                LocalOwnership::Current => _ = plan.owned_vips.insert(vip.into()),
                LocalOwnership::EndedAt(time) => {
                    let owner = history.remote_owner.clone();
                    let heir = owner.filter(|_| now >= time + RESET_HOLD_PERIOD);
                    plan.new_owner_by_released_vip.insert(vip.into(), heir);
                }
            }
        }
        let addresses = self.forwarding_peers.on_link_addresses();
        plan.peer_addresses = addresses
            .map(|(name, ip)| (name.clone(), ip.into()))
            .collect();
        let detached = self.dsr_path_monitor.list_peers_that_stopped_answering();
        let failed: BTreeSet<&String> =
            self.ownership.down_nodes().iter().chain(detached).collect();
        if !failed.is_empty() {
            plan.nodes_dropping_datagrams.failed_nodes = self
                .node_addresses
                .list_addresses_with_node_names(&self.gossip, &self.config_source)
                .filter(|(_, name)| failed.contains(name))
                .map(|(ip, _)| ip.into())
                .collect();
        }
        let without_backend = self.vip_eligibility.peers_without_backend.iter();
        plan.nodes_dropping_datagrams.nodes_without_backend = without_backend
            .map(|(vip, node)| (*vip, node))
            .chain(
                self.endpoint_changes_missed_by_peers
                    .list_udp_vips_outdated_on_absent_peers(),
            )
            .filter_map(|(vip, node)| Some((Addr::from(vip), *plan.peer_addresses.get(node)?)))
            .collect();
        plan
    }

    /// Resolves the IP addresses of the VIPs' previous owners, which the previous agent left in the
    /// maps, to node names. This needs a configuration; until then the addresses stay in effect as they
    /// are.
    fn resolve_previous_vip_owners_to_node_names(&mut self) {
        for (vip, address) in std::mem::take(&mut self.previous_vip_owners_found_at_startup) {
            let peers = &self.forwarding_peers;
            let mut names = self.gossip.known_peers.keys();
            if let Some(name) =
                names.find(|name| peers.peer_address_for_forwarding(name, vip) == Some(address))
            {
                self.ownership.set_previous_owner(vip, name.clone());
            }
        }
    }

    /// Updates flow replication and the VIPs' previous owners as their timers expire, and refreshes the
    /// neighbour entries of the VIPs that are SNAT sources. Call it on every tick.
    pub(crate) async fn maintain_connections_of_moving_vips(&mut self) {
        if self.flow_replication.is_none() {
            return;
        }
        self.prepare_connections_for_vip_failover(&BTreeSet::new(), &BTreeSet::new());
        let claims = self.ownership.announced_addresses();
        let services = self.datapath.snapshot_services();
        let snat_vips = claims
            .iter()
            .filter(|(vip, _)| services.has_role((**vip).into(), AddressRoles::VIP_SNAT_REPLIES));
        let links = &self.links.by_index;
        let neighbours = snat_vips.flat_map(|(&vip, interfaces)| {
            let interfaces = interfaces.iter();
            interfaces.filter_map(move |&index| Some(((index, vip), links.get(&index)?.mac?)))
        });
        let neighbours = neighbours.collect();
        if let Err(error) = self
            .snat_vip_neighbours
            .sync(&neighbours, &self.netlink)
            .await
        {
            tracing::warn!("{error}; connections that moved here may not reach local backends");
        }
    }
}
