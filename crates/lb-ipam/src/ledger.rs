//! The replicated record of address allocations: a CRDT that nodes can merge in any order.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_model::{AddressRequest, LoadBalancerName};
use serde::{Deserialize, Serialize};

use super::choose::SelectedAddresses;

/// The maximum number of released allocations that the ledger retains. The oldest are pruned first.
pub const MAX_RELEASED_ENTRIES: usize = 512;

/// The step of an allocation's version when the allocating node reaches a majority of the nodes: a
/// change then raises the version to the next multiple of this number. Without a majority, a change
/// adds only 1. When a partition heals, the majority's allocations thus have the higher versions and
/// win the merge.
const QUORUM_VERSION_STEP: u64 = 1 << 20;

/// The address allocations that a node knows of, with one entry for each Service.
///
/// [`AllocationEntry::wins_merge_against`] picks the same winner among two entries for a Service in
/// any order, so [`AllocationLedger::merge`] is a CRDT join: nodes that have merged the same
/// ledgers hold equal ledgers. If two Services hold the same address, both entries stay in the
/// ledger, and [`assign_pool_addresses`](super::assign_pool_addresses()) leaves the address with
/// the older one.
///
/// Equality compares only the entries.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
pub struct AllocationLedger {
    /// The logical (Lamport) clock: the largest entry timestamp seen so far.
    #[serde(rename = "clock")]
    lamport_clock: u64,
    /// The highest version among the released allocations that were pruned from the ledger. New entries
    /// get a higher version, so that they win a merge against another node's copy of a pruned entry.
    #[serde(default)]
    #[serde(rename = "forgotten")]
    max_pruned_entry_version: u64,
    entries: BTreeMap<LoadBalancerName, AllocationEntry>,
}

/// The addresses that are, or last were, allocated to one Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationEntry {
    /// The version of this allocation record; the higher one wins a merge. Each change increments it. A
    /// change by a node that reaches a majority of the nodes raises it to the next multiple of
    /// [`QUORUM_VERSION_STEP`].
    #[serde(rename = "generation")]
    version: u64,
    /// The ledger's logical time at the allocation or release. If two Services hold the same
    /// address, the one with the smaller timestamp keeps it.
    #[serde(rename = "stamp")]
    pub lamport_timestamp: u64,
    /// The allocated addresses, at most one for each IP family.
    pub addresses: BTreeSet<IpAddr>,
    /// The name of the pool that the addresses were allocated from.
    pub pool: String,
    /// Whether the addresses have been released. They are then free, but the entry remains so that
    /// a returning Service can get them back.
    pub released: bool,
    /// The Service's `allow-shared-ip` key, pod selection and ports when the entry was written;
    /// empty if unknown. If two Services may no longer share an address, the one that has changed
    /// these settings loses it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "terms")]
    pub(super) ip_sharing_settings: String,
}

impl AllocationEntry {
    /// Returns whether this entry replaces `other` in a merge. The higher version wins. Between
    /// concurrent changes, an active entry beats a released one, then the earlier allocation wins,
    /// then the lower address.
    fn wins_merge_against(&self, other: &Self) -> bool {
        let rank = |entry: &Self| {
            (
                Reverse(entry.version),
                entry.released,
                entry.lamport_timestamp,
                entry.addresses.clone(),
                entry.pool.clone(),
                // Prefer an entry with a fingerprint, because older Naru versions omit it.
                Reverse(entry.ip_sharing_settings.clone()),
            )
        };
        rank(self) < rank(other)
    }
}

impl PartialEq for AllocationLedger {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl AllocationLedger {
    /// Merges another ledger into this one, keeping the winning entry for each Service. Returns
    /// whether any entry changed.
    ///
    /// The operation is commutative, associative and idempotent.
    pub fn merge(&mut self, other: &Self) -> bool {
        self.lamport_clock = self.lamport_clock.max(other.lamport_clock);
        self.max_pruned_entry_version = self
            .max_pruned_entry_version
            .max(other.max_pruned_entry_version);
        let mut changed = false;
        for (name, incoming) in &other.entries {
            changed |= self.merge_entry(name, incoming);
        }
        changed
    }

    /// Merges a single entry into the ledger. Returns whether it was stored.
    pub(super) fn merge_entry(
        &mut self,
        name: &LoadBalancerName,
        incoming: &AllocationEntry,
    ) -> bool {
        self.lamport_clock = self.lamport_clock.max(incoming.lamport_timestamp);
        let existing = self.entries.get(name);
        let wins = existing.is_none_or(|existing| incoming.wins_merge_against(existing));
        if wins {
            self.entries.insert(name.clone(), incoming.clone());
        }
        wins
    }

    /// Returns all entries, both active and released, ordered by Service name.
    pub fn entries(&self) -> impl Iterator<Item = (&LoadBalancerName, &AllocationEntry)> {
        self.entries.iter()
    }

    /// Returns a Service's latest allocation, whether active or released.
    pub fn get(&self, name: &LoadBalancerName) -> Option<&AllocationEntry> {
        self.entries.get(name)
    }

    /// Returns the addresses of a Service's active entry, or else those in its status.
    pub(super) fn list_held_addresses(
        &self,
        name: &LoadBalancerName,
        request: &AddressRequest,
    ) -> BTreeSet<IpAddr> {
        match self.get(name) {
            Some(entry) if !entry.released => entry.addresses.clone(),
            _ => request.status_addresses.iter().copied().collect(),
        }
    }

    /// Removes a Service's entry, so that the next allocation run first tries the addresses in the
    /// Service's Kubernetes status.
    pub fn remove(&mut self, name: &LoadBalancerName) {
        self.entries.remove(name);
    }

    /// Returns the entries that are not released, oldest first. Entries that were last changed
    /// without quorum come after all others.
    pub(super) fn active_entries(&self) -> Vec<(&LoadBalancerName, &AllocationEntry)> {
        let mut active: Vec<_> = self
            .entries()
            .filter(|(_, entry)| !entry.released)
            .collect();
        active.sort_by_key(|(name, entry)| {
            (
                entry.version % QUORUM_VERSION_STEP != 0,
                entry.lamport_timestamp,
                *name,
            )
        });
        active
    }

    /// Returns a Service's entry if its addresses have been released.
    pub(super) fn released_entry(&self, name: &LoadBalancerName) -> Option<&AllocationEntry> {
        self.get(name).filter(|entry| entry.released)
    }

    /// Records a new allocation for a Service, with the next logical timestamp.
    pub(super) fn record_allocation(
        &mut self,
        name: &LoadBalancerName,
        (addresses, pool): SelectedAddresses,
        sharing_fingerprint: String,
        has_quorum: bool,
    ) {
        self.lamport_clock = self.lamport_clock.saturating_add(1);
        let entry = AllocationEntry {
            version: self.next_entry_version(name, has_quorum),
            lamport_timestamp: self.lamport_clock,
            addresses,
            pool,
            released: false,
            ip_sharing_settings: sharing_fingerprint,
        };
        self.entries.insert(name.clone(), entry);
    }

    /// Updates the addresses, pool and IP sharing settings of an existing allocation. Keeps its
    /// timestamp, because the older allocation wins if two Services hold the same address.
    pub(super) fn update_allocation(
        &mut self,
        name: &LoadBalancerName,
        (addresses, pool): SelectedAddresses,
        sharing_fingerprint: String,
        has_quorum: bool,
    ) {
        let generation = self.next_entry_version(name, has_quorum);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.version = generation;
            entry.addresses = addresses;
            entry.pool = pool;
            entry.ip_sharing_settings = sharing_fingerprint;
        }
    }

    /// Marks a Service's addresses as released. The entry remains, so that the Service can get them
    /// back.
    pub(super) fn release(&mut self, name: &LoadBalancerName, has_quorum: bool) {
        let generation = self.next_entry_version(name, has_quorum);
        self.lamport_clock = self.lamport_clock.saturating_add(1);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.version = generation;
            entry.lamport_timestamp = self.lamport_clock;
            entry.released = true;
        }
    }

    /// Removes all but the newest [`MAX_RELEASED_ENTRIES`] released entries.
    ///
    /// A merge from a node that still has a pruned entry restores it temporarily. Every node prunes
    /// by the same rule, so the ledgers converge.
    pub(super) fn prune_released_entries(&mut self) {
        let released = self.entries().filter(|(_, entry)| entry.released);
        let mut released: Vec<_> = released
            .map(|(name, entry)| (Reverse(entry.lamport_timestamp), name.clone()))
            .collect();
        released.sort();
        for (_, name) in released.into_iter().skip(MAX_RELEASED_ENTRIES) {
            let entry = self.entries.remove(&name);
            let generation = entry.map_or(0, |entry| entry.version);
            self.max_pruned_entry_version = self.max_pruned_entry_version.max(generation);
        }
    }

    /// Returns the version for the next change to a Service's entry. A new entry gets a higher version
    /// than all pruned entries had, because a node that was offline may still gossip one of those.
    fn next_entry_version(&self, name: &LoadBalancerName, has_quorum: bool) -> u64 {
        let entry = self.entries.get(name);
        let current = entry.map_or(self.max_pruned_entry_version, |entry| entry.version);
        match has_quorum {
            true => (current / QUORUM_VERSION_STEP)
                .saturating_add(1)
                .saturating_mul(QUORUM_VERSION_STEP),
            false => current.saturating_add(1),
        }
    }
}
