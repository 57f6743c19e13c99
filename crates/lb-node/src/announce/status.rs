//! The announcer's status, as shown to the operator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use lb_common::ArpNdpCounters;
use serde::Serialize;

use super::{Claims, discovery::NeighbourProtocol};
use crate::net::{Link, Mac};

/// The announcement status of one VIP on one interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AnnounceStatus {
    /// The virtual IP.
    pub vip: IpAddr,
    /// The interface's name, or its index in the form `#7` if the name is unknown.
    pub interface: String,
    /// The interface's index.
    pub index: u32,
    /// Whether the VIP is answered on this interface and, if not, the reason.
    #[serde(flatten)]
    pub state: AnnounceState,
    /// The number of ARP or NDP requests for the VIP since it was claimed.
    pub requests_received: u64,
    /// The number of replies sent to those requests.
    pub responses_sent: u64,
    /// The number of gratuitous frames sent. Each round sends two for IPv4 and one for IPv6.
    pub gratuitous_sent: u64,
    /// The number of frames in which another host claimed the VIP.
    pub conflicts: u64,
}

/// The state of the claims on one interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", content = "reason", rename_all = "snake_case")]
pub enum AnnounceState {
    /// The address was just claimed, and the supervisor has not processed it yet.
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

/// The counters for one address on one interface. They survive a restart of the speaker.
#[derive(Debug, Default)]
pub(super) struct ClaimCounters {
    /// The number of requests to announce the address again. A speaker starts a new burst when it
    /// changes.
    pub(super) reannouncements: AtomicU64,
    pub(super) gratuitous_sent: AtomicU64,
    pub(super) conflicts: AtomicU64,
}

/// The states and counters that the announcer's tasks record for [`super::Announcer::status`].
#[derive(Debug, Default)]
pub(super) struct StatusTable {
    /// The MAC addresses of all interfaces of this host.
    pub(super) own_macs: BTreeSet<Mac>,
    /// The MAC address of the last other host that used each claimed address. Entries stay until
    /// the agent takes them.
    pub(super) conflicts: BTreeMap<IpAddr, Mac>,
    /// The interface names by index. A removed interface keeps its name while an address is claimed
    /// on it.
    interface_names: BTreeMap<u32, String>,
    states: BTreeMap<(u32, NeighbourProtocol), AnnounceState>,
    counters: BTreeMap<(IpAddr, u32), Arc<ClaimCounters>>,
}

// === impl SkipReason ===

impl Serialize for SkipReason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

// === impl StatusTable ===

impl StatusTable {
    /// Updates the interface names and this host's MAC addresses from the current links.
    pub(super) fn update_links(&mut self, links: &BTreeMap<u32, Link>) {
        self.own_macs = links.values().filter_map(|link| link.mac).collect();
        let Self {
            interface_names,
            states,
            ..
        } = self;
        interface_names.retain(|index, _| states.keys().any(|(claimed, _)| claimed == index));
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

    pub(super) fn speaker_state(&self, key: (u32, NeighbourProtocol)) -> AnnounceState {
        let state = self.states.get(&key).cloned();
        state.unwrap_or(AnnounceState::Pending)
    }

    /// Sets the state of an (interface, protocol) pair. Returns whether it changed.
    pub(super) fn set_state(
        &mut self,
        key: (u32, NeighbourProtocol),
        state: &AnnounceState,
    ) -> bool {
        let before = self.states.insert(key, state.clone());
        before.as_ref() != Some(state)
    }

    /// Drops the states of interfaces that no longer have claims.
    pub(super) fn retain_states(&mut self, claimed: &BTreeSet<(u32, NeighbourProtocol)>) {
        self.states.retain(|key, _| claimed.contains(key));
    }

    pub(super) fn get_or_create_counters(&mut self, vip: IpAddr, index: u32) -> Arc<ClaimCounters> {
        Arc::clone(self.counters.entry((vip, index)).or_default())
    }

    /// Requests a new burst of announcements for these addresses.
    pub(super) fn request_reannouncement(&self, addresses: &BTreeSet<IpAddr>) {
        for ((vip, _), counters) in &self.counters {
            if addresses.contains(vip) {
                counters.reannouncements.fetch_add(1, Relaxed);
            }
        }
    }

    pub(super) fn retain_counters(&mut self, claims: &Claims) {
        self.counters.retain(|(vip, index), _| {
            claims
                .get(vip)
                .is_some_and(|ifindices| ifindices.contains(index))
        });
    }

    pub(super) fn claim_status(
        &self,
        vip: IpAddr,
        index: u32,
        count: ArpNdpCounters,
    ) -> AnnounceStatus {
        let counters = self.counters.get(&(vip, index));
        let load = |field: fn(&ClaimCounters) -> &AtomicU64| {
            counters.map_or(0, |counters| field(counters).load(Relaxed))
        };
        AnnounceStatus {
            vip,
            interface: self.interface_name(index),
            index,
            state: self.speaker_state((index, NeighbourProtocol::for_address(vip))),
            requests_received: count.requests,
            responses_sent: count.responses,
            gratuitous_sent: load(|counters| &counters.gratuitous_sent),
            conflicts: load(|counters| &counters.conflicts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_status_of_a_skipped_claim_includes_the_reason() {
        let mut table = StatusTable::default();
        table.interface_names.insert(3, "eth1".to_owned());
        let vip = IpAddr::from([192, 168, 56, 11]);
        table
            .get_or_create_counters(vip, 3)
            .conflicts
            .fetch_add(1, Relaxed);
        let state = AnnounceState::Skipped(SkipReason::Enslaved("br0".to_owned()));
        let arp = (3, NeighbourProtocol::Arp);
        assert!(table.set_state(arp, &state) && !table.set_state(arp, &state));
        let count = ArpNdpCounters {
            requests: 2,
            responses: 1,
        };
        let status = table.claim_status(vip, 3, count);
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
    fn counters_are_reset_when_the_claim_is_released() {
        let mut table = StatusTable::default();
        let vip = IpAddr::from([192, 168, 56, 11]);
        table
            .get_or_create_counters(vip, 3)
            .gratuitous_sent
            .fetch_add(1, Relaxed);
        table
            .get_or_create_counters(vip, 4)
            .gratuitous_sent
            .fetch_add(1, Relaxed);
        table.retain_counters(&Claims::from([(vip, BTreeSet::from([4]))]));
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
    fn unknown_interface_is_shown_by_index_and_as_pending() {
        let table = StatusTable::default();
        assert_eq!(table.interface_name(7), "#7");
        assert_eq!(
            table.speaker_state((7, NeighbourProtocol::Arp)),
            AnnounceState::Pending
        );
    }
}
