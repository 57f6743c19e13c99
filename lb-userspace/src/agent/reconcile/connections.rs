//! The step of a reconcile that keeps connections alive while VIPs move between nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Instant,
};

use lb_common::{Addr, AddressRoles};
use lb_node::announce::InterfacesByVip;

use crate::agent::{
    replication::{FlowReplication, RESET_HOLD_PERIOD},
    state::AgentState,
    vip::moves::ClusterView,
};

impl AgentState {
    /// Starts flow replication, if gossip is running.
    pub(crate) fn start_flow_replication(&mut self) -> anyhow::Result<()> {
        let membership = self.gossip.membership.as_mut();
        if let Some(channel) = membership.and_then(|membership| membership.open_peer_channel()) {
            self.flow_replication = Some(FlowReplication::start_thread(&self.datapath, channel)?);
        }
        Ok(())
    }

    /// Holds the resets of all VIPs if this node has had peers. After a reboot, clients and other nodes
    /// may still send it connections that another node serves.
    pub(crate) fn hold_resets_at_startup(&self) -> anyhow::Result<()> {
        if !self.gossip.is_standalone() && !self.gossip.known_peers.is_empty() {
            let vips = self.announceable_vips().into_iter().map(Addr::from);
            self.datapath
                .open_reset_holds()
                .hold(vips, RESET_HOLD_PERIOD)?;
        }
        Ok(())
    }

    /// Prepares the datapath for the connections that started on other nodes, and updates which
    /// nodes get this node's flow entries. Call it before `claims` are announced.
    ///
    /// `gained` has the VIPs that this node did not serve, or did not serve alone, until now.
    /// `known_previous_owners` has those whose previous owner does not follow from gossip.
    pub(crate) fn keep_connections_of_moving_vips(
        &mut self,
        claims: &InterfacesByVip,
        gained: &BTreeSet<IpAddr>,
        known_previous_owners: BTreeMap<IpAddr, String>,
    ) {
        let (now, services) = (Instant::now(), self.datapath.snapshot_services());
        let has_configuration = self.address_assigner.desired_with_addresses().is_some();
        if has_configuration {
            self.adopt_inherited_previous_owners();
        }
        self.bridge_ports.prepare_conntrack_for_vips(gained);
        let this_node = self.options.node_name.as_str();
        let peers = self.gossip.known_peers.keys();
        let mut view = ClusterView {
            this_node,
            owners_by_vip: claims
                .keys()
                .map(|&vip| (vip, [this_node].into()))
                .collect(),
            successor_by_vip: &self.vip_election.successor_by_vip,
            live_peers: BTreeSet::new(),
            down_nodes: peers
                .filter(|name| self.gossip.is_node_down(name))
                .cloned()
                .collect(),
        };
        for (name, member) in self.gossip.other_members() {
            view.live_peers.insert(name);
            for &vip in &member.state.vip_election_state.announced_vips {
                view.owners_by_vip.entry(vip).or_default().insert(name);
            }
        }
        let is_served = |vip: IpAddr| services.has_role(vip.into(), AddressRoles::VIP);
        view.owners_by_vip.retain(|vip, _| is_served(*vip));
        let moves = &mut self.vip_moves;
        moves.retain_vips(is_served);
        let unsettled = moves.observe(&view, gained, now);
        for (vip, node) in known_previous_owners {
            moves.set_previous_owner(vip, node);
        }
        let mut previous_owners = self.inherited_previous_owners.clone();
        previous_owners.extend(moves.previous_owners().filter_map(|(vip, node)| {
            Some((
                vip,
                self.forwarding_peers
                    .peer_address_for_forwarding(node, vip)?,
            ))
        }));
        let mut result = self
            .datapath
            .set_previous_vip_owners(&previous_owners, gained);
        if let Some(replication) = &self.flow_replication {
            let unsettled = unsettled.into_iter().map(Addr::from).collect();
            result = result.and(replication.hold_resets(&unsettled));
            if gained.iter().any(|vip| is_served(*vip)) {
                result = result.and(self.datapath.open_reset_holds().hold_early_replies());
            }
            let mut plan = moves.plan_replication(&view, now);
            let addresses = self.forwarding_peers.on_link_addresses();
            plan.peer_addresses = addresses
                .map(|(name, ip)| (name.clone(), ip.into()))
                .collect();
            replication.set_plan(plan, services);
        }
        if let Err(error) = result {
            let failure =
                format!("{error}; connections that began at an address's previous node will break");
            self.warnings.reconcile_failures.push(failure);
        }
    }

    /// Finds the nodes behind the addresses that the previous agent left as previous owners. This
    /// needs a configuration; until then the addresses stay in effect as they are.
    fn adopt_inherited_previous_owners(&mut self) {
        for (vip, address) in std::mem::take(&mut self.inherited_previous_owners) {
            let peers = &self.forwarding_peers;
            let mut names = self.gossip.known_peers.keys();
            if let Some(name) =
                names.find(|name| peers.peer_address_for_forwarding(name, vip) == Some(address))
            {
                self.vip_moves.set_previous_owner(vip, name.clone());
            }
        }
    }

    /// Performs the periodic part: lets the timers of VIP moves take effect, and refreshes the
    /// neighbour entries of the VIPs that are SNAT sources.
    pub(crate) async fn maintain_connections_of_moving_vips(&mut self) {
        if self.flow_replication.is_none() {
            return;
        }
        let claims = self.vip_election.vips_announced_here.clone();
        self.keep_connections_of_moving_vips(&claims, &BTreeSet::new(), BTreeMap::new());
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
