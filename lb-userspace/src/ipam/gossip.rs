//! The address allocations that cluster members exchange by gossip.

use std::collections::{BTreeMap, BTreeSet};

use lb_model::LoadBalancerName;

use super::{Ledger, LedgerEntry};

/// The ledger entries that one member gossips, as JSON by Service name. Released entries are
/// included, so that releases reach every node and all ledgers converge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GossipedAllocations {
    /// The entries of the Services that are in this member's configuration.
    pub configured: BTreeMap<String, String>,
    /// The entries of the Services that are not in this member's configuration.
    pub unconfigured: BTreeMap<String, String>,
}

/// The merged allocations that the other members have gossiped.
#[derive(Debug, Default)]
pub struct PeerAllocations {
    ledger: Ledger,
    /// The Services that are configured on at least one peer. The allocator does not release their
    /// addresses.
    configured_services: BTreeSet<LoadBalancerName>,
}

/// A gossiped ledger entry could not be parsed. The member's other entries are still used.
#[derive(Debug, thiserror::Error)]
#[error("the addresses of {name} that node {node} reports cannot be read: {source}")]
pub struct InvalidGossipEntry {
    node: String,
    name: String,
    source: serde_json::Error,
}

impl GossipedAllocations {
    /// Serializes a ledger for gossip, and splits its entries by whether the Service is configured
    /// on this node.
    pub fn new(ledger: &Ledger, is_configured: impl Fn(&LoadBalancerName) -> bool) -> Self {
        let mut gossip = Self::default();
        for (name, entry) in ledger.entries() {
            let list = match is_configured(name) {
                true => &mut gossip.configured,
                false => &mut gossip.unconfigured,
            };
            if let Ok(text) = serde_json::to_string(entry) {
                list.insert(name.0.clone(), text);
            }
        }
        gossip
    }
}

impl PeerAllocations {
    /// Merges the allocations gossiped by `members`, given as node name and gossip. Also returns an
    /// error for each entry that cannot be parsed.
    pub fn new<'a>(
        members: impl Iterator<Item = (&'a str, &'a GossipedAllocations)>,
    ) -> (Self, Vec<InvalidGossipEntry>) {
        let mut merged = Self::default();
        let mut errors = Vec::new();
        for (node, gossip) in members {
            let names = gossip.configured.keys();
            merged
                .configured_services
                .extend(names.map(|name| LoadBalancerName(name.clone())));
            for (name, text) in gossip.configured.iter().chain(&gossip.unconfigured) {
                match serde_json::from_str::<LedgerEntry>(text) {
                    Ok(entry) => {
                        merged
                            .ledger
                            .merge_entry(&LoadBalancerName(name.clone()), &entry);
                    }
                    Err(source) => errors.push(InvalidGossipEntry {
                        node: node.to_owned(),
                        name: name.clone(),
                        source,
                    }),
                }
            }
        }
        (merged, errors)
    }

    /// Returns the ledger merged from all peers' entries.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Returns the Services that are configured on at least one peer.
    pub fn configured_services(&self) -> &BTreeSet<LoadBalancerName> {
        &self.configured_services
    }
}
