//! Reloads a manifest directory incrementally, reading only the files that have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use itertools::Itertools;
use rayon::iter::{IntoParallelIterator, ParallelIterator};
use sha2::{Digest, Sha256};

use super::{
    display_name, is_manifest_name, kubernetes,
    last_valid::LastValidObjects,
    parse_objects, report_unreadable_directory, report_unreadable_file,
    saved::{FileContents, ManifestSaveQueue},
    translate_objects, warn_no_manifests,
};
use crate::{
    Diagnostics, LoadResult, lease::is_open_for_writing, stamp::FileStat, text::read_text_file,
};

/// Grace period before objects that disappeared from a file, or with their file, are removed. A
/// file may be written in several steps, or be missing briefly while it is replaced.
pub(crate) const WRITE_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Time without a write after which a file is considered complete, even if it is still open for
/// writing.
pub(crate) const WRITER_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A manifest directory, with the cached contents of its files.
#[derive(Debug)]
pub(crate) struct ManifestDirectory {
    path: PathBuf,
    /// The only file to read, if the user specified a file instead of a directory.
    only_file_to_read: Option<OsString>,
    /// The latest `stat` data of the directory and of every possible manifest in it.
    listing: DirectoryListing,
    /// The parsed files, keyed by file name.
    files: BTreeMap<OsString, CachedFile>,
    /// The files that every scan examines again: they were unreadable, open for writing, or read
    /// within the resolution of their timestamps.
    files_to_check_again: BTreeSet<OsString>,
    /// Whether the last scan could not read a file for a reason that may end without a change of that file.
    has_failed_to_read: bool,
    /// Files that may be only partially written, each with the time until which objects that
    /// disappeared from it are kept.
    partial_write_deadlines: BTreeMap<OsString, Instant>,
    cache: kubernetes::TranslationCache,
    last_valid_objects: LastValidObjects,
    /// Saves the last valid version of each object in the state directory, for use after a restart. `None`
    /// if there is no state directory.
    save_queue: Option<ManifestSaveQueue>,
    /// Whether the last valid object versions that were saved before the agent restarted have been read
    /// from the state directory. That happens after the first successful scan of the manifests.
    has_loaded_objects_from_state_dir: bool,
}

/// The files in a directory that may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChangedFiles {
    /// Any file may have changed, so the directory must be listed again.
    All,
    /// Only the files with these names may have changed.
    Only(BTreeSet<OsString>),
}

/// The `stat` data of a directory and its manifest files. An entry is `None` if `stat` failed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DirectoryListing {
    directory_stat: Option<FileStat>,
    files: BTreeMap<OsString, Option<FileStat>>,
}

/// The cached contents of a manifest file that was read successfully.
#[derive(Debug)]
struct CachedFile {
    stat: FileStat,
    /// Whether the file was read so soon after a write that a later write could have the same
    /// timestamps.
    read_within_timestamp_resolution: bool,
    content_hash: [u8; 32],
    parsed: ParsedFile,
}

/// The objects and diagnostics from parsing one manifest file.
#[derive(Debug, Default)]
struct ParsedFile {
    objects: kubernetes::KubernetesObjects,
    diagnostics: Diagnostics,
}

impl ManifestDirectory {
    /// Creates a loader for a manifest directory or a single file, without reading it yet.
    pub(crate) fn new(path: PathBuf) -> Self {
        let (path, only) = match (path.parent(), path.file_name()) {
            (Some(dir), Some(name)) if path.is_file() => (dir.to_owned(), Some(name.to_owned())),
            _ => (path, None),
        };
        Self {
            path,
            only_file_to_read: only,
            listing: DirectoryListing::default(),
            files: BTreeMap::new(),
            files_to_check_again: BTreeSet::new(),
            has_failed_to_read: false,
            partial_write_deadlines: BTreeMap::new(),
            cache: kubernetes::TranslationCache::default(),
            last_valid_objects: LastValidObjects::default(),
            save_queue: None,
            has_loaded_objects_from_state_dir: false,
        }
    }

    /// Creates a loader that starts with the last valid objects that are saved in `state_dir`.
    pub(crate) fn with_state_dir(path: PathBuf, state_dir: Option<&Path>) -> Self {
        Self {
            save_queue: state_dir.map(|state_dir| ManifestSaveQueue::new(&path, state_dir)),
            ..Self::new(path)
        }
    }

    /// Returns a closure that saves the last valid version of each object in the state directory, for use
    /// after a restart. Returns `None` if there is no state directory, or the saved versions have not been
    /// read yet. The closure blocks on file I/O, and may run concurrently with reloads.
    pub(crate) fn build_save_objects_task(&mut self) -> Option<impl FnOnce() -> bool + use<>> {
        let queue = self.save_queue.as_mut();
        let queue = queue.filter(|_| self.has_loaded_objects_from_state_dir)?;
        Some(queue.build_save_objects_task(Arc::clone(&self.last_valid_objects.objects)))
    }

    /// Returns a closure that lists the manifest files and calls `stat` on each, as input for
    /// [`Self::find_changes`]. The closure blocks on file I/O, and may run concurrently with reloads.
    pub(crate) fn build_directory_listing_task(&self) -> impl FnOnce() -> DirectoryListing + use<> {
        let (path, only) = (self.path.clone(), self.only_file_to_read.clone());
        // The reload reports why the directory cannot be listed.
        move || DirectoryListing::read(&path, only.as_deref()).unwrap_or_default()
    }

    /// Returns the files whose `stat` data in `polled` differs from the last scan. Returns `None` if
    /// nothing differs, and no file must be reread because its timestamps were too recent to trust.
    pub(crate) fn find_changes(&self, polled: &DirectoryListing) -> Option<ChangedFiles> {
        let now = SystemTime::now();
        let needs_reread = |file: &CachedFile| {
            file.read_within_timestamp_resolution
                && !file.stat.changed_within_timestamp_resolution(now)
        };
        let unsettled = self.files_to_check_again.iter();
        let mut unsettled = unsettled.filter_map(|name| self.files.get(name));
        if *polled == self.listing && !unsettled.any(needs_reread) {
            return None;
        }
        if polled.directory_stat.is_none() {
            return Some(ChangedFiles::All);
        }
        let pairs = polled.files.iter();
        let pairs = pairs.merge_join_by(&self.listing.files, |new, old| new.0.cmp(old.0));
        let changed = pairs.filter(|pair| pair.as_ref().both().is_none_or(|(new, old)| new != old));
        let names = changed.map(|pair| pair.into_left().0.clone());
        Some(ChangedFiles::Only(names.collect()))
    }

    /// Returns when the wait for a partially written file ends. A reload is due then, even without
    /// a file system event.
    pub(crate) fn next_reload_at(&self) -> Option<Instant> {
        self.partial_write_deadlines.values().min().copied()
    }

    /// Returns whether the system has failed to deliver a file in the last reload, as without file descriptors.
    pub(crate) const fn has_failed_to_read(&self) -> bool {
        self.has_failed_to_read
    }

    /// Loads the current contents of the directory. Fails if any file or object is invalid.
    pub(crate) fn load(&mut self) -> LoadResult {
        self.load_failing_on_any_error(&ChangedFiles::All)
    }

    fn load_failing_on_any_error(&mut self, changes: &ChangedFiles) -> LoadResult {
        let diagnostics = self
            .scan_files(changes, false)
            .unwrap_or_else(|errors| errors);
        let objects = self.files.values().map(|file| &file.parsed.objects);
        translate_objects(objects, &mut self.cache, diagnostics)
    }

    /// Reloads the files in `changes` and returns the state to apply. Invalid objects fall back to
    /// their last valid versions.
    pub(crate) fn reload(&mut self, changes: &ChangedFiles) -> LoadResult {
        let diagnostics = match self.scan_files(changes, true) {
            Ok(diagnostics) => diagnostics,
            Err(diagnostics) => return diagnostics.into_result(Default::default()),
        };
        if let Some(queue) = &mut self.save_queue
            && !std::mem::replace(&mut self.has_loaded_objects_from_state_dir, true)
        {
            self.last_valid_objects.objects = Arc::new(queue.restore_objects());
        }
        let objects = self.files.values().map(|file| &file.parsed.objects);
        let objects = kubernetes::KubernetesObjects::concat(objects);
        let names = self
            .partial_write_deadlines
            .keys()
            .filter_map(|name| name.to_str());
        self.last_valid_objects.translate_with_last_valid_fallback(
            objects,
            diagnostics,
            &names.collect(),
            &mut self.cache,
        )
    }

    /// Rereads the files that have changed, and returns the diagnostics of all files. If
    /// `skip_open` is set, a file that is still open for writing keeps its cached contents, if it
    /// has any.
    ///
    /// # Errors
    ///
    /// Returns the diagnostics as an error if the directory cannot be listed.
    fn scan_files(
        &mut self,
        changes: &ChangedFiles,
        skip_open: bool,
    ) -> Result<Diagnostics, Diagnostics> {
        let mut diagnostics = Diagnostics::default();
        let mut candidates = self.refresh_listing(changes).map_err(|error| {
            report_unreadable_directory(&self.path, &error, &mut diagnostics);
            std::mem::take(&mut diagnostics)
        })?;
        candidates.append(&mut self.files_to_check_again);
        if self.listing.files.is_empty() {
            warn_no_manifests(&self.path, &mut diagnostics);
        }
        let now = Instant::now();
        self.partial_write_deadlines.retain(|_, until| *until > now);
        let until = now + WRITE_GRACE_PERIOD;
        self.has_failed_to_read = false;
        let mut changed = Vec::new();
        for name in candidates {
            let Some(&stamp) = self.listing.files.get(&name) else {
                if self.files.remove(&name).is_some() {
                    self.queue_file_change_for_saving(&name, None);
                    self.partial_write_deadlines.insert(name, until);
                }
                continue;
            };
            let is_unchanged = |file: &CachedFile| {
                !file.read_within_timestamp_resolution && Some(file.stat) == stamp
            };
            if self.files.get(&name).is_some_and(is_unchanged) {
                continue;
            }
            let path = self.path.join(&name);
            let skip_open = skip_open && self.files.contains_key(&name);
            let is_idle = stamp.is_some_and(|stamp| stamp.is_unchanged_for(WRITER_IDLE_TIMEOUT));
            if skip_open && !is_idle && is_open_for_writing(&path) == Some(true) {
                self.partial_write_deadlines.insert(name.clone(), until);
                self.files_to_check_again.insert(name);
                continue;
            }
            let cached = self.files.remove(&name);
            changed.push((name, path, stamp, cached));
        }
        let results = changed.into_par_iter().map(|(name, path, stamp, cached)| {
            let before = cached
                .as_ref()
                .map(|file| (file.stat, file.parsed.objects.clone()));
            let result = CachedFile::read(&path, stamp, cached);
            let lost_objects =
                before
                    .zip(result.as_ref().ok())
                    .is_some_and(|((stamp, objects), (file, _))| {
                        stamp.is_same_inode(&file.stat)
                            && file.parsed.objects.is_missing_any_object_of(&objects)
                    });
            (name, path, lost_objects, result)
        });
        for (name, path, lost_objects, result) in results.collect::<Vec<_>>() {
            if lost_objects {
                self.partial_write_deadlines.insert(name.clone(), until);
            }
            match result {
                Ok((file, new_text)) => self.store_file(name, file, new_text),
                Err(error) => {
                    self.has_failed_to_read |= error.raw_os_error().is_some();
                    report_unreadable_file(&path, &error, &mut diagnostics);
                    self.queue_file_change_for_saving(&name, None);
                    self.files_to_check_again.insert(name);
                }
            }
        }
        for file in self.files.values() {
            diagnostics.extend_from(&file.parsed.diagnostics);
        }
        Ok(diagnostics)
    }

    /// Updates the `stat` data of the files that may have changed, and returns their names.
    fn refresh_listing(&mut self, changes: &ChangedFiles) -> io::Result<BTreeSet<OsString>> {
        match changes {
            ChangedFiles::Only(names) if self.listing.directory_stat.is_some() => {
                let names = names.iter().chain(self.partial_write_deadlines.keys());
                self.listing.refresh(&self.path, names.clone());
                Ok(names.cloned().collect())
            }
            _ => {
                // Clear the listing first, so that a failure forces a full listing next time.
                self.listing = DirectoryListing::default();
                self.listing =
                    DirectoryListing::read(&self.path, self.only_file_to_read.as_deref())?;
                let names = self.listing.files.keys().chain(self.files.keys());
                Ok(names.cloned().collect())
            }
        }
    }

    /// Caches a file that has just been read. `new_text` is its text, if that has changed.
    fn store_file(&mut self, name: OsString, file: CachedFile, new_text: Option<String>) {
        if let Some(text) = new_text {
            let (hash, objects) = (file.content_hash, file.parsed.objects.clone());
            self.queue_file_change_for_saving(
                &name,
                Some(FileContents {
                    hash,
                    text,
                    objects,
                }),
            );
        }
        if file.read_within_timestamp_resolution {
            self.files_to_check_again.insert(name.clone());
        }
        self.files.insert(name, file);
    }

    fn queue_file_change_for_saving(&mut self, name: &OsStr, contents: Option<FileContents>) {
        if let Some(queue) = &mut self.save_queue {
            queue.record_change(name, contents);
        }
    }
}

impl ChangedFiles {
    /// Merges another set of changed files into this one.
    pub(crate) fn merge(&mut self, more: Self) {
        match (self, more) {
            (Self::Only(names), Self::Only(more)) => names.extend(more),
            (all, Self::All) => *all = Self::All,
            (Self::All, Self::Only(_)) => {}
        }
    }
}

impl Default for ChangedFiles {
    /// Returns the empty set: no file has changed.
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}

impl DirectoryListing {
    /// Lists the manifest files in `dir`, or just the file `only` if it is given.
    fn read(dir: &Path, only: Option<&OsStr>) -> io::Result<Self> {
        // Call `stat` before listing, so that a concurrent change is detected by the next poll.
        let dir_stamp = Self::stat_path(dir);
        let names = match only {
            Some(name) => vec![name.to_owned()],
            None => {
                let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
                names.collect::<io::Result<_>>()?
            }
        };
        let is_included = |name: &&OsString| only.is_some() || is_manifest_name(Some(name));
        let mut listing = Self::default();
        listing.refresh(dir, names.iter().filter(is_included));
        listing.directory_stat = dir_stamp.filter(|_| only.is_none());
        Ok(listing)
    }

    /// Refreshes the `stat` data of the directory and of the named files.
    fn refresh<'a>(&mut self, dir: &Path, names: impl Iterator<Item = &'a OsString>) {
        self.directory_stat = Self::stat_path(dir);
        for name in names {
            match Self::stat_file(dir, name) {
                Some(stamp) => self.files.insert(name.clone(), stamp),
                None => self.files.remove(name),
            };
        }
    }

    fn stat_path(path: &Path) -> Option<FileStat> {
        fs::metadata(path)
            .ok()
            .map(|stat| FileStat::from_metadata(&stat))
    }

    /// Returns the `stat` data of a file: `None` if it is missing or a directory, and `Some(None)`
    /// if it exists but `stat` fails, as for a dangling symlink.
    fn stat_file(dir: &Path, name: &OsStr) -> Option<Option<FileStat>> {
        let path = dir.join(name);
        let metadata = fs::metadata(&path).ok();
        let is_missing = || {
            let error = fs::symlink_metadata(&path).err();
            error.is_some_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        match metadata {
            Some(metadata) => {
                (!metadata.is_dir()).then(|| Some(FileStat::from_metadata(&metadata)))
            }
            None => (!is_missing()).then_some(None),
        }
    }
}

impl CachedFile {
    /// Reads a file whose `stat` data was just taken as `stamp`. Reuses the parse result of
    /// `before` if the contents are unchanged, and otherwise also returns the new text. Errors are
    /// not cached, because the next read may succeed.
    fn read(
        path: &Path,
        stamp: Option<FileStat>,
        before: Option<Self>,
    ) -> io::Result<(Self, Option<String>)> {
        // Take the stamp before reading. A later write then changes the stamp, or the file is
        // marked as recent and read again.
        let stamp = match stamp {
            Some(stamp) => stamp,
            None => FileStat::from_metadata(&fs::metadata(path)?),
        };
        let was_recent = stamp.changed_within_timestamp_resolution(SystemTime::now());
        let text = read_text_file(path)?;
        let digest = Sha256::digest(&text).into();
        let unchanged = before.filter(|file| file.content_hash == digest);
        let (parsed, new_text) = match unchanged {
            Some(file) => (file.parsed, None),
            None => (ParsedFile::parse(path, &text), Some(text)),
        };
        let file = Self {
            stat: stamp,
            read_within_timestamp_resolution: was_recent,
            content_hash: digest,
            parsed,
        };
        Ok((file, new_text))
    }
}

impl ParsedFile {
    fn parse(path: &Path, text: &str) -> Self {
        let mut parsed = Self::default();
        let Self {
            objects,
            diagnostics,
        } = &mut parsed;
        parse_objects(&display_name(path), text, objects, diagnostics);
        parsed
    }
}

#[cfg(test)]
mod tests;
