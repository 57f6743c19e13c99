//! Reloads file sources, and keeps the previous state while a file is still being written.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use lb_model::ServiceName;

use super::{
    LoadResult, LoadedSource, config,
    lease::is_open_for_writing,
    manifest::{
        ChangedFiles, DirectoryListing, ManifestDirectory, WRITE_GRACE_PERIOD, WRITER_IDLE_TIMEOUT,
    },
    stamp::FileStat,
};

/// Reloads a manifest directory or a configuration file, and caches state between loads.
#[derive(Debug)]
pub(super) enum FileSourceReloader {
    Manifests(Box<ManifestDirectory>),
    Config(Box<ConfigFile>),
}

impl FileSourceReloader {
    /// Creates a reader for `path` without reading anything yet.
    pub(super) fn new(path: PathBuf, is_manifest_source: bool, state_dir: Option<&Path>) -> Self {
        match is_manifest_source {
            true => Self::Manifests(Box::new(ManifestDirectory::with_state_dir(path, state_dir))),
            false => Self::Config(Box::new(ConfigFile {
                path,
                ..ConfigFile::default()
            })),
        }
    }

    /// Reloads the source and returns the state to apply, assuming that only `changed` differs from
    /// the last load. Uses the previous state of files that are still being written and of invalid
    /// manifest objects. Blocks on file I/O.
    pub(super) fn reload(&mut self, changed: &ChangedFiles) -> LoadResult {
        match self {
            Self::Manifests(directory) => directory.reload(changed),
            Self::Config(file) => file.reload(),
        }
    }

    /// Returns a closure that saves the last valid versions of manifest objects for use after a restart, or
    /// `None` if there is nothing to save. The closure blocks on file I/O.
    pub(super) fn build_save_objects_task(&mut self) -> Option<impl FnOnce() + use<>> {
        match self {
            Self::Manifests(directory) => directory.build_save_objects_task(),
            Self::Config(_) => None,
        }
    }

    /// Returns the time at which the source must be reloaded even without a file system event.
    pub(super) fn next_reload_at(&self) -> Option<Instant> {
        match self {
            Self::Manifests(directory) => directory.next_reload_at(),
            Self::Config(file) => file.next_reload_at,
        }
    }

    /// Returns a closure that lists the manifest files with their `stat` data, as input for
    /// [`Self::find_changes`]. For a configuration file, the listing is empty. The closure blocks on file
    /// I/O.
    pub(super) fn build_directory_listing_task(&self) -> impl FnOnce() -> DirectoryListing + use<> {
        let list_files = match self {
            Self::Manifests(directory) => Some(directory.build_directory_listing_task()),
            Self::Config(_) => None,
        };
        move || list_files.map(|list| list()).unwrap_or_default()
    }

    /// Returns the files that may have changed since the last load, if any. Blocks on file I/O.
    pub(super) fn find_changes(&self, polled: &DirectoryListing) -> Option<ChangedFiles> {
        match self {
            Self::Manifests(directory) => directory.find_changes(polled),
            Self::Config(file) => {
                (stat_file(&file.path) != file.stat_at_last_read).then_some(ChangedFiles::All)
            }
        }
    }
}

/// A configuration file and its last valid contents.
#[derive(Debug, Default)]
pub(super) struct ConfigFile {
    path: PathBuf,
    /// The file's `stat` data, taken just before the last read.
    stat_at_last_read: Option<FileStat>,
    last_valid_contents: Option<LoadedSource>,
    /// The file's `stat` data when a reload was last postponed because the file looked
    /// half-written: services were missing from it, or a writer had it open.
    stat_at_deferred_reload: Option<FileStat>,
    next_reload_at: Option<Instant>,
}

impl ConfigFile {
    /// Reloads the configuration file. Returns the previous contents while the file may be
    /// half-written: while it is open for writing, and for 500 ms after services have disappeared
    /// from it.
    fn reload(&mut self) -> LoadResult {
        // Call `stat` before reading, so that a concurrent change is detected by the next poll.
        self.stat_at_last_read = stat_file(&self.path);
        let now = Instant::now();
        let is_due = self
            .next_reload_at
            .take()
            .is_some_and(|deadline| deadline <= now);
        let is_idle = self
            .stat_at_last_read
            .is_some_and(|stamp| stamp.is_unchanged_for(WRITER_IDLE_TIMEOUT));
        let is_open = !is_idle && is_open_for_writing(&self.path) == Some(true);
        let result = match &self.last_valid_contents {
            Some(last) if is_open => Ok(last.clone()),
            _ => config::load(&self.path),
        };
        let (Some(last), Ok(loaded)) = (&self.last_valid_contents, &result) else {
            self.last_valid_contents = result
                .as_ref()
                .ok()
                .cloned()
                .or(self.last_valid_contents.take());
            return result;
        };
        let services = &loaded.desired.services;
        let still_exists = |name: &ServiceName| services.contains_key(name);
        let lost_services = !last.desired.services.keys().all(still_exists);
        let is_stable = is_due && self.stat_at_deferred_reload == self.stat_at_last_read;
        if is_open || lost_services && !is_stable {
            self.stat_at_deferred_reload = self.stat_at_last_read;
            self.next_reload_at = Some(now + WRITE_GRACE_PERIOD);
            return Ok(last.clone());
        }
        self.last_valid_contents = Some(loaded.clone());
        result
    }
}

fn stat_file(file: &Path) -> Option<FileStat> {
    fs::metadata(file)
        .ok()
        .as_ref()
        .map(FileStat::from_metadata)
}
