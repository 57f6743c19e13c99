//! Builds the `PORT_RANGES` map, which lists the port ranges that are served on each address and
//! protocol.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use lb_common::{
    Frontend as FrontendKey,
    config::MAX_ADDRESSES_WITH_RANGES,
    port_range::{PortRange, PortRanges},
};
use lb_model::Frontend;

/// The port ranges that are served, by their key in `PORT_RANGES`.
#[derive(Default)]
pub(super) struct PortRangeTable(BTreeMap<FrontendKey, BTreeSet<PortRange>>);

impl PortRangeTable {
    /// Adds the port range of `frontend`, whose BPF map key is `key`. Returns false if it overlaps
    /// another range, or if the `PORT_RANGES` map has no room for it.
    pub(super) fn try_insert(&mut self, key: &FrontendKey, frontend: &Frontend) -> bool {
        let (first, last) = frontend.ports().numbers().into_inner();
        let key = key.port_ranges_key();
        if self.0.len() == MAX_ADDRESSES_WITH_RANGES && !self.0.contains_key(&key) {
            return false;
        }
        let ranges = self.0.entry(key).or_default();
        let is_apart = |other: &PortRange| other.last < first || last < other.first;
        let range = PortRange { first, last };
        ranges.contains(&range)
            || ranges.len() < PortRanges::CAPACITY
                && ranges.iter().all(is_apart)
                && ranges.insert(range)
    }

    pub(super) fn into_map_entries(self) -> OrdMap<FrontendKey, PortRanges> {
        let entries = self
            .0
            .into_iter()
            .filter_map(|(key, ranges)| Some((key, PortRanges::new(&Vec::from_iter(ranges))?)));
        entries.collect()
    }
}
