//! Sends ARP and NDP probes to find out whether other hosts use an address, and collects the replies
//! for the state machine that decides which addresses this node announces.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use lb_group::ownership::{ConflictProbe, NetworkEvent, ProbeReplies};
use lb_linux::{
    announce::{AddressWatcher, WatchEvent},
    net::Link,
};
use lb_model::{Mac, timers::MISSED_HEARTBEATS};

use crate::host::links::HostInterfaces;

/// Asks the LAN by ARP and NDP which hosts answer for an address, once or repeatedly, and collects the
/// results for the ownership state machine.
pub(crate) struct LanProber {
    watcher: AddressWatcher,
    /// The nodes that the running probe asks for their own addresses.
    probed_nodes: ProbedNodes,
    /// The time without a reply after which a node counts as down.
    heartbeat_timeout: Duration,
    pub(crate) pending_lan_events: Vec<NetworkEvent>,
}

/// The other nodes, whose replies for their own addresses reveal their MAC addresses.
#[derive(Default)]
pub(crate) struct ProbedNodes {
    pub(crate) name_by_address: BTreeMap<IpAddr, String>,
    pub(crate) may_have_agents_still_starting: bool,
}

impl LanProber {
    pub(crate) fn new(heartbeat_interval: Duration) -> Self {
        Self {
            watcher: AddressWatcher::default(),
            probed_nodes: ProbedNodes::default(),
            heartbeat_timeout: MISSED_HEARTBEATS * heartbeat_interval,
            pending_lan_events: Vec::new(),
        }
    }

    /// Starts to send ARP and NDP probes for the addresses of `probe` and of the `nodes`.
    pub(crate) fn start_probe(
        &mut self,
        probe: ConflictProbe,
        nodes: ProbedNodes,
        links: &HostInterfaces,
    ) {
        let interfaces = links.client_facing_interfaces();
        let node_targets = nodes
            .name_by_address
            .keys()
            .map(|ip| (*ip, interfaces.clone()));
        self.watcher.start_query(
            node_targets.chain(probe.addresses).collect(),
            &links.by_index,
        );
        self.probed_nodes = nodes;
    }

    /// Sets the hosts that are polled by ARP or NDP to detect when they release an address. `polls`
    /// maps each address to its host's MAC address. The addresses in `allowances` get a longer timeout,
    /// also in the next probe, because their host may be starting an agent.
    pub(crate) fn set_hosts_to_poll(
        &mut self,
        polls: &BTreeMap<IpAddr, Mac>,
        allowances: &BTreeMap<IpAddr, Duration>,
        links: &HostInterfaces,
    ) {
        let interfaces = links.client_facing_interfaces();
        self.watcher
            .set_polled_hosts(polls, &interfaces, &links.by_index);
        let timeouts = allowances
            .iter()
            .map(|(ip, allowance)| (*ip, self.heartbeat_timeout + *allowance));
        self.watcher.extend_timeouts(timeouts.collect());
    }

    /// Notes the links that have gone down, flapped or disappeared.
    pub(crate) fn record_link_changes(
        &mut self,
        before: &BTreeMap<u32, Link>,
        current: &BTreeMap<u32, Link>,
    ) {
        let state = |link: &Link| (link.up, link.carrier_changes);
        let changed = before.iter();
        let changed =
            changed.filter(|(index, link)| current.get(index).map(state) != Some(state(link)));
        let changed: BTreeSet<u32> = changed.map(|(index, _)| *index).collect();
        if !changed.is_empty() {
            self.pending_lan_events
                .push(NetworkEvent::LinksChanged(changed));
        }
    }

    /// Waits until the probe ends or a polled host stops answering. Cancel safe.
    pub(crate) async fn wait_for_lan_event(&mut self) {
        for event in self.watcher.wait_for_events().await {
            self.pending_lan_events.push(match event {
                WatchEvent::HostStopped(ip, change) => NetworkEvent::HostStopped(ip, change),
                WatchEvent::QueryEnded(replies) => {
                    let nodes = std::mem::take(&mut self.probed_nodes.name_by_address).into_iter();
                    let nodes = nodes
                        .filter_map(|(ip, name)| Some((*replies.responders.get(&ip)?, (name, ip))));
                    NetworkEvent::ProbeFinished(ProbeReplies {
                        node_name_and_address_by_mac: nodes.collect(),
                        responder_mac_by_address: replies.responders,
                        undecided_addresses: replies.undecided,
                        may_have_agents_still_starting: self
                            .probed_nodes
                            .may_have_agents_still_starting,
                    })
                }
            });
        }
    }
}
