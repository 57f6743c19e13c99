//! Takes over the pinned maps of the previous release, and refuses those of older ones.

use std::{fs, path::Path};

use lb_common::ABI_VERSION;

use crate::{
    Datapath,
    attach::dispatcher::DISPATCHERS_DIR,
    error::{DatapathError, Result},
    maps::dirs::{self, maps_dir},
    pin_dir::{is_maps_dir, remove_pin_if_present, remove_tree},
};

/// The pins of counters that 0.5.0 converts. They show that the maps are those of an older version.
const TOO_OLD_PINS: [&str; 3] = ["SERVICE_STATS", "VERDICTS", "LATER_VERDICTS"];
/// The pin of a map that 0.5.0 creates, and that no program of this version uses.
const UNUSED_PIN: &str = "SOCKETS";

/// Moves the pinned maps to the directory of [`ABI_VERSION`]. Fails, and changes nothing, if they are too
/// old. The caller must hold the lock of `pin_dir`.
pub(crate) fn adopt_pinned_maps(pin_dir: &Path) -> Result<()> {
    let (found, own) = (maps_dir(pin_dir), dirs::abi_dir(pin_dir, ABI_VERSION));
    if TOO_OLD_PINS.iter().any(|pin| found.join(pin).exists()) {
        return Err(DatapathError::PinsTooOld { path: found });
    }
    if found != own {
        dirs::rename(&found, &own)?;
    }
    remove_pin_if_present(&own.join(UNUSED_PIN))
}

impl Datapath {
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
