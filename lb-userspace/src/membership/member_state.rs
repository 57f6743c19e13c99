//! The state that each member publishes, and its encoding as gossip keys and values.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use chitchat::NodeState;
use lb_model::InterfacePrefixes;
use lb_node::net::Mac;
use serde_json::json;

use super::features::{Feature, Features};
use crate::{
    election::MemberElectionState,
    ipam::{DhcpLease, GossipedAllocations},
};

const READY_KEY: &str = "ready";
const LEAVING_KEY: &str = "leaving";
const HELD_DOWN_KEY: &str = "held";
/// The only feature key that release dfde454 writes and reads.
const TUNNELS_KEY: &str = "tunnels";
const FEATURE_PREFIX: &str = "feature/";
const MAC_PREFIX: &str = "mac/";
const UNAVAILABLE_VIP_PREFIX: &str = "withheld/";
/// Key prefix for VIPs that fail the member's self-test. Older releases ignore these keys and may
/// still elect the member.
const DEGRADED_VIP_PREFIX: &str = "doubted/";
/// Key prefix for the self-test result of a VIP. The value is [`PASSED`] or [`FAILED`].
const SELF_TEST_PREFIX: &str = "selftest/";
const PASSED: &str = "passed";
const FAILED: &str = "failed";
const CLAIM_PREFIX: &str = "claim/";
const ALLOCATION_PREFIX: &str = "allocation/";
/// Key prefix for allocations of Services that are not in the member's configuration. They need a
/// separate prefix because older releases treat every `allocation/` key as in use.
const UNUSED_ALLOCATION_PREFIX: &str = "unwanted/";
const FOREIGN_HOST_PREFIX: &str = "station/";
const IPV6_PREFIXES_PREFIX: &str = "prefixes/";
const DHCP_LEASE_PREFIX: &str = "lease/";

/// The state that a member publishes to all other members by gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The member's readiness and VIP claims, which elections use.
    pub election: MemberElectionState,
    /// The address allocations of Services that the member knows.
    pub allocations: GossipedAllocations,
    /// The VIPs that a host outside the gossip group answers ARP or NDP for, each with that host's
    /// MAC address.
    pub foreign_hosts: BTreeMap<IpAddr, String>,
    /// For each VIP that fails its self-test on some node, whether it passes on this member.
    pub self_tests: BTreeMap<IpAddr, bool>,
    /// The forwarding features that peers may use towards the member.
    pub features: Features,
    /// The MAC addresses of the member's attached interfaces.
    pub macs: BTreeSet<Mac>,
    /// The IPv6 prefixes of the member's interfaces that pools take their prefix from.
    pub prefixes: InterfacePrefixes,
    /// The DHCP leases that the member knows, by DHCP client name.
    pub dhcp_leases: BTreeMap<String, DhcpLease>,
}

// === impl MemberState ===

impl MemberState {
    /// Encodes the state as gossip keys and values.
    fn to_key_values(&self) -> BTreeMap<String, String> {
        let mut pairs = BTreeMap::new();
        if !self.election.starting {
            pairs.insert(READY_KEY.to_owned(), String::new());
        }
        if self.election.leaving {
            pairs.insert(LEAVING_KEY.to_owned(), String::new());
        }
        if self.election.held_down {
            pairs.insert(HELD_DOWN_KEY.to_owned(), String::new());
        }
        if self.features.contains(Feature::Gue) {
            pairs.insert(TUNNELS_KEY.to_owned(), String::new());
        }
        let features = self.features.0.iter();
        pairs.extend(features.map(|name| (format!("{FEATURE_PREFIX}{name}"), String::new())));
        let macs = self.macs.iter();
        pairs.extend(macs.map(|mac| (format!("{MAC_PREFIX}{mac}"), String::new())));
        // Use one key per address, because a value must fit into a datagram.
        let unavailable_vips = self.election.unavailable_vips.iter();
        pairs.extend(
            unavailable_vips.map(|ip| (format!("{UNAVAILABLE_VIP_PREFIX}{ip}"), String::new())),
        );
        let degraded_vips = self.election.degraded_vips.iter();
        pairs.extend(degraded_vips.map(|ip| (format!("{DEGRADED_VIP_PREFIX}{ip}"), String::new())));
        let claims = self.election.claimed_vips.iter();
        pairs.extend(claims.map(|ip| (format!("{CLAIM_PREFIX}{ip}"), String::new())));
        for (ip, &passed) in &self.self_tests {
            let result = if passed { PASSED } else { FAILED };
            pairs.insert(format!("{SELF_TEST_PREFIX}{ip}"), result.to_owned());
        }
        let foreign_hosts = self.foreign_hosts.iter();
        pairs.extend(
            foreign_hosts.map(|(ip, mac)| (format!("{FOREIGN_HOST_PREFIX}{ip}"), mac.clone())),
        );
        for (interface, prefixes) in &self.prefixes {
            pairs.insert(
                format!("{IPV6_PREFIXES_PREFIX}{interface}"),
                json!(prefixes).to_string(),
            );
        }
        for (client, lease) in &self.dhcp_leases {
            pairs.insert(
                format!("{DHCP_LEASE_PREFIX}{client}"),
                json!(lease).to_string(),
            );
        }
        let GossipedAllocations {
            configured,
            unconfigured,
        } = &self.allocations;
        for (prefix, entries) in [
            (ALLOCATION_PREFIX, configured),
            (UNUSED_ALLOCATION_PREFIX, unconfigured),
        ] {
            let entries = entries.iter();
            pairs.extend(entries.map(|(name, entry)| (format!("{prefix}{name}"), entry.clone())));
        }
        pairs
    }

    /// Writes this state into the member's own chitchat node state. Returns whether anything
    /// changed.
    pub(super) fn write_to(&self, node_state: &mut NodeState) -> bool {
        let pairs = self.to_key_values();
        let old_version = node_state.max_version();
        let stale_keys: Vec<String> = node_state
            .key_values()
            .map(|(key, _)| key.to_owned())
            .filter(|key| !pairs.contains_key(key))
            .collect();
        for key in stale_keys {
            node_state.delete(&key);
        }
        // chitchat ignores a value that is unchanged.
        for (key, value) in pairs {
            node_state.set(key, value);
        }
        node_state.max_version() != old_version
    }

    /// Decodes a member's state from its gossip keys and values. Unknown keys and unparsable
    /// values, which a later release may send, are ignored.
    pub(super) fn from_key_values<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut state = Self::default();
        state.election.starting = true;
        let mut tunnels = false;
        for (key, value) in pairs {
            let election = &mut state.election;
            match key {
                READY_KEY => election.starting = false,
                LEAVING_KEY => election.leaving = true,
                HELD_DOWN_KEY => election.held_down = true,
                TUNNELS_KEY => tunnels = true,
                _ => {
                    if let Some(ip) = key.strip_prefix(CLAIM_PREFIX) {
                        election.claimed_vips.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(UNAVAILABLE_VIP_PREFIX) {
                        election.unavailable_vips.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(DEGRADED_VIP_PREFIX) {
                        election.degraded_vips.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(name) = key.strip_prefix(ALLOCATION_PREFIX) {
                        let wanted = &mut state.allocations.configured;
                        wanted.insert(name.to_owned(), value.to_owned());
                    } else if let Some(ip) = key.strip_prefix(SELF_TEST_PREFIX) {
                        let ip = ip.parse::<IpAddr>().ok();
                        state.self_tests.extend(ip.map(|ip| (ip, value == PASSED)));
                    } else if let Some(ip) = key.strip_prefix(FOREIGN_HOST_PREFIX) {
                        let ip = ip.parse::<IpAddr>().ok();
                        state
                            .foreign_hosts
                            .extend(ip.map(|ip| (ip, value.to_owned())));
                    } else if let Some(name) = key.strip_prefix(IPV6_PREFIXES_PREFIX) {
                        let parsed = serde_json::from_str(value);
                        state
                            .prefixes
                            .extend(parsed.map(|prefixes| (name.to_owned(), prefixes)));
                    } else if let Some(name) = key.strip_prefix(DHCP_LEASE_PREFIX) {
                        let parsed = serde_json::from_str(value);
                        state
                            .dhcp_leases
                            .extend(parsed.map(|lease| (name.to_owned(), lease)));
                    } else if let Some(name) = key.strip_prefix(UNUSED_ALLOCATION_PREFIX) {
                        let unwanted = &mut state.allocations.unconfigured;
                        unwanted.insert(name.to_owned(), value.to_owned());
                    } else if let Some(name) = key.strip_prefix(FEATURE_PREFIX) {
                        state.features.0.insert(name.to_owned());
                    } else if let Some(mac) = key.strip_prefix(MAC_PREFIX) {
                        state.macs.extend(Mac::parse(mac));
                    }
                }
            }
        }
        if tunnels && state.features.is_empty() {
            state.features = Features::implied_by_tunnels();
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trip(state: &MemberState) -> MemberState {
        let pairs = state.to_key_values();
        MemberState::from_key_values(
            pairs
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str())),
        )
    }

    fn arb_addresses() -> impl Strategy<Value = BTreeSet<IpAddr>> {
        prop::collection::btree_set(any::<IpAddr>(), 0..6)
    }

    fn arb_allocations() -> impl Strategy<Value = BTreeMap<String, String>> {
        prop::collection::btree_map("[a-z]{1,5}/[a-z]{1,5}", ".{0,20}", 0..5)
    }

    #[test]
    fn features_of_older_releases_are_inferred_from_their_gossip_keys() {
        let features = |keys: &[&str]| {
            let state = MemberState::from_key_values(keys.iter().map(|key| (*key, "")));
            [Feature::Gue, Feature::BgpDsr].map(|feature| state.features.contains(feature))
        };
        assert_eq!(features(&["ready"]), [false, false], "4b4955e");
        assert_eq!(features(&["ready", "tunnels"]), [true, true], "dfde454");
        let explicit = ["ready", "tunnels", "feature/gue", "feature/unknown"];
        assert_eq!(features(&explicit), [true, false]);
        let local_state = MemberState {
            features: Features::supported(),
            ..MemberState::default()
        };
        assert!(
            local_state.to_key_values().contains_key("tunnels"),
            "dfde454 reads it"
        );
    }

    #[test]
    fn golden_gossip_keys_and_values_survive_a_round_trip() {
        let golden = include_str!("../../../tests/formats/gossip.json");
        let golden: BTreeMap<String, String> = serde_json::from_str(golden).unwrap();
        let parsed =
            MemberState::from_key_values(golden.iter().map(|(key, value)| (&**key, &**value)));
        assert_eq!(parsed.to_key_values(), golden);
    }

    proptest! {
        #[test]
        fn member_state_round_trips_through_gossip_key_values(
            (leaving, held_down, starting) in any::<(bool, bool, bool)>(),
            features in prop::collection::btree_set("gue|bgp-dsr|[a-z]{1,5}", 0..4).prop_map(Features),
            macs in prop::collection::btree_set(any::<[u8; 6]>().prop_map(Mac), 0..3),
            claims in arb_addresses(),
            [unavailable_vips, degraded_vips] in [arb_addresses(), arb_addresses()],
            [wanted, unwanted] in [arb_allocations(), arb_allocations()],
            self_tests in prop::collection::btree_map(any::<IpAddr>(), any::<bool>(), 0..3),
            foreign_hosts in prop::collection::btree_map(any::<IpAddr>(), ".{0,20}", 0..3),
            prefixes in prop::collection::btree_map("[a-z]{1,5}", prop::collection::vec(any::<std::net::Ipv6Addr>(), 0..3), 0..3),
        ) {
            let election = MemberElectionState { starting, leaving, held_down, unavailable_vips, degraded_vips, claimed_vips: claims };
            let leases = wanted.keys().map(|client| (client.clone(), DhcpLease::default())).collect();
            let allocations = GossipedAllocations { configured: wanted, unconfigured: unwanted };
            let state = MemberState { election, allocations, foreign_hosts, self_tests, features, macs, prefixes, dhcp_leases: leases };
            prop_assert_eq!(round_trip(&state), state);
        }

        #[test]
        fn decoding_arbitrary_key_values_does_not_panic(
            pairs in prop::collection::vec(("(claim/|withheld/|allocation/|unwanted/|station/|prefixes/|lease/|feature/|mac/)?.{0,20}", ".{0,40}"), 0..8)
        ) {
            MemberState::from_key_values(pairs.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        }
    }
}
