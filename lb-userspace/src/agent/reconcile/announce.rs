//! The announcement step of a reconcile: elects an owner for each VIP, claims the VIPs that this
//! node wins, and publishes the result by gossip, BGP and Kubernetes status.
//!
//! The BPF program answers ARP and NDP for claimed VIPs until a deadline that the agent keeps
//! renewing. The announcer sends the gratuitous ARP and unsolicited neighbour advertisements.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use lb_common::{Addr, AddressRoles, ForwardingMode};
use lb_model::{LoadBalancerName, Node, TrafficPolicy};
use lb_node::announce::{self, InterfacesByVip};
use tokio::time::{Instant, timeout_at};

use crate::{
    agent::{
        address::prefixes,
        peer::members::KnownPeersChange,
        selftest::{dry_run, path_probe::PeerProbeResults},
        state::{AgentState, announceable_vips},
        vip::{conflicts::AddressConflictEvent, election_state::VipElectionInputs},
    },
    election::{self, EXCLUDE_LB_LABEL, VipGroup},
    ipam::{AddressAllocator, GossipedAllocations},
    k8s::status::NodeStatusReport,
    membership::{self, ForwardingFeature, ForwardingFeatures, MemberState},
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
    /// Elects an owner for each VIP, and updates the VIPs that this node answers ARP and NDP for,
    /// its BGP routes and its gossip state to match.
    ///
    /// The service maps must already be up to date. The BPF program learns of gained and released
    /// VIPs, and of their previous owners, before anything is announced.
    pub(crate) fn reconcile_announcements(&mut self) {
        self.update_vip_health_from_path_probes();
        self.vip_election.local_subnets = self.links.attached_subnets();
        self.address_conflict_detector
            .identify_members(&self.gossip);
        let announceable = self.announceable_vips();
        // A --snat-address is announced without a service, so there is nothing to test.
        let mut testable = announceable.clone();
        let snat_addresses = &self.options.snat.dedicated_addresses;
        testable.retain(|ip| !snat_addresses.contains(ip) || self.vip_has_usable_backend(*ip));
        let mut runner = dry_run::TestPacketRunner::new(
            self.address_assigner.desired_with_addresses(),
            &mut self.datapath,
            &self.links,
            &self.applied,
        );
        self.vip_election
            .dry_run_checks
            .check_new_and_failing_vips(&testable, &mut runner);
        let is_isolated = self.gossip.membership_view.is_isolated();
        self.floating
            .track_backends(&self.applied.desired, is_isolated);
        self.vip_election.floating_candidacies =
            self.floating
                .evaluate_candidacies(&self.options, &self.links, &self.gossip);
        if self.gossip.is_converged() {
            // An address that stayed through a listening period still counts for `--no-preempt`.
            let claims = self.floating.list_undisputed_claims(&self.gossip);
            self.vip_election.vips_announced_here.extend(claims);
        }
        let mut electable = announceable.clone();
        electable.extend(self.floating.configured_ips());
        let inputs = VipElectionInputs {
            options: &self.options,
            desired_with_addresses: self.address_assigner.desired_with_addresses(),
            links: &self.links,
            gossip: &self.gossip,
            node_addresses: &self.node_addresses,
            config_source: &self.config_source,
            announceable_vips: &electable,
        };
        let (mut claims, mut reannounce) = self.vip_election.run_elections(&inputs);
        self.gossip
            .watch_vip_owners(self.vip_election.owners_to_watch.clone());
        // Conflict probes wait for gossip to converge. Before that, the link may not be forwarding
        // yet, and the lack of a reply would prove nothing.
        let may_announce = self.options.announce_vips && self.gossip.is_converged();
        if self.options.detect_address_conflicts && may_announce {
            let snat_addresses = &self.options.snat.dedicated_addresses;
            let known_free = self
                .vip_election
                .vips_held_by_other_nodes()
                .chain(snat_addresses);
            let claimed_here = &self.vip_election.vips_announced_here;
            self.address_conflict_detector
                .distrust_vips_of_absent_nodes(&claims, claimed_here, &self.gossip);
            let node_addresses = || self.gossip.other_nodes_by_address(&self.config_source);
            claims = self
                .address_conflict_detector
                .keep_conflict_free_vips_and_probe_rest(
                    claims,
                    &electable,
                    known_free,
                    &self.links,
                    node_addresses,
                );
        }
        if self.gossip.is_view_outdated() {
            // The elections are about to be repeated, and may then have other winners.
            claims.retain(|ip, _| self.vip_election.vips_announced_here.contains_key(ip));
        }
        let conflicts = self.gratuitous_arp_announcer.take_address_conflicts();
        reannounce.extend(
            self.address_conflict_detector
                .resolve_conflicts_with_other_nodes(
                    conflicts,
                    &mut claims,
                    &self.gossip,
                    self.options.detect_address_conflicts,
                ),
        );
        let released = self
            .address_conflict_detector
            .poll_other_nodes_and_take_released_vips(&self.links);
        let previous_claims = &self.vip_election.vips_announced_here;
        // Announce released VIPs again, because neighbour caches still point to the node that
        // stopped answering.
        reannounce.extend(
            released
                .keys()
                .filter(|ip| previous_claims.contains_key(*ip)),
        );
        let gained = claims
            .keys()
            .filter(|ip| !previous_claims.contains_key(*ip));
        let mut gained: BTreeSet<IpAddr> = gained.chain(&reannounce).copied().collect();
        // The datapath of the releasing node holds the flow entries of the connections that started
        // there.
        let released = released.iter().filter(|(ip, _)| claims.contains_key(*ip));
        let mut previous_owners: BTreeMap<IpAddr, String> = released
            .filter_map(|(ip, node)| Some((*ip, node.clone()?)))
            .collect();
        let bgp_vips = self.vips_to_advertise_by_bgp(&announceable);
        for ip in self.bgp.record_newly_advertised_vips(&bgp_vips) {
            // Routers spread a VIP's connections over all advertising nodes, so any established
            // member can act as the previous owner.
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
                previous_owners.insert(ip, established_peer.clone());
            }
        }
        self.keep_connections_of_moving_vips(&claims, &gained, previous_owners);
        // A floating address must be usable before it is announced, and gone before gossip releases it.
        // It stays while this node looks for its peers, because removing it would interrupt its servers.
        let candidacies = &self.vip_election.floating_candidacies;
        if !self.gossip.is_discovering_peers
            && self
                .floating
                .install_claimed_addresses(&claims, candidacies)
        {
            return self.reconcile_announcements();
        }
        self.set_vips_answered_by_arp_and_ndp(claims, &reannounce);
        self.connection_resetter
            .reset_connections(&self.backend_health.tracker, &self.datapath);
        self.advertise_bgp_routes(&bgp_vips);
        self.publish_gossip_state();
        self.renew_arp_responder_deadline();
        self.publish_kubernetes_status();
        self.update_notify_hook();
    }

    /// Combines this node's results of path probes (test SYNs sent to each VIP) with those gossiped
    /// by other nodes, and updates which VIPs this node should avoid and which it must not
    /// announce. Returns whether anything changed.
    pub(crate) fn update_vip_health_from_path_probes(&mut self) -> bool {
        let mut peer_results = None;
        let mut announced_by_peers = BTreeSet::new();
        for (_, member) in self.gossip.other_members() {
            announced_by_peers.extend(&member.state.vip_election_state.announced_vips);
            let peer_results: &mut PeerProbeResults = peer_results.get_or_insert_default();
            for (&ip, &passed) in &member.state.self_test_passed_by_vip {
                match passed {
                    true => peer_results.passed_vips.insert(ip),
                    false => peer_results.failed_vips.insert(ip),
                };
            }
        }
        self.path_prober
            .update_vips_awaiting_first_reply(&announced_by_peers, self.gossip.is_converged());
        let election_state = &mut self.vip_election;
        let evaluation = self
            .path_prober
            .evaluate_results(peer_results.as_ref(), |ip| {
                election_state.vips_announced_here.contains_key(&ip)
            });
        let changed = election_state.vips_better_served_by_other_nodes
            != evaluation.vips_better_served_by_other_nodes
            || election_state.vips_unreachable_via_this_node != evaluation.vips_not_to_announce
            || election_state.path_probe_passed_by_vip != evaluation.results_to_gossip;
        (
            election_state.vips_better_served_by_other_nodes,
            election_state.vips_unreachable_via_this_node,
            election_state.path_probe_passed_by_vip,
        ) = (
            evaluation.vips_better_served_by_other_nodes,
            evaluation.vips_not_to_announce,
            evaluation.results_to_gossip,
        );
        changed
    }

    /// Sets the VIPs that this node answers ARP and NDP for, in the BPF map and in the sender of
    /// gratuitous ARP. The VIPs in `reannounce` are announced again even if this node already had
    /// them.
    fn set_vips_answered_by_arp_and_ndp(
        &mut self,
        mut claims: InterfacesByVip,
        reannounce: &BTreeSet<IpAddr>,
    ) {
        let is_floating = |ip: &IpAddr| self.vip_election.floating_candidacies.contains_key(ip);
        let mut answerable =
            announce::filter_arp_ndp_capable_interfaces(&claims, &self.links.by_index);
        // The stack answers for floating addresses.
        answerable.retain(|ip, _| !is_floating(ip));
        let result = self.datapath.set_arp_ndp_addresses(&answerable);
        if let Err(error) = &result {
            let failure = format!("claiming addresses: {error}");
            self.warnings.reconcile_failures.push(failure);
            claims.retain(|ip, _| is_floating(ip));
            claims.extend(self.datapath.arp_ndp_addresses());
        }
        self.gratuitous_arp_announcer
            .set_router_addresses(self.floating.list_router_addresses().collect());
        self.vip_election.vips_announced_here.clone_from(&claims);
        self.gratuitous_arp_announcer.set_announced_vips(claims);
        if result.is_ok() {
            self.gratuitous_arp_announcer.reannounce(reannounce);
        }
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
        let excluded =
            node.labels.contains_key(EXCLUDE_LB_LABEL) && !options.ignore_exclude_from_lb_label;
        let may_announce = options.announce_vips && !excluded && !node.network_unavailable;
        let vip_groups = election::vip_groups(desired_with_addresses);
        let should_advertise = |&ip: &IpAddr| {
            let group = vip_groups
                .get(&ip)
                .filter(|group| group.has_serving_endpoint());
            let satisfies_traffic_policy = |group: &VipGroup<'_>| {
                group.external_traffic_policy == TrafficPolicy::Cluster
                    || group.has_ready_endpoint_on(&options.node_name)
            };
            // A new route waits for gossip to converge, so that this node knows the VIP's previous
            // owners.
            let may_advertise_now =
                self.gossip.is_converged() || self.bgp.advertised_vips.contains_key(&ip);
            may_announce
                && may_advertise_now
                && self.vip_election.can_serve_vip(ip)
                && group.is_some_and(satisfies_traffic_policy)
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

    /// Returns the VIPs that the BPF maps mark as eligible for announcement.
    ///
    /// An address of the host has no such mark. A VIP that has become one while this node announces
    /// it is eligible too, or a `--notify` program that adds it to an interface would make it flap.
    pub(crate) fn announceable_vips(&self) -> BTreeSet<IpAddr> {
        let mut announceable = announceable_vips(&self.datapath);
        let roles_by_address = &self.applied.bpf_map_contents.addresses;
        let claimed = self.datapath.arp_ndp_addresses().into_keys();
        announceable.extend(claimed.filter(|&ip| {
            let roles = roles_by_address.get(&Addr::from(ip));
            roles.is_some_and(|roles| roles.contains(AddressRoles::HOST))
                && !self.vip_election.floating_candidacies.contains_key(&ip)
                && self.vip_has_usable_backend(ip)
        }));
        announceable
    }

    /// Returns the addresses that this node elects an owner for: the announceable VIPs and the
    /// floating addresses.
    pub(crate) fn list_electable_addresses(&self) -> BTreeSet<IpAddr> {
        let mut addresses = self.announceable_vips();
        addresses.extend(self.floating.configured_ips());
        addresses
    }

    /// Collects the current inputs of the VIP elections. `announceable` has the VIPs that this node
    /// could announce.
    pub(crate) fn vip_election_inputs<'a>(
        &'a self,
        announceable: &'a BTreeSet<IpAddr>,
    ) -> VipElectionInputs<'a> {
        VipElectionInputs {
            options: &self.options,
            desired_with_addresses: self.address_assigner.desired_with_addresses(),
            links: &self.links,
            gossip: &self.gossip,
            node_addresses: &self.node_addresses,
            config_source: &self.config_source,
            announceable_vips: announceable,
        }
    }

    /// Runs test packets for the next batch of VIPs through the BPF program, without sending them.
    /// Returns whether any VIP changed between working and failing.
    pub(crate) fn self_test_next_batch_of_vips(&mut self) -> bool {
        let mut runner = dry_run::TestPacketRunner::new(
            self.address_assigner.desired_with_addresses(),
            &mut self.datapath,
            &self.links,
            &self.applied,
        );
        self.vip_election
            .dry_run_checks
            .recheck_next_batch_of_vips(&mut runner)
    }

    /// Returns the VIPs that this node does not announce because another host on the LAN uses them,
    /// each with a message for the operator.
    pub(crate) fn address_conflicts(&self) -> impl Iterator<Item = (IpAddr, String)> {
        let detector = &self.address_conflict_detector;
        let conflicts = detector.conflict_messages(|| self.list_electable_addresses());
        conflicts.filter(|(ip, _)| self.find_silent_owner(*ip).is_none())
    }

    /// Returns the node that answers for `ip` while its agent is not heard. That is no conflict: the
    /// node has kept its address, and serves the clients.
    pub(crate) fn find_silent_owner(&self, ip: IpAddr) -> Option<&String> {
        let node = self.address_conflict_detector.find_conflicting_node(ip);
        node.filter(|node| self.gossip.membership_view.failed_members.contains(*node))
    }

    /// Returns whether this node is currently responsible for allocating pool addresses.
    pub(crate) fn is_address_allocator(&self) -> bool {
        self.address_allocator_among_members(&self.gossip.membership_view)
            .is_this_process()
    }

    fn address_allocator_among_members<'a>(
        &'a self,
        view: &'a membership::MembershipView,
    ) -> AddressAllocator<'a> {
        self.gossip
            .select_address_allocator(view, &self.config_source)
    }

    /// Starts gossip and sets its seed addresses. Does nothing on a standalone node, where
    /// `options` is `None`.
    pub(crate) async fn join_gossip(
        &mut self,
        options: Option<membership::Options>,
    ) -> anyhow::Result<()> {
        if let (Some(mut options), Some(gossip)) = (options, &self.options.gossip) {
            self.netlink_cache.invalidate(&self.netlink);
            let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
            // The host may have got another address since the preflight checks.
            if !snapshot.has_address(options.gossip_address.ip())
                && let Some(address) =
                    gossip.select_address(None, &snapshot, &self.list_uplinks(&snapshot))
            {
                options.gossip_address = address;
            }
            self.gossip
                .start_gossip(options, self.datapath.open_arp_responder_deadline()?)?;
            self.update_gossip_address(&snapshot);
            self.gossip.update_seeds(&self.config_source);
        }
        Ok(())
    }

    /// Handles a change in gossip membership or in a member's state. Where possible, takes over or
    /// releases VIPs before the slower full reconcile, because clients are waiting for the
    /// failover.
    pub(crate) async fn on_membership_change(&mut self) {
        let Some((previous_view, isolation_ended)) = self.gossip.refresh_membership_view() else {
            return;
        };
        let allocations_changed = self
            .gossip
            .merge_gossiped_address_allocations(&previous_view);
        let electable = self.list_electable_addresses();
        self.vip_election
            .record_remote_owners(&electable, &self.gossip);
        let (was_down, is_down) = (
            &previous_view.down_since_by_node,
            &self.gossip.membership_view.down_since_by_node,
        );
        let down_nodes_changed = !was_down.keys().eq(is_down.keys());
        // If a lost node has returned, restore its endpoints and the routes to them before claiming
        // any VIP.
        let lost_node_returned = was_down.keys().any(|name| !is_down.contains_key(name));
        let lost_nodes_changed = self.update_excluded_nodes() || down_nodes_changed;
        let forwarding_changed = self.persist_known_peers();
        if isolation_ended {
            self.reconcile_announcements();
        }
        let network_facts_changed = self.reassign_addresses_if_network_changed();
        let convergence_changed = previous_view.converged != self.gossip.membership_view.converged;
        let reassign = convergence_changed
            || allocations_changed
            || forwarding_changed
            || self.address_allocator_among_members(&previous_view)
                != self.address_allocator_among_members(&self.gossip.membership_view);
        let mut members = self.gossip.membership_view.members.keys();
        if lost_node_returned || members.any(|name| !previous_view.members.contains_key(name)) {
            // The other node may have announced the same VIPs on its side of a network partition.
            self.vip_election.schedule_reannouncement();
        }
        if reassign {
            self.assign_addresses();
        }
        if lost_node_returned || forwarding_changed {
            self.reconcile().await;
            return;
        }
        self.reconcile_announcements();
        if lost_nodes_changed || reassign || network_facts_changed {
            self.reconcile().await;
        }
    }

    /// Saves the peers' gossip addresses and features to the state file. Returns whether a peer is
    /// new or has changed its features, which affects how packets are forwarded to it.
    fn persist_known_peers(&mut self) -> bool {
        self.gossip.update_known_peers(&self.config_source);
        let change = self
            .gossip
            .copy_peers_to_persisted_state(&mut self.persisted);
        if change == KnownPeersChange::None {
            return false;
        }
        if let Err(error) = self.persisted.save(&self.options.state_dir) {
            tracing::warn!("the next agent will not know where the other nodes are: {error}");
        }
        change == KnownPeersChange::AffectsForwarding
    }

    /// Handles a result of address conflict detection: reassigns addresses if necessary, and
    /// updates the announcements.
    pub(crate) async fn on_conflict_event(&mut self, event: AddressConflictEvent) {
        self.address_conflict_detector.record_event(
            event,
            &self.gossip,
            &self.config_source,
            &self.links,
        );
        if self.reassign_addresses_if_network_changed() {
            self.reconcile().await;
        } else {
            self.reconcile_announcements();
        }
    }

    /// Publishes this node's state by gossip. Also confirms to the gossip thread that the VIP
    /// elections reflect the current membership, which that thread requires in order to keep the
    /// BPF program answering ARP and NDP.
    pub(crate) fn publish_gossip_state(&self) {
        let Some(membership) = &self.gossip.membership else {
            return;
        };
        let mut members = self.vip_election.member_election_states(&self.gossip);
        let is_in_source = |name: &LoadBalancerName| {
            let desired_with_network_facts = self.config_source.desired_with_network_facts.as_ref();
            desired_with_network_facts
                .is_some_and(|desired| desired.address_requests.contains_key(name))
        };
        let prefixes = self
            .config_source
            .desired_with_network_facts
            .as_ref()
            .map(|desired| {
                prefixes::ipv6_prefixes_used_by_address_pools(&self.local_ipv6_prefixes, desired)
            });
        let attached = self.links.attached_interfaces();
        let macs = attached
            .iter()
            .filter_map(|index| self.links.by_index.get(index));
        membership.publish_state(MemberState {
            vip_election_state: members.remove(&self.options.node_name).unwrap_or_default(),
            answers_pings: true,
            address_allocations: GossipedAllocations::new(
                &self.persisted.address_allocations,
                is_in_source,
            ),
            conflicting_host_mac_by_vip: self
                .address_conflict_detector
                .addresses_used_outside_cluster(),
            self_test_passed_by_vip: self.vip_election.path_probe_passed_by_vip.clone(),
            forwarding_features: ForwardingFeatures::supported_by_this_release().with_feature(
                ForwardingFeature::DefaultDsr,
                self.options.service_defaults.forwarding_mode == ForwardingMode::Dsr,
            ),
            interface_macs: macs.filter_map(|link| link.mac).collect(),
            host_addresses: self.node_addresses.addresses_to_gossip.clone(),
            interface_ipv6_prefixes: prefixes.unwrap_or_default(),
            dhcp_leases: self.dhcp_leases.records_by_client.clone(),
        });
        membership.acknowledge_view(self.gossip.membership_view.sequence);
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

    /// Reports to Kubernetes which Services this node announces by L2 or BGP, the state of its BGP
    /// sessions, and which Services cannot be announced.
    pub(crate) fn publish_kubernetes_status(&self) {
        let (Some(writer), Some(assignment)) = (
            &self.kubernetes_status_writer,
            &self.address_assigner.latest_assignment,
        ) else {
            return;
        };
        let claims = &self.vip_election.vips_announced_here;
        let attached = self.links.client_facing_interfaces();
        let announced = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let claimed: Vec<_> = addresses.iter().filter_map(|ip| claims.get(ip)).collect();
            let interfaces: BTreeSet<u32> = claimed.iter().copied().flatten().copied().collect();
            let names = interfaces
                .iter()
                .filter_map(|index| self.links.by_index.get(index));
            let names = names.map(|link| link.name.clone());
            let interface_names = if interfaces == attached {
                BTreeSet::new()
            } else {
                names.collect()
            };
            (!claimed.is_empty()).then(|| (name.clone(), interface_names))
        });
        let announced = announced.collect();
        let routed = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let bgp_peers = addresses
                .iter()
                .filter_map(|ip| self.bgp.advertised_vips.get(ip));
            let bgp_peers: BTreeSet<String> = bgp_peers.flatten().cloned().collect();
            (!bgp_peers.is_empty()).then(|| (name.clone(), bgp_peers))
        });
        let sessions = self.bgp.session_statuses().into_iter();
        // Skip sessions in their first connection attempt, whose outcome is not known yet.
        let with_outcome =
            sessions.filter(|session| session.established || session.last_error.is_some());
        let sessions =
            with_outcome.map(|session| (session.name, (session.peer_address, session.last_error)));
        let reasons = self.unannounced_vips_to_report();
        let failures = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let reason = addresses.iter().find_map(|ip| reasons.get(ip))?;
            Some((name.clone(), reason.clone()))
        });
        let is_served_here = |ip: &IpAddr| {
            claims.contains_key(ip)
                || self.bgp.advertised_vips.contains_key(ip)
                || self
                    .vip_election
                    .vips_unreachable_via_this_node
                    .contains(ip)
        };
        let failing = self
            .path_prober
            .failing_vips()
            .filter(|(ip, _)| is_served_here(ip));
        let failing: BTreeMap<IpAddr, &str> = failing.collect();
        let failed_path_probes = assignment.addresses.iter().filter_map(|(name, addresses)| {
            let reason = addresses.iter().find_map(|ip| failing.get(ip))?;
            Some((
                name.clone(),
                format!("on node {:?}, {reason}", self.options.node_name),
            ))
        });
        // Prefer a member that gossips IPv6 prefixes, because older Naru versions learn none.
        let is_reporter = self.gossip.is_this_node_ranked_first_by(|member_state| {
            member_state.interface_ipv6_prefixes.is_empty()
        });
        writer.set_status(NodeStatusReport {
            l2_announcements: announced,
            bgp_announcements: routed.collect(),
            bgp_sessions: sessions.collect(),
            announce_failures: failures.collect(),
            forwarding_self_test_failures: failed_path_probes.collect(),
            refusals: self.address_assigner.refusals_to_report(is_reporter),
            unusable_addresses: self
                .address_conflict_detector
                .unusable_pool_addresses(&assignment.desired_with_addresses),
            prefixes_and_dhcp_leases: is_reporter
                .then(|| assignment.desired_with_addresses.dynamic_addresses.clone()),
        });
    }

    /// Returns the unannounced VIPs that this node must report to Kubernetes, each with the reason.
    /// Every node reports its own address conflicts. VIPs without an owner are reported by one node
    /// only: the first by name that is neither starting nor leaving.
    fn unannounced_vips_to_report(&self) -> BTreeMap<IpAddr, String> {
        let members = self.vip_election.member_election_states(&self.gossip);
        let mut established = members
            .iter()
            .filter(|(_, status)| !status.starting && !status.leaving);
        let is_reporter = established
            .next()
            .is_some_and(|(name, _)| self.gossip.is_this_node(name));
        let ownerless = self
            .vip_election
            .unannounced_vips
            .vips_unannounced_for_too_long()
            .filter(|_| is_reporter);
        let ownerless = ownerless.map(|(ip, reason)| (ip, reason.to_owned()));
        ownerless.chain(self.address_conflicts()).collect()
    }

    /// Passes the VIPs that this node announces and the applied services to the `--notify` hook, if
    /// one is configured.
    fn update_notify_hook(&self) {
        let Some(hook) = &self.notify_hook else {
            return;
        };
        let claimed = self.vip_election.vips_announced_here.keys().copied();
        let snat_addresses = &self.options.snat.dedicated_addresses;
        let claimed = claimed.filter(|ip| !snat_addresses.contains(ip));
        // Floating addresses stay on their interfaces while this node looks for its peers.
        let held = self.floating.installer.list_addresses().into_iter();
        let claimed = claimed.chain(held.map(|held| held.address.addr()));
        hook.update_state(claimed.collect(), &self.applied.desired.services);
    }

    /// Shuts down gracefully: waits briefly for other nodes to take over this node's VIPs, then
    /// leaves gossip and closes the BGP sessions.
    pub(crate) async fn hand_over_vips_and_leave_cluster(&mut self) {
        let owned: BTreeSet<IpAddr> = self
            .vip_election
            .vips_announced_here
            .keys()
            .copied()
            .collect();
        self.gossip.is_shutting_down = true;
        self.reconcile_announcements();
        let deadline = Instant::now() + GRACEFUL_FAILOVER_TIMEOUT;
        while !self.is_failover_complete(&owned) {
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

    /// Returns whether each VIP that this stopping node `owned` is now announced by the node
    /// elected to take it over, or has no such node.
    fn is_failover_complete(&self, owned: &BTreeSet<IpAddr>) -> bool {
        let electable = self.list_electable_addresses();
        let inputs = self.vip_election_inputs(&electable);
        let members = self.vip_election.member_election_states(&self.gossip);
        let successors = inputs.elect_owners(&inputs.vip_failover_groups(), &members);
        owned.iter().all(|ip| {
            let successor = successors
                .get(ip)
                .and_then(|elected| members.get(&elected.winner));
            successor.is_none_or(|status| status.announced_vips.contains(ip))
        })
    }

    /// Sets the final ARP and NDP deadline at exit. If this node still has VIPs that no other node
    /// can take, the BPF program keeps answering long enough for the agent to restart. Otherwise it
    /// stops at once.
    pub(crate) fn set_arp_responder_deadline_at_exit(&self) {
        let remaining_vips = self.vip_election.vips_announced_here.len();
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
