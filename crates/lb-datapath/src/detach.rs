//! Finds and removes the datapaths that agents have left in the kernel.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    attach::unpin,
    error::{DatapathError, Result},
    host::{plan::HostPlan, removal::remove_unplanned, settings::restore_settings},
    maps::{dirs, table},
    pin_dir::{LINKS_DIR, is_maps_dir, list_pins, lock_pin_dir, remove_tree},
    services::multicast_filters::remove_multicast_filter_entries,
};

/// Returns whether any link is pinned below `pin_dir`. If so, Naru's programs are attached, whether
/// or not an agent is running.
pub fn has_pinned_links(pin_dir: &Path) -> bool {
    let links = fs::read_dir(pin_dir.join(LINKS_DIR));
    links.is_ok_and(|mut links| links.next().is_some())
}

/// Returns whether the programs of the last agent with `pin_dir` let the firewall judge containers. Those of 0.6.0 do not.
pub fn do_programs_ask_about_containers(pin_dir: &Path) -> bool {
    dirs::pin_path(pin_dir, &table::QUESTION_PLANS).exists()
}

/// Returns the pin directories of all agents at or below `root`, whether or not they are running.
pub fn find_pin_dirs(root: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(DatapathError::from_io_error(root))?,
    };
    let mut children = Vec::new();
    for entry in entries {
        let entry = entry.map_err(DatapathError::from_io_error(root))?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            children.push(entry.path());
        }
    }
    children.sort();
    // Every version of the maps has these two pins.
    let has_our_maps = |dir: &PathBuf| {
        is_maps_dir(dir)
            && [table::FRONTENDS, table::BACKENDS]
                .iter()
                .all(|map| dir.join(map.name).exists())
    };
    let mut found = Vec::new();
    if children.iter().any(has_our_maps) {
        found.push(root.to_owned());
    }
    for child in &children {
        found.extend(find_pin_dirs(child)?);
    }
    Ok(found)
}

/// Removes the whole datapath: applies the empty plan, and deletes all maps and pins below `pin_dir`.
///
/// Returns the names of the removed pins. A missing directory is not an error, and other programs'
/// pins are left alone.
pub fn detach_and_unpin_all(pin_dir: &Path) -> Result<Vec<String>> {
    if !pin_dir.exists() {
        return Ok(Vec::new());
    }
    let _lock = lock_pin_dir(pin_dir)?;
    let links = pin_dir.join(LINKS_DIR);
    let mut removed = list_pins(&links)?;
    // The links go before the maps, because an attached program keeps using the maps.
    remove_unplanned(pin_dir, &HostPlan::empty())?;
    // An agent that was killed while it replaced a link leaves a pin with a temporary name.
    for name in list_pins(&links)? {
        unpin::detach_pinned(&links.join(name))?;
    }
    remove_tree(&links, &mut Vec::new())?;
    remove_multicast_filter_entries(pin_dir)?;
    restore_settings(pin_dir)?;
    for entry in fs::read_dir(pin_dir).map_err(DatapathError::from_io_error(pin_dir))? {
        let path = entry.map_err(DatapathError::from_io_error(pin_dir))?.path();
        if is_maps_dir(&path) {
            remove_tree(&path, &mut removed)?;
        }
    }
    match fs::remove_dir(pin_dir) {
        // The directory also holds another program's pins.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
        result => result.map_err(DatapathError::from_io_error(pin_dir))?,
    }
    Ok(removed)
}
