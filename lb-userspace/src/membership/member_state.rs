//! What a member says of itself: as plain data, and as the keys and values that gossip
//! carries.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use chitchat::NodeState;
use lb_model::Prefixes;
use lb_node::net::Mac;
use serde_json::json;

use super::features::{Feature, Features};
use crate::{
    election::Standing,
    ipam::{DhcpLease, Told},
};

const READY: &str = "ready";
const LEAVING: &str = "leaving";
const HELD: &str = "held";
/// The only feature key that release dfde454 writes and reads.
const TUNNELS: &str = "tunnels";
const FEATURE: &str = "feature/";
const MAC: &str = "mac/";
const WITHHELD: &str = "withheld/";
/// Nodes of former versions elect its node all the same.
const DOUBTED: &str = "doubted/";
/// The value is [`PASSED`] or [`FAILED`].
const SELF_TEST: &str = "selftest/";
const PASSED: &str = "passed";
const FAILED: &str = "failed";
const CLAIM: &str = "claim/";
const ALLOCATION: &str = "allocation/";
/// Nodes of former versions take every allocation for one that its node wants.
const UNWANTED: &str = "unwanted/";
const STATION: &str = "station/";
const PREFIXES: &str = "prefixes/";
const LEASE: &str = "lease/";

/// What a member tells all others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Words {
    /// For elections.
    pub standing: Standing,
    /// Of addresses that were given to services.
    pub allocations: Told,
    /// Addresses that stations answer for which are no nodes, with their link addresses.
    pub stations: BTreeMap<IpAddr, String>,
    /// For each address that fails its self-test on some node: whether it passes on this one.
    pub self_tests: BTreeMap<IpAddr, bool>,
    /// The forwarding behaviours that peers may use towards it.
    pub features: Features,
    /// The MAC addresses of its attached interfaces.
    pub macs: BTreeSet<Mac>,
    /// Those of its interfaces that pools name.
    pub prefixes: Prefixes,
    /// The DHCP leases that it knows, by client.
    pub leases: BTreeMap<String, DhcpLease>,
}

// === impl Words ===

impl Words {
    /// As keys and values.
    fn pairs(&self) -> BTreeMap<String, String> {
        let mut pairs = BTreeMap::new();
        if !self.standing.starting {
            pairs.insert(READY.to_owned(), String::new());
        }
        if self.standing.leaving {
            pairs.insert(LEAVING.to_owned(), String::new());
        }
        if self.standing.held_down {
            pairs.insert(HELD.to_owned(), String::new());
        }
        if self.features.contains(Feature::Gue) {
            pairs.insert(TUNNELS.to_owned(), String::new());
        }
        let features = self.features.0.iter();
        pairs.extend(features.map(|name| (format!("{FEATURE}{name}"), String::new())));
        let macs = self.macs.iter();
        pairs.extend(macs.map(|mac| (format!("{MAC}{mac}"), String::new())));
        // A key for each address: a value may not be longer than a datagram.
        let withheld = self.standing.withheld.iter();
        pairs.extend(withheld.map(|ip| (format!("{WITHHELD}{ip}"), String::new())));
        let doubted = self.standing.doubted.iter();
        pairs.extend(doubted.map(|ip| (format!("{DOUBTED}{ip}"), String::new())));
        let claims = self.standing.claims.iter();
        pairs.extend(claims.map(|ip| (format!("{CLAIM}{ip}"), String::new())));
        for (ip, &passed) in &self.self_tests {
            let result = if passed { PASSED } else { FAILED };
            pairs.insert(format!("{SELF_TEST}{ip}"), result.to_owned());
        }
        let stations = self.stations.iter();
        pairs.extend(stations.map(|(ip, mac)| (format!("{STATION}{ip}"), mac.clone())));
        for (interface, it) in &self.prefixes {
            pairs.insert(format!("{PREFIXES}{interface}"), json!(it).to_string());
        }
        for (client, it) in &self.leases {
            pairs.insert(format!("{LEASE}{client}"), json!(it).to_string());
        }
        let Told { wanted, unwanted } = &self.allocations;
        for (prefix, entries) in [(ALLOCATION, wanted), (UNWANTED, unwanted)] {
            let entries = entries.iter();
            pairs.extend(entries.map(|(name, it)| (format!("{prefix}{name}"), it.clone())));
        }
        pairs
    }

    /// Makes `state`, which is the member's own, say this. True where it said something else.
    pub(super) fn write(&self, state: &mut NodeState) -> bool {
        let pairs = self.pairs();
        let before = state.max_version();
        let gone: Vec<String> = state
            .key_values()
            .map(|(key, _)| key.to_owned())
            .filter(|key| !pairs.contains_key(key))
            .collect();
        for key in gone {
            state.delete(&key);
        }
        // Nothing happens where the value is the same.
        for (key, value) in pairs {
            state.set(key, value);
        }
        state.max_version() != before
    }

    /// What the pairs of a member say. Of a later version may come keys that this one does
    /// not know, and values that it cannot read: they say nothing.
    pub(super) fn read<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut words = Self::default();
        words.standing.starting = true;
        let mut tunnels = false;
        for (key, value) in pairs {
            let standing = &mut words.standing;
            match key {
                READY => standing.starting = false,
                LEAVING => standing.leaving = true,
                HELD => standing.held_down = true,
                TUNNELS => tunnels = true,
                _ => {
                    if let Some(ip) = key.strip_prefix(CLAIM) {
                        standing.claims.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(WITHHELD) {
                        standing.withheld.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(ip) = key.strip_prefix(DOUBTED) {
                        standing.doubted.extend(ip.parse::<IpAddr>().ok());
                    } else if let Some(name) = key.strip_prefix(ALLOCATION) {
                        let wanted = &mut words.allocations.wanted;
                        wanted.insert(name.to_owned(), value.to_owned());
                    } else if let Some(ip) = key.strip_prefix(SELF_TEST) {
                        let ip = ip.parse::<IpAddr>().ok();
                        words.self_tests.extend(ip.map(|ip| (ip, value == PASSED)));
                    } else if let Some(ip) = key.strip_prefix(STATION) {
                        let ip = ip.parse::<IpAddr>().ok();
                        words.stations.extend(ip.map(|ip| (ip, value.to_owned())));
                    } else if let Some(name) = key.strip_prefix(PREFIXES) {
                        let read = serde_json::from_str(value);
                        words.prefixes.extend(read.map(|it| (name.to_owned(), it)));
                    } else if let Some(name) = key.strip_prefix(LEASE) {
                        let read = serde_json::from_str(value);
                        words.leases.extend(read.map(|it| (name.to_owned(), it)));
                    } else if let Some(name) = key.strip_prefix(UNWANTED) {
                        let unwanted = &mut words.allocations.unwanted;
                        unwanted.insert(name.to_owned(), value.to_owned());
                    } else if let Some(name) = key.strip_prefix(FEATURE) {
                        words.features.0.insert(name.to_owned());
                    } else if let Some(mac) = key.strip_prefix(MAC) {
                        words.macs.extend(Mac::parse(mac));
                    }
                }
            }
        }
        if tunnels && words.features.is_empty() {
            words.features = Features::implied_by_tunnels();
        }
        words
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(words: &Words) -> Words {
        let pairs = words.pairs();
        Words::read(
            pairs
                .iter()
                .map(|(key, value)| (key.as_str(), value.as_str())),
        )
    }

    fn addresses() -> impl Strategy<Value = BTreeSet<IpAddr>> {
        prop::collection::btree_set(any::<IpAddr>(), 0..6)
    }

    fn entries() -> impl Strategy<Value = BTreeMap<String, String>> {
        prop::collection::btree_map("[a-z]{1,5}/[a-z]{1,5}", ".{0,20}", 0..5)
    }

    #[test]
    fn released_versions_are_recognised_by_their_keys() {
        let features = |keys: &[&str]| {
            let words = Words::read(keys.iter().map(|key| (*key, "")));
            [Feature::Gue, Feature::BgpDsr].map(|feature| words.features.contains(feature))
        };
        assert_eq!(features(&["ready"]), [false, false], "4b4955e");
        assert_eq!(features(&["ready", "tunnels"]), [true, true], "dfde454");
        let explicit = ["ready", "tunnels", "feature/gue", "feature/unknown"];
        assert_eq!(features(&explicit), [true, false]);
        let own = Words {
            features: Features::supported(),
            ..Words::default()
        };
        assert!(own.pairs().contains_key("tunnels"), "dfde454 reads it");
    }

    #[test]
    fn golden_gossip_keys_and_values_survive_a_round_trip() {
        let golden = include_str!("../../../tests/formats/gossip.json");
        let golden: BTreeMap<String, String> = serde_json::from_str(golden).unwrap();
        let parsed = Words::read(golden.iter().map(|(key, value)| (&**key, &**value)));
        assert_eq!(parsed.pairs(), golden);
    }

    proptest! {
        #[test]
        fn what_was_written_is_read(
            (leaving, held_down, starting) in any::<(bool, bool, bool)>(),
            features in prop::collection::btree_set("gue|bgp-dsr|[a-z]{1,5}", 0..4).prop_map(Features),
            macs in prop::collection::btree_set(any::<[u8; 6]>().prop_map(Mac), 0..3),
            claims in addresses(),
            [withheld, doubted] in [addresses(), addresses()],
            [wanted, unwanted] in [entries(), entries()],
            self_tests in prop::collection::btree_map(any::<IpAddr>(), any::<bool>(), 0..3),
            stations in prop::collection::btree_map(any::<IpAddr>(), ".{0,20}", 0..3),
            prefixes in prop::collection::btree_map("[a-z]{1,5}", prop::collection::vec(any::<std::net::Ipv6Addr>(), 0..3), 0..3),
        ) {
            let standing = Standing { starting, leaving, held_down, withheld, doubted, claims };
            let leases = wanted.keys().map(|it| (it.clone(), DhcpLease::default())).collect();
            let allocations = Told { wanted, unwanted };
            let words = Words { standing, allocations, stations, self_tests, features, macs, prefixes, leases };
            prop_assert_eq!(read(&words), words);
        }

        #[test]
        fn whatever_is_said_is_heard_to_an_end(
            pairs in prop::collection::vec(("(claim/|withheld/|allocation/|unwanted/|station/|prefixes/|lease/|feature/|mac/)?.{0,20}", ".{0,40}"), 0..8)
        ) {
            Words::read(pairs.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        }
    }
}
