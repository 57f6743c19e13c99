//! The pin directory, in which the programs and maps outlive the agent.
//!
//! Links are pinned in `links/`, XDP dispatchers, relays and the tables of stages in `v0/`, and maps in the other
//! directories that are named `v<number>`.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use nix::fcntl::{Flock, FlockArg};

use super::error::{DatapathError, Result};

/// Name of the subdirectory of the pin directory that holds the pinned links. It has no ABI
/// version, because an upgrade reuses the links for the new programs.
pub(super) const LINKS_DIR: &str = "links";
/// Name of the subdirectory of the pin directory that holds the XDP dispatchers, and the other tables of programs that a
/// hook may need. No maps have ABI version 0.
pub(super) const DISPATCHERS_DIR: &str = "v0";

/// Exclusive lock on a pin directory. It is held for as long as the maps are written, because two
/// agents would overwrite each other's changes.
pub(super) type PinDirLock = Flock<fs::File>;

/// Creates a directory that only its owner can access, unless it already exists.
pub(super) fn create_private_dir(dir: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(DatapathError::from_io_error(dir))
}

pub(super) fn lock_pin_dir(pin_dir: &Path) -> Result<PinDirLock> {
    create_private_dir(pin_dir)?;
    let dir = fs::File::open(pin_dir).map_err(DatapathError::from_io_error(pin_dir))?;
    Flock::lock(dir, FlockArg::LockExclusiveNonblock).map_err(|_| DatapathError::InUse {
        path: pin_dir.to_path_buf(),
    })
}

/// Returns whether `path` is a directory named `v<number>`, which holds the pinned maps of one ABI
/// version, the XDP dispatchers, or the other maps that `maps/dirs.rs` lists.
pub(super) fn is_maps_dir(path: &Path) -> bool {
    path.is_dir()
        && path
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(|name| name.strip_prefix('v'))
            .is_some_and(|version| version.parse::<u32>().is_ok())
}

/// Removes a directory of pins, and adds their names to `removed`.
pub(super) fn remove_tree(dir: &Path, removed: &mut Vec<String>) -> Result<()> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(DatapathError::from_io_error(dir)(error)),
    };
    for entry in entries {
        let path = entry.map_err(DatapathError::from_io_error(dir))?.path();
        if path.is_dir() {
            remove_tree(&path, removed)?;
        } else {
            fs::remove_file(&path).map_err(DatapathError::from_io_error(&path))?;
            if let Some(name) = path.file_name() {
                removed.push(name.to_string_lossy().into_owned());
            }
        }
    }
    fs::remove_dir(dir).map_err(DatapathError::from_io_error(dir))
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

/// Removes a pin, unless it is missing.
pub(super) fn remove_pin_if_present(pin: &Path) -> Result<()> {
    match fs::remove_file(pin) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(DatapathError::from_io_error(pin)),
    }
}
