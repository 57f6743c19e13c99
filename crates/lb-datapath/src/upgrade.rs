//! Refuses the pinned maps of a version that is too old, and removes those that no program uses.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::{
    Datapath,
    error::{DatapathError, Result},
    maps::dirs::{self, maps_dir},
    pin_dir::{DISPATCHERS_DIR, is_maps_dir, remove_tree},
};

/// The pin by which the maps of older versions are recognized. [`lb_model::OLDEST_SUPPORTED_VERSION`] removes it.
const TOO_OLD_PIN: &str = "SOCKETS";

/// Fails if `pin_dir` has maps that are too old to be taken over.
pub(crate) fn refuse_too_old_maps(pin_dir: &Path) -> Result<()> {
    let mut dirs = list_maps_dirs(pin_dir)?.into_iter();
    match dirs.find(|dir| dir.join(TOO_OLD_PIN).exists()) {
        Some(path) => Err(DatapathError::PinsTooOld { path }),
        None => Ok(()),
    }
}

fn list_maps_dirs(pin_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for entry in fs::read_dir(pin_dir).map_err(DatapathError::from_io_error(pin_dir))? {
        dirs.push(entry.map_err(DatapathError::from_io_error(pin_dir))?.path());
    }
    dirs.retain(|dir| is_maps_dir(dir));
    Ok(dirs)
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
        for path in list_maps_dirs(dir)? {
            if !own.contains(&path) {
                remove_tree(&path, &mut Vec::new())?;
                tracing::info!("removed {}, maps of another version", path.display());
            }
        }
        Ok(())
    }
}
