//! The announcement step of a reconcile: runs the ownership state machine, performs its actions, and
//! publishes the result by gossip, BGP and Kubernetes status.
//!
//! The BPF program answers ARP and NDP for claimed VIPs until a deadline that the agent keeps
//! renewing. The announcer sends the gratuitous ARP and unsolicited neighbour advertisements.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use lb_model::Node;
use lb_node::announce;
use tokio::time::{Instant, timeout_at};

use crate::{
    agent::{host::conntrack, state::AgentState, stop_signals::StopReason, vip::bgp},
    election::EXCLUDE_LB_LABEL,
    membership::ForwardingFeature,
    ownership::ConflictProbe,
};

/// Time for which the BPF program of a standalone node keeps answering ARP and NDP without an
/// agent. No other node would take over, so this is longer than an agent restart.
const STANDALONE_ARP_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Time for which the BPF program keeps answering ARP and NDP after the agent exits, if gossip is
/// configured but no other node could take the VIPs. It is short because other nodes may return
/// before this node's agent does.
const CLUSTERED_ARP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum time that a stopping agent waits for other nodes to take over its VIPs.
const GRACEFUL_FAILOVER_TIMEOUT: Duration = Duration::from_millis(1500);

impl AgentState {
    /// Decides which addresses this node owns, and updates the VIPs that it answers ARP and NDP for,
    /// its BGP routes and its gossip state to match.
    ///
    /// The service maps must already be up to date. The BPF program learns of gained and released
    /// VIPs, and of their previous owners, before anything is announced.
    pub(crate) fn reconcile_announcements(&mut self) {
        let announceable = self.announceable_vips();
        self.run_address_self_tests(&announceable);
        let mut actions = self.run_ownership_state_machine(&announceable);
        let bgp_vips = self.vips_to_advertise_by_bgp(&announceable);
        self.set_previous_owners_of_new_bgp_vips(&bgp_vips, &mut actions.gained_addresses);
        self.prepare_connections_for_vip_failover(
            &actions.gained_addresses,
            &actions.addresses_to_suppress_tcp_resets_for,
        );
        // A floating address must be usable before it is announced, and gone before gossip releases it.
        let failures = self.floating_addresses.install_owned_addresses(
            self.ownership.announced_addresses(),
            &self.vip_eligibility.candidacy_by_floating_address,
            !self.gossip.is_converged(),
        );
        self.ownership.stop_announcing_failed_addresses(&failures);
        self.announce_owned_addresses(&actions.addresses_to_announce_again);
        let gained = actions.gained_addresses.iter().copied();
        let installed =
            gained.filter(|ip| self.floating_addresses.installer.is_address_installed(*ip));
        let installed = installed.collect();
        self.reset_connections_via_off_link_former_owners(&installed);
        conntrack::end_stale_udp_flows(installed, &self.datapath);
        // A rejected address is an input of the next step, which hands it to another node.
        self.next_vip_ownership_decision_at = match failures.is_empty() {
            true => actions.next_deadline.map(Instant::from_std),
            false => Some(Instant::now()),
        };
        self.gossip
            .set_vip_owners_to_ping(actions.vip_owners_to_ping);
        self.lan_prober.set_hosts_to_poll(
            &actions.host_to_poll_by_address,
            &actions.addresses_kept_during_restart,
            &self.links,
        );
        if let Some(probe) = actions.probe {
            self.start_lan_probe(probe);
        }
        if !actions.gained_addresses.is_empty() {
            self.connection_resetter
                .start_resets_for_failed_backends(self.applied.view_with_datapath(&self.datapath));
        }
        self.update_path_mtu_relays();
        self.advertise_bgp_routes(&bgp_vips);
        self.publish_gossip_state();
        self.renew_arp_responder_deadline();
        for conflict in actions.new_conflict_messages {
            tracing::warn!("{conflict}");
        }
        self.report_ownership_changes(&actions.address_moves);
        self.publish_kubernetes_status();
        self.update_notify_hook();
    }

    /// Decides again which addresses this node announces, after an ARP or NDP probe result or a
    /// timeout. Services whose address another host turns out to use get a new one.
    pub(crate) async fn on_ownership_event(&mut self) {
        self.reconcile_announcements();
        if self.reassign_addresses_if_network_changed() {
            self.reconcile().await;
        }
    }

    fn start_lan_probe(&mut self, probe: ConflictProbe) {
        let nodes = match probe.also_probes_node_addresses {
            true => self.gossip.other_nodes_by_address(&self.config_source),
            false => BTreeMap::new(),
        };
        let expects_more_agents = self
            .gossip
            .may_have_agents_still_starting(&self.config_source);
        self.lan_prober
            .start_probe(probe, (nodes, expects_more_agents), &self.links);
    }

    /// Adds the VIPs that this node begins to advertise by BGP to `gained`, and selects for each a peer
    /// to which packets of unknown connections are forwarded (its previous owner). Any running peer
    /// will do, because routers spread a VIP's connections over all advertising nodes.
    fn set_previous_owners_of_new_bgp_vips(
        &mut self,
        bgp_vips: &BTreeSet<IpAddr>,
        gained: &mut BTreeSet<IpAddr>,
    ) {
        for ip in self.bgp.record_newly_advertised_vips(bgp_vips) {
            let established_peer = self
                .gossip
                .peers_neither_starting_nor_leaving()
                .filter(|name| self.gossip.peer_supports(name, ForwardingFeature::BgpDsr))
                .find(|name| {
                    self.forwarding_peers
                        .peer_address_for_forwarding(name, ip)
                        .is_some()
                });
            if let Some(established_peer) = established_peer.filter(|_| gained.insert(ip)) {
                self.ownership
                    .set_previous_owner(ip, established_peer.clone());
            }
        }
    }

    /// Makes the BPF program answer ARP and NDP for the VIPs that this node owns, and passes them to
    /// the sender of gratuitous ARP. The VIPs in `addresses_to_announce_again` are announced although this node
    /// already had them.
    fn announce_owned_addresses(&mut self, addresses_to_announce_again: &BTreeSet<IpAddr>) {
        let mut answerable = announce::filter_arp_ndp_capable_interfaces(
            self.ownership.announced_addresses(),
            &self.links.by_index,
        );
        // The stack answers for floating addresses.
        answerable.retain(|ip, _| {
            !self
                .vip_eligibility
                .candidacy_by_floating_address
                .contains_key(ip)
        });
        if let Err(error) = self.datapath.set_arp_ndp_addresses(&answerable) {
            let (failure, answered) = (
                format!("claiming addresses: {error}"),
                self.datapath.arp_ndp_addresses(),
            );
            let missing = answerable
                .into_keys()
                .filter(|ip| !answered.contains_key(ip));
            self.ownership.stop_announcing_failed_addresses(
                &missing.map(|ip| (ip, failure.clone())).collect(),
            );
            self.warnings.reconcile_failures.push(failure);
        }
        let announcer = &self.gratuitous_arp_announcer;
        announcer.set_router_addresses(
            self.floating_addresses
                .list_ipv6_router_addresses()
                .collect(),
        );
        announcer.set_announced_vips(self.ownership.announced_addresses().clone());
        announcer.reannounce(addresses_to_announce_again);
    }

    /// Advertises `vips` to the BGP peers. Does nothing until a valid configuration has been
    /// loaded.
    fn advertise_bgp_routes(&mut self, vips: &BTreeSet<IpAddr>) {
        let Some(desired_with_addresses) = self.address_assigner.desired_with_addresses() else {
            return;
        };
        let node = desired_with_addresses.nodes.get(&self.options.node_name);
        let labels = node.map(|node| node.labels.clone()).unwrap_or_default();
        self.bgp.advertise_routes(
            desired_with_addresses,
            &labels,
            self.gossip.is_shutting_down,
            vips,
        );
    }

    /// Returns the `announceable` VIPs that this node can serve and is allowed to advertise by BGP.
    fn vips_to_advertise_by_bgp(&self, announceable: &BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        let desired_with_addresses = self.address_assigner.desired_with_addresses();
        let Some(desired_with_addresses) =
            desired_with_addresses.filter(|desired| !desired.bgp_peers.is_empty())
        else {
            return BTreeSet::new();
        };
        let options = &self.options;
        let default_node = Node::default();
        let node = desired_with_addresses
            .nodes
            .get(&options.node_name)
            .unwrap_or(&default_node);
        let may_announce = options.announce_vips
            && self.may_node_advertise(node)
            && !self.persisted.in_maintenance;
        let vip_groups = self.address_assigner.build_vip_groups();
        let should_advertise = |&ip: &IpAddr| {
            let group = vip_groups
                .get(&ip)
                .filter(|group| group.has_serving_endpoint());
            // A new route waits for gossip to converge, so that this node knows the VIP's previous
            // owners.
            let may_advertise_now =
                self.gossip.is_converged() || self.bgp.advertised_vips.contains_key(&ip);
            may_announce
                && may_advertise_now
                && self.vip_eligibility.can_serve_vip(ip)
                && group.is_some_and(|group| group.may_node_advertise_over_bgp(&options.node_name))
                && desired_with_addresses
                    .bgp_advertisements_for(ip)
                    .next()
                    .is_some()
        };
        announceable
            .iter()
            .copied()
            .filter(should_advertise)
            .collect()
    }

    fn may_node_advertise(&self, node: &Node) -> bool {
        let is_excluded = node.labels.contains_key(EXCLUDE_LB_LABEL)
            && !self.options.ignore_exclude_from_lb_label;
        !is_excluded && !node.network_unavailable
    }

    /// Returns each VIP that depends on BGP but that the configuration lets no running node advertise, with
    /// a message.
    pub(crate) fn list_vips_that_no_node_advertises(&self) -> Vec<(IpAddr, String)> {
        let Some(desired) = self.address_assigner.desired_with_addresses() else {
            return Vec::new();
        };
        let (default_node, members) = (Node::default(), &self.gossip.membership_view.members);
        let names = desired
            .nodes
            .keys()
            .chain(members.keys())
            .chain([&self.options.node_name]);
        let nodes = names.map(|name| (name, desired.nodes.get(name).unwrap_or(&default_node)));
        let nodes: BTreeMap<&String, &Node> = nodes
            .filter(|(name, node)| self.may_node_advertise(node) && !self.gossip.is_node_down(name))
            .collect();
        let groups = self.address_assigner.build_vip_groups();
        let vips = bgp::find_vips_without_advertiser(desired, &groups, &nodes).into_iter();
        let describe = |ip| {
            format!(
                "no node advertises {ip} by BGP; it needs a valid BGPPeer and a BGPAdvertisement that select a \
                 running node, and with externalTrafficPolicy Local one that has a pod; see `naru bgp`"
            )
        };
        vips.map(|ip| (ip, describe(ip))).collect()
    }

    /// Extends the deadline until which the BPF program answers ARP and NDP. Called every second
    /// and whenever this node's VIPs change. With gossip, this only signals the gossip thread,
    /// which extends the deadline a little at a time.
    pub(crate) fn renew_arp_responder_deadline(&self) {
        if let Some(membership) = &self.gossip.membership {
            membership.acknowledge_view(self.gossip.membership_view.sequence);
        } else if self.gossip.is_standalone()
            && let Err(error) = self
                .arp_responder_deadline
                .renew(STANDALONE_ARP_GRACE_PERIOD)
        {
            tracing::error!("{error}; this node does not answer for its addresses");
        }
    }

    /// Passes the VIPs that this node announces and the applied services to the `--notify` hook, if
    /// one is configured.
    fn update_notify_hook(&self) {
        let Some(hook) = &self.notify_hook else {
            return;
        };
        let claimed = self.ownership.announced_addresses().keys().copied();
        let snat_addresses = &self.options.snat.dedicated_addresses;
        let claimed = claimed.filter(|ip| !snat_addresses.contains(ip));
        // Floating addresses stay on their interfaces while this node looks for its peers.
        let held = self
            .floating_addresses
            .installer
            .count_installs_by_address();
        let claimed = claimed.map(|ip| (ip, 0)).chain(held);
        hook.update_state(claimed.collect(), &self.applied.desired.services);
    }

    /// Shuts down gracefully: waits briefly for other nodes to take over this node's VIPs, then
    /// leaves gossip and closes the BGP sessions.
    pub(crate) async fn hand_over_vips_and_leave_cluster(&mut self, reason: StopReason) {
        // Only the probes of the other nodes keep them from taking an address that stays here.
        self.gossip.is_restarting =
            reason == StopReason::Restart && self.options.detect_address_conflicts;
        let mut owned: BTreeSet<IpAddr> = self
            .ownership
            .announced_addresses()
            .keys()
            .copied()
            .collect();
        owned.retain(|ip| {
            !(self.gossip.is_restarting
                && self.floating_addresses.installer.is_address_installed(*ip))
        });
        self.gossip.is_shutting_down = true;
        self.reconcile_announcements();
        let deadline = Instant::now() + GRACEFUL_FAILOVER_TIMEOUT;
        while !owned.iter().all(|ip| self.is_address_handed_over(*ip)) {
            let Some(membership) = &mut self.gossip.membership else {
                break;
            };
            if timeout_at(deadline, membership.wait_for_change())
                .await
                .is_err()
            {
                tracing::warn!("other nodes did not take over all addresses in time");
                break;
            }
            self.gossip.membership_view = membership.current_view();
            self.reconcile_announcements();
        }
        if let Some(replication) = &mut self.flow_replication {
            replication.flush_replicas().await;
        }
        self.gossip.membership = None;
        self.bgp.close_sessions().await;
    }

    /// Returns whether the handover of `ip` is complete: the elected node gossips that it announces the
    /// address, or there is no elected member to wait for.
    pub(crate) fn is_address_handed_over(&self, ip: IpAddr) -> bool {
        self.ownership
            .find_election_winner(ip)
            .is_none_or(|winner| {
                let member = self.gossip.membership_view.members.get(winner);
                member.is_none_or(|member| {
                    member.state.vip_election_state.announced_vips.contains(&ip)
                })
            })
    }

    /// Sets the final ARP and NDP deadline at exit. If this node still has VIPs that no other node
    /// can take, the BPF program keeps answering long enough for the agent to restart. Otherwise it
    /// stops at once.
    pub(crate) fn set_arp_responder_deadline_at_exit(&self) {
        // In a group, the lifetime of a floating address is longer than the grace period.
        let needs_lease = |ip: &&IpAddr| {
            self.gossip.is_standalone()
                || !self.floating_addresses.installer.is_address_installed(**ip)
        };
        let remaining_vips = self
            .ownership
            .announced_addresses()
            .keys()
            .filter(needs_lease)
            .count();
        let grace_period = match (remaining_vips, self.gossip.is_standalone()) {
            (0, true) => return self.arp_responder_deadline.expire_now(),
            // The BPF program holds resets for a while after this deadline, as the VIPs have moved.
            (0, false) => Duration::ZERO,
            (_, true) => STANDALONE_ARP_GRACE_PERIOD,
            (_, false) => CLUSTERED_ARP_GRACE_PERIOD,
        };
        match self.arp_responder_deadline.renew(grace_period) {
            Ok(()) if remaining_vips == 0 => {}
            Ok(()) => tracing::info!(
                "answering for {remaining_vips} addresses for another {grace_period:?}"
            ),
            Err(error) => tracing::error!("{error}; this node does not answer for its addresses"),
        }
    }
}
