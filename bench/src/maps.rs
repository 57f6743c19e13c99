//! Measures the memory use of an agent's pinned BPF maps.

use std::{
    fs,
    os::fd::{AsFd, AsRawFd},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use aya::maps::MapData;

/// Returns the memory, in bytes, that the kernel accounts to all maps pinned under `pin_dir`.
pub(crate) fn pinned_maps_memory_bytes(pin_dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for dir in list_directory(pin_dir)? {
        // Maps are pinned in subdirectories named `v<ABI version>`.
        if !dir
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .starts_with('v')
        {
            continue;
        }
        for pin in list_directory(&dir)?.iter().filter(|pin| pin.is_file()) {
            bytes += map_memory_bytes(pin).with_context(|| pin.display().to_string())?;
        }
    }
    Ok(bytes)
}

fn list_directory(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

fn map_memory_bytes(pin: &Path) -> Result<u64> {
    let map = MapData::from_pin(pin)?;
    let path = format!("/proc/self/fdinfo/{}", map.fd().as_fd().as_raw_fd());
    let text = fs::read_to_string(&path).context(path)?;
    let bytes = text.lines().find_map(|line| line.strip_prefix("memlock:"));
    let bytes = bytes.context("the map's fdinfo has no memlock field")?;
    Ok(bytes.trim().parse()?)
}
