//! File system helpers whose errors include the path.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use lb_common::hash::bytes_hash;

pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Writes a file, and creates its parent directories if necessary.
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    path.parent().map_or(Ok(()), create_dir_all)?;
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

/// Writes a file as [`write()`] does, and lets everyone execute it.
pub(crate) fn write_executable(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    write(path, content)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o755))
        .with_context(|| format!("cannot make {} executable", path.display()))
}

/// Creates a directory and its missing parents.
pub(crate) fn create_dir_all(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// Removes a directory and its contents. Succeeds if the directory does not exist.
pub(crate) fn remove_dir_all(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", dir.display()))
        }
        _ => Ok(()),
    }
}

/// Returns the sorted paths of a directory's entries.
pub(crate) fn list_dir(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).and_then(|entries| {
        let paths = entries.map(|entry| entry.map(|entry| entry.path()));
        paths.collect::<Result<Vec<_>, _>>()
    });
    let mut paths = entries.with_context(|| format!("cannot read {}", dir.display()))?;
    paths.sort();
    Ok(paths)
}

/// Returns a hash of the names and contents of the files directly in `dir`, for use as a cache
/// key.
pub(crate) fn hash_dir(dir: &Path) -> Result<String> {
    let mut hash = 0;
    for file in list_dir(dir)?.iter().filter(|path| path.is_file()) {
        hash = bytes_hash(file_name(file).as_bytes(), hash);
        hash = bytes_hash(read(file)?.as_bytes(), hash);
    }
    Ok(format!("{hash:016x}"))
}

/// Copies a file, and creates the destination's parent directories if necessary.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    to.parent().map_or(Ok(()), create_dir_all)?;
    let copied = fs::copy(from, to).map(drop);
    copied.with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to)
        .with_context(|| format!("cannot move {} to {}", from.display(), to.display()))
}

/// Returns the last component of a path, or an empty string if there is none.
pub(crate) fn file_name(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// Returns the last `count` non-empty lines of a log file. An unreadable file yields no lines
/// instead of an error, because the lines are only for display.
pub(crate) fn last_lines(path: &Path, count: usize) -> Vec<String> {
    let log = fs::read(path).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let lines = log
        .lines()
        .map(str::trim_end)
        .filter(|line| !line.is_empty());
    let mut last: Vec<_> = lines.rev().take(count).map(str::to_owned).collect();
    last.reverse();
    last
}
