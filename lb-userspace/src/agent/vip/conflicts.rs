//! Address conflict detection. Before this node claims a VIP that no Naru node has held, it probes
//! the LAN for another host that uses the address. Such an address is unusable for Services.
//!
//! A reply from a node of the cluster is not a conflict: MetalLB's speaker runs there during a
//! migration. The Service keeps its address, and the elected node polls the speaker and takes over
//! when it stops. If this node already announces the address, it continues, and repeats the
//! announcement when the speaker stops.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_model::DesiredState;
use lb_node::{
    announce::{self, AddressOwnerMonitor, AnnounceAbility, Announcer, Claims, OwnerChange},
    net::{Link, Mac, NetworkSnapshot},
};
use tokio::task::JoinHandle;

use crate::agent::{host::links::Links, peer::members::GossipState, source::SourceState};

/// Time after which an address that another host answered for is probed again.
const REPROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of addresses probed in one batch. Each address costs three broadcast or multicast
/// frames.
const MAX_ADDRESSES_PER_PROBE: usize = 256;

/// State of address conflict detection: the VIPs that are free on the LAN, and the VIPs that other
/// hosts answer for.
#[derive(Default)]
pub(crate) struct ConflictDetector {
    /// For each VIP, the interfaces on which it is known to be conflict-free: a probe got no reply,
    /// or a Naru node has held the VIP. A node that takes over a VIP therefore does not probe
    /// first.
    conflict_free: Claims,
    /// The other hosts that answered a probe, by probed address.
    conflicting_hosts: BTreeMap<IpAddr, ConflictingHost>,
    /// The network and broadcast addresses of this host's IPv4 subnets, each with a description for
    /// error messages.
    network_and_broadcast_addresses: BTreeMap<IpAddr, String>,
    /// All IP addresses configured on this host.
    host_addresses: BTreeSet<IpAddr>,
    pending_probe: Option<PendingProbe>,
    /// The VIPs that Services already had when this agent started announcing.
    vips_at_startup: Option<BTreeSet<IpAddr>>,
    /// VIPs that this node announces while a program other than Naru on another node also answers
    /// for them, with that node's MAC address and name.
    competing_announcers: BTreeMap<IpAddr, (Mac, String)>,
    /// Polls the competing announcers, and the conflicting hosts that may be cluster nodes, to
    /// detect when they stop answering.
    release_monitor: AddressOwnerMonitor,
    /// VIPs that another node has just stopped answering for, with that node's name if it is known.
    released_vips: BTreeMap<IpAddr, Option<String>>,
}

/// Another host that answered an ARP or NDP probe for a VIP.
#[derive(Debug)]
struct ConflictingHost {
    mac: Mac,
    last_reply_at: Instant,
    kind: HostKind,
}

#[derive(Debug, PartialEq, Eq)]
enum HostKind {
    /// A cluster node with this name, on which a program other than a known Naru agent answers.
    Node(String),
    /// Possibly a cluster node: the MAC addresses of some nodes are not known yet.
    Unidentified,
    /// A machine outside the cluster, so no Service can have the address.
    Foreign,
}

/// A batch of ARP and NDP conflict probes whose replies are still being collected.
struct PendingProbe {
    probed_vips: Claims,
    reply_task: JoinHandle<BTreeMap<IpAddr, Mac>>,
}

/// An event of address conflict detection, for the agent's main loop.
pub(crate) enum ConflictEvent {
    /// A batch of probes has finished. `replies` has the MAC address that answered for each address
    /// in use.
    ProbeFinished {
        probed_vips: Claims,
        replies: BTreeMap<IpAddr, Mac>,
    },
    /// Monitored hosts have stopped answering for these VIPs.
    HostsStoppedAnswering(BTreeMap<IpAddr, OwnerChange>),
}

impl ConflictDetector {
    /// Creates a detector that treats the VIPs claimed by this node's previous agent as
    /// conflict-free.
    pub(crate) fn new(inherited_claims: &Claims) -> Self {
        Self {
            conflict_free: inherited_claims.clone(),
            ..Self::default()
        }
    }

    /// Waits until the pending probe finishes or a monitored host stops answering. Cancel safe.
    pub(crate) async fn next_event(&mut self) -> ConflictEvent {
        let probe_finished = async {
            match &mut self.pending_probe {
                Some(probe) => (&mut probe.reply_task).await,
                None => std::future::pending().await,
            }
        };
        let replies = tokio::select! {
            replies = probe_finished => replies,
            departures = self.release_monitor.next_owner_changes() => return ConflictEvent::HostsStoppedAnswering(departures),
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
        ConflictEvent::ProbeFinished {
            probed_vips,
            replies,
        }
    }

    /// Discards the probe results of links that went down, flapped or disappeared, because they may
    /// now be connected to another network.
    pub(crate) fn invalidate_changed_links(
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
        for claims in probed_vips.into_iter().chain([&mut self.conflict_free]) {
            claims.retain(|_, interfaces| {
                interfaces.retain(|index| !changed.contains(index));
                !interfaces.is_empty()
            });
        }
    }

    /// Returns the addresses that hosts outside the cluster use, each with the host's MAC address.
    /// No node may assign them.
    pub(crate) fn foreign_hosts(&self) -> BTreeMap<IpAddr, String> {
        let hosts = self.conflicting_hosts.iter();
        // If the address is conflict-free on some interface, a conflict on another is no reason to
        // take it from its service.
        let hosts = hosts
            .filter(|(ip, host)| host.is_outside_cluster() && !self.conflict_free.contains_key(ip));
        hosts
            .map(|(ip, host)| (*ip, host.mac.to_string()))
            .collect()
    }

    /// Returns whether a conflicting address is due to be probed again, or the announcer has seen a
    /// new conflict.
    pub(crate) fn needs_recheck(&self, announcer: &Announcer) -> bool {
        let mut hosts = self.conflicting_hosts.values();
        self.pending_probe.is_none() && hosts.any(ConflictingHost::needs_reprobe)
            || announcer.has_conflicts()
    }

    /// Caches the host's own addresses, and the network and broadcast addresses of its subnets.
    pub(crate) fn update_host_networks(&mut self, snapshot: &NetworkSnapshot) {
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
        let gossiped = other_members.flat_map(|(_, member)| member.state.foreign_hosts.clone());
        let in_use = gossiped.chain(self.foreign_hosts());
        let in_use = in_use.map(|(ip, mac)| (ip, format_in_use_reason(&mac)));
        let unusable = in_use
            .chain(self.network_and_broadcast_addresses.clone())
            .collect();
        let changed = desired_with_network_facts.unusable_addresses != unusable
            || desired_with_network_facts.host_addresses != self.host_addresses;
        desired_with_network_facts.unusable_addresses = unusable;
        desired_with_network_facts
            .host_addresses
            .clone_from(&self.host_addresses);
        changed
    }

    /// Returns the subset of `claims` that is known to be conflict-free, and starts probing for the
    /// rest.
    ///
    /// `announceable` has all VIPs that this node could announce. The addresses in `known_free`
    /// need no probe. `node_addresses` returns the other nodes' addresses, which are probed too in
    /// order to learn their MAC addresses.
    pub(crate) fn filter_claims_and_probe<'a>(
        &mut self,
        mut claims: Claims,
        announceable: &BTreeSet<IpAddr>,
        known_free: impl Iterator<Item = &'a IpAddr>,
        links: &Links,
        node_addresses: impl FnOnce() -> BTreeMap<IpAddr, String>,
    ) -> Claims {
        let client_interfaces = links.client_facing_interfaces();
        self.vips_at_startup
            .get_or_insert_with(|| announceable.clone());
        self.conflict_free.retain(|ip, _| announceable.contains(ip));
        for ip in known_free
            .copied()
            .chain(self.host_addresses.iter().copied())
        {
            self.conflict_free
                .entry(ip)
                .or_default()
                .extend(&client_interfaces);
        }
        // Only the node elected for a VIP waits for another node to release it.
        self.conflicting_hosts.retain(|ip, host| {
            let is_conflict_free = |interfaces| {
                self.conflict_free
                    .get(ip)
                    .is_some_and(|free_interfaces| free_interfaces.is_superset(interfaces))
            };
            host.is_outside_cluster()
                || claims
                    .get(ip)
                    .is_some_and(|interfaces| !is_conflict_free(interfaces))
        });
        let conflicting_vips = self.conflicting_hosts.keys();
        let mut to_probe: Claims = conflicting_vips
            .map(|ip| (*ip, client_interfaces.clone()))
            .collect();
        claims.retain(|ip, interfaces| {
            let free_interfaces = self.conflict_free.get(ip);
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
                AnnounceAbility::check(*ip, *index, &links.by_index) != AnnounceAbility::LinkDown
            });
            !interfaces.is_empty() && host.is_none_or(ConflictingHost::needs_reprobe)
        });
        if self.pending_probe.is_none() && !to_probe.is_empty() {
            let probed_vips: Claims = to_probe.into_iter().take(MAX_ADDRESSES_PER_PROBE).collect();
            // Probe the nodes' own addresses too: the MAC address that answers identifies the node.
            let nodes = node_addresses().into_keys();
            let nodes = nodes.map(|ip| (ip, client_interfaces.clone()));
            let targets = nodes.chain(probed_vips.clone()).collect();
            let links = links.by_index.clone();
            let probe = async move { announce::probe_for_conflicts(&targets, &links).await };
            let reply_task = tokio::spawn(probe);
            self.pending_probe = Some(PendingProbe {
                probed_vips,
                reply_task,
            });
        }
        claims
    }

    /// Records the `conflicts` caused by gossip members whose agent does not claim the VIP, which
    /// means that another program answers there. Forgets the entries for VIPs that are no longer in
    /// `claims`.
    pub(crate) fn track_competing_announcers(
        &mut self,
        conflicts: BTreeMap<IpAddr, Mac>,
        claims: &Claims,
        gossip: &GossipState,
    ) {
        for (ip, mac) in conflicts {
            if let Some((node, member)) = gossip.member_with_mac(mac)
                && !member.state.election.claimed_vips.contains(&ip)
            {
                self.competing_announcers.insert(ip, (mac, node.clone()));
            }
        }
        self.competing_announcers
            .retain(|ip, _| claims.contains_key(ip));
    }

    /// Updates the polling of other nodes that answer for VIPs that this node is elected for.
    /// Returns the VIPs released since the last call, each with the name of the node that had it,
    /// if known.
    pub(crate) fn monitor_and_take_released_vips(
        &mut self,
        links: &Links,
    ) -> BTreeMap<IpAddr, Option<String>> {
        let nodes = self.conflicting_hosts.iter();
        let nodes = nodes.filter(|(_, host)| !host.is_outside_cluster());
        let nodes = nodes.map(|(ip, host)| (*ip, host.mac));
        let competitors = self
            .competing_announcers
            .iter()
            .map(|(ip, (mac, _))| (*ip, *mac));
        let targets = competitors.chain(nodes).collect();
        self.release_monitor.set_targets(
            &targets,
            &links.client_facing_interfaces(),
            &links.by_index,
        );
        std::mem::take(&mut self.released_vips)
    }

    /// Records the result of a finished probe, or the hosts that have stopped answering.
    pub(crate) fn record_event(
        &mut self,
        event: ConflictEvent,
        gossip: &GossipState,
        source_state: &SourceState,
        links: &Links,
    ) {
        match event {
            ConflictEvent::ProbeFinished {
                probed_vips,
                replies,
            } => {
                self.record_probe_replies(probed_vips, &replies, gossip, source_state);
            }
            ConflictEvent::HostsStoppedAnswering(departures) => {
                self.record_hosts_that_stopped_answering(departures, links);
            }
        }
    }

    fn record_hosts_that_stopped_answering(
        &mut self,
        departures: BTreeMap<IpAddr, OwnerChange>,
        links: &Links,
    ) {
        for (ip, departure) in departures {
            let competitor = self.competing_announcers.remove(&ip).map(|(_, node)| node);
            let node = match self.conflicting_hosts.remove(&ip).map(|host| host.kind) {
                Some(HostKind::Node(node)) => Some(node),
                _ => competitor,
            };
            // A VIP that moved to another host is not marked free. It is probed like a new VIP,
            // which identifies that host.
            if departure == OwnerChange::Released {
                tracing::info!("{ip}: no other host answers for it any more");
                self.conflict_free
                    .entry(ip)
                    .or_default()
                    .extend(links.client_facing_interfaces());
                self.released_vips.insert(ip, node);
            }
        }
    }

    fn record_probe_replies(
        &mut self,
        probed_vips: Claims,
        replies: &BTreeMap<IpAddr, Mac>,
        gossip: &GossipState,
        source_state: &SourceState,
    ) {
        let expects_more_agents = gossip.expects_more_agents(source_state);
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
                self.conflict_free.entry(ip).or_default().extend(interfaces);
                continue;
            };
            let member = gossip.member_with_mac(mac).map(|(name, _)| name);
            let existed_at_startup = self
                .vips_at_startup
                .as_ref()
                .is_some_and(|vips| vips.contains(&ip));
            let kind = match member.or(nodes_by_mac.get(&mac).copied()) {
                Some(node) => HostKind::Node(node.clone()),
                // A node may not answer for its own address on this link, or may answer with
                // another MAC address, so wait until its agent gossips its MAC addresses.
                None if expects_more_agents && existed_at_startup => HostKind::Unidentified,
                None => HostKind::Foreign,
            };
            let host = ConflictingHost {
                mac,
                last_reply_at: Instant::now(),
                kind,
            };
            let message = host.conflict_message(ip, self.conflict_free.contains_key(&ip));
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
        let in_use = self.foreign_hosts().into_iter();
        let in_use = in_use.map(|(ip, mac)| (ip, format_in_use_reason(&mac)));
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
                host.conflict_message(*ip, self.conflict_free.contains_key(ip)),
            )
        })
    }
}

fn format_in_use_reason(mac: &str) -> String {
    format!("the host with the hardware address {mac} uses it")
}

impl ConflictingHost {
    fn is_outside_cluster(&self) -> bool {
        self.kind == HostKind::Foreign
    }

    /// Returns whether this host's address is due to be probed again. Cluster nodes are never due,
    /// because the monitor polls them.
    fn needs_reprobe(&self) -> bool {
        !matches!(self.kind, HostKind::Node(_)) && self.last_reply_at.elapsed() >= REPROBE_INTERVAL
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
            HostKind::Node(node) => format!(
                "{ip} is {status}: node {node} answers for it, but no agent there announces it; stop \
                 what does, such as MetalLB's speaker, or check gossip"
            ),
            HostKind::Unidentified | HostKind::Foreign => format!(
                "{ip} is {status}: the host with the hardware address {mac} uses it; choose another \
                 address, or, if a router answers ARP for every address, start the agent with \
                 --no-conflict-detection"
            ),
        }
    }
}
