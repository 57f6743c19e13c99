//! The directories below the pin directory that hold maps.
//!
//! Each is named `v<number>`, because `naru detach` of every release removes such directories, and
//! so does a released agent once it has attached its own programs. No ABI has the numbers 0 to 3.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use lb_common::{ABI_VERSION, FULL_CAPACITY_ABI_VERSION};

use super::{DatapathError, Result, create_private_dir, remove_tree};

/// A function that returns the path below a pin directory at which a map is pinned while in use.
type FinalPinPath = fn(&Path, &str) -> PathBuf;

/// Returns the directory of the maps that the next agent takes over.
pub fn maps_dir(pin_dir: &Path) -> PathBuf {
    abi_dir(pin_dir, pinned_abi_version(pin_dir))
}

/// Returns the ABI version of the maps in use. If both versions are pinned, a release has started
/// after this version.
pub(super) fn pinned_abi_version(pin_dir: &Path) -> u32 {
    match abi_dir(pin_dir, FULL_CAPACITY_ABI_VERSION).exists() {
        true => FULL_CAPACITY_ABI_VERSION,
        false => ABI_VERSION,
    }
}

/// Returns the directory of the maps that each agent creates anew. They are pinned only so that the
/// programs that it loads for a resize get the same ones.
pub(super) fn agent_maps_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join("v1")
}

/// Returns the directory of the maps that a resize is filling.
pub(super) fn staging_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join("v2")
}

/// Returns the name that the staging directory gets once its maps are complete.
fn committed_dir(pin_dir: &Path) -> PathBuf {
    pin_dir.join("v3")
}

fn abi_dir(pin_dir: &Path, version: u32) -> PathBuf {
    pin_dir.join(format!("v{version}"))
}

/// Makes the staged maps the valid ones, in one step. If the agent dies afterwards, the next one
/// calls [`move_committed_maps`].
pub(super) fn commit_staged_maps(pin_dir: &Path) -> Result<()> {
    rename(&staging_dir(pin_dir), &committed_dir(pin_dir))
}

/// Pins the committed maps in place of those that they replace.
pub(super) fn move_committed_maps(pin_dir: &Path, final_pin_path: FinalPinPath) -> Result<()> {
    let dir = committed_dir(pin_dir);
    for name in list_pins(&dir)? {
        rename(&dir.join(&name), &final_pin_path(pin_dir, &name))?;
    }
    remove_tree(&dir, &mut Vec::new())
}

/// Unpins the maps of a resize that was not committed.
pub(super) fn discard_staged_maps(pin_dir: &Path) -> Result<()> {
    remove_tree(&staging_dir(pin_dir), &mut Vec::new())
}

/// Completes or discards a resize that the previous agent left, and unpins that agent's own maps.
pub(super) fn clean_up_after_previous_agent(
    pin_dir: &Path,
    final_pin_path: FinalPinPath,
) -> Result<()> {
    let own_dir = agent_maps_dir(pin_dir);
    create_private_dir(&own_dir)?;
    move_committed_maps(pin_dir, final_pin_path)?;
    discard_staged_maps(pin_dir)?;
    remove_tree(&own_dir, &mut Vec::new())?;
    create_private_dir(&own_dir)
}

/// Pins the maps under [`FULL_CAPACITY_ABI_VERSION`], unless they are there already.
pub(super) fn move_to_full_capacity_abi(pin_dir: &Path) -> Result<()> {
    let target = abi_dir(pin_dir, FULL_CAPACITY_ABI_VERSION);
    match target.exists() {
        true => Ok(()),
        false => rename(&abi_dir(pin_dir, ABI_VERSION), &target),
    }
}

/// Returns the names of the pins in `dir`. A missing directory has none.
pub(super) fn list_pins(dir: &Path) -> Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(DatapathError::from_io_error(dir))?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let names: io::Result<_> = names.collect();
    names.map_err(DatapathError::from_io_error(dir))
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(DatapathError::from_io_error(from))
}
