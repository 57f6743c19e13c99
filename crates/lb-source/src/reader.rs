//! Reloads file sources, and keeps the previous state while a file is still being written.

use std::{fs, path::PathBuf, time::Instant};

use lb_model::ServiceName;

use super::{
    LoadResult, LoadedSource, config,
    lease::is_open_for_writing,
    manifest::{ChangedFiles, ManifestDirectory, WRITE_GRACE_PERIOD, WRITER_IDLE_TIMEOUT},
    stamp::FileStamp,
};

/// Reloads a manifest directory or a configuration file, and caches state between loads.
#[derive(Debug)]
pub(super) enum FileReader {
    Manifests(Box<ManifestDirectory>),
    Config(Box<ConfigFile>),
}

impl FileReader {
    /// Creates a reader for `path` without reading anything yet.
    pub(super) fn new(path: PathBuf, is_manifest_source: bool) -> Self {
        match is_manifest_source {
            true => Self::Manifests(Box::new(ManifestDirectory::new(path))),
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

    /// Returns the time at which the source must be reloaded even without a file system event.
    pub(super) fn next_reload(&self) -> Option<Instant> {
        match self {
            Self::Manifests(directory) => directory.next_reload(),
            Self::Config(file) => file.next_reload,
        }
    }

    /// Returns whether the files may have changed since the last load. Blocks on file I/O.
    pub(super) fn may_have_changed(&self) -> bool {
        match self {
            Self::Manifests(directory) => directory.may_have_changed(),
            Self::Config(file) => read_stamp(&file.path) != file.last_stamp,
        }
    }
}

/// A configuration file and its last valid contents.
#[derive(Debug, Default)]
pub(super) struct ConfigFile {
    path: PathBuf,
    /// The file's `stat` data, taken just before the last read.
    last_stamp: Option<FileStamp>,
    last_valid: Option<LoadedSource>,
    /// The file's `stat` data when a load was last deferred, because services were missing or a
    /// writer had the file open.
    deferred_stamp: Option<FileStamp>,
    next_reload: Option<Instant>,
}

impl ConfigFile {
    /// Reloads the file. Returns the previous contents while it is open for writing, and during a
    /// grace period after services have disappeared from it.
    fn reload(&mut self) -> LoadResult {
        // Call `stat` before reading, so that a concurrent change is detected by the next poll.
        self.last_stamp = read_stamp(&self.path);
        let now = Instant::now();
        let is_due = self
            .next_reload
            .take()
            .is_some_and(|deadline| deadline <= now);
        let is_idle = self
            .last_stamp
            .is_some_and(|stamp| stamp.is_idle_for(WRITER_IDLE_TIMEOUT));
        let is_open = !is_idle && is_open_for_writing(&self.path) == Some(true);
        let result = match &self.last_valid {
            Some(last) if is_open => Ok(last.clone()),
            _ => config::load(&self.path),
        };
        let (Some(last), Ok(loaded)) = (&self.last_valid, &result) else {
            self.last_valid = result.as_ref().ok().cloned().or(self.last_valid.take());
            return result;
        };
        let services = &loaded.desired.services;
        let still_exists = |name: &ServiceName| services.contains_key(name);
        let lost_services = !last.desired.services.keys().all(still_exists);
        let is_stable = is_due && self.deferred_stamp == self.last_stamp;
        if is_open || lost_services && !is_stable {
            self.deferred_stamp = self.last_stamp;
            self.next_reload = Some(now + WRITE_GRACE_PERIOD);
            return Ok(last.clone());
        }
        self.last_valid = Some(loaded.clone());
        result
    }
}

fn read_stamp(file: &PathBuf) -> Option<FileStamp> {
    fs::metadata(file)
        .ok()
        .as_ref()
        .map(FileStamp::from_metadata)
}
