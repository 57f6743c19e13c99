//! Keeps the cards' multicast filters open for the neighbour solicitations of the claimed IPv6 addresses.
//!
//! The announcer joins the solicited-node groups with sockets, which end with the agent. An entry of
//! `SIOCADDMULTI` belongs to the interface, so the BPF program keeps getting the solicitations.

use std::{collections::BTreeSet, io, path::Path};

use lb_common::{ArpNdpCounters, ArpNdpResponderKey, Family};

use crate::{
    ServiceMaps,
    error::Result,
    kernel::multicast::set_multicast_filter_entry,
    maps::{dirs, handles::HashHandle, table},
};

/// The number of entries that one call changes. A driver may rewrite its whole filter for each.
const MAX_CHANGES_PER_CALL: usize = 256;

/// An interface index and a multicast MAC address.
type FilterEntry = (u32, [u8; 6]);

/// The entries that Naru has added to the filters.
#[derive(Default)]
pub(crate) struct MulticastFilters {
    added: BTreeSet<FilterEntry>,
    /// The entries that the previous agent may have added.
    inherited: BTreeSet<FilterEntry>,
}

impl MulticastFilters {
    pub(super) fn from_inherited_claims(claims: &BTreeSet<ArpNdpResponderKey>) -> Self {
        Self {
            added: BTreeSet::new(),
            inherited: list_filter_entries(claims),
        }
    }
}

impl ServiceMaps {
    /// Makes the multicast filters follow the claims. Call it about once a second: a failover must not
    /// wait for it.
    ///
    /// # Errors
    ///
    /// Fails if the kernel refuses an entry. That entry is not tried again.
    pub fn sync_multicast_filters(&mut self) -> io::Result<()> {
        let state = &mut self.cached_map_state;
        let needed = list_filter_entries(&state.arp_ndp_responder_keys);
        let MulticastFilters { added, inherited } = &mut state.multicast_filters;
        let obsolete = added
            .union(inherited)
            .filter(|entry| !needed.contains(entry));
        let changes = obsolete.map(|&entry| (entry, false));
        let changes = changes.chain(needed.difference(added).map(|&entry| (entry, true)));
        let mut result = Ok(());
        for (entry, is_needed) in Vec::from_iter(changes.take(MAX_CHANGES_PER_CALL)) {
            result = result.and(set_multicast_filter_entry(entry, is_needed));
            inherited.remove(&entry);
            match is_needed {
                true => added.insert(entry),
                false => added.remove(&entry),
            };
        }
        result
    }
}

/// Removes the filter entries of the claims that are pinned below `pin_dir`, if there are any.
pub(crate) fn remove_multicast_filter_entries(pin_dir: &Path) -> Result<()> {
    let pin = dirs::pin_path(pin_dir, &table::CLAIMS);
    if !pin.exists() {
        return Ok(());
    }
    let claims =
        HashHandle::<ArpNdpResponderKey, ArpNdpCounters>::open_pinned(table::CLAIMS.name, &pin)?;
    for entry in list_filter_entries(&claims.add_map_name_to_error(claims.map.keys().collect())?) {
        if let Err(error) = set_multicast_filter_entry(entry, false) {
            tracing::warn!(
                "an entry stays in the multicast filter of interface {}: {error}",
                entry.0
            );
        }
    }
    Ok(())
}

/// Returns the MAC addresses of the solicited-node groups of `claims` (RFC 2464, section 7).
fn list_filter_entries(claims: &BTreeSet<ArpNdpResponderKey>) -> BTreeSet<FilterEntry> {
    let ipv6 = claims
        .iter()
        .filter(|claim| claim.addr.family() == Family::V6);
    let entries = ipv6.map(|claim| {
        let [_, a, b, c] = claim.addr.words()[3].to_ne_bytes();
        (claim.ifindex, [0x33, 0x33, 0xff, a, b, c])
    });
    entries.collect()
}
