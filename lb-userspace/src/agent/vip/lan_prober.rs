//! Sends ARP and NDP probes to find out whether other hosts use an address, and collects the replies
//! for the state machine that decides which addresses this node announces.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use lb_group::ownership::{ConflictProbe, NetworkEvent, ProbeReplies};
use lb_model::Mac;
use lb_node::{
    announce::{self, AddressOwnerMonitor},
    net::Link,
};
use tokio::task::JoinHandle;

use crate::{agent::local_node::host::links::HostInterfaces, membership::MISSED_HEARTBEATS};

/// The time by which a host may exceed the heartbeat timeout while its agent restarts. The kernel of a
/// slow host is silent for seconds while the agent creates the BPF maps and loads the programs.
const RESTART_ALLOWANCE: Duration = Duration::from_secs(3);

/// Asks the LAN by ARP and NDP which hosts answer for an address, once or repeatedly, and collects the
/// results for the ownership state machine.
pub(crate) struct LanProber {
    running_probe: Option<JoinHandle<ProbeReplies>>,
    owner_monitor: AddressOwnerMonitor,
    /// The time without a reply after which a host whose agent restarts loses its floating address.
    restart_timeout: Duration,
    /// The addresses to which `restart_timeout` applies, in probes as in polls.
    extended_timeouts: BTreeMap<IpAddr, Duration>,
    pub(crate) pending_lan_events: Vec<NetworkEvent>,
}

impl LanProber {
    pub(crate) fn new(heartbeat_interval: Duration) -> Self {
        Self {
            running_probe: None,
            owner_monitor: AddressOwnerMonitor::default(),
            restart_timeout: MISSED_HEARTBEATS * heartbeat_interval + RESTART_ALLOWANCE,
            extended_timeouts: BTreeMap::new(),
            pending_lan_events: Vec::new(),
        }
    }

    /// Sends ARP and NDP probes for the addresses of `probe` in the background. The `nodes` are asked
    /// for their own addresses, which reveals their MAC addresses.
    pub(crate) fn start_probe(
        &mut self,
        probe: ConflictProbe,
        (nodes, expects_more_agents): (BTreeMap<IpAddr, String>, bool),
        links: &HostInterfaces,
    ) {
        let interfaces = links.client_facing_interfaces();
        let node_targets = nodes.keys().map(|ip| (*ip, interfaces.clone()));
        let targets = node_targets.chain(probe.addresses).collect();
        let links = links.by_index.clone();
        let timeouts = self.extended_timeouts.clone();
        self.running_probe = Some(tokio::spawn(async move {
            let macs = announce::probe_for_conflicts(&targets, &timeouts, &links).await;
            let nodes = nodes.into_iter();
            let nodes = nodes.filter_map(|(ip, name)| Some((*macs.get(&ip)?, (name, ip))));
            ProbeReplies {
                node_name_and_address_by_mac: nodes.collect(),
                responder_mac_by_address: macs,
                may_have_agents_still_starting: expects_more_agents,
            }
        }));
    }

    /// Sets the hosts that are polled by ARP or NDP to detect when they release an address. `polls`
    /// maps each address to its host's MAC address. The addresses in `restarting` get a longer timeout,
    /// also in the next probe, because their host's agent is restarting.
    pub(crate) fn set_hosts_to_poll(
        &mut self,
        polls: &BTreeMap<IpAddr, Mac>,
        restarting: &BTreeSet<IpAddr>,
        links: &HostInterfaces,
    ) {
        let interfaces = links.client_facing_interfaces();
        self.owner_monitor
            .set_monitored_addresses(polls, &interfaces, &links.by_index);
        let timeouts = restarting.iter().map(|ip| (*ip, self.restart_timeout));
        self.extended_timeouts = timeouts.collect();
        self.owner_monitor.extend_timeouts(&self.extended_timeouts);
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
        let probe = async {
            match &mut self.running_probe {
                Some(probe) => probe.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            replies = probe => {
                self.running_probe = None;
                self.pending_lan_events.push(NetworkEvent::ProbeFinished(replies.unwrap_or_else(|error| {
                    tracing::error!("probing the LAN for an address: {error}");
                    ProbeReplies::default()
                })));
            }
            changes = self.owner_monitor.next_owner_changes() => {
                let stopped = changes.into_iter().map(|(ip, change)| NetworkEvent::HostStopped(ip, change));
                self.pending_lan_events.extend(stopped);
            }
        }
    }
}
