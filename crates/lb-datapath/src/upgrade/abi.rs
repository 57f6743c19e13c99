//! Moves and removes the directories of pinned maps in upgrades and downgrades. Each directory is named
//! after the ABI version of its maps.

use std::{fs, path::Path};

use lb_common::{ABI_VERSION, FULL_CAPACITY_ABI_VERSION};

use crate::{
    Datapath,
    attach::dispatcher::DISPATCHERS_DIR,
    error::{DatapathError, Result},
    maps::{
        capacity::MapCapacities,
        dirs::{self, maps_dir},
        spec::MapGroup,
    },
    pin_dir::{is_maps_dir, remove_tree},
};

/// Moves the maps to the directory of [`FULL_CAPACITY_ABI_VERSION`] once all growing maps have their
/// largest capacity. Earlier releases know only that version, and can then take the maps over after a
/// downgrade.
pub(crate) fn move_max_capacity_maps_to_older_abi_dir(
    pin_dir: &Path,
    capacities: &MapCapacities,
) -> Result<()> {
    let target = dirs::abi_dir(pin_dir, FULL_CAPACITY_ABI_VERSION);
    let are_full = MapGroup::ALL
        .iter()
        .all(|group| capacities.is_full_size(*group));
    match are_full && !target.exists() {
        true => dirs::rename(&dirs::abi_dir(pin_dir, ABI_VERSION), &target),
        false => Ok(()),
    }
}

impl Datapath {
    /// Returns the ABI version under which the maps are pinned.
    pub fn map_abi_version(&self) -> u32 {
        dirs::pinned_abi_version(&self.options.pin_dir)
    }

    /// Removes the pinned maps of other ABI versions. Call it once all links run this version's
    /// programs, so that nothing reads the old maps.
    pub fn remove_maps_of_other_abi_versions(&self) -> Result<()> {
        let dir = &self.options.pin_dir;
        let own = [
            maps_dir(dir),
            dirs::per_agent_run_maps_dir(dir),
            dirs::resize_staging_dir(dir),
            dir.join(DISPATCHERS_DIR),
        ];
        for entry in fs::read_dir(dir).map_err(DatapathError::from_io_error(dir))? {
            let path = entry.map_err(DatapathError::from_io_error(dir))?.path();
            if !own.contains(&path) && is_maps_dir(&path) {
                remove_tree(&path, &mut Vec::new())?;
                tracing::info!("removed {}, maps of another version", path.display());
            }
        }
        Ok(())
    }
}
