//! Observes which XDP program an agent has given to a driver.

use std::{
    fs,
    path::{Path, PathBuf},
};

use aya::{
    maps::{Array, Map, MapData},
    programs::links::{FdLink, PinnedLink},
};

/// The kernel's IDs of a native XDP link and of its program. The kernel calls the driver only when
/// one of them changes, and does not reuse an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DriverAttachment {
    link_id: u32,
    program_id: u32,
}

impl DriverAttachment {
    /// Reads the only native XDP link that is pinned below `pin_dir`.
    pub fn read_from_pins(pin_dir: &Path) -> Self {
        let pin = find_only_pin(&pin_dir.join("links"), "xdp-native");
        let link = FdLink::from(PinnedLink::from_pin(pin).unwrap());
        let info = link.info().unwrap();
        Self {
            link_id: info.id(),
            program_id: info.program_id(),
        }
    }
}

/// Returns the ID of the program that the only dispatcher below `pin_dir` calls.
pub fn read_dispatched_program_id(pin_dir: &Path) -> u32 {
    let map = MapData::from_pin(find_only_pin(&pin_dir.join("v0"), "xdp-program")).unwrap();
    // aya's `ProgramArray` has no lookup. The kernel answers one with the program's ID.
    let array = Array::<_, u32>::try_from(Map::Array(map)).unwrap();
    array.get(&0, 0).unwrap()
}

fn find_only_pin(dir: &Path, kind: &str) -> PathBuf {
    let pins = fs::read_dir(dir).unwrap();
    let mut pins: Vec<_> = pins.map(|entry| entry.unwrap().path()).collect();
    pins.retain(|pin| pin.to_string_lossy().contains(&format!("/{kind}@")));
    assert_eq!(pins.len(), 1, "{pins:?}");
    pins.remove(0)
}
