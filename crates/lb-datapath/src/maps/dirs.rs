//! The directories below the pin directory that hold maps.
//!
//! Each is named `v<number>`, so that every release cleans it up: such directories are removed by
//! `naru detach`, and once an agent has attached its own programs. The number is normally the ABI
//! version of the maps. No ABI has the numbers 0 to 3, so these name other directories.

use std::{
    fs,
    path::{Path, PathBuf},
};

use lb_common::ABI_VERSION;

use super::{
    spec::{MapLifetime, MapSpec},
    table,
};
use crate::{
    error::{DatapathError, Result},
    pin_dir::{create_private_dir, list_pins, remove_tree},
};

/// Returns the directory of the pinned maps that outlive the agent, and that the next agent reuses.
pub fn maps_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join(format!("v{ABI_VERSION}"))
}

/// Returns the directory of the maps that each agent process creates anew. They are pinned only so that
/// the programs keep using these maps when the agent reloads the programs to resize other maps.
pub(crate) fn per_agent_run_maps_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join("v1")
}

/// Returns the path at which `map` is pinned while it is in use.
pub(crate) fn pin_path(pin_dir: &Path, map: &MapSpec) -> PathBuf {
    match map.lifetime {
        MapLifetime::Host => maps_dir(pin_dir).join(map.pin_name),
        MapLifetime::Agent => per_agent_run_maps_dir(pin_dir).join(map.pin_name),
    }
}

/// Returns the directory in which a resize pins its new maps while it copies the entries into them.
pub(crate) fn resize_staging_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join("v2")
}

/// Returns the path to which a resize renames its staging directory once the new maps are complete.
pub(crate) fn committed_resize_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join("v3")
}

/// Commits a resize atomically, by renaming the directory of its new maps. If the agent dies
/// afterwards, the next one calls [`move_committed_maps`].
pub(crate) fn commit_staged_maps(pin_dir: &Path) -> Result<()> {
    rename(&resize_staging_dir(pin_dir), &committed_resize_dir(pin_dir))
}

/// Moves the pins of a committed resize's new maps over those of the maps that they replace.
pub(crate) fn move_committed_maps(pin_dir: &Path) -> Result<()> {
    let dir = committed_resize_dir(pin_dir);
    for name in list_pins(&dir)? {
        let map = table::ALL.iter().find(|map| map.pin_name == name);
        let target = map.map_or_else(
            || maps_dir(pin_dir).join(&name),
            |map| pin_path(pin_dir, map),
        );
        rename(&dir.join(&name), &target)?;
    }
    remove_tree(&dir, &mut Vec::new())
}

/// Unpins the maps of a resize that was not committed.
pub(crate) fn discard_staged_maps(pin_dir: &Path) -> Result<()> {
    remove_tree(&resize_staging_dir(pin_dir), &mut Vec::new())
}

/// Completes or discards a resize of the maps that the previous agent left unfinished, and unpins the
/// maps that each agent creates anew.
pub(crate) fn clean_up_after_previous_agent(pin_dir: &Path) -> Result<()> {
    let own_dir = per_agent_run_maps_dir(pin_dir);
    create_private_dir(&own_dir)?;
    move_committed_maps(pin_dir)?;
    discard_staged_maps(pin_dir)?;
    remove_tree(&own_dir, &mut Vec::new())?;
    create_private_dir(&own_dir)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(DatapathError::from_io_error(from))
}
