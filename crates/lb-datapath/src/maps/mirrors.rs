//! In-memory copies of the hash maps that only the agent's event loop writes.

use std::sync::Arc;

use aya::Pod;
use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, BridgePort, Device, Frontend, FrontendMapValue, LinkProperty, LocalBackend,
    NodePortState, PacketTooBigRelayTargets, PodVeth, affinity_link::ServiceBackend,
    link_property::LinkPropertyKind, port_range::PortRanges,
};

use super::{
    diff::{changed_entries, removed_keys},
    handles::HashHandle,
    table::Maps,
};
use crate::error::Result;

/// A hash map with a copy of its contents. The copy is read once and then updated with every write.
pub(crate) struct MirroredMap<K, V> {
    map: Arc<HashHandle<K, V>>,
    pub(crate) entries: OrdMap<K, V>,
}

macro_rules! declare_mirrors {
    ($($field:ident: $key:ty => $value:ty,)*) => {
        /// The BPF hash maps of which the agent keeps an in-memory copy. Each field is named like the
        /// map's handle in [`Maps`].
        pub(crate) struct Mirrors {
            $(pub(crate) $field: MirroredMap<$key, $value>,)*
        }

        impl Mirrors {
            /// Reads the current contents of `maps`.
            pub(crate) fn read_from(maps: &Maps) -> Result<Self> {
                Ok(Self {
                    $($field: MirroredMap::read_from(&maps.$field)?,)*
                })
            }

            /// Replaces the map handles with those of `maps` after a resize, and keeps the in-memory
            /// copies. The new maps must have the same contents as the old ones.
            pub(crate) fn replace_map_handles(&mut self, maps: &Maps) {
                $(self.$field.map = Arc::clone(&maps.$field);)*
            }
        }
    };
}

declare_mirrors! {
    addresses: Addr => AddressRoles,
    affinity_links: ServiceBackend => ServiceBackend,
    cluster_ips: Addr => u8,
    devices: u32 => Device,
    frontends: Frontend => FrontendMapValue,
    link_properties: LinkProperty => BridgePort,
    local_backends: Frontend => LocalBackend,
    node_addresses: Addr => Addr,
    node_ports: Frontend => NodePortState,
    path_mtu_relays: Addr => PacketTooBigRelayTargets,
    peers: Addr => Addr,
    pod_veths: u32 => PodVeth,
    podless_devices: u32 => u8,
    port_ranges: Frontend => PortRanges,
    previous_owners: Addr => Addr,
    socket_frontends: Frontend => u32,
}

impl<K: Pod + Ord, V: Pod + PartialEq> MirroredMap<K, V> {
    fn read_from(map: &Arc<HashHandle<K, V>>) -> Result<Self> {
        Ok(Self {
            entries: map.add_map_name_to_error(map.map.iter().collect())?,
            map: Arc::clone(map),
        })
    }

    /// Applies the differences between `before` and `desired` to the map. Returns the number of
    /// entries written or removed.
    pub(crate) fn apply_diff(
        &mut self,
        before: &OrdMap<K, V>,
        desired: &OrdMap<K, V>,
    ) -> Result<usize> {
        Ok(self.insert_removing_obsolete_if_full(before, desired)?
            + self.remove_keys(removed_keys(before, desired))?)
    }

    /// Writes the entries that are new or changed in `desired`. If the map is too full to hold the
    /// old and the new entries together, removes the obsolete ones first.
    pub(crate) fn insert_removing_obsolete_if_full(
        &mut self,
        before: &OrdMap<K, V>,
        desired: &OrdMap<K, V>,
    ) -> Result<usize> {
        self.insert_changed(changed_entries(before, desired))
            .or_else(|_| {
                self.remove_keys(removed_keys(before, desired))?;
                self.insert_changed(changed_entries(before, desired))
            })
    }

    /// Writes those of `entries` that the map does not already contain with the same value. Returns
    /// the number written.
    pub(crate) fn insert_changed(&mut self, entries: Vec<(K, V)>) -> Result<usize> {
        let mut count = 0;
        for (key, value) in entries {
            if self.entries.get(&key) != Some(&value) {
                count += 1;
                self.map.insert(key, value)?;
                self.entries.insert(key, value);
            }
        }
        Ok(count)
    }

    /// Removes `keys` from the map and returns their number.
    pub(crate) fn remove_keys(&mut self, keys: Vec<K>) -> Result<usize> {
        for key in &keys {
            self.map.remove(key)?;
            self.entries.remove(key);
        }
        Ok(keys.len())
    }
}

impl MirroredMap<LinkProperty, BridgePort> {
    /// Replaces all properties of one kind with `desired`.
    pub(crate) fn replace_properties(
        &mut self,
        kind: LinkPropertyKind,
        desired: impl Iterator<Item = (LinkProperty, BridgePort)>,
    ) -> Result<()> {
        let entries = self.entries.iter().map(|(key, value)| (*key, *value));
        let before = entries.filter(|(key, _)| key.is_of_kind(kind)).collect();
        self.apply_diff(&before, &desired.collect()).map(drop)
    }
}
