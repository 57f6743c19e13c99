//! The state and counters of each VIP's ARP or NDP announcements, as shown to the operator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use lb_common::ArpNdpCounters;
use lb_model::{InterfacesByVip, Mac};
use serde::Serialize;

use super::discovery::NeighbourProtocol;
use crate::net::Link;

/// The announcement status of one VIP on one interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AnnounceStatus {
    /// The virtual IP.
    pub vip: IpAddr,
    /// The interface's name, or its index in the form `#7` if the name is unknown.
    pub interface: String,
    /// The interface's index.
    #[serde(rename = "index")]
    pub ifindex: u32,
    /// Whether the VIP is answered on this interface and, if not, the reason.
    #[serde(flatten)]
    pub state: AnnounceState,
    /// The number of ARP or NDP requests for the VIP since this node began to announce it.
    pub requests_received: u64,
    /// The number of replies sent to ARP or NDP requests for the VIP.
    pub responses_sent: u64,
    /// The number of gratuitous ARP or NDP frames sent. Each announcement is two frames for IPv4
    /// and one for IPv6.
    pub gratuitous_sent: u64,
    /// The number of frames in which another host claimed the VIP.
    pub conflicts: u64,
}

/// The state of announcing VIPs by ARP or NDP on one interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", content = "reason", rename_all = "snake_case")]
pub enum AnnounceState {
    /// The VIP was just assigned to this interface, and announcing has not started yet.
    Pending,
    /// The address is announced, and ARP or NDP requests for it are answered.
    Answering,
    /// The interface is currently unusable. Announcing starts when that changes.
    Skipped(SkipReason),
    /// The socket failed with this error. It is retried every second.
    Failed(String),
}

/// The reason why addresses cannot be announced on an interface.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SkipReason {
    /// There is no interface with that index.
    #[error("the interface does not exist")]
    NoSuchInterface,
    /// The interface is administratively down.
    #[error("the interface is down")]
    Down,
    /// The interface is up but has no carrier.
    #[error("the interface has no carrier")]
    NoCarrier,
    /// The interface is the loopback device.
    #[error("loopback reaches no other host")]
    Loopback,
    /// The interface is a port of the named bridge, bond or VRF, which should be used instead.
    #[error("it is a port of {0}; announce on {0} instead")]
    Enslaved(String),
    /// The interface has no MAC address.
    #[error("not an Ethernet device")]
    NotEthernet,
    /// The interface has the NOARP flag, which disables ARP and NDP.
    #[error("ARP and NDP are off on the interface (NOARP)")]
    NoArp,
    /// The interface does not support broadcast, which ARP needs.
    #[error("the interface has no broadcast")]
    NoBroadcast,
    /// The interface does not support multicast, which NDP needs.
    #[error("the interface has no multicast")]
    NoMulticast,
}

/// The announcement counters for one VIP on one interface. They survive a restart of the task that
/// announces it.
#[derive(Debug, Default)]
pub(super) struct VipAnnounceCounters {
    /// The number of requests to announce the VIP again. When the announcer task sees this counter
    /// change, it starts a new series of gratuitous ARP or NDP frames.
    pub(super) reannounce_requests: AtomicU64,
    pub(super) gratuitous_sent: AtomicU64,
    pub(super) address_conflicts: AtomicU64,
}

/// The states and counters that the announcer's tasks record for [`super::Announcer::status`].
#[derive(Debug, Default)]
pub(super) struct AnnounceStatusTable {
    /// The MAC addresses of all interfaces of this host.
    pub(super) own_macs: BTreeSet<Mac>,
    /// The MAC address of the last other host that used each VIP of this node. Entries stay until
    /// the agent takes them.
    pub(super) conflicting_mac_by_vip: BTreeMap<IpAddr, Mac>,
    /// The interface names by index. A removed interface keeps its name while a VIP is still to be
    /// announced on it.
    interface_names: BTreeMap<u32, String>,
    state_by_interface: BTreeMap<(u32, NeighbourProtocol), AnnounceState>,
    counters_by_vip_and_interface: BTreeMap<(IpAddr, u32), Arc<VipAnnounceCounters>>,
}

// === impl SkipReason ===

impl Serialize for SkipReason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

// === impl AnnounceStatusTable ===

impl AnnounceStatusTable {
    /// Updates the interface names and this host's MAC addresses from the current links.
    pub(super) fn update_links(&mut self, links: &BTreeMap<u32, Link>) {
        self.own_macs = links.values().filter_map(|link| link.mac).collect();
        let Self {
            interface_names,
            state_by_interface,
            ..
        } = self;
        interface_names.retain(|index, _| {
            state_by_interface
                .keys()
                .any(|(claimed, _)| claimed == index)
        });
        interface_names.extend(
            links
                .iter()
                .map(|(&index, link)| (index, link.name.clone())),
        );
    }

    pub(super) fn interface_name(&self, index: u32) -> String {
        let name = self.interface_names.get(&index).cloned();
        name.unwrap_or_else(|| format!("#{index}"))
    }

    pub(super) fn interface_state(&self, key: (u32, NeighbourProtocol)) -> AnnounceState {
        let state = self.state_by_interface.get(&key).cloned();
        state.unwrap_or(AnnounceState::Pending)
    }

    /// Sets the announcement state of ARP or NDP on one interface. Returns whether it changed.
    pub(super) fn set_interface_state(
        &mut self,
        key: (u32, NeighbourProtocol),
        state: &AnnounceState,
    ) -> bool {
        let before = self.state_by_interface.insert(key, state.clone());
        before.as_ref() != Some(state)
    }

    /// Drops the states of interfaces that no longer have VIPs to announce.
    pub(super) fn retain_interface_states(&mut self, claimed: &BTreeSet<(u32, NeighbourProtocol)>) {
        self.state_by_interface
            .retain(|key, _| claimed.contains(key));
    }

    pub(super) fn get_or_create_counters(
        &mut self,
        vip: IpAddr,
        index: u32,
    ) -> Arc<VipAnnounceCounters> {
        Arc::clone(
            self.counters_by_vip_and_interface
                .entry((vip, index))
                .or_default(),
        )
    }

    /// Requests that the series of gratuitous ARP or NDP announcements starts again for these addresses.
    pub(super) fn request_reannouncement(&self, addresses: &BTreeSet<IpAddr>) {
        for ((vip, _), counters) in &self.counters_by_vip_and_interface {
            if addresses.contains(vip) {
                counters.reannounce_requests.fetch_add(1, Relaxed);
            }
        }
    }

    pub(super) fn retain_counters_of_announced_vips(&mut self, claims: &InterfacesByVip) {
        self.counters_by_vip_and_interface
            .retain(|(vip, index), _| {
                claims
                    .get(vip)
                    .is_some_and(|ifindices| ifindices.contains(index))
            });
    }

    pub(super) fn vip_status(
        &self,
        vip: IpAddr,
        index: u32,
        count: ArpNdpCounters,
    ) -> AnnounceStatus {
        let counters = self.counters_by_vip_and_interface.get(&(vip, index));
        let load = |field: fn(&VipAnnounceCounters) -> &AtomicU64| {
            counters.map_or(0, |counters| field(counters).load(Relaxed))
        };
        AnnounceStatus {
            vip,
            interface: self.interface_name(index),
            ifindex: index,
            state: self.interface_state((index, NeighbourProtocol::for_address(vip))),
            requests_received: count.requests,
            responses_sent: count.responses,
            gratuitous_sent: load(|counters| &counters.gratuitous_sent),
            conflicts: load(|counters| &counters.address_conflicts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_status_gives_the_reason_why_a_vip_is_not_announced_on_an_interface() {
        let mut table = AnnounceStatusTable::default();
        table.interface_names.insert(3, "eth1".to_owned());
        let vip = IpAddr::from([192, 168, 56, 11]);
        table
            .get_or_create_counters(vip, 3)
            .address_conflicts
            .fetch_add(1, Relaxed);
        let state = AnnounceState::Skipped(SkipReason::Enslaved("br0".to_owned()));
        let arp = (3, NeighbourProtocol::Arp);
        assert!(table.set_interface_state(arp, &state) && !table.set_interface_state(arp, &state));
        let count = ArpNdpCounters {
            requests: 2,
            responses: 1,
        };
        let status = table.vip_status(vip, 3, count);
        assert_eq!(
            serde_json::to_value(status).unwrap(),
            serde_json::json!({
                "vip": "192.168.56.11",
                "interface": "eth1",
                "index": 3,
                "state": "skipped",
                "reason": "it is a port of br0; announce on br0 instead",
                "requests_received": 2,
                "responses_sent": 1,
                "gratuitous_sent": 0,
                "conflicts": 1,
            })
        );
    }

    #[test]
    fn counters_are_reset_when_the_node_stops_announcing_a_vip() {
        let mut table = AnnounceStatusTable::default();
        let vip = IpAddr::from([192, 168, 56, 11]);
        table
            .get_or_create_counters(vip, 3)
            .gratuitous_sent
            .fetch_add(1, Relaxed);
        table
            .get_or_create_counters(vip, 4)
            .gratuitous_sent
            .fetch_add(1, Relaxed);
        table.retain_counters_of_announced_vips(&InterfacesByVip::from([(
            vip,
            BTreeSet::from([4]),
        )]));
        assert_eq!(
            table
                .get_or_create_counters(vip, 3)
                .gratuitous_sent
                .load(Relaxed),
            0
        );
        assert_eq!(
            table
                .get_or_create_counters(vip, 4)
                .gratuitous_sent
                .load(Relaxed),
            1
        );
    }

    #[test]
    fn announce_status_shows_an_unknown_interface_by_index_and_as_pending() {
        let table = AnnounceStatusTable::default();
        assert_eq!(table.interface_name(7), "#7");
        assert_eq!(
            table.interface_state((7, NeighbourProtocol::Arp)),
            AnnounceState::Pending
        );
    }
}
