//! Small JSON files in the state directory. They hold only hints, so the agent also works without
//! them.

use std::{fs, io, path::Path};

use lb_linux::atomic_file::{Durability, replace_file};
use serde::{Serialize, de::DeserializeOwned};

/// Reads and parses a JSON file. Returns `None` if the file is missing or unreadable, and logs a
/// warning in the second case.
pub fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    match parsed {
        Ok(value) => Some(value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!("{}: {error}; ignoring the file", path.display());
            None
        }
    }
}

/// Writes `value` as JSON, atomically and durably. Does nothing if the file already has these
/// contents.
pub fn save(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let mut bytes = serde_json::to_vec_pretty(value)?;
    bytes.push(b'\n');
    if fs::read(path).is_ok_and(|present| present == bytes) {
        return Ok(());
    }
    replace_file(path, &bytes, 0o666, Durability::Synced)
}
