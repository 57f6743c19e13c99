//! Creates maps of other sizes, fills them, and loads programs for them. The attached programs are
//! not affected, so this can run on another thread.

use std::sync::Arc;

use aya::Ebpf;

use super::{map_copy::MapCopy, raw_map::RawMap};
use crate::datapath::{
    DatapathError, FlowTables, Options, Result,
    capacity::Capacities,
    create_private_dir,
    flow_maps::FlowTableCopy,
    host_flows::HostConnectionMaps,
    load::{BpfMaps, final_pin_path, load_objects, load_programs},
    map_dirs::{maps_dir, staging_dir},
    read::current_tick,
};

/// The inputs of [`Self::stage_maps`].
pub(super) struct ResizePlan {
    pub(super) object: &'static [u8],
    pub(super) options: Options,
    pub(super) current: Capacities,
    pub(super) resized: Capacities,
    pub(super) flow_tables: Arc<FlowTables>,
    /// The names of the programs to load.
    pub(super) programs: Vec<String>,
}

/// Loaded programs whose maps are partly in the staging directory, with the handles to those maps.
pub(super) struct StagedDatapath {
    pub(super) capacities: Capacities,
    pub(super) ebpf: Ebpf,
    pub(super) dry_run_ebpf: Ebpf,
    pub(super) maps: BpfMaps,
    pub(super) flow_tables: Arc<FlowTables>,
    pub(super) host_connection_maps: HostConnectionMaps,
    pub(super) copies: Copies,
}

/// The copies from the maps in use to the staged ones.
pub(super) struct Copies {
    pub(super) flows: Option<FlowTableCopy>,
    maps: Vec<MapCopy>,
}

impl ResizePlan {
    pub(super) fn stage_maps(self) -> Result<StagedDatapath> {
        let pin_dir = &self.options.pin_dir;
        let (dir, staging_dir) = (maps_dir(pin_dir), staging_dir(pin_dir));
        create_private_dir(&staging_dir)?;
        let changed = self.resized.iter();
        let changed = changed.filter(|(name, capacity)| self.current.get(name) != *capacity);
        let staged: Vec<&'static str> = changed.map(|(name, _)| name).collect();
        let (mut ebpf, mut dry_run_ebpf) =
            load_objects(self.object, &self.options, &self.resized, &staged)?;
        let mut copies = Copies {
            flows: None,
            maps: Vec::new(),
        };
        let mut flow_tables = self.flow_tables;
        if staged.contains(&"FLOWS") {
            let target = Arc::new(FlowTables::open_in(&staging_dir, &dir)?);
            let source = std::mem::replace(&mut flow_tables, Arc::clone(&target));
            copies.flows = Some(FlowTableCopy::new(source, target));
        }
        for &name in staged.iter().filter(|name| Capacities::can_grow(name)) {
            let source = RawMap::open(name, &final_pin_path(pin_dir, name))?;
            let target = RawMap::open(name, &staging_dir.join(name))?;
            copies.maps.push(MapCopy::new(source, target));
        }
        // The first pass comes before the verification, during which a full LRU map loses entries.
        copies.copy_all_changes(false)?;
        load_programs(&mut ebpf, &mut dry_run_ebpf, &self.programs)?;
        copies.copy_all_changes(false)?;
        let find_dir = |name| match staged.contains(&name) {
            true => staging_dir.as_path(),
            false => dir.as_path(),
        };
        Ok(StagedDatapath {
            capacities: self.resized,
            maps: BpfMaps::take_from_objects(&mut ebpf, &mut dry_run_ebpf)?,
            ebpf,
            dry_run_ebpf,
            flow_tables,
            host_connection_maps: HostConnectionMaps::open_in(find_dir)?,
            copies,
        })
    }
}

impl Copies {
    /// Runs a pass over all maps. A flow that cannot be copied now is left to a later pass.
    pub(super) fn copy_all_changes(&mut self, is_target_in_use: bool) -> Result<()> {
        if let Some(flows) = &mut self.flows {
            flows.copy_all_changes(current_tick()?);
        }
        let mut maps = self.maps.iter_mut();
        maps.try_for_each(|map| map.copy_changes(is_target_in_use))
    }

    /// Runs a quick pass over the flow tables. Returns the number of flows that are missing in the
    /// staged ones.
    pub(super) fn copy_urgent_flow_changes(&mut self) -> Result<usize> {
        let now = current_tick()?;
        let flows = self.flows.as_mut();
        Ok(flows.map_or(0, |flows| flows.copy_urgent_changes(now)))
    }

    /// Copies the last flows, while the programs create none. Fails unless all have a copy.
    pub(super) fn complete_flow_copy(&mut self) -> Result<()> {
        // A program that was about to insert a flow when the pause began can disturb one pass.
        if self.copy_urgent_flow_changes()? == 0 {
            return Ok(());
        }
        match self.copy_urgent_flow_changes()? {
            0 => Ok(()),
            missing => Err(DatapathError::Map {
                map: "FLOWS",
                reason: format!("{missing} flows do not fit into a table of the new size"),
            }),
        }
    }
}
