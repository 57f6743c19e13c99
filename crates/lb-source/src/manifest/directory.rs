//! Reloads a manifest directory incrementally, reading only the files that have changed, and feeds their objects
//! into the object store.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use itertools::Itertools;
use lb_model::CauseAndRemedy;
use rayon::iter::{IntoParallelIterator, ParallelIterator};
use sha2::{Digest, Sha256};

use super::{
    display_name, is_manifest_name, kubernetes, report_unreadable_directory,
    report_unreadable_file,
    saved::{FileVersion, SavedManifests},
    translate_objects, warn_no_manifests,
};
use crate::{
    ConfigProblem, ConfigWarning, Diagnostics, LoadResult, RejectedSource, SourceLocation,
    cluster::store::ObjectStore, lease::is_open_for_writing, object::StoredObject,
    saved::VersionId, stamp::FileStat, text::read_text_file,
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
    store: ObjectStore,
    /// Saves the last valid version of each object in the state directory, for use after a restart. `None`
    /// if there is no state directory.
    saved: Option<SavedManifests>,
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
    version: Arc<FileVersion>,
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
            store: ObjectStore::new(kubernetes::TranslateOptions::default()),
            saved: None,
            has_loaded_objects_from_state_dir: false,
        }
    }

    /// Creates a loader that starts with the last valid objects that are saved in `state_dir`.
    pub(crate) fn with_state_dir(path: PathBuf, state_dir: Option<&Path>) -> Self {
        Self {
            saved: state_dir.map(|state_dir| SavedManifests::new(&path, state_dir)),
            ..Self::new(path)
        }
    }

    /// Returns a closure that saves the last valid version of each object in the state directory, for use
    /// after a restart. Returns `None` if there is no state directory, or the saved versions have not been
    /// read yet. The closure blocks on file I/O, and may run concurrently with reloads.
    pub(crate) fn build_save_objects_task(&mut self) -> Option<impl FnOnce() -> bool + use<>> {
        let saved = self.saved.as_mut();
        let saved = saved.filter(|_| self.has_loaded_objects_from_state_dir)?;
        let current = self.files.values().map(|file| Arc::clone(&file.version));
        Some(saved.build_save_task(current.collect(), self.store.list_last_valid_addresses()))
    }

    /// Returns a closure that lists the manifest files and calls `stat` on each, as input for
    /// [`Self::find_changes`]. The closure blocks on file I/O, and may run concurrently with reloads.
    pub(crate) fn build_directory_listing_task(&self) -> impl Fn() -> DirectoryListing + use<> {
        let (path, only) = (self.path.clone(), self.only_file_to_read.clone());
        // The reload reports why the directory cannot be listed.
        move || DirectoryListing::read(&path, only.as_deref()).unwrap_or_default()
    }

    /// Returns whether the `stat` data of every file can be trusted to show its next change.
    pub(crate) fn is_settled(&self) -> bool {
        self.files_to_check_again.is_empty()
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
        let objects = self.files.values().map(|file| &file.version.objects);
        translate_objects(objects, &mut self.cache, diagnostics)
    }

    /// Reloads the files in `changes` and returns the state to apply. Invalid objects fall back to
    /// their last valid versions.
    ///
    /// # Errors
    ///
    /// Fails if there are problems and no object is usable, either now or from an earlier load.
    pub(crate) fn reload(&mut self, changes: &ChangedFiles) -> LoadResult {
        let Diagnostics {
            problems, warnings, ..
        } = match self.scan_files(changes, true) {
            Ok(diagnostics) => diagnostics,
            Err(diagnostics) => return diagnostics.into_result(Default::default()),
        };
        if let Some(saved) = &mut self.saved
            && !std::mem::replace(&mut self.has_loaded_objects_from_state_dir, true)
        {
            self.store.replace_all(&saved.restore_objects(), &|_| false);
            self.store.mark_all_valid();
        }
        let duplicates = self.feed_store(&problems);
        if !problems.is_empty() && self.store.is_empty() {
            return Err(RejectedSource { problems });
        }
        let mut loaded = self.store.translate(&mut self.cache)?;
        let rejections = problems.into_iter().map(to_rejection_warning);
        loaded.add_warnings(warnings.into_iter().chain(duplicates).chain(rejections));
        Ok(loaded)
    }

    /// Gives the store the objects of all files, and returns warnings about duplicate names. A missing object is kept if
    /// one of the `problems` names it, or if its file has a syntax error, is unreadable or may be only partially written.
    fn feed_store(&mut self, problems: &[ConfigProblem]) -> Vec<ConfigWarning> {
        let unfinished = self.partial_write_deadlines.keys();
        let mut incomplete_files: BTreeSet<&str> =
            unfinished.filter_map(|name| name.to_str()).collect();
        let mut undecodable_objects = BTreeSet::new();
        for problem in problems {
            match problem.object_name.as_str() {
                "" => incomplete_files.extend(find_file_name(&problem.origin)),
                name => undecodable_objects.extend([name]),
            }
        }
        let should_keep = |object: &dyn StoredObject| {
            find_file_name(object.origin()).is_some_and(|file| incomplete_files.contains(file))
                || undecodable_objects.contains(object.name_in_diagnostics().as_str())
        };
        let objects = self.files.values().map(|file| &file.version.objects);
        let objects = kubernetes::KubernetesObjects::concat(objects);
        self.store.replace_all(&objects, &should_keep)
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
                .map(|file| (file.stat, Arc::clone(&file.version)));
            let result = CachedFile::read(&path, stamp, cached);
            let lost_objects =
                before
                    .zip(result.as_ref().ok())
                    .is_some_and(|((stamp, previous), (file, _))| {
                        stamp.is_same_inode(&file.stat)
                            && file
                                .version
                                .objects
                                .is_missing_any_object_of(&previous.objects)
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
                    self.files_to_check_again.insert(name);
                }
            }
        }
        for file in self.files.values() {
            diagnostics.extend_from(&file.version.diagnostics);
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
        if let (Some(saved), Some(text)) = (&mut self.saved, new_text) {
            saved.add_version(&file.version, text);
        }
        if file.read_within_timestamp_resolution {
            self.files_to_check_again.insert(name.clone());
        }
        self.files.insert(name, file);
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
        let id = VersionId::new(&display_name(path), &Sha256::digest(&text));
        let (version, new_text) = match before.filter(|file| file.version.id == id) {
            Some(unchanged) => (unchanged.version, None),
            None => (FileVersion::parse(id, &text), Some(text)),
        };
        let file = Self {
            stat: stamp,
            read_within_timestamp_resolution: was_recent,
            version,
        };
        Ok((file, new_text))
    }
}

fn find_file_name(origin: &SourceLocation) -> Option<&str> {
    match origin {
        SourceLocation::File { file, .. } => Some(file),
        SourceLocation::Cluster | SourceLocation::CommandLine => None,
    }
}

fn to_rejection_warning(problem: ConfigProblem) -> ConfigWarning {
    let remedy = format!(
        "{}; Naru keeps using the last valid version",
        problem.remedy
    );
    ConfigWarning::new_rejection(
        problem.origin,
        problem.object_name,
        CauseAndRemedy::new(problem.message, remedy),
    )
}

#[cfg(test)]
mod tests;
