//! Address conflict detection. Before this node claims a VIP that no Naru node has held, it probes
//! the LAN for another host that uses the address. Such an address is unusable for Services.
//!
//! A reply from a node of the cluster is not a conflict: MetalLB's speaker runs there during a
//! migration. The Service keeps its address, and the elected node polls the speaker and takes over
//! when it stops. If this node already announces the address, it continues, and repeats the
//! announcement when the speaker stops. A node that is cut off from gossip is treated alike.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::DesiredState;
use lb_node::{
    announce::{
        self, AddressOwnerChange, AddressOwnerMonitor, Announcer, InterfaceAnnounceSupport,
        InterfacesByVip,
    },
    net::{Link, Mac, NetworkSnapshot},
};
use tokio::task::JoinHandle;

use crate::agent::{
    host::links::HostInterfaces, peer::members::GossipState, source::ConfigSourceState,
};

/// Time after which an address that another host answered for is probed again.
const REPROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of addresses probed in one batch. Each address costs three broadcast or multicast
/// frames.
const MAX_ADDRESSES_PER_PROBE: usize = 256;

/// Time after which a node that has announced a VIP of this node is known to answer for it too. The
/// poller would have given it up by then if it could send but not receive.
const COMPETITOR_CONFIRMATION_DELAY: Duration = Duration::from_millis(800);

/// State of address conflict detection: the VIPs that are free on the LAN, and the VIPs that other
/// hosts answer for.
#[derive(Default)]
pub(crate) struct AddressConflictDetector {
    /// For each VIP, the interfaces on which it is known to be conflict-free: a probe got no reply,
    /// or a Naru node has held the VIP. A node that takes over a VIP therefore does not probe
    /// first.
    conflict_free_interfaces_by_vip: InterfacesByVip,
    /// The other hosts that answered a probe, by probed address.
    conflicting_hosts: BTreeMap<IpAddr, ConflictingHost>,
    /// The network and broadcast addresses of this host's IPv4 subnets, each with a description for
    /// error messages.
    network_and_broadcast_addresses: BTreeMap<IpAddr, String>,
    /// All IP addresses configured on this host.
    host_addresses: BTreeSet<IpAddr>,
    pending_probe: Option<PendingConflictProbe>,
    /// The VIPs that Services already had when this agent started announcing. `None` before the
    /// first VIP election.
    vips_at_startup: Option<BTreeSet<IpAddr>>,
    /// The VIPs that this node announces while another node answers for them outside the election.
    competitors: BTreeMap<IpAddr, Competitor>,
    /// The VIPs for which only a new probe counts, because an absent node may answer for them.
    distrusted_vips: BTreeSet<IpAddr>,
    /// Polls, by ARP or NDP, other cluster nodes on which other software such as MetalLB answers
    /// for a VIP, to detect when they stop answering. Hosts that may be cluster nodes are polled
    /// too.
    conflicting_host_poller: AddressOwnerMonitor,
    /// VIPs that another node has just stopped answering for, with that node's name if it is known.
    vips_released_by_other_nodes: BTreeMap<IpAddr, Option<String>>,
}

/// Another node that answers for a VIP that this node announces.
struct Competitor {
    mac: Mac,
    node: String,
    since: Instant,
}

/// Another host that answered an ARP or NDP probe for a VIP.
#[derive(Debug)]
struct ConflictingHost {
    mac: Mac,
    last_reply_at: Instant,
    kind: ConflictingHostKind,
}

#[derive(Debug, PartialEq, Eq)]
enum ConflictingHostKind {
    /// The host that answered is the cluster node with this name. The answer comes from a program
    /// other than a known Naru agent, such as MetalLB.
    Node(String),
    /// The host that answered may be a cluster node: the MAC addresses of some nodes are not known
    /// yet.
    Unidentified,
    /// The host that answered is outside the cluster, so no Service can have the address.
    Foreign,
}

/// A batch of ARP and NDP conflict probes whose replies are still being collected.
struct PendingConflictProbe {
    probed_vips: InterfacesByVip,
    reply_task: JoinHandle<BTreeMap<IpAddr, Mac>>,
}

/// An event of address conflict detection, for the agent's main loop.
pub(crate) enum AddressConflictEvent {
    /// A batch of probes has finished. `replies` has the MAC address that answered for each address
    /// in use.
    ProbeFinished {
        probed_vips: InterfacesByVip,
        replies: BTreeMap<IpAddr, Mac>,
    },
    /// Other hosts that were answering ARP or NDP for these VIPs have stopped.
    HostsStoppedAnswering(BTreeMap<IpAddr, AddressOwnerChange>),
}

impl AddressConflictDetector {
    /// Creates a detector that treats the VIPs that this node announced before the agent restarted
    /// as conflict-free.
    pub(crate) fn new(inherited_claims: &InterfacesByVip) -> Self {
        Self {
            conflict_free_interfaces_by_vip: inherited_claims.clone(),
            ..Self::default()
        }
    }

    /// Waits until the pending probe finishes or a monitored host stops answering. Cancel safe.
    pub(crate) async fn next_event(&mut self) -> AddressConflictEvent {
        let probe_finished = async {
            match &mut self.pending_probe {
                Some(probe) => (&mut probe.reply_task).await,
                None => std::future::pending().await,
            }
        };
        let replies = tokio::select! {
            replies = probe_finished => replies,
            departures = self.conflicting_host_poller.next_owner_changes() => return AddressConflictEvent::HostsStoppedAnswering(departures),
        };
        let replies = replies.unwrap_or_else(|error| {
            tracing::error!("probing the LAN for an address: {error}");
            BTreeMap::new()
        });
        let probed_vips = self
            .pending_probe
            .take()
            .map(|probe| probe.probed_vips)
            .unwrap_or_default();
        AddressConflictEvent::ProbeFinished {
            probed_vips,
            replies,
        }
    }

    /// Discards the probe results of links that went down, flapped or disappeared, because they may
    /// now be connected to another network.
    pub(crate) fn forget_probes_of_changed_links(
        &mut self,
        before: &BTreeMap<u32, Link>,
        current: &BTreeMap<u32, Link>,
    ) {
        let state = |link: &Link| (link.up, link.carrier_changes);
        let changed = before.iter().filter(|(index, link)| {
            let current_state = current.get(index).map(state);
            current_state != Some(state(link))
        });
        let changed: BTreeSet<u32> = changed.map(|(index, _)| *index).collect();
        if changed.is_empty() {
            return;
        }
        let probed_vips = self
            .pending_probe
            .as_mut()
            .map(|probe| &mut probe.probed_vips);
        for claims in probed_vips
            .into_iter()
            .chain([&mut self.conflict_free_interfaces_by_vip])
        {
            claims.retain(|_, interfaces| {
                interfaces.retain(|index| !changed.contains(index));
                !interfaces.is_empty()
            });
        }
    }

    /// Reclassifies the conflicting hosts that have since joined gossip. After all agents have
    /// stopped, the last owner's BPF program still answers, and may do so before its agent returns.
    pub(crate) fn identify_members(&mut self, gossip: &GossipState) {
        for host in self.conflicting_hosts.values_mut() {
            if let Some((node, _)) = gossip.member_with_mac(host.mac) {
                host.kind = ConflictingHostKind::Node(node.clone());
            }
        }
    }

    /// Returns the addresses that hosts outside the cluster use, each with the host's MAC address.
    /// No node may assign them.
    pub(crate) fn addresses_used_outside_cluster(&self) -> BTreeMap<IpAddr, String> {
        let hosts = self.conflicting_hosts.iter();
        // If the address is conflict-free on some interface, a conflict on another is no reason to
        // take it from its service.
        let hosts = hosts.filter(|(ip, host)| {
            host.is_outside_cluster() && !self.conflict_free_interfaces_by_vip.contains_key(ip)
        });
        hosts
            .map(|(ip, host)| (*ip, host.mac.to_string()))
            .collect()
    }

    /// Returns whether an address that another host uses is due to be probed again, or another host
    /// is using one of this node's VIPs.
    pub(crate) fn is_conflict_recheck_due(&self, announcer: &Announcer) -> bool {
        let mut hosts = self.conflicting_hosts.values();
        self.pending_probe.is_none() && hosts.any(ConflictingHost::needs_reprobe)
            || announcer.has_address_conflicts()
            || !self.competitors.is_empty()
    }

    /// Caches the host's own addresses, and the network and broadcast addresses of its subnets.
    pub(crate) fn cache_host_and_broadcast_addresses(&mut self, snapshot: &NetworkSnapshot) {
        self.network_and_broadcast_addresses = snapshot.network_and_broadcast_addresses();
        self.host_addresses = snapshot.host_addresses();
    }

    /// Stores in the desired state the addresses that must not be assigned to a Service: those in
    /// use by other hosts, network and broadcast addresses, and this host's own. Returns whether
    /// they changed.
    pub(crate) fn set_unusable_addresses(
        &self,
        desired_with_network_facts: &mut DesiredState,
        gossip: &GossipState,
    ) -> bool {
        let other_members = gossip.other_members();
        let gossiped =
            other_members.flat_map(|(_, member)| member.state.conflicting_host_mac_by_vip.clone());
        let in_use = gossiped.chain(self.addresses_used_outside_cluster());
        let in_use = in_use.map(|(ip, mac)| (ip, format_address_in_use_reason(&mac)));
        let unusable = in_use
            .chain(self.network_and_broadcast_addresses.clone())
            .collect();
        let changed = desired_with_network_facts.unallocatable_addresses != unusable
            || desired_with_network_facts.host_addresses != self.host_addresses;
        desired_with_network_facts.unallocatable_addresses = unusable;
        desired_with_network_facts
            .host_addresses
            .clone_from(&self.host_addresses);
        changed
    }

    /// Returns those of the VIPs that this node wants to announce (`claims`) that no other host is
    /// known to use, and starts ARP or NDP probes for the rest.
    ///
    /// `announceable` has all VIPs that this node could announce. The addresses in `known_free`
    /// need no probe. `node_addresses` returns the other nodes' addresses, which are probed too in
    /// order to learn their MAC addresses.
    pub(crate) fn keep_conflict_free_vips_and_probe_rest<'a>(
        &mut self,
        mut claims: InterfacesByVip,
        announceable: &BTreeSet<IpAddr>,
        known_free: impl Iterator<Item = &'a IpAddr>,
        links: &HostInterfaces,
        node_addresses: impl FnOnce() -> BTreeMap<IpAddr, String>,
    ) -> InterfacesByVip {
        let client_interfaces = links.client_facing_interfaces();
        self.vips_at_startup
            .get_or_insert_with(|| announceable.clone());
        self.conflict_free_interfaces_by_vip
            .retain(|ip, _| announceable.contains(ip));
        for ip in known_free
            .filter(|ip| !self.distrusted_vips.contains(*ip))
            .copied()
            .chain(self.host_addresses.iter().copied())
        {
            self.conflict_free_interfaces_by_vip
                .entry(ip)
                .or_default()
                .extend(&client_interfaces);
        }
        // Only the node elected for a VIP waits for another node to release it. An unknown host that
        // answers for a VIP that a member holds is that member: older releases gossip no MAC address.
        self.conflicting_hosts.retain(|ip, host| {
            let is_conflict_free = |interfaces| {
                self.conflict_free_interfaces_by_vip
                    .get(ip)
                    .is_some_and(|free_interfaces| free_interfaces.is_superset(interfaces))
            };
            host.is_outside_cluster() && !self.conflict_free_interfaces_by_vip.contains_key(ip)
                || claims
                    .get(ip)
                    .is_some_and(|interfaces| !is_conflict_free(interfaces))
        });
        let conflicting_vips = self.conflicting_hosts.keys();
        let mut to_probe: InterfacesByVip = conflicting_vips
            .map(|ip| (*ip, client_interfaces.clone()))
            .collect();
        claims.retain(|ip, interfaces| {
            let free_interfaces = self.conflict_free_interfaces_by_vip.get(ip);
            let (free, unprobed) = std::mem::take(interfaces).into_iter().partition(|index| {
                free_interfaces.is_some_and(|free_interfaces| free_interfaces.contains(index))
            });
            *interfaces = free;
            to_probe.entry(*ip).or_insert(unprobed);
            !interfaces.is_empty()
        });
        to_probe.retain(|ip, interfaces| {
            let host = self.conflicting_hosts.get(ip);
            interfaces.retain(|index| {
                InterfaceAnnounceSupport::for_vip_on_interface(*ip, *index, &links.by_index)
                    != InterfaceAnnounceSupport::LinkDown
            });
            !interfaces.is_empty() && host.is_none_or(ConflictingHost::needs_reprobe)
        });
        if self.pending_probe.is_none() && !to_probe.is_empty() {
            let probed_vips: InterfacesByVip =
                to_probe.into_iter().take(MAX_ADDRESSES_PER_PROBE).collect();
            // Probe the nodes' own addresses too: the MAC address that answers identifies the node.
            let nodes = node_addresses().into_keys();
            let nodes = nodes.map(|ip| (ip, client_interfaces.clone()));
            let targets = nodes.chain(probed_vips.clone()).collect();
            let links = links.by_index.clone();
            let probe = async move { announce::probe_for_conflicts(&targets, &links).await };
            let reply_task = tokio::spawn(probe);
            self.pending_probe = Some(PendingConflictProbe {
                probed_vips,
                reply_task,
            });
        }
        claims
    }

    /// Requires a new probe for each VIP that this node has won but does not announce yet, if a node
    /// outside the membership view may answer for it.
    pub(crate) fn distrust_vips_of_absent_nodes(
        &mut self,
        won: &InterfacesByVip,
        announced_here: &InterfacesByVip,
        gossip: &GossipState,
    ) {
        let failed_members = &gossip.membership_view.failed_members;
        let is_answered_by_failed_member = |ip| {
            let kind = self.conflicting_hosts.get(ip).map(|host| &host.kind);
            matches!(kind, Some(ConflictingHostKind::Node(node)) if failed_members.contains(node))
        };
        let distrusted = won.iter().filter(|(ip, interfaces)| {
            !announced_here.contains_key(*ip)
                && (is_answered_by_failed_member(*ip)
                    || gossip.may_absent_node_answer_for(**ip, interfaces))
        });
        let distrusted: BTreeSet<IpAddr> = distrusted.map(|(ip, _)| *ip).collect();
        for ip in distrusted.difference(&self.distrusted_vips) {
            self.conflict_free_interfaces_by_vip.remove(ip);
        }
        self.distrusted_vips = distrusted;
    }

    /// Handles the `conflicts` in which another Naru node has announced a VIP of this node outside
    /// the election. Returns the VIPs to announce again.
    ///
    /// On a live member, that is other software such as MetalLB, and this node keeps the VIP. An
    /// absent member runs its own election. If it keeps answering, the first of the two nodes in the
    /// hash ranking keeps the VIP, and the other removes it from its `claims` if it
    /// `may_yield`.
    pub(crate) fn resolve_conflicts_with_other_nodes(
        &mut self,
        conflicts: BTreeMap<IpAddr, Mac>,
        claims: &mut InterfacesByVip,
        gossip: &GossipState,
        may_yield: bool,
    ) -> BTreeSet<IpAddr> {
        let mut reannounce = BTreeSet::new();
        for (ip, mac) in conflicts {
            let node = match gossip.member_with_mac(mac) {
                Some((_, member))
                    if member.state.vip_election_state.announced_vips.contains(&ip) =>
                {
                    None
                }
                Some((node, _)) => Some(node),
                None => gossip.absent_member_with_mac(mac),
            };
            if let Some(node) = node
                && self
                    .competitors
                    .get(&ip)
                    .is_none_or(|known| known.mac != mac)
            {
                // An absent member learns of the conflict only from an announcement.
                reannounce.extend(
                    gossip
                        .membership_view
                        .failed_members
                        .contains(node)
                        .then_some(ip),
                );
                let competitor = Competitor {
                    mac,
                    node: node.clone(),
                    since: Instant::now(),
                };
                self.competitors.insert(ip, competitor);
            }
        }
        self.competitors.retain(|ip, _| claims.contains_key(ip));
        let must_yield = |ip: &IpAddr, competitor: &mut Competitor| {
            may_yield
                && competitor.since.elapsed() >= COMPETITOR_CONFIRMATION_DELAY
                && gossip
                    .membership_view
                    .failed_members
                    .contains(&competitor.node)
                && !gossip.ranks_before_node(&competitor.node, *ip)
        };
        for (ip, Competitor { mac, node, .. }) in self.competitors.extract_if(.., must_yield) {
            let host = ConflictingHost {
                mac,
                last_reply_at: Instant::now(),
                kind: ConflictingHostKind::Node(node),
            };
            tracing::warn!("{}", host.conflict_message(ip, false));
            self.conflicting_hosts.insert(ip, host);
            self.conflict_free_interfaces_by_vip.remove(&ip);
            claims.remove(&ip);
        }
        reannounce.retain(|ip| claims.contains_key(ip));
        reannounce
    }

    /// Returns the VIPs that other nodes have stopped answering ARP or NDP for since the last call,
    /// each with that node's name if known. Also updates the list of nodes that are polled to
    /// detect this.
    pub(crate) fn poll_other_nodes_and_take_released_vips(
        &mut self,
        links: &HostInterfaces,
    ) -> BTreeMap<IpAddr, Option<String>> {
        let nodes = self.conflicting_hosts.iter();
        let nodes = nodes.filter(|(_, host)| !host.is_outside_cluster());
        let nodes = nodes.map(|(ip, host)| (*ip, host.mac));
        let competitors = self
            .competitors
            .iter()
            .map(|(ip, competitor)| (*ip, competitor.mac));
        let targets = competitors.chain(nodes).collect();
        self.conflicting_host_poller.set_targets(
            &targets,
            &links.client_facing_interfaces(),
            &links.by_index,
        );
        std::mem::take(&mut self.vips_released_by_other_nodes)
    }

    /// Records the result of a finished probe, or the hosts that have stopped answering.
    pub(crate) fn record_event(
        &mut self,
        event: AddressConflictEvent,
        gossip: &GossipState,
        source_state: &ConfigSourceState,
        links: &HostInterfaces,
    ) {
        match event {
            AddressConflictEvent::ProbeFinished {
                probed_vips,
                replies,
            } => {
                self.record_probe_replies(probed_vips, &replies, gossip, source_state);
            }
            AddressConflictEvent::HostsStoppedAnswering(departures) => {
                self.record_hosts_that_stopped_answering(departures, links);
            }
        }
    }

    fn record_hosts_that_stopped_answering(
        &mut self,
        departures: BTreeMap<IpAddr, AddressOwnerChange>,
        links: &HostInterfaces,
    ) {
        for (ip, departure) in departures {
            let competitor = self
                .competitors
                .remove(&ip)
                .map(|competitor| competitor.node);
            let node = match self.conflicting_hosts.remove(&ip).map(|host| host.kind) {
                Some(ConflictingHostKind::Node(node)) => Some(node),
                _ => competitor,
            };
            // A VIP that moved to another host is not marked free. It is probed like a new VIP,
            // which identifies that host.
            if departure == AddressOwnerChange::Released {
                tracing::info!("{ip}: no other host answers for it any more");
                self.conflict_free_interfaces_by_vip
                    .entry(ip)
                    .or_default()
                    .extend(links.client_facing_interfaces());
                self.vips_released_by_other_nodes.insert(ip, node);
            }
        }
    }

    fn record_probe_replies(
        &mut self,
        probed_vips: InterfacesByVip,
        replies: &BTreeMap<IpAddr, Mac>,
        gossip: &GossipState,
        source_state: &ConfigSourceState,
    ) {
        let expects_more_agents = gossip.may_have_agents_still_starting(source_state);
        let nodes = gossip.other_nodes_by_address(source_state);
        let nodes = nodes
            .iter()
            .filter_map(|(ip, node)| Some((*replies.get(ip)?, node)));
        let nodes_by_mac: BTreeMap<Mac, &String> = nodes.collect();
        for (ip, interfaces) in probed_vips {
            let Some(&mac) = replies.get(&ip) else {
                if self.conflicting_hosts.remove(&ip).is_some() {
                    tracing::info!("{ip}: no other host answers for it any more");
                }
                self.conflict_free_interfaces_by_vip
                    .entry(ip)
                    .or_default()
                    .extend(interfaces);
                continue;
            };
            let member = gossip.member_with_mac(mac);
            // The member claimed the VIP while the probe was under way.
            if member
                .is_some_and(|(_, peer)| peer.state.vip_election_state.announced_vips.contains(&ip))
            {
                self.conflicting_hosts.remove(&ip);
                continue;
            }
            let member = member.map(|(name, _)| name);
            let member = member.or_else(|| gossip.absent_member_with_mac(mac));
            let existed_at_startup = self
                .vips_at_startup
                .as_ref()
                .is_some_and(|vips| vips.contains(&ip));
            let kind = match member.or(nodes_by_mac.get(&mac).copied()) {
                Some(node) => ConflictingHostKind::Node(node.clone()),
                // A node may not answer for its own address on this link, or may answer with
                // another MAC address, so wait until its agent gossips its MAC addresses.
                None if expects_more_agents && existed_at_startup => {
                    ConflictingHostKind::Unidentified
                }
                None => ConflictingHostKind::Foreign,
            };
            let host = ConflictingHost {
                mac,
                last_reply_at: Instant::now(),
                kind,
            };
            let message =
                host.conflict_message(ip, self.conflict_free_interfaces_by_vip.contains_key(&ip));
            let previous = self.conflicting_hosts.insert(ip, host);
            if previous.is_none_or(|previous| previous.mac != mac) {
                tracing::warn!("{message}");
            }
        }
    }

    /// Returns the pool addresses that this node has found unusable on its LAN, each with the
    /// reason, for the controller that assigns addresses.
    pub(crate) fn unusable_pool_addresses(
        &self,
        desired_with_addresses: &DesiredState,
    ) -> BTreeMap<IpAddr, String> {
        let in_use = self.addresses_used_outside_cluster().into_iter();
        let in_use = in_use.map(|(ip, mac)| (ip, format_address_in_use_reason(&mac)));
        let unusable = in_use.chain(self.network_and_broadcast_addresses.clone());
        unusable
            .filter(|(ip, _)| {
                desired_with_addresses
                    .pools
                    .values()
                    .any(|pool| pool.contains(*ip))
            })
            .collect()
    }

    /// Returns the addresses that another host answers for.
    pub(crate) fn conflicting_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.conflicting_hosts.keys().copied()
    }

    /// Returns the name of the node that answers for `ip` although no known agent announces it.
    pub(crate) fn find_conflicting_node(&self, ip: IpAddr) -> Option<&String> {
        match &self.conflicting_hosts.get(&ip)?.kind {
            ConflictingHostKind::Node(node) => Some(node),
            ConflictingHostKind::Unidentified | ConflictingHostKind::Foreign => None,
        }
    }

    /// Returns the announceable VIPs that another host answers for, each with a message for the
    /// operator.
    pub(crate) fn conflict_messages(
        &self,
        announceable: impl FnOnce() -> BTreeSet<IpAddr>,
    ) -> impl Iterator<Item = (IpAddr, String)> {
        let announceable = (!self.conflicting_hosts.is_empty())
            .then(announceable)
            .unwrap_or_default();
        let hosts = self.conflicting_hosts.iter();
        let hosts = hosts.filter(move |(ip, _)| announceable.contains(ip));
        hosts.map(|(ip, host)| {
            (
                *ip,
                host.conflict_message(*ip, self.conflict_free_interfaces_by_vip.contains_key(ip)),
            )
        })
    }
}

fn format_address_in_use_reason(mac: &str) -> String {
    format!("the host with the hardware address {mac} uses it")
}

impl ConflictingHost {
    fn is_outside_cluster(&self) -> bool {
        self.kind == ConflictingHostKind::Foreign
    }

    /// Returns whether the address that this host answered for is due to be probed again. Never
    /// true for a cluster node, which is polled continuously instead.
    fn needs_reprobe(&self) -> bool {
        !matches!(self.kind, ConflictingHostKind::Node(_))
            && self.last_reply_at.elapsed() >= REPROBE_INTERVAL
    }

    /// Formats a message that explains why this node does not announce `ip`, or not on every
    /// interface, and how to fix that.
    fn conflict_message(&self, ip: IpAddr, is_free_on_other_interface: bool) -> String {
        let mac = self.mac;
        let status = match is_free_on_other_interface {
            true => "not announced on every interface",
            false => "not announced",
        };
        match &self.kind {
            ConflictingHostKind::Node(node) => format!(
                "{ip} is {status}: node {node} answers for it, but no agent there announces it; stop \
                 what does, such as MetalLB's speaker or keepalived, or check gossip"
            ),
            ConflictingHostKind::Unidentified | ConflictingHostKind::Foreign => format!(
                "{ip} is {status}: the host with the hardware address {mac} uses it; choose another \
                 address, or, if a router answers ARP for every address, start the agent with \
                 --no-conflict-detection"
            ),
        }
    }
}
