//! Runs this node's own checks, and gathers the inputs of the ownership state machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Instant,
};

use lb_common::{Addr, AddressRoles};
use lb_datapath::Datapath;
use lb_group::{
    election::{MemberElectionState, VipGroup},
    ownership::{Actions, AnnounceableAddress, Host, Inputs, NetworkEvent},
};
use lb_linux::announce::InterfaceAnnounceSupport;

use super::{Vips, eligibility::AnnouncingInterfaces, unplugged::find_unplugged_vips};
use crate::{
    diagnosis::dry_run,
    forwarding::LocalNode,
    host::HostNetwork,
    options::Options,
    peers::{members::GossipState, other_members::OtherMembers},
};

impl Vips {
    /// Updates the self-test results that decide which addresses this node can serve, and runs test
    /// packets through the BPF program for the VIPs that are new or failing.
    pub(super) fn run_address_self_tests(
        &mut self,
        node: &LocalNode,
        datapath: &mut Datapath,
        announceable: &BTreeSet<IpAddr>,
    ) {
        self.update_fitness(
            &node.options,
            node.peers.gossip(),
            &node.applied,
            announceable.clone(),
        );
        // A --snat-address is announced without a service, so there is nothing to test.
        let mut testable = announceable.clone();
        let snat_addresses = &node.options.snat.dedicated_addresses;
        testable
            .retain(|ip| !snat_addresses.contains(ip) || node.applied.vip_has_usable_backend(*ip));
        let mut runner = dry_run::TestPacketRunner::new(
            node.addresses.desired(),
            datapath,
            node.host.links(),
            &node.applied,
        );
        self.diagnosis
            .dry_runs
            .check_new_and_failing_vips(&testable, &mut runner);
        let is_isolated = node.peers.gossip().membership_view.is_isolated();
        self.floating
            .update_addresses_awaiting_backends(&node.applied.desired, is_isolated);
    }

    /// Decides which addresses this node announces, from the current membership and configuration and
    /// the ARP and NDP observations since the last call. Returns the actions that follow.
    pub(super) fn run_ownership_state_machine(
        &mut self,
        node: &LocalNode,
        datapath: &Datapath,
        announceable: &BTreeSet<IpAddr>,
    ) -> Actions {
        self.eligibility.candidacy_by_floating_address = self.floating.evaluate_candidacies(
            &node.options,
            node.host.links(),
            node.peers.gossip(),
        );
        let served = datapath.services.addresses();
        let served = served.filter(|(_, roles)| roles.contains(AddressRoles::VIP));
        let served: BTreeMap<IpAddr, AddressRoles> =
            served.map(|(addr, roles)| (addr.to_ip(), roles)).collect();
        let (desired, gossip) = (node.addresses.desired(), node.peers.gossip());
        let peers = OtherMembers::from_gossip(gossip);
        let mut groups = node.addresses.assigner().build_vip_groups();
        let lingering = self.find_lingering_vips(gossip, &served, announceable, &groups, datapath);
        self.eligibility.vips_cut_off_from_endpoints =
            find_vips_cut_off_from_endpoints(node, &groups);
        let interfaces =
            AnnouncingInterfaces::new(node.host.links(), &node.options.node_name, desired);
        let mut unservable_vips =
            self.eligibility
                .find_unservable_vips(&groups, &interfaces, &self.diagnosis);
        let addresses = announceable
            .union(&lingering)
            .copied()
            .chain(self.floating.configured_ips());
        let electable = addresses.map(|ip| {
            let address = AnnounceableAddress {
                is_lingering: lingering.contains(&ip),
                ..self.build_election_input_for_address(
                    &node.options,
                    ip,
                    &interfaces,
                    groups.get(&ip),
                )
            };
            (ip, address)
        });
        let mut electable: BTreeMap<IpAddr, AnnounceableAddress> = electable.collect();
        let mut state = MemberElectionState::default();
        (self.eligibility.candidacy_by_floating_address).add_to_inputs(&mut electable, &mut state);
        unservable_vips.append(&mut state.unservable_vips);
        self.add_groups_for_vips_left_by_previous_agent(
            &node.options,
            &mut groups,
            electable.keys(),
        );
        self.eligibility.vips_declined_due_to_config_mismatch = peers
            .find_vips_wrongly_expected_of_this_node(
                self.ownership.announced_addresses().keys(),
                &self.eligibility.vips_declined_due_to_config_mismatch,
                &groups,
                |ip| self.ownership.is_excluded_by_configuration(ip),
            );
        unservable_vips.extend(&self.eligibility.vips_declined_due_to_config_mismatch);
        // The other nodes' files may have backends where this node's file has none.
        let kept = served
            .iter()
            .filter(|(_, roles)| roles.contains(AddressRoles::ANSWERS_PING));
        unservable_vips.extend(
            kept.map(|(ip, _)| ip)
                .filter(|ip| has_no_endpoint(&groups, ip)),
        );
        if node.store.state().in_maintenance {
            unservable_vips.extend(groups.keys());
        }
        let fitness = self.diagnosis.list_fitness();
        let mut failing: BTreeSet<IpAddr> = fitness
            .filter_map(|(ip, fitness)| fitness.is_degraded.then_some(ip))
            .collect();
        failing.append(&mut state.vips_failing_self_test);
        failing.extend(self.find_addresses_cut_off_from_clients(&node.host, &electable, &groups));
        if node.host.backend_routes().has_looked_up_routes() {
            self.eligibility.unplugged_backends = node.host.list_unplugged_backends();
        }
        self.eligibility.unplugged_vips = find_unplugged_vips(
            &groups,
            &self.eligibility.unplugged_backends,
            peers.list_election_states(),
        );
        failing.extend(&self.eligibility.unplugged_vips.all);
        unservable_vips.extend(&self.eligibility.unplugged_vips.served_elsewhere);
        self.obstacle_by_address =
            self.explain_obstacles(node, &groups, &unservable_vips, &failing);
        let inputs = Inputs {
            view: &gossip.membership_view,
            is_view_outdated: gossip.is_view_outdated(),
            is_restarting: gossip.is_restarting,
            is_being_installed: gossip.has_started_without_peers
                && gossip.may_have_agents_still_starting(&node.source),
            is_expected_node_missing: gossip
                .list_nodes_never_heard_from(&node.source)
                .next()
                .is_some(),
            local_election_state: MemberElectionState {
                starting: !gossip.is_converged(),
                leaving: gossip.is_shutting_down,
                // Without a configuration, this node's elections may differ from those of the others.
                in_rejoin_hold_down: desired.is_none(),
                in_maintenance: node.store.state().in_maintenance,
                announces_nothing: !node.options.announce_vips,
                unservable_vips,
                vips_failing_self_test: failing,
                lingering_vips: lingering,
                subnets: node.host.links().attached_subnets(),
                ..state
            },
            desired,
            election_group_by_address: &groups,
            announceable_addresses: &electable,
            vips_in_bpf_maps: &served.into_keys().collect(),
            host: &collect_host_addresses_and_interfaces(node),
        };
        let mut evidence = std::mem::take(&mut self.lan_prober.pending_lan_events);
        let conflicts = self.announcer.drain_address_conflicts().into_iter();
        evidence.extend(conflicts.map(|(ip, mac)| NetworkEvent::AddressUsed(ip, mac)));
        let actions = self.ownership.step(&inputs, evidence, Instant::now());
        self.eligibility.peers_without_backend = peers.find_peers_without_backend(
            gossip.known_peers.keys(),
            self.ownership.announced_addresses().keys(),
            &groups,
        );
        actions
    }

    /// Returns the VIPs that this node would announce although it has no usable backend for them: those
    /// with open connections, and those whose service keeps its addresses. `served` has all VIPs in the
    /// BPF maps. The result leaves out the host's own addresses, for which Naru does not answer ARP.
    ///
    /// Returns nothing while any gossip member has failed. This node may then be the one that is cut
    /// off, from that member and from the backends, and must not prevent that member from taking the
    /// VIP.
    fn find_lingering_vips(
        &mut self,
        gossip: &GossipState,
        served: &BTreeMap<IpAddr, AddressRoles>,
        announceable: &BTreeSet<IpAddr>,
        groups: &BTreeMap<IpAddr, VipGroup<'_>>,
        datapath: &Datapath,
    ) -> BTreeSet<IpAddr> {
        let may_linger = gossip.membership_view.failed_members.is_empty();
        let without_backend = served.iter().filter(|(ip, roles)| {
            may_linger && !announceable.contains(ip) && !roles.contains(AddressRoles::HOST)
        });
        let (kept, others): (BTreeMap<&IpAddr, &AddressRoles>, BTreeMap<_, _>) = without_backend
            .partition(|(ip, roles)| {
                roles.contains(AddressRoles::ANSWERS_PING)
                    && !groups.get(ip).is_some_and(VipGroup::is_floating)
            });
        let histories = self.ownership.list_owner_histories();
        let with_endpoints = histories.filter(|(ip, _)| {
            others.contains_key(ip) && groups.get(ip).is_some_and(VipGroup::has_endpoint)
        });
        let tenures = with_endpoints.map(|(ip, history)| (ip, history.local_ownership));
        self.lingering.update(&Vec::from_iter(tenures), datapath);
        let peers = OtherMembers::from_gossip(gossip);
        kept.into_keys()
            .filter(|ip| !(has_no_endpoint(groups, ip) && peers.may_serve_vip(**ip)))
            .chain(&self.lingering.vips)
            .copied()
            .collect()
    }

    /// Returns the addresses that clients cannot reach on this node, because their interfaces have a
    /// carrier but no neighbour answers there, while gossip still works on another link. Also returns
    /// the addresses that fail over together with them.
    fn find_addresses_cut_off_from_clients(
        &self,
        host: &HostNetwork,
        electable: &BTreeMap<IpAddr, AnnounceableAddress>,
        groups: &BTreeMap<IpAddr, VipGroup<'_>>,
    ) -> Vec<IpAddr> {
        let [as_standby, as_owner] = [false, true].map(|is_owner| {
            host.silent_interfaces()
                .list_interfaces_cut_off_from_clients(is_owner)
        });
        if as_standby.is_empty() {
            return Vec::new();
        }
        let cut_off = electable.iter().filter(|(ip, address)| {
            let is_owner = self.ownership.announced_addresses().contains_key(*ip);
            let required = host
                .links()
                .interfaces_required_for_vip(**ip, address.interfaces.clone());
            !required.is_empty()
                && required.is_subset(if is_owner { &as_owner } else { &as_standby })
        });
        let groups = cut_off.filter_map(|(ip, _)| groups.get(ip));
        groups.flat_map(|group| group.addresses.clone()).collect()
    }

    fn build_election_input_for_address(
        &self,
        options: &Options,
        ip: IpAddr,
        interfaces: &AnnouncingInterfaces<'_>,
        group: Option<&VipGroup<'_>>,
    ) -> AnnounceableAddress {
        let fault = self.eligibility.explain_fault(ip, &self.diagnosis);
        let is_untested = !self.eligibility.can_serve_vip(ip, &self.diagnosis);
        AnnounceableAddress {
            interfaces: interfaces.select_for_vip(ip, group),
            unservable_reason: fault.or_else(|| {
                is_untested.then(|| "it has not passed this node's self-test".to_owned())
            }),
            is_lingering: false,
            is_snat_source: options.snat.dedicated_addresses.contains(&ip),
            is_assigned_to_interface: false,
        }
    }

    /// Adds a group for each VIP that the previous agent has left in the BPF maps, so that it gets an
    /// owner even without a valid configuration.
    pub(super) fn add_groups_for_vips_left_by_previous_agent<'a>(
        &self,
        options: &Options,
        groups: &mut BTreeMap<IpAddr, VipGroup<'_>>,
        electable: impl Iterator<Item = &'a IpAddr>,
    ) {
        let snat_addresses = &options.snat.dedicated_addresses;
        for &ip in electable.filter(|ip| !snat_addresses.contains(ip)) {
            groups
                .entry(ip)
                .or_insert_with(|| VipGroup::from_address(ip));
        }
    }
}

fn collect_host_addresses_and_interfaces(node: &LocalNode) -> Host {
    let client_interfaces = node.host.links().client_facing_interfaces();
    let is_down = |index: &u32| {
        let (any_vip, links) = (Ipv4Addr::UNSPECIFIED.into(), &node.host.links().by_index);
        InterfaceAnnounceSupport::for_vip_on_interface(any_vip, *index, links)
            == InterfaceAnnounceSupport::LinkDown
    };
    let (gossip_address, gossip_interface) = node.peers.gossip().find_local_address().unzip();
    // A server in mode `direct` has the VIP on its loopback, which says nothing about the LAN.
    let mut addresses = node.addresses.host_addresses().clone();
    addresses.retain(|&ip| {
        let roles = node.applied.bpf_map_contents.addresses.get(&Addr::from(ip));
        roles.is_none_or(|roles| !roles.contains(AddressRoles::ANNOUNCED))
    });
    Host {
        addresses,
        down_interfaces: client_interfaces.iter().copied().filter(is_down).collect(),
        client_interfaces,
        gossip_address,
        gossip_interface: gossip_interface.flatten(),
    }
}

/// Returns the VIPs that an isolated node cannot serve, because all their endpoints are on nodes
/// that are down. The fault may be this node's own, and other nodes may reach the endpoints.
fn find_vips_cut_off_from_endpoints(
    node: &LocalNode,
    groups: &BTreeMap<IpAddr, VipGroup<'_>>,
) -> BTreeSet<IpAddr> {
    if !node.peers.gossip().membership_view.is_isolated() {
        return BTreeSet::new();
    }
    let hosts = node.infer_endpoint_nodes();
    let cut_off = groups.iter().filter(|(_, group)| {
        group.serving_endpoints_exist_and_all_match(|address, endpoint| {
            let host = hosts.node_of(address, endpoint);
            host.is_some_and(|host| node.peers.gossip().is_node_down(host))
        })
    });
    cut_off.map(|(&ip, _)| ip).collect()
}

/// Returns whether the configuration gives a service's address no endpoint that could take new flows.
fn has_no_endpoint(groups: &BTreeMap<IpAddr, VipGroup<'_>>, ip: &IpAddr) -> bool {
    (groups.get(ip)).is_some_and(|group| !group.is_floating() && !group.has_serving_endpoint())
}
