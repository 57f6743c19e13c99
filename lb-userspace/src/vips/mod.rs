//! The agent's side of VIP ownership: it feeds the state machine in [`lb_group::ownership`], and announces
//! the result by ARP, NDP and BGP.
//!
//! The BPF program answers ARP and NDP for claimed VIPs until a deadline that the agent keeps
//! renewing. The announcer sends the gratuitous ARP and unsolicited neighbour advertisements.

pub(crate) mod advertisers;
mod bgp;
mod election_inputs;
mod eligibility;
mod findings;
pub(crate) mod floating;
mod handover;
mod lan_prober;
mod lingering;
mod owner_query;
mod redundancy;
mod routes;
mod self_tests;
mod unplugged;
pub(crate) mod unreached;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context;
use itertools::Itertools;
use lb_common::{AddressRoles, ForwardingMode};
use lb_datapath::{ArpResponderDeadline, Datapath};
use lb_findings::ReportedFinding;
use lb_group::{
    member::{ForwardingFeatures, MemberState, Obstacle},
    ownership::{self, Actions, ConflictProbe, Ownership},
    redundancy::Redundancy,
};
use lb_health::CheckResult;
use lb_linux::{
    announce::{self, Announcer},
    net::{Link, NetworkSnapshot},
};
use lb_model::{DesiredState, timers::STANDALONE_ARP_GRACE_PERIOD};
use tokio::time::sleep_until;

use self::{
    bgp::BgpAdvertiser,
    eligibility::VipEligibility,
    floating::FloatingAddresses,
    lan_prober::{LanProber, ProbedNodes},
    lingering::LingeringVips,
};
use crate::{
    diagnosis::Diagnosis,
    forwarding::LocalNode,
    host::links::HostInterfaces,
    options::Options,
    peers::{Peers, members::GossipState},
    runtime::{outdated::Outdated, stop_signals::StopReason},
    state::{
        apply::{AppliedState, list_announceable_vips},
        source::ConfigSourceState,
    },
};

/// The number of addresses that the report of a failed claim lists.
const MAX_NAMED_ADDRESSES: usize = 5;

/// The addresses that this node announces or could announce.
pub(crate) struct Vips {
    ownership: Ownership,
    /// The time at which ownership must be decided again, even if nothing changes.
    next_decision_at: Option<Instant>,
    eligibility: VipEligibility,
    /// The reason for each address that this node cannot serve, as gossiped.
    obstacle_by_address: BTreeMap<IpAddr, Obstacle>,
    redundancy: Redundancy,
    lingering: LingeringVips,
    floating: FloatingAddresses,
    lan_prober: LanProber,
    diagnosis: Diagnosis,
    bgp: BgpAdvertiser,
    /// Whether this node's first BGP routes wait for its tunnels, which the connections that they draw will need.
    are_first_routes_delayed: bool,
    announcer: Announcer,
    /// The deadline until which the BPF program answers ARP and NDP for this node's VIPs.
    arp_responder_deadline: ArpResponderDeadline,
    /// The address of each VIP's previous owner, as the previous agent left it in the maps. Emptied once
    /// a configuration allows resolving these addresses to node names.
    inherited_previous_owners: BTreeMap<IpAddr, IpAddr>,
    /// The reason for which this agent exits. `None` while it runs.
    stop_reason: Option<StopReason>,
}

/// A decision about ownership that is not announced yet.
pub(crate) struct Decision {
    pub(crate) actions: Actions,
    /// The VIPs to advertise by BGP.
    routed_vips: BTreeSet<IpAddr>,
}

/// A background event that concerns the VIPs.
pub(crate) enum VipEvent {
    /// A probe of the LAN has ended, a polled host has stopped answering, or a timer has expired.
    DecisionDue,
    BackendProbesEnded,
    FloatingCheckEnded(CheckResult),
}

impl Vips {
    /// Creates the state with the addresses that the previous agent has left in the maps and on the
    /// interfaces.
    pub(crate) fn new(
        options: &Options,
        floating: FloatingAddresses,
        announcer: Announcer,
        datapath: &Datapath,
    ) -> Self {
        let inherited_previous_owners = datapath.services.previous_vip_owners();
        let formerly_owned = datapath.services.arp_ndp_addresses().into_keys();
        let formerly_owned = formerly_owned.chain(inherited_previous_owners.keys().copied());
        let mut inherited_claims = datapath.services.arp_ndp_addresses();
        for held in floating.installer.list_addresses() {
            let interfaces = inherited_claims.entry(held.address.addr()).or_default();
            interfaces.insert(held.ifindex);
        }
        let gossip = options.gossip.as_ref();
        let heartbeat_interval = gossip.map_or(Duration::ZERO, |gossip| gossip.heartbeat_interval);
        let settings = ownership::Settings {
            node_name: options.node_name.clone(),
            is_announcing_enabled: options.announce_vips,
            detects_address_conflicts: options.detect_address_conflicts,
            counts_gains: options.notify_program.is_some(),
            no_preempt: options.preemption_hold_down.is_some(),
            ignore_exclude_from_lb_label: options.ignore_exclude_from_lb_label,
        };
        Self {
            ownership: Ownership::new(settings, inherited_claims, formerly_owned, Instant::now()),
            next_decision_at: None,
            eligibility: VipEligibility::default(),
            obstacle_by_address: BTreeMap::new(),
            redundancy: Redundancy::default(),
            lingering: LingeringVips::default(),
            floating,
            lan_prober: LanProber::new(heartbeat_interval),
            diagnosis: Diagnosis::new(options.probe_backends),
            bgp: BgpAdvertiser::new(list_announceable_vips(datapath)),
            are_first_routes_delayed: false,
            announcer,
            arp_responder_deadline: datapath.services.open_arp_deadline_handle(),
            inherited_previous_owners,
            stop_reason: None,
        }
    }

    pub(crate) const fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    pub(crate) const fn eligibility(&self) -> &VipEligibility {
        &self.eligibility
    }

    pub(crate) const fn floating(&self) -> &FloatingAddresses {
        &self.floating
    }

    pub(crate) const fn diagnosis(&self) -> &Diagnosis {
        &self.diagnosis
    }

    pub(crate) const fn bgp(&self) -> &BgpAdvertiser {
        &self.bgp
    }

    /// Returns the VIPs that the BPF maps mark as eligible for announcement.
    ///
    /// The maps never mark an address that is on one of the host's interfaces. But a VIP stays eligible
    /// if it was added to an interface while this node announced it. Otherwise a `--notify` program
    /// that adds the VIP to an interface would make it flap.
    fn list_announceable(&self, applied: &AppliedState, datapath: &Datapath) -> BTreeSet<IpAddr> {
        let mut announceable = list_announceable_vips(datapath);
        announceable.extend(
            datapath
                .services
                .arp_ndp_addresses()
                .into_keys()
                .filter(|&ip| {
                    applied.has_role(ip, AddressRoles::HOST)
                        && !self
                            .eligibility
                            .candidacy_by_floating_address
                            .contains_key(&ip)
                        && applied.vip_has_usable_backend(ip)
                }),
        );
        announceable
    }

    /// Returns the addresses that need an owner: the announceable VIPs and the floating addresses.
    pub(crate) fn list_electable(
        &self,
        applied: &AppliedState,
        datapath: &Datapath,
    ) -> BTreeSet<IpAddr> {
        let mut addresses = self.list_announceable(applied, datapath);
        addresses.extend(self.floating.configured_ips());
        addresses
    }

    /// Starts and stops the checks of the floating addresses for a new configuration.
    pub(crate) fn configure_floating_addresses(&mut self, desired: &DesiredState) {
        self.floating.set_groups(&desired.floating_address_groups);
    }

    /// Records the host's links, and which of them have changed.
    pub(crate) fn record_links(
        &mut self,
        snapshot: &Arc<NetworkSnapshot>,
        previous_links: &BTreeMap<u32, Link>,
    ) {
        self.floating.set_network_snapshot(snapshot);
        self.lan_prober
            .record_link_changes(previous_links, &snapshot.links);
    }

    /// Records the addresses on the `attached` interfaces, from which BGP's next hops are chosen.
    pub(crate) fn record_next_hops(
        &mut self,
        options: &Options,
        source: &ConfigSourceState,
        links: &HostInterfaces,
        snapshot: &NetworkSnapshot,
        attached: &BTreeSet<u32>,
    ) {
        let client_facing = links.list_client_facing_interfaces_uplinks_first(attached);
        let name = &options.node_name;
        self.bgp
            .update_host_addresses(snapshot, client_facing, name, source.find_node(name));
    }

    /// Waits for the next background event. Cancel safe.
    pub(crate) async fn wait_for_event(&mut self) -> VipEvent {
        let timer = async {
            match self.next_decision_at {
                Some(time) => sleep_until(time.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = timer => VipEvent::DecisionDue,
            () = self.lan_prober.wait_for_lan_event() => VipEvent::DecisionDue,
            () = self.diagnosis.probes.wait_for_results() => VipEvent::BackendProbesEnded,
        }
    }

    pub(crate) fn on_event(
        &mut self,
        event: VipEvent,
        node: &LocalNode,
        datapath: &Datapath,
    ) -> Outdated {
        Outdated::ANNOUNCEMENTS.when(match event {
            VipEvent::DecisionDue => true,
            VipEvent::BackendProbesEnded => self.watch_clients(node, datapath),
            VipEvent::FloatingCheckEnded(result) => self.floating.checks.record_result(result),
        })
    }

    /// Runs the self-tests that are due, and the timers of lingering and floating addresses.
    pub(crate) fn on_tick(&mut self, node: &LocalNode, datapath: &mut Datapath) -> Outdated {
        handover::sync_multicast_filters(datapath);
        let has_received_packets = node.host.silent_interfaces().has_received_packets();
        self.diagnosis.probes.begin_tick(Instant::now());
        let changes = [
            self.self_test_next_batch_of_vips(
                node.host.links(),
                &node.addresses,
                &node.applied,
                datapath,
            ),
            self.lingering.remove_idle_vips(datapath),
            self.watch_clients(node, datapath),
            self.floating.record_tick(has_received_packets),
            self.announcer.has_address_conflicts(),
            self.are_first_routes_delayed,
            // BGP sessions change without an event, and a hold of resets must be renewed.
            routes::has_routed_service_of_proxy(&node.addresses),
        ];
        Outdated::ANNOUNCEMENTS.when(changes.contains(&true))
    }

    /// Decides which addresses this node owns and advertises. The maps must be up to date.
    pub(crate) fn decide(&mut self, node: &LocalNode, datapath: &mut Datapath) -> Decision {
        let announceable = self.list_announceable(&node.applied, datapath);
        let mut routable = announceable.clone();
        routable.extend(node.list_anycast_vips());
        self.run_address_self_tests(node, datapath, &routable);
        let mut actions = self.run_ownership_state_machine(node, datapath, &announceable);
        let mut routed_vips = self.vips_to_advertise_by_bgp(node, &routable);
        self.are_first_routes_delayed = !routed_vips.is_empty()
            && !self.bgp.has_ever_advertised()
            && node.peers.has_unproven_tunnel(node.host.links());
        if self.are_first_routes_delayed {
            routed_vips.clear();
        }
        self.set_previous_owners_of_new_bgp_vips(
            &node.peers,
            &routed_vips,
            &mut actions.gained_addresses,
        );
        if node.addresses.desired().is_some() {
            self.resolve_inherited_previous_owners(&node.peers);
        }
        self.protect_routed_connections_of_proxy(
            &node.options,
            &node.peers,
            &node.addresses,
            &mut actions,
        );
        self.send_unknown_connections_of_proxy_to_owners(&node.addresses, &node.applied);
        Decision {
            actions,
            routed_vips,
        }
    }

    /// Finds the names of the previous owners that the previous agent has left in the maps.
    fn resolve_inherited_previous_owners(&mut self, peers: &Peers) {
        let forwarding = peers.forwarding();
        for (vip, address) in std::mem::take(&mut self.inherited_previous_owners) {
            let mut names = peers.gossip().known_peers.keys();
            if let Some(name) = names
                .find(|name| forwarding.peer_address_for_forwarding(name, vip) == Some(address))
            {
                self.ownership.set_previous_owner(vip, name.clone());
            }
        }
    }

    /// Returns the address of each VIP's previous owner, which gets the packets of unknown connections.
    pub(crate) fn list_previous_owner_addresses(
        &self,
        peers: &Peers,
        is_served: impl Fn(IpAddr) -> bool,
    ) -> BTreeMap<IpAddr, IpAddr> {
        let mut addresses = self.inherited_previous_owners.clone();
        addresses.extend(
            self.ownership
                .list_previous_owners()
                .filter_map(|(vip, name)| {
                    let address = peers.forwarding().peer_address_for_forwarding(name, vip)?;
                    is_served(vip).then_some((vip, address))
                }),
        );
        addresses
    }

    /// Carries out a decision: installs the floating addresses, and updates ARP, NDP and BGP. Returns
    /// the steps that have failed.
    pub(crate) fn announce(
        &mut self,
        decision: &Decision,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) -> Vec<anyhow::Error> {
        let (actions, gossip) = (&decision.actions, node.peers.gossip());
        // A floating address must be usable before it is announced, and gone before gossip releases it.
        let rejections = self.floating.install_owned_addresses(
            self.ownership.announced_addresses(),
            &self.eligibility.candidacy_by_floating_address,
            floating::describe_peers(&node.options.node_name, gossip),
        );
        self.ownership.stop_announcing_failed_addresses(&rejections);
        let claimed = self.claim_owned_addresses(node, datapath);
        self.announcer
            .set_router_addresses(self.floating.list_ipv6_router_addresses().collect());
        self.announcer
            .set_announced_vips(self.ownership.announced_addresses().clone());
        self.announcer
            .reannounce(&actions.addresses_to_announce_again);
        // A rejected address is an input of the next step, which hands it to another node.
        self.next_decision_at = match rejections.is_empty() {
            true => actions.next_deadline,
            false => Some(Instant::now()),
        };
        gossip.set_vip_owners_to_ping(actions.vip_owners_to_ping.clone());
        self.lan_prober.set_hosts_to_poll(
            &actions.host_to_poll_by_address,
            &actions.allowance_by_address_of_busy_host,
            node.host.links(),
        );
        if let Some(probe) = &actions.probe {
            self.start_lan_probe(
                &node.source,
                node.host.links(),
                node.peers.gossip(),
                probe.clone(),
            );
        }
        let relayed =
            routes::update_path_mtu_relays(&node.options, &node.peers, &node.addresses, datapath);
        let relayed = relayed.context("large replies may hang behind a link with a small MTU");
        self.advertise_bgp_routes(node, &decision.routed_vips);
        [claimed, relayed]
            .into_iter()
            .filter_map(Result::err)
            .collect()
    }

    /// Makes the BPF program answer ARP and NDP for the VIPs that this node owns. Gives up those that
    /// the map does not take.
    fn claim_owned_addresses(
        &mut self,
        node: &LocalNode,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let mut answerable = announce::filter_arp_ndp_capable_interfaces(
            self.ownership.announced_addresses(),
            &node.host.links().by_index,
        );
        // The stack answers for floating addresses.
        answerable.retain(|ip, _| {
            !self
                .eligibility
                .candidacy_by_floating_address
                .contains_key(ip)
        });
        let sole_claims = self.select_sole_claims(
            &node.options,
            node.peers.gossip(),
            &node.applied,
            datapath,
            &mut answerable,
        );
        let claimed = datapath
            .set_arp_ndp_addresses(&answerable)
            .context("claiming addresses");
        let claimed = claimed.map_err(|error| {
            let answered = datapath.services.arp_ndp_addresses();
            let missing = answerable
                .into_keys()
                .filter(|ip| !answered.contains_key(ip));
            let failures = BTreeMap::from_iter(missing.map(|ip| (ip, format!("{error:#}"))));
            self.ownership.stop_announcing_failed_addresses(&failures);
            let mut named = failures.keys().take(MAX_NAMED_ADDRESSES).join(", ");
            if failures.len() > MAX_NAMED_ADDRESSES {
                named += &format!(" and {} more", failures.len() - MAX_NAMED_ADDRESSES);
            }
            match failures.is_empty() {
                true => error,
                false => error.context(format!("this node cannot answer for {named}")),
            }
        });
        let marked = datapath.set_sole_claims(&sole_claims);
        claimed.and(marked.context("marking the addresses that no other node can take"))
    }

    fn start_lan_probe(
        &mut self,
        source: &ConfigSourceState,
        links: &HostInterfaces,
        gossip: &GossipState,
        probe: ConflictProbe,
    ) {
        let nodes = ProbedNodes {
            name_by_address: match probe.also_probes_node_addresses {
                true => gossip.other_nodes_by_address(source),
                false => BTreeMap::new(),
            },
            may_have_agents_still_starting: gossip.may_have_agents_still_starting(source),
        };
        self.lan_prober.start_probe(probe, nodes, links);
    }

    /// Extends the deadline until which the BPF program answers ARP and NDP. Called every second
    /// and whenever this node's VIPs change. With gossip, this only signals the gossip thread,
    /// which extends the deadline a little at a time.
    pub(crate) fn renew_arp_responder_deadline(&self, gossip: &GossipState) {
        if let Some(membership) = &gossip.membership {
            membership.acknowledge_view(gossip.membership_view.sequence);
        } else if gossip.is_standalone()
            && let Err(error) = self
                .arp_responder_deadline
                .renew(STANDALONE_ARP_GRACE_PERIOD)
        {
            tracing::error!("{error}; this node does not answer for its addresses");
        }
    }

    /// Publishes this node's state by gossip. Also confirms to the gossip thread that the elections
    /// reflect the current membership, which that thread requires in order to keep the BPF program
    /// answering ARP and NDP.
    pub(crate) fn publish_gossip_state(&self, node: &LocalNode, findings: Vec<ReportedFinding>) {
        let (gossip, links) = (node.peers.gossip(), node.host.links());
        let Some(membership) = &gossip.membership else {
            return;
        };
        let mut members = self.ownership.list_election_states(&gossip.membership_view);
        let mut election_state = members.remove(&node.options.node_name).unwrap_or_default();
        // The gossip thread adds the hold-down after a return, and ends it.
        election_state.in_rejoin_hold_down = node.addresses.desired().is_none();
        let attached = links.attached_interfaces();
        let macs = attached
            .iter()
            .filter_map(|index| links.by_index.get(index)?.mac);
        let foreign_users = self.ownership.list_addresses_of_foreign_hosts().into_iter();
        let vacant = self
            .ownership
            .list_addresses_unannounced_by_elected_node(Instant::now());
        let fitness = self.diagnosis.list_fitness();
        membership.publish_state(MemberState {
            vip_election_state: election_state,
            obstacle_by_address: self.obstacle_by_address.clone(),
            version: Some(crate::build_info::version_with_commit().to_owned()),
            conflicting_host_mac_by_vip: foreign_users
                .map(|(ip, mac)| (ip, mac.to_string()))
                .collect(),
            forwarding_self_test_passed_by_vip: fitness
                .filter_map(|(ip, fitness)| Some((ip, fitness.has_passed?)))
                .collect(),
            forwarding_features: ForwardingFeatures::default().with_default_dsr(
                node.options.service_defaults.forwarding_mode == ForwardingMode::Dsr,
            ),
            interface_macs: macs.collect(),
            host_addresses: node.peers.addresses().addresses_to_gossip.clone(),
            vips_unannounced_by_elected_node: vacant.collect(),
            conflict_rank_by_floating_address: self
                .floating
                .standings
                .list_conflict_ranks(gossip.is_shutting_down, gossip.is_restarting),
            gain_count_by_address: self.ownership.collect_gain_counts(|gains| gains.own),
            findings,
            dsr_frontends: node.peers.list_own_dsr_frontends(),
            unrouted_clients: node.peers.return_obstacles().unrouted_clients.clone(),
            // The nodes of a cluster have the same endpoints, and may have thousands of routes.
            advertised_vips: match node.options.config_source.is_plain() {
                true => self.bgp.advertised_vips.keys().copied().collect(),
                false => BTreeSet::new(),
            },
            service_digests: node.peers.services().own_digests().cloned(),
            drains: node.store.state().group_drains.clone(),
            progress_by_drain: node.drain_progress.latest().clone(),
            ..node
                .addresses
                .build_member_state(&node.source, &node.store, links)
        });
        membership.acknowledge_view(gossip.membership_view.sequence);
    }
}
