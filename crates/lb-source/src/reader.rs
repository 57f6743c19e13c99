//! Reloads file sources, and keeps the previous state while a file is still being written.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use lb_model::ServiceName;

use super::{
    LoadResult, LoadedSource, config,
    lease::is_open_for_writing,
    manifest::{
        ChangedFiles, DirectoryListing, ManifestDirectory, WRITE_GRACE_PERIOD, WRITER_IDLE_TIMEOUT,
    },
    saved::SavedCopies,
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
                saved_copies: state_dir
                    .map(|dir| Arc::new(SavedCopies::for_path(&path, dir).into())),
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

    /// Returns a closure that saves the last valid version of the source for use after a restart, or
    /// `None` if there is nothing to save. The closure blocks on file I/O, and returns whether it has succeeded.
    pub(super) fn build_save_task(&mut self) -> Option<Box<dyn FnOnce() -> bool + Send>> {
        match self {
            Self::Manifests(directory) => Some(Box::new(directory.build_save_objects_task()?)),
            Self::Config(file) => {
                let (copies, text) = (file.saved_copies.clone()?, file.last_valid_text.clone()?);
                Some(Box::new(move || {
                    let mut copies = copies.lock().unwrap_or_else(PoisonError::into_inner);
                    copies.save_text(text)
                }))
            }
        }
    }

    /// Returns the configuration file as an earlier agent saved it, if no version has been valid since.
    /// Manifests need no such step, because a reload replaces each invalid object. Blocks on file I/O.
    pub(super) fn restore_saved_config(&mut self) -> Option<LoadedSource> {
        let Self::Config(file) = self else {
            return None;
        };
        let is_first_try = !std::mem::replace(&mut file.has_tried_to_restore, true);
        let copies = (file.saved_copies.as_ref())
            .filter(|_| is_first_try && file.last_valid_contents.is_none())?;
        let text = copies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .read_text()?;
        file.last_valid_contents =
            config::parse_config(&file.path.display().to_string(), &text).ok();
        file.last_valid_contents.clone()
    }

    /// Returns whether another reload may do better than the last one, which has given `result`, although no
    /// file of the source changes. A rejection counts, because it may be about a certificate that could not be read.
    pub(super) fn may_succeed_on_retry(&self, result: &LoadResult) -> bool {
        result.is_err()
            || matches!(self, Self::Manifests(directory) if directory.has_failed_to_read())
    }

    /// Returns the time at which the source must be reloaded even without a file system event.
    pub(super) fn next_reload_at(&self) -> Option<Instant> {
        match self {
            Self::Manifests(directory) => directory.next_reload_at(),
            Self::Config(file) => file.next_reload_at,
        }
    }

    /// Returns a closure that reads the `stat` data of the source's files, as input for
    /// [`Self::find_changes`]. The closure blocks on file I/O.
    pub(super) fn build_poll_task(&self) -> Box<dyn Fn() -> PolledFiles + Send> {
        match self {
            Self::Manifests(directory) => {
                let list = directory.build_directory_listing_task();
                Box::new(move || PolledFiles::Manifests(list()))
            }
            Self::Config(file) => {
                let path = file.path.clone();
                Box::new(move || PolledFiles::Config(stat_file(&path)))
            }
        }
    }

    /// Returns whether [`Self::find_changes`] will always give the same answer for the same `stat` data.
    pub(super) fn is_settled(&self) -> bool {
        match self {
            Self::Manifests(directory) => directory.is_settled(),
            Self::Config(_) => true,
        }
    }

    /// Returns the files that may have changed since the last load, if any. Does no I/O.
    pub(super) fn find_changes(&self, polled: &PolledFiles) -> Option<ChangedFiles> {
        match (self, polled) {
            (Self::Manifests(directory), PolledFiles::Manifests(listing)) => {
                directory.find_changes(listing)
            }
            (Self::Config(file), PolledFiles::Config(stat)) if *stat == file.stat_at_last_read => {
                None
            }
            _ => Some(ChangedFiles::All),
        }
    }
}

/// The `stat` data of a source's files.
#[derive(PartialEq)]
pub(super) enum PolledFiles {
    Manifests(DirectoryListing),
    Config(Option<FileStat>),
}

/// A configuration file and its last valid contents.
#[derive(Debug, Default)]
pub(super) struct ConfigFile {
    path: PathBuf,
    /// The file's `stat` data, taken just before the last read.
    stat_at_last_read: Option<FileStat>,
    last_valid_contents: Option<LoadedSource>,
    saved_copies: Option<Arc<Mutex<SavedCopies>>>,
    /// The text of `last_valid_contents`, unless those have come from `saved_copies`.
    last_valid_text: Option<String>,
    /// Whether `saved_copies` has been asked for the version of an earlier agent.
    has_tried_to_restore: bool,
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
        if let Some(last) = self.last_valid_contents.clone().filter(|_| is_open) {
            self.postpone_reload(now);
            return Ok(last);
        }
        let text = config::read_config(&self.path)?;
        let loaded = config::parse_config(&self.path.display().to_string(), &text)?;
        let is_stable = is_due && self.stat_at_deferred_reload == self.stat_at_last_read;
        if let Some(last) = self.last_valid_contents.clone().filter(|_| !is_stable) {
            let still_exists = |name: &ServiceName| loaded.desired.services.contains_key(name);
            if !last.desired.services.keys().all(still_exists) {
                self.postpone_reload(now);
                return Ok(last);
            }
        }
        (self.last_valid_contents, self.last_valid_text) = (Some(loaded.clone()), Some(text));
        Ok(loaded)
    }

    fn postpone_reload(&mut self, now: Instant) {
        self.stat_at_deferred_reload = self.stat_at_last_read;
        self.next_reload_at = Some(now + WRITE_GRACE_PERIOD);
    }
}

fn stat_file(file: &Path) -> Option<FileStat> {
    fs::metadata(file)
        .ok()
        .as_ref()
        .map(FileStat::from_metadata)
}
