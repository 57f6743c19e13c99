//! The address allocations that cluster members exchange by gossip.

use std::collections::{BTreeMap, BTreeSet};

use lb_model::LoadBalancerName;

use super::{AllocationEntry, AllocationLedger};

/// The records of address allocations that one member gossips, as JSON by Service name. Released
/// allocations are included, so that releases reach every node and all nodes converge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GossipedAllocations {
    /// The address allocations, as JSON by Service name, of the Services that are in this member's
    /// configuration.
    pub of_configured_services: BTreeMap<String, String>,
    /// The address allocations, as JSON by Service name, of the Services that are not in this
    /// member's configuration.
    pub of_unconfigured_services: BTreeMap<String, String>,
}

/// The merged allocations that the other members have gossiped.
#[derive(Debug, Default)]
pub struct PeerAllocations {
    ledger: AllocationLedger,
    /// The Services that are configured on at least one peer. The node that allocates addresses does
    /// not release theirs, even if its own configuration lacks these Services.
    services_configured_on_peers: BTreeSet<LoadBalancerName>,
}

/// The error for a gossiped address allocation that cannot be parsed. The member's other allocations are
/// still used.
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
    pub fn new(
        ledger: &AllocationLedger,
        is_configured: impl Fn(&LoadBalancerName) -> bool,
    ) -> Self {
        let mut gossip = Self::default();
        for (name, entry) in ledger.entries() {
            let list = match is_configured(name) {
                true => &mut gossip.of_configured_services,
                false => &mut gossip.of_unconfigured_services,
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
            let names = gossip.of_configured_services.keys();
            merged
                .services_configured_on_peers
                .extend(names.map(|name| LoadBalancerName(name.clone())));
            for (name, text) in gossip
                .of_configured_services
                .iter()
                .chain(&gossip.of_unconfigured_services)
            {
                match serde_json::from_str::<AllocationEntry>(text) {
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

    /// Returns the record of address allocations that results from merging all peers' gossip.
    pub fn ledger(&self) -> &AllocationLedger {
        &self.ledger
    }

    /// Returns the Services that are configured on at least one peer.
    pub fn services_configured_on_peers(&self) -> &BTreeSet<LoadBalancerName> {
        &self.services_configured_on_peers
    }
}
