//! The allocations that are known, in a form that nodes can exchange in any order.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_model::BalancerName;
use serde::{Deserialize, Serialize};

use super::choose::Choice;

/// So many allocations that were given up are remembered; of more, the latest.
pub const REMEMBERED: usize = 512;

/// A change by a node that sees most of the others counts for so many changes by one that does not:
/// what a node gives out while it is cut off gives way to what the others have done meanwhile.
const QUORUM: u64 = 1 << 20;

/// Who was given which addresses, as far as a node knows.
///
/// One entry a balancer. Of two entries of the same balancer one wins, whichever is seen
/// first ([`Entry::wins_over`]), so [`Ledger::merge`] is a join: nodes that have seen the
/// same ledgers hold the same one. Where two balancers hold one address, both stay in the
/// ledger; [`assign`](super::assign()) gives it to the older one.
///
/// Equal ledgers say the same of every balancer.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// The largest stamp so far.
    clock: u64,
    /// The largest generation of all entries that were forgotten.
    #[serde(default)]
    forgotten: u64,
    entries: BTreeMap<BalancerName, Entry>,
}

/// What a balancer was given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Counts the changes to this entry, those of a quorum by [`QUORUM`]: who made one had seen
    /// those before.
    generation: u64,
    /// When it was given, or given up, by the ledger's clock. Of two who hold one address
    /// the one with the smaller stamp keeps it.
    pub stamp: u64,
    /// At most one of each family.
    pub addresses: BTreeSet<IpAddr>,
    /// Where they are from.
    pub pool: String,
    /// Whether it was given up: the addresses are free, and remembered in case the
    /// balancer comes back.
    pub released: bool,
    /// On which terms it shares them (`holdings::terms`), as far as that is known: who has changed
    /// these gives way to who has not.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) terms: String,
}

impl Entry {
    /// A change that was made knowing of another is the newer one. Where two authorities
    /// changed the same without knowing of each other, what is in use wins, then what was
    /// given first, then the lower address.
    fn wins_over(&self, other: &Self) -> bool {
        let rank = |it: &Self| {
            (
                Reverse(it.generation),
                it.released,
                it.stamp,
                it.addresses.clone(),
                it.pool.clone(),
                // Nodes of former versions leave them out.
                Reverse(it.terms.clone()),
            )
        };
        rank(self) < rank(other)
    }
}

impl PartialEq for Ledger {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl Ledger {
    /// Takes over what another ledger knows better. Says whether anything changed.
    ///
    /// Commutative, associative and idempotent.
    pub fn merge(&mut self, other: &Self) -> bool {
        self.clock = self.clock.max(other.clock);
        self.forgotten = self.forgotten.max(other.forgotten);
        let mut changed = false;
        for (name, theirs) in &other.entries {
            changed |= self.hear(name, theirs);
        }
        changed
    }

    /// The same for one entry.
    pub(super) fn hear(&mut self, name: &BalancerName, theirs: &Entry) -> bool {
        self.clock = self.clock.max(theirs.stamp);
        let known = self.entries.get(name);
        let new = known.is_none_or(|ours| theirs.wins_over(ours));
        if new {
            self.entries.insert(name.clone(), theirs.clone());
        }
        new
    }

    /// The entries, by name.
    pub fn entries(&self) -> impl Iterator<Item = (&BalancerName, &Entry)> {
        self.entries.iter()
    }

    /// What a balancer was given last.
    pub fn get(&self, name: &BalancerName) -> Option<&Entry> {
        self.entries.get(name)
    }

    /// Removes a balancer's entry, so that the addresses in its status count again.
    pub fn remove(&mut self, name: &BalancerName) {
        self.entries.remove(name);
    }

    /// The entries in use, the oldest first, and last those that somebody changed who was cut off.
    pub(super) fn live(&self) -> Vec<(&BalancerName, &Entry)> {
        let mut live: Vec<_> = self.entries().filter(|(_, it)| !it.released).collect();
        live.sort_by_key(|(name, it)| (it.generation % QUORUM != 0, it.stamp, *name));
        live
    }

    /// The addresses that a balancer gave up last.
    pub(super) fn remembered(&self, name: &BalancerName) -> Option<&Entry> {
        self.get(name).filter(|it| it.released)
    }

    /// Notes that a balancer has these addresses from now on.
    pub(super) fn give(
        &mut self,
        name: &BalancerName,
        (addresses, pool): Choice,
        terms: String,
        quorum: bool,
    ) {
        self.clock = self.clock.saturating_add(1);
        let entry = Entry {
            generation: self.next_generation(name, quorum),
            stamp: self.clock,
            addresses,
            pool,
            released: false,
            terms,
        };
        self.entries.insert(name.clone(), entry);
    }

    /// Notes that a balancer that has addresses has others of them from now on: those that
    /// stay are as old as they were.
    pub(super) fn amend(
        &mut self,
        name: &BalancerName,
        (addresses, pool): Choice,
        terms: String,
        quorum: bool,
    ) {
        let generation = self.next_generation(name, quorum);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.generation = generation;
            entry.addresses = addresses;
            entry.pool = pool;
            entry.terms = terms;
        }
    }

    /// Frees what a balancer has, and remembers it.
    pub(super) fn release(&mut self, name: &BalancerName, quorum: bool) {
        let generation = self.next_generation(name, quorum);
        self.clock = self.clock.saturating_add(1);
        if let Some(entry) = self.entries.get_mut(name) {
            entry.generation = generation;
            entry.stamp = self.clock;
            entry.released = true;
        }
    }

    /// Forgets all but the latest [`REMEMBERED`] of the allocations that were given up.
    ///
    /// A node that still remembers one that is forgotten brings it back by merging, and
    /// forgets it in its turn: every node does so by the same rule.
    pub(super) fn forget(&mut self) {
        let released = self.entries().filter(|(_, it)| it.released);
        let mut released: Vec<_> = released
            .map(|(name, it)| (Reverse(it.stamp), name.clone()))
            .collect();
        released.sort();
        for (_, name) in released.into_iter().skip(REMEMBERED) {
            let entry = self.entries.remove(&name);
            let generation = entry.map_or(0, |it| it.generation);
            self.forgotten = self.forgotten.max(generation);
        }
    }

    /// A node that was away may still have an entry that is forgotten here: a new one of the same
    /// name comes after it.
    fn next_generation(&self, name: &BalancerName, quorum: bool) -> u64 {
        let known = self.entries.get(name);
        let known = known.map_or(self.forgotten, |it| it.generation);
        match quorum {
            true => (known / QUORUM).saturating_add(1).saturating_mul(QUORUM),
            false => known.saturating_add(1),
        }
    }
}
