//! Reads the maps that the agent writes and converts their contents into input for the reference
//! model.

use std::{collections::BTreeSet, net::SocketAddr};

use aya::maps::{HashMap, MapData};
use lb_common::{
    BackendId, Frontend, LocalBackend, Slot, SlotTable,
    config::{MAX_SLOTS, MAX_TABLES},
};
use lb_compile::image::MapImage;

use crate::{
    common::program::PinDir,
    reference::{
        slots::{ModelSlotTable, previous_table_index},
        state::AgentMapSnapshot,
    },
    tables::MmapArray,
};

/// Handles to the agent-written maps that determine how stateless flows are forwarded.
pub(crate) struct AgentMaps {
    services: MmapArray,
    slots: MmapArray,
    hash_secret: MmapArray,
    local_backends: HashMap<MapData, Frontend, LocalBackend>,
    /// The indices in `SERVICES` of the slot tables that may be in use.
    table_indices: BTreeSet<u32>,
}

impl AgentMaps {
    pub(crate) fn open(pin_dir: &PinDir) -> Self {
        Self {
            services: MmapArray::open(pin_dir, "SERVICES", MAX_TABLES),
            slots: MmapArray::open(pin_dir, "SLOTS", MAX_SLOTS),
            hash_secret: MmapArray::open(pin_dir, "SECRET", 1),
            local_backends: pin_dir.open_map("PRIMARIES"),
            table_indices: BTreeSet::new(),
        }
    }

    /// Records which table indices the compiled `image` uses.
    pub(crate) fn track_indices(&mut self, image: &MapImage) {
        let indices = image.lookup_table_by_service.keys();
        self.table_indices = indices
            .flat_map(|&index| [index, previous_table_index(index)])
            .filter(|&index| (index as usize) < MAX_TABLES)
            .collect();
    }

    pub(crate) fn snapshot(&self) -> AgentMapSnapshot {
        let tables = self.table_indices.iter().filter_map(|&index| {
            let word = self.services.get(index);
            let slots = slot_range(word).map(|slot_index| self.slots.get(slot_index));
            // A service's current table exists even if it is empty. A previous table exists only if
            // its word is nonzero.
            (index < previous_table_index(0) || word != 0)
                .then(|| (index, ModelSlotTable::from_words(word, slots)))
        });
        let local_backends = self.local_backends.keys().map(|key| {
            let key = key.expect("cannot read PRIMARIES");
            (
                SocketAddr::new(key.addr.to_ip(), key.port.get()),
                key.protocol,
            )
        });
        AgentMapSnapshot {
            slot_tables: tables.collect(),
            local_backends: local_backends.collect(),
            hash_secret: self.hash_secret.get(0),
        }
    }

    /// Ends the drain window of every slot.
    pub(crate) fn end_drain_windows(&self) {
        self.update_slots(Slot::after_drain_timeout);
    }

    /// Clears the stale-entries flag of every slot, so that the slot no longer forces a flow table
    /// lookup.
    pub(crate) fn clear_stale_entry_flags(&self) {
        self.update_slots(Slot::without_old_backend_flows_flag);
    }

    fn update_slots(&self, update: impl Fn(Slot) -> Slot) {
        for &index in &self.table_indices {
            for slot_index in slot_range(self.services.get(index)) {
                let slot = Slot(self.slots.get(slot_index));
                // Leave slots without a backend unchanged: their flows rely on the previous table
                // for as long as it exists.
                if slot.current_backend() != BackendId::NONE {
                    self.slots.set(slot_index, update(slot).0);
                }
            }
        }
    }
}

/// Returns the range of indices in `SLOTS` that a table descriptor from `SERVICES` covers.
fn slot_range(word: u64) -> std::ops::Range<u32> {
    let table = SlotTable(word);
    table.first_slot_index()..table.first_slot_index() + table.len()
}
