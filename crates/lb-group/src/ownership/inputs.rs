//! The inputs of the ownership state machine, and the queries about other nodes that it runs on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_model::{AddressOwnerChange, DesiredState, Mac, Node};

use crate::{
    election::{self, ElectionContext, MemberElectionState, VipGroup},
    floating,
    member::{Member, MembershipView},
};

/// An empty node list, used until a valid configuration has been loaded.
static NO_NODES: BTreeMap<String, Node> = BTreeMap::new();

/// The options that stay the same while the agent runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This node's name in the group.
    pub node_name: String,
    /// Whether this node announces addresses at all.
    pub is_announcing_enabled: bool,
    /// Whether this node probes for an address by ARP or NDP before announcing it, and gives it up to
    /// another node that answers.
    pub detects_address_conflicts: bool,
    /// Whether this node keeps [`super::GainCounts`], which cost gossip.
    pub counts_gains: bool,
    /// Whether a VIP stays on its owner as long as that node can serve it.
    pub no_preempt: bool,
    /// Whether nodes with the label [`election::EXCLUDE_LB_LABEL`] are eligible too.
    pub ignore_exclude_from_lb_label: bool,
}

/// The gossip membership, configuration and host state from which this node decides which addresses it
/// announces.
pub struct Inputs<'a> {
    /// The members as this node sees them.
    pub view: &'a MembershipView,
    /// Whether the gossip thread has a newer membership view, in which the elections may have other
    /// winners.
    pub is_view_outdated: bool,
    /// Whether this agent is shutting down for a restart. The next agent on this node then takes over
    /// the floating addresses.
    pub is_restarting: bool,
    /// Whether some node that should take part in gossip has never sent a message to this node.
    pub is_expected_node_missing: bool,
    /// Whether this is the node's first agent in a cluster, and the agents of other nodes may still be starting.
    pub is_being_installed: bool,
    /// This node's election state, without the addresses that it announces.
    pub local_election_state: MemberElectionState,
    /// The desired state after Services have been assigned their addresses.
    pub desired: Option<&'a DesiredState>,
    /// For each address that needs an owner, the group of addresses whose owner is chosen in the same
    /// election.
    pub election_group_by_address: &'a BTreeMap<IpAddr, VipGroup<'a>>,
    /// The addresses that this node could announce.
    pub announceable_addresses: &'a BTreeMap<IpAddr, AnnounceableAddress>,
    /// The VIPs that are in this node's BPF maps, whether or not this node announces them.
    pub vips_in_bpf_maps: &'a BTreeSet<IpAddr>,
    /// This host's addresses and interfaces.
    pub host: &'a Host,
}

/// This host's addresses and interfaces.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// The addresses on the host's interfaces.
    pub addresses: BTreeSet<IpAddr>,
    /// The indexes of the client-facing interfaces.
    pub client_interfaces: BTreeSet<u32>,
    /// The indexes of the client-facing interfaces that are down. An unanswered ARP or NDP probe on one
    /// of them does not show that an address is free.
    pub down_interfaces: BTreeSet<u32>,
    /// The address on which this node gossips.
    pub gossip_address: Option<IpAddr>,
    /// The interface on which gossip probes the peers' kernels.
    pub gossip_interface: Option<u32>,
}

/// The interfaces on which this node would announce an address, and whether it can serve it.
#[derive(Clone, Debug, Default)]
pub struct AnnounceableAddress {
    /// The indexes of the interfaces.
    pub interfaces: BTreeSet<u32>,
    /// The reason why this node cannot serve the address.
    pub unservable_reason: Option<String>,
    /// Whether this node has open connections to the address, but no backend for new ones.
    pub is_lingering: bool,
    /// Whether this is one of the node's own SNAT addresses, which need no election.
    pub is_snat_source: bool,
    /// Whether this is a floating address that the host has on an interface.
    pub is_assigned_to_interface: bool,
}

/// An ARP, NDP or link event that the ownership state machine has not processed yet.
#[derive(Clone, Debug)]
pub enum NetworkEvent {
    /// The requested ARP and NDP probe for address conflicts has ended.
    ProbeFinished(ProbeReplies),
    /// Another host has sent ARP or NDP from an address that this node announces.
    AddressUsed(IpAddr, Mac),
    /// Another host, which this node polls by ARP or NDP, has stopped answering for an address.
    HostStopped(IpAddr, AddressOwnerChange),
    /// These interfaces have gone down, flapped or disappeared, and may now be on another network.
    LinksChanged(BTreeSet<u32>),
}

/// The replies to an ARP and NDP probe for address conflicts.
#[derive(Clone, Debug, Default)]
pub struct ProbeReplies {
    /// The host that has answered for each address in use.
    pub responder_mac_by_address: BTreeMap<IpAddr, Mac>,
    /// The silent addresses whose host restarts, and may stay silent for longer. They need another probe.
    pub undecided_addresses: BTreeSet<IpAddr>,
    /// The name and the address of each node that has answered for its own address.
    pub node_name_and_address_by_mac: BTreeMap<Mac, (String, IpAddr)>,
    /// Whether the agents of other nodes may still be starting, so that a host with an unknown MAC
    /// address may turn out to be a node.
    pub may_have_agents_still_starting: bool,
}

/// The settings and inputs of one run of the ownership state machine, with lookup tables that all
/// addresses share.
pub(super) struct OwnershipContext<'a> {
    pub(super) settings: &'a Settings,
    pub(super) inputs: &'a Inputs<'a>,
    announcing_members_by_vip: BTreeMap<IpAddr, Vec<&'a String>>,
    node_addresses: BTreeSet<IpAddr>,
}

impl Settings {
    /// Builds the context of an election among `members`.
    pub fn build_election_context<'a>(
        &self,
        members: &'a BTreeMap<String, MemberElectionState>,
        desired: Option<&'a DesiredState>,
    ) -> ElectionContext<'a> {
        ElectionContext {
            members,
            nodes: desired.map_or(&NO_NODES, |desired| &desired.nodes),
            no_preempt: self.no_preempt,
            ignore_exclude_from_lb_label: self.ignore_exclude_from_lb_label,
        }
    }
}

impl<'a> OwnershipContext<'a> {
    pub(super) fn new(settings: &'a Settings, inputs: &'a Inputs<'a>) -> Self {
        let mut claimants_by_vip: BTreeMap<IpAddr, Vec<&String>> = BTreeMap::new();
        let members = inputs.view.members.iter();
        for (name, member) in members.filter(|(name, _)| **name != settings.node_name) {
            for &ip in &member.state.vip_election_state.announced_vips {
                claimants_by_vip.entry(ip).or_default().push(name);
            }
        }
        let nodes = inputs
            .desired
            .iter()
            .flat_map(|desired| desired.nodes.values());
        Self {
            settings,
            inputs,
            announcing_members_by_vip: claimants_by_vip,
            node_addresses: nodes.flat_map(|node| node.addresses.clone()).collect(),
        }
    }

    /// Returns whether announcing is enabled, and this node has finished discovering its peers.
    pub(super) const fn may_announce(&self) -> bool {
        self.settings.is_announcing_enabled && !self.inputs.local_election_state.starting
    }

    pub(super) fn is_this_node(&self, name: &str) -> bool {
        self.settings.node_name == name
    }

    /// Returns whether `ip` is the address of a node, whose kernel answers for it.
    pub(super) fn is_node_address(&self, ip: IpAddr) -> bool {
        self.node_addresses.contains(&ip)
    }

    /// Returns the other live members that announce `ip`, ordered by name.
    pub(super) fn list_announcing_members(&self, ip: IpAddr) -> &[&'a String] {
        self.announcing_members_by_vip
            .get(&ip)
            .map_or(&[], Vec::as_slice)
    }

    pub(super) fn is_live_member(&self, node: &str) -> bool {
        self.inputs.view.members.contains_key(node)
    }

    /// Returns whether `node` is a present or former member.
    pub(super) fn is_known_member(&self, node: &str) -> bool {
        self.is_live_member(node) || self.inputs.view.absent_member_states.contains_key(node)
    }

    pub(super) fn has_member_failed(&self, node: &str) -> bool {
        self.inputs.view.failed_members.contains(node)
    }

    pub(super) fn is_node_cordoned(&self, name: &str) -> bool {
        let node = self
            .inputs
            .desired
            .and_then(|desired| desired.nodes.get(name));
        node.is_some_and(|node| node.is_cordoned)
    }

    pub(super) fn is_node_down(&self, node: &str) -> bool {
        self.inputs.view.down_since_by_node.contains_key(node)
    }

    pub(super) fn other_members(&self) -> impl Iterator<Item = (&'a String, &'a Member)> {
        let members = self.inputs.view.members.iter();
        members.filter(|(name, _)| !self.is_this_node(name))
    }

    /// Finds the other live member that has an interface with this MAC address.
    pub(super) fn find_live_member_by_mac(&self, mac: Mac) -> Option<&'a String> {
        let mut members = self.other_members();
        let found = members.find(|(_, member)| member.state.interface_macs.contains(&mac));
        found.map(|(name, _)| name)
    }

    /// Finds the present or former member that has an interface with this MAC address.
    pub(super) fn find_member_by_mac(&self, mac: Mac) -> Option<&'a String> {
        self.find_live_member_by_mac(mac).or_else(|| {
            let mut absent = self.inputs.view.absent_member_states.iter();
            let found = absent.find(|(_, state)| state.interface_macs.contains(&mac));
            found.map(|(name, _)| name)
        })
    }

    /// Returns whether the host with this MAC address is a member that announces `ip` by gossip.
    pub(super) fn is_announcing_member(&self, mac: Mac, ip: IpAddr) -> bool {
        let member = self.find_live_member_by_mac(mac);
        member.is_some_and(|name| self.list_announcing_members(ip).contains(&name))
    }

    /// Returns whether this node precedes all the nodes in `others` when they are ranked by a hash of
    /// `ip` and the node name. All nodes compute the same ranking without communicating, even if their
    /// configurations differ.
    pub(super) fn this_node_ranks_before(&self, others: &[&String], ip: IpAddr) -> bool {
        let nodes = others.iter().copied().chain([&self.settings.node_name]);
        let first = election::rank_nodes_by_hash(ip, nodes.cloned()).next();
        first.is_some_and(|(name, _)| self.is_this_node(&name))
    }

    /// Returns whether a node that gossip does not reach may have taken over this node's addresses
    /// unnoticed.
    pub(super) fn may_unreachable_node_announce_addresses(&self) -> bool {
        let view = self.inputs.view;
        self.inputs.is_expected_node_missing
            || view.failed_members_with_live_kernel().next().is_some()
    }

    /// Returns whether a node that gossip does not reach may be answering ARP or NDP for `ip`. If so,
    /// this node must probe the LAN before it announces the address on `interfaces`.
    ///
    /// That is the case if a member last announced `ip` and only its kernel still answers, because its
    /// agent may merely be cut off from gossip. If all other members have failed, this node assumes for
    /// every address that it is cut off itself. The exception is when no failed member's kernel has
    /// answered probes on the gossip interface, and `interfaces` contains no other interface.
    pub(super) fn may_unreachable_node_answer_for_ip(
        &self,
        ip: IpAddr,
        interfaces: &BTreeSet<u32>,
    ) -> bool {
        let view = self.inputs.view;
        if self.may_other_host_have_floating_address(ip) || self.may_absent_node_have_sole_claim(ip)
        {
            return true;
        }
        let mut failed_members_with_live_kernel = view.failed_members_with_live_kernel();
        if !view.is_isolated() {
            return failed_members_with_live_kernel
                .filter_map(|name| view.absent_member_states.get(name))
                .any(|state| state.vip_election_state.announced_vips.contains(&ip));
        }
        let was_probed = |index: &u32| self.inputs.host.gossip_interface == Some(*index);
        failed_members_with_live_kernel.next().is_some()
            || !view.failed_members.is_empty() && !interfaces.iter().all(was_probed)
    }

    /// Returns whether a node has stopped its agent without handing `ip` over. Its BPF program answers for
    /// the address until it sees a probe.
    fn may_absent_node_have_sole_claim(&self, ip: IpAddr) -> bool {
        let mut absent = self.inputs.view.absent_member_states.iter();
        absent.any(|(name, state)| {
            state.vip_election_state.announced_vips.contains(&ip)
                && !self.is_live_member(name)
                && !self.is_node_down(name)
        })
    }

    /// Returns whether another host may have the floating address `ip` on an interface although gossip
    /// does not show it. That can happen because a floating address stays on the interface when its
    /// agent stops, and because a member gossips no addresses while it hangs or discovers its peers.
    /// Any starting member counts, because it may not have gossiped its configuration yet.
    fn may_other_host_have_floating_address(&self, ip: IpAddr) -> bool {
        let mut absent = self.inputs.view.absent_member_states.iter();
        let mut members = self.other_members();
        self.is_floating_address(ip)
            && (members.any(|(_, member)| member.state.vip_election_state.starting)
                || absent.any(|(name, state)| {
                    let state = &state.vip_election_state;
                    (state.starting || state.priority_by_floating_address.contains_key(&ip))
                        && !self.is_node_down(name)
                }))
    }

    /// Returns whether `node` has taken the floating address `ip` while this host seemed down, and will give it back.
    pub(super) fn will_node_return_address(&self, node: &str, ip: IpAddr) -> bool {
        let read_rank = |name: &str| {
            self.inputs
                .view
                .members
                .get(name)?
                .state
                .conflict_rank_by_floating_address
                .get(&ip)
                .copied()
        };
        let ranks = read_rank(node).zip(read_rank(&self.settings.node_name));
        ranks.is_some_and(|(rank, own_rank)| floating::yields_to_rank(rank, own_rank))
    }

    /// Returns whether `node` may have released the floating address `ip` for a host that has thawed, but still
    /// seems down from here.
    pub(super) fn may_node_have_returned_address(&self, node: &str, ip: IpAddr) -> bool {
        let mut absent = self.inputs.view.absent_member_states.values();
        self.is_floating_address(ip)
            && self.is_live_member(node)
            && absent.any(|state| state.conflict_rank_by_floating_address.contains_key(&ip))
    }

    /// Finds a starting member that would take the floating address `ip` from this node.
    pub(super) fn find_preferred_starting_member(&self, ip: IpAddr) -> Option<&'a String> {
        let own_priority = self
            .inputs
            .local_election_state
            .priority_by_floating_address
            .get(&ip)?;
        self.other_members().find_map(|(name, member)| {
            let state = &member.state.vip_election_state;
            (state.starting && state.priority_by_floating_address.get(&ip)? > own_priority)
                .then_some(name)
        })
    }

    pub(super) fn is_floating_address(&self, ip: IpAddr) -> bool {
        let priorities = &self
            .inputs
            .local_election_state
            .priority_by_floating_address;
        priorities.contains_key(&ip)
    }

    /// Returns whether `ip` is a floating address and the agent on `node` may be restarting. That node
    /// then keeps the address on its interface, so its ARP and NDP replies are no conflict.
    pub(super) fn may_node_hold_address_during_restart(&self, node: &str, ip: IpAddr) -> bool {
        let member = self.inputs.view.members.get(node);
        self.is_floating_address(ip)
            && self.is_known_member(node)
            && !self.has_member_failed(node)
            && member.is_none_or(|member| member.state.vip_election_state.starting)
    }

    /// Returns whether gossip shows that `owner` keeps the floating address `ip` for its next agent. An
    /// agent that stops for good withdraws its claim before it leaves.
    pub(super) fn is_owner_restarting(&self, owner: &str, ip: IpAddr) -> bool {
        let view = self.inputs.view;
        let state = view.members.get(owner).map(|member| &member.state);
        let state = state.or_else(|| view.absent_member_states.get(owner));
        self.is_floating_address(ip)
            && !self.has_member_failed(owner)
            && state.is_some_and(|state| {
                let state = &state.vip_election_state;
                state.starting || state.leaving && state.announced_vips.contains(&ip)
            })
    }
}
