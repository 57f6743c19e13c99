//! A simulated agent: the real state machine and candidacies, with the little of the agent's loop that drives it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::LazyLock,
    time::Instant,
};

use chitchat::ChitchatId;
use lb_compile::image::MapImage;
use lb_gossip::{ExcludedNodes, simulated::SimulatedMember};
use lb_group::{
    candidacy::{AddressFacts, Candidacies, GroupFacts, GroupHealth, Placement},
    election::{MemberElectionState, VipGroup},
    floating::{Peers, Standings},
    member::{ForwardingFeatures, MembershipView},
    ownership::{Actions, AnnounceableAddress, Host, Inputs, NetworkEvent, Ownership, Settings},
};
use lb_model::{DesiredState, Mac, Node, ServiceName};

use crate::connections::rules::{self, ConnectionRules};

const INTERFACE: u32 = 2;
/// The one address that is a floating address if the configuration has it.
pub(super) const FLOATING_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// An address in the group of every VIP, which is not announced itself.
const IPV6_VIP: IpAddr = IpAddr::V6(Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1));
static SERVICE: LazyLock<ServiceName> = LazyLock::new(|| ServiceName("default/web:80".to_owned()));

pub(super) fn node_name(node: usize) -> String {
    format!("nuc{node}")
}

pub(super) fn node_address(node: usize) -> SocketAddr {
    ([192, 0, 2, 100 + node as u8], 7947).into()
}

pub(super) const fn node_mac(node: usize) -> Mac {
    Mac([2, 0, 0, 0, 0, node as u8])
}

fn place_floating_address() -> Placement {
    Placement {
        address: FLOATING_IP.into(),
        ifindex: INTERFACE,
    }
}

/// The part of a node's configuration that can differ from the other nodes'.
#[derive(Clone, Default)]
pub(super) struct Config {
    pub(super) addresses: BTreeSet<IpAddr>,
    /// A node that this configuration marks as `NetworkUnavailable`.
    pub(super) unavailable_node: Option<usize>,
    pub(super) cordoned_nodes: BTreeSet<usize>,
    /// The node with a higher priority for [`FLOATING_IP`] than the others.
    pub(super) preferred_node: Option<usize>,
    /// Whether this node cannot serve [`IPV6_VIP`].
    pub(super) lacks_ipv6: bool,
    pub(super) no_preempt: bool,
    pub(super) is_being_installed: bool,
}

pub(super) struct Agent {
    node: usize,
    node_count: usize,
    pub(super) member: SimulatedMember,
    pub(super) ownership: Ownership,
    excluded_nodes: ExcludedNodes,
    connection_rules: ConnectionRules,
    /// The view of the last step.
    pub(super) view: MembershipView,
    pub(super) evidence: Vec<NetworkEvent>,
    pub(super) standings: Standings,
    pub(super) has_floating_address: bool,
    pub(super) is_leaving: bool,
    pub(super) is_restarting: bool,
    pub(super) is_view_outdated: bool,
}

impl Agent {
    /// Starts an agent on a kernel that answers for `inherited`.
    pub(super) fn start(
        (node, node_count): (usize, usize),
        (config, generation): (&Config, u64),
        inherited: &BTreeSet<IpAddr>,
        now: Instant,
    ) -> Self {
        let settings = Settings {
            node_name: node_name(node),
            is_announcing_enabled: true,
            detects_address_conflicts: true,
            counts_gains: true,
            no_preempt: config.no_preempt,
            ignore_exclude_from_lb_label: false,
        };
        let id = ChitchatId::new(node_name(node), generation, node_address(node));
        let seeds = (0..node_count)
            .filter(|other| *other != node)
            .map(node_address);
        let claims = inherited.iter().map(|ip| (*ip, [INTERFACE].into()));
        let mut member = SimulatedMember::new(id, seeds.collect(), now.into());
        member.edit_local_state().vip_election_state.starting = true;
        member.edit_local_state().forwarding_features = ForwardingFeatures::of_this_release();
        member
            .edit_local_state()
            .interface_macs
            .insert(node_mac(node));
        Self {
            node,
            node_count,
            member,
            ownership: Ownership::new(settings, claims.collect(), inherited.iter().copied(), now),
            excluded_nodes: ExcludedNodes::default(),
            connection_rules: ConnectionRules::default(),
            view: MembershipView::default(),
            evidence: Vec::new(),
            standings: Standings::default(),
            has_floating_address: inherited.contains(&FLOATING_IP),
            is_leaving: false,
            is_restarting: false,
            is_view_outdated: false,
        }
    }

    /// Runs a step, and publishes its result.
    pub(super) fn step(&mut self, config: &Config, now: Instant) -> Actions {
        let mut others = self
            .member
            .view
            .members
            .iter()
            .filter(|(name, _)| **name != node_name(self.node));
        if self.view.is_isolated()
            && others.any(|(_, member)| !member.state.vip_election_state.starting)
        {
            self.member.request_peer_rediscovery();
        }
        self.view = self.member.view.clone();
        self.excluded_nodes
            .update_from_membership_view(&self.view, true, now);
        let build_group = |&ip| (ip, VipGroup::from_address(ip));
        let mut groups: BTreeMap<_, _> = config.addresses.iter().map(build_group).collect();
        for (&ip, group) in &mut groups {
            group.floating_ip = (ip == FLOATING_IP).then_some(ip);
            group
                .addresses
                .extend((ip != FLOATING_IP).then_some(IPV6_VIP));
            group.service_names.insert(&SERVICE);
        }
        let local = AnnounceableAddress {
            interfaces: [INTERFACE].into(),
            ..AnnounceableAddress::default()
        };
        let mut announceable =
            BTreeMap::from_iter(config.addresses.iter().map(|ip| (*ip, local.clone())));
        let mut local_election_state = MemberElectionState {
            starting: !self.view.converged,
            leaving: self.is_leaving,
            unservable_vips: BTreeSet::from_iter(config.lacks_ipv6.then_some(IPV6_VIP)),
            ..MemberElectionState::default()
        };
        let name = node_name(self.node);
        let floating_groups = Vec::from_iter(
            config
                .addresses
                .contains(&FLOATING_IP)
                .then(|| self.describe_floating_group(config)),
        );
        let peers = Peers {
            this_node: &name,
            view: &self.view,
            are_being_discovered: !self.view.converged,
        };
        let candidacies = Candidacies::evaluate(floating_groups, &mut self.standings, peers);
        candidacies.add_to_inputs(&mut announceable, &mut local_election_state);
        let mut desired = DesiredState::default();
        for &node in config.unavailable_node.iter().chain(&config.cordoned_nodes) {
            let object = Node {
                network_unavailable: config.unavailable_node == Some(node),
                is_cordoned: config.cordoned_nodes.contains(&node),
                ..Node::default()
            };
            desired.nodes.insert(node_name(node), object);
        }
        let known_nodes = self.view.members.len() + self.view.absent_member_states.len();
        let inputs = Inputs {
            view: &self.view,
            is_view_outdated: self.is_view_outdated,
            is_restarting: self.is_restarting,
            is_being_installed: config.is_being_installed,
            is_expected_node_missing: known_nodes < self.node_count,
            local_election_state,
            desired: Some(&desired),
            election_group_by_address: &groups,
            announceable_addresses: &announceable,
            vips_in_bpf_maps: &config.addresses,
            host: &Host {
                client_interfaces: [INTERFACE].into(),
                gossip_address: Some(node_address(self.node).ip()),
                gossip_interface: Some(INTERFACE),
                ..Host::default()
            },
        };
        let actions = self
            .ownership
            .step(&inputs, std::mem::take(&mut self.evidence), now);
        let (claims, held) = (
            self.ownership.announced_addresses(),
            self.has_floating_address.then(place_floating_address),
        );
        self.has_floating_address = !candidacies
            .select_addresses_to_hold(claims, held, peers)
            .is_empty();
        self.standings.record_held_addresses(&BTreeSet::from_iter(
            self.has_floating_address.then_some(FLOATING_IP),
        ));
        let mut election_states = self
            .ownership
            .list_election_states(&MembershipView::default());
        let state = self.member.edit_local_state();
        state.vip_election_state = election_states.remove(&node_name(self.node)).unwrap();
        state.conflict_rank_by_floating_address = self
            .standings
            .list_conflict_ranks(self.is_leaving, self.is_restarting);
        state.gain_count_by_address = self.ownership.collect_gain_counts(|gains| gains.own);
        self.member
            .acknowledge_view(actions.vip_owners_to_ping.clone());
        actions
    }

    fn describe_floating_group(&self, config: &Config) -> GroupFacts {
        GroupFacts {
            addresses: vec![AddressFacts {
                ip: FLOATING_IP,
                placement: Ok(place_floating_address()),
                is_held: self.has_floating_address,
                awaits_healthy_backend: false,
            }],
            priority: u32::from(config.preferred_node == Some(self.node)),
            foreign_copy: None,
            health: GroupHealth::Passing,
            is_held_if_all_hosts_fail: false,
        }
    }

    /// Runs the timers of the rules that end connections. Clients keep sending, so packets arrive. Returns
    /// the nodes that have begun to count as dead.
    pub(super) fn end_dead_connections(&mut self, now: Instant) -> BTreeSet<String> {
        self.excluded_nodes
            .record_whether_tick_received_packets(true);
        self.excluded_nodes
            .update_from_membership_view(&self.view, true, now);
        let inputs = rules::Inputs {
            desired: &DesiredState::default(),
            maps: &MapImage::default(),
            ownership: &self.ownership,
            excluded_nodes: &self.excluded_nodes,
            unplugged_vips: &BTreeSet::new(),
            list_host_addresses: &|_| Vec::new(),
            api_server_frontends: Vec::new(),
        };
        let list_dead = |rules: &ConnectionRules| {
            BTreeSet::from_iter(
                rules
                    .failures()
                    .dead_nodes
                    .iter()
                    .map(|node| node.name.clone()),
            )
        };
        let before = list_dead(&self.connection_rules);
        self.connection_rules.step(&inputs, rules::Event::Tick, now);
        &list_dead(&self.connection_rules) - &before
    }

    /// Returns whether `naru status` would mention `ip`.
    pub(super) fn reports_address(&self, ip: IpAddr, now: Instant) -> bool {
        let conflicts = self
            .ownership
            .list_conflicts(now)
            .map(|(_, finding, _)| finding.to_string());
        let unelected = self
            .ownership
            .list_addresses_without_elected_node(now)
            .map(|(_, message)| message.to_string());
        let mut messages = conflicts.chain(unelected).chain(
            self.ownership
                .report_election_disagreements(now)
                .map(|finding| finding.to_string()),
        );
        messages.any(|message| message.contains(&ip.to_string()))
    }
}
