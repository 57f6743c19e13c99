//! Creates maps of other sizes, fills them, and loads programs for them. The attached programs are
//! not affected, so this can run on another thread.

use std::{collections::BTreeSet, sync::Arc};

use aya::Ebpf;

use super::{map_copy::MapCopy, raw_map::RawMap};
use crate::{
    error::{DatapathError, Result},
    load::{decompress_object, load_object},
    maps::{
        capacity::MapCapacities,
        clock::Clock,
        dirs::{self, resize_staging_dir},
        flow_tables::{FlowTableCopy, FlowTables},
        shared::MapSet,
        spec::MapSpec,
        table,
    },
    options::Options,
    pin_dir::create_private_dir,
    verify::{list_unloaded_programs, load_programs},
};

/// The inputs from which [`Self::create_resized_maps_and_load_programs`] creates the resized maps and loads programs for them.
pub(super) struct ResizePlan {
    pub(crate) bpf_object_bytes: &'static [u8],
    pub(crate) options: Options,
    pub(crate) current_capacities: MapCapacities,
    pub(crate) new_capacities: MapCapacities,
    pub(crate) flow_tables: Arc<FlowTables>,
    /// The names of the entry programs to load.
    pub(crate) program_names: Vec<String>,
}

/// The resized BPF maps and the programs that were loaded for them, ready to replace those in use.
pub(super) struct StagedDatapath {
    pub(crate) capacities: MapCapacities,
    pub(crate) ebpf: Ebpf,
    pub(crate) maps: MapSet,
    pub(super) copies: MapCopiesInProgress,
}

/// The running copy operations from the maps in use to their resized replacements.
pub(super) struct MapCopiesInProgress {
    pub(crate) flows: Option<FlowTableCopy>,
    maps: Vec<MapCopy>,
    clock: Clock,
}

impl ResizePlan {
    pub(super) fn create_resized_maps_and_load_programs(self) -> Result<StagedDatapath> {
        let pin_dir = &self.options.pin_dir;
        let resize_staging_dir = resize_staging_dir(pin_dir);
        create_private_dir(&resize_staging_dir)?;
        let is_staged = |map: &MapSpec| {
            map.holds_programs || self.current_capacities.get(map) != self.new_capacities.get(map)
        };
        let find_pin = |map: &MapSpec| match is_staged(map) {
            true => resize_staging_dir.join(map.pin_name),
            false => dirs::pin_path(pin_dir, map),
        };
        let mut ebpf = load_object(
            &decompress_object(self.bpf_object_bytes)?,
            &self.options,
            &self.new_capacities,
            find_pin,
        )?;
        let maps = MapSet::open(self.options.simulated_start_time.is_some(), find_pin)?;
        let copy_flows = || FlowTableCopy::new(self.flow_tables, Arc::clone(&maps.flow_tables));
        let mut copies = MapCopiesInProgress {
            flows: is_staged(&table::FLOWS).then(copy_flows),
            maps: Vec::new(),
            clock: maps.clock.clone(),
        };
        let open_source = |map: &MapSpec| RawMap::open(map.name, &dirs::pin_path(pin_dir, map));
        let open_target = |map: &MapSpec| RawMap::open(map.name, &find_pin(map));
        for map in table::ALL.iter().filter(|map| {
            map.growth_group_and_max_capacity.is_some() && !map.is_cache && is_staged(map)
        }) {
            copies
                .maps
                .push(MapCopy::new(open_source(map)?, open_target(map)?));
        }
        // The first pass comes before the verification, during which a full LRU map loses entries.
        copies.copy_all_changes(false)?;
        let names = Vec::from_iter(self.program_names.iter().map(String::as_str));
        let names = list_unloaded_programs(&ebpf, &names);
        load_programs(&mut ebpf, pin_dir, &names, self.options.max_loader_threads)?;
        copies.copy_all_changes(false)?;
        // A flood makes the table grow, and a client whose dropped SYN is forgotten needs a third one.
        let dropped_syns = &table::DROPPED_SYNS;
        if is_staged(dropped_syns) {
            open_target(dropped_syns)?.stretch_array_from(&open_source(dropped_syns)?)?;
        }
        Ok(StagedDatapath {
            capacities: self.new_capacities,
            ebpf,
            maps,
            copies,
        })
    }
}

impl MapCopiesInProgress {
    /// Copies what has changed since the last pass to each resized map. A flow that cannot be copied
    /// now is left to a later pass.
    pub(crate) fn copy_all_changes(&mut self, is_target_in_use: bool) -> Result<()> {
        if let Some(flows) = &mut self.flows {
            flows.copy_all_changes(self.clock.read_tick()?);
        }
        let mut maps = self.maps.iter_mut();
        maps.try_for_each(|map| map.copy_changes(is_target_in_use))
    }

    /// Copies the changed flows to the resized flow tables, except those whose timeout has only been
    /// restarted. Returns the indices of the flows that could not be copied.
    pub(super) fn copy_flow_changes_except_timeout_refreshes(&mut self) -> Result<BTreeSet<u32>> {
        let now = self.clock.read_tick()?;
        let flows = self.flows.as_mut();
        let failures = flows.map(|flows| flows.copy_changes_except_timeout_refreshes(now));
        Ok(failures.unwrap_or_default())
    }

    /// Copies the remaining flows to the resized flow tables. Call it while new connections are
    /// paused. Fails if any flow cannot be copied.
    pub(super) fn complete_flow_copy(&mut self) -> Result<()> {
        let failures = self.copy_flow_changes_except_timeout_refreshes()?;
        if failures.is_empty() {
            return Ok(());
        }
        // A flow that begins during a pass can fail once, if it takes the tuple of one that has just ended.
        let later_failures = self.copy_flow_changes_except_timeout_refreshes()?;
        match failures.intersection(&later_failures).count() {
            0 => Ok(()),
            missing => Err(DatapathError::Map {
                map: table::FLOWS.name,
                reason: format!("{missing} flows do not fit into a table of the new size"),
            }),
        }
    }
}
