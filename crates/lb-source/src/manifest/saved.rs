//! Saves the last valid version of each manifest object in the state directory. An agent that restarts
//! while a manifest is invalid can then use the same objects as before the restart.
//!
//! Objects are saved by copying the text of their manifest file. Each copy is named after the SHA-256
//! hash of its text, and an index lists the copies that hold objects in use. Nothing is synced to disk:
//! a copy that a crash has damaged no longer matches its name, and is ignored.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashSet},
    ffi::{OsStr, OsString},
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{Diagnostics, kubernetes::KubernetesObjects, object::StoredObject, state_file};

/// The subdirectory of the state directory that holds the saved copies of manifest files, and their index.
const DIRECTORY: &str = "last-valid";
const INDEX_FILE: &str = "index.json";

/// Queues changed manifest files until they are copied to the state directory, so that a reload need not
/// wait for a save in progress.
#[derive(Debug)]
pub(super) struct ManifestSaveQueue {
    saved_versions: Arc<Mutex<SavedManifestVersions>>,
    /// The names of the changed manifest files in the order of the changes, each with its new contents, or
    /// with `None` if it is now missing or unreadable.
    changes: Vec<(String, Option<FileContents>)>,
}

/// One version of a manifest file: its text, the SHA-256 hash of that text, and the objects parsed from it.
#[derive(Debug)]
pub(super) struct FileContents {
    pub(super) hash: [u8; 32],
    pub(super) text: String,
    pub(super) objects: KubernetesObjects,
}

/// The saved versions of the files of one manifest source.
#[derive(Debug)]
struct SavedManifestVersions {
    directory: PathBuf,
    /// The absolute path of the manifest source.
    manifest_source_path: String,
    /// The current version of each manifest file, and the earlier versions that are still needed because
    /// they hold the last valid version of an object.
    versions: BTreeMap<ManifestVersionId, ManifestFileVersion>,
    /// The contents of `index.json` as last written. `None` before the first write, and after a failed one.
    last_written_index_json: Option<Vec<u8>>,
    last_save_failed: bool,
}

/// Identifies one version of a manifest file by the file's name and the SHA-256 hash of its text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ManifestVersionId {
    file: String,
    sha256: String,
}

#[derive(Debug)]
struct ManifestFileVersion {
    /// The objects parsed from this version of the file, one set for each time that it was parsed. If the
    /// file was changed and then changed back, the applied configuration may still use an object of an
    /// earlier set.
    objects_per_parse: Vec<KubernetesObjects>,
    /// The text of the manifest file, or `None` once it has been saved in the state directory.
    unsaved_text: Option<String>,
    /// Whether this is the version that the manifest file currently has on disk.
    is_current: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedManifestIndex<'a> {
    source: String,
    files: Vec<SavedManifestIndexEntry<'a>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SavedManifestIndexEntry<'a> {
    #[serde(flatten)]
    version: Cow<'a, ManifestVersionId>,
    /// The objects in this version of the file that the applied configuration uses, as `Kind
    /// namespace/name`. `None` means all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    objects: Option<BTreeSet<String>>,
}

/// Returns whether an earlier agent has saved the last valid versions of the manifests at `source`.
pub fn has_saved_versions(source: &Path, state_dir: &Path) -> bool {
    SavedManifestVersions::new(source, state_dir)
        .read_index()
        .is_some()
}

impl ManifestVersionId {
    fn new(file: &str, content_hash: &[u8]) -> Self {
        let digits = content_hash.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        Self {
            file: file.to_owned(),
            sha256: digits
                .filter_map(|digit| char::from_digit(digit.into(), 16))
                .collect(),
        }
    }
}

impl ManifestSaveQueue {
    pub(super) fn new(source: &Path, state_dir: &Path) -> Self {
        Self {
            saved_versions: Arc::new(Mutex::new(SavedManifestVersions::new(source, state_dir))),
            changes: Vec::new(),
        }
    }

    /// Records that a file has just been parsed, or with `None` that it is missing or unreadable.
    pub(super) fn record_change(&mut self, file: &OsStr, contents: Option<FileContents>) {
        self.changes
            .push((file.to_string_lossy().into_owned(), contents));
    }

    /// Reads from the state directory the objects that were applied before the agent restarted. Call
    /// `record_change` for the current manifest files first. A file that equals its saved copy is then
    /// not parsed again, and its objects count as unchanged.
    pub(super) fn restore_objects(&mut self) -> KubernetesObjects {
        let changes = std::mem::take(&mut self.changes);
        lock_and_apply_file_changes(&self.saved_versions, changes).restore_objects()
    }

    /// Returns a closure that copies the queued manifest files to the state directory, and records there
    /// that `in_use` are the applied objects. It blocks on file I/O. The closures must run in the order of
    /// their creation.
    pub(super) fn build_save_objects_task(
        &mut self,
        in_use: Arc<KubernetesObjects>,
    ) -> impl FnOnce() + use<> {
        let saved_versions = Arc::clone(&self.saved_versions);
        let changes = std::mem::take(&mut self.changes);
        move || lock_and_apply_file_changes(&saved_versions, changes).save(&in_use)
    }
}

fn lock_and_apply_file_changes(
    saved_versions: &Mutex<SavedManifestVersions>,
    changes: Vec<(String, Option<FileContents>)>,
) -> MutexGuard<'_, SavedManifestVersions> {
    let mut saved = saved_versions
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    for (file, contents) in changes {
        let versions = saved
            .versions
            .range_mut(ManifestVersionId::new(&file, &[])..);
        for (_, version) in versions.take_while(|(id, _)| id.file == file) {
            version.is_current = false;
        }
        if let Some(contents) = contents {
            saved.add_version(&file, contents, true);
        }
    }
    saved
}

impl SavedManifestVersions {
    fn new(source: &Path, state_dir: &Path) -> Self {
        let source = path::absolute(source).unwrap_or_else(|_| source.to_owned());
        let source: PathBuf = source.components().collect();
        Self {
            directory: state_dir.join(DIRECTORY),
            manifest_source_path: source.display().to_string(),
            versions: BTreeMap::new(),
            last_written_index_json: None,
            last_save_failed: false,
        }
    }

    fn add_version(&mut self, file: &str, contents: FileContents, is_current: bool) {
        if contents.objects.iter().next().is_some() {
            let id = ManifestVersionId::new(file, &contents.hash);
            let version = self
                .versions
                .entry(id)
                .or_insert_with(|| ManifestFileVersion {
                    objects_per_parse: Vec::with_capacity(1),
                    unsaved_text: Some(contents.text),
                    is_current,
                });
            version.objects_per_parse.push(contents.objects);
            version.is_current = is_current;
        }
    }

    fn restore_objects(&mut self) -> KubernetesObjects {
        let entries = self.read_index().map_or_else(Vec::new, |index| index.files);
        let mut restored = Vec::new();
        for SavedManifestIndexEntry { version, objects } in entries {
            if !self.versions.contains_key(&*version)
                && let Err(error) = self.load_saved_file_version(&version)
            {
                tracing::warn!(
                    "the last valid version of {} is lost: {error}",
                    version.file
                );
            }
            let Some(saved) = self
                .versions
                .get(&*version)
                .and_then(|saved| saved.objects_per_parse.last())
            else {
                continue;
            };
            let mut in_use = KubernetesObjects::default();
            in_use.restore_missing_objects_from(saved, &|_, name| {
                objects.as_ref().is_none_or(|names| names.contains(name))
            });
            restored.push(in_use);
        }
        KubernetesObjects::concat(restored.iter())
    }

    /// Writes the new copies of manifest files, and an index of the applied objects `in_use`, to the state
    /// directory. Removes the copies of outdated files that hold none of those objects. A failure is only
    /// logged, because it does not affect the running agent.
    fn save(&mut self, in_use: &KubernetesObjects) {
        let result = self.write_changes(in_use);
        if let Err(error) = &result
            && !self.last_save_failed
        {
            tracing::warn!(
                "{}: {error}; make it writable, or a restarted agent will not know the last valid \
                 version of an invalid manifest",
                self.directory.display()
            );
        }
        self.last_save_failed = result.is_err();
    }

    fn write_changes(&mut self, in_use: &KubernetesObjects) -> io::Result<()> {
        let in_use: HashSet<_> = in_use.iter().map(|object| object.address()).collect();
        let (mut files, mut unneeded) = (Vec::new(), Vec::new());
        for (id, version) in &mut self.versions {
            match version.build_index_entry(id, &in_use) {
                None if !version.is_current => unneeded.push(id.clone()),
                entry => files.extend(entry),
            }
        }
        let previous_index = self.last_written_index_json.take();
        let source = self.manifest_source_path.clone();
        let index = serde_json::to_vec(&SavedManifestIndex { source, files })?;
        let mut obsolete = BTreeSet::new();
        for id in unneeded {
            self.versions.remove(&id);
            obsolete.insert(id.sha256.into());
        }
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        for (id, version) in &mut self.versions {
            if let Some(text) = &version.unsaved_text {
                // After a restart most copies exist, and reading one is cheaper than replacing it.
                let path = self.directory.join(&id.sha256);
                if !fs::read(&path).is_ok_and(|copy| copy == text.as_bytes()) {
                    write_private_file(&path, text.as_bytes())?;
                }
                version.unsaved_text = None;
            }
        }
        if previous_index.as_ref() != Some(&index) {
            write_private_file(&self.directory.join(INDEX_FILE), &index)?;
        }
        if previous_index.is_none() {
            for entry in fs::read_dir(&self.directory)? {
                obsolete.insert(entry?.file_name());
            }
        }
        self.remove_untracked_manifest_copies(obsolete)?;
        self.last_written_index_json = Some(index);
        Ok(())
    }

    /// Deletes the files `names` from the directory of saved manifests, except the index and the copies of
    /// the file versions that are still tracked.
    fn remove_untracked_manifest_copies(&self, mut names: BTreeSet<OsString>) -> io::Result<()> {
        let copies = self.versions.keys().map(|id| id.sha256.as_str());
        for needed in copies.chain([INDEX_FILE]) {
            names.remove(OsStr::new(needed));
        }
        names
            .iter()
            .try_for_each(|name| match fs::remove_file(self.directory.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                result => result,
            })
    }

    fn read_index(&self) -> Option<SavedManifestIndex<'static>> {
        let index: SavedManifestIndex<'_> = state_file::load(&self.directory.join(INDEX_FILE))?;
        (index.source == self.manifest_source_path).then_some(index)
    }

    /// Reads the saved copy of an earlier version of a manifest file, verifies its hash, parses it, and
    /// adds it to `self.versions`.
    fn load_saved_file_version(&mut self, id: &ManifestVersionId) -> io::Result<()> {
        let text = fs::read_to_string(self.directory.join(&id.sha256))?;
        let hash: [u8; 32] = Sha256::digest(&text).into();
        if ManifestVersionId::new(&id.file, &hash) != *id {
            return Err(io::Error::other("its copy is damaged"));
        }
        let mut objects = KubernetesObjects::default();
        // The problems of this version were reported while it was current.
        super::parse_objects(&id.file, &text, &mut objects, &mut Diagnostics::default());
        self.add_version(
            &id.file,
            FileContents {
                hash,
                text,
                objects,
            },
            false,
        );
        Ok(())
    }
}

impl ManifestFileVersion {
    /// Returns the entry of `index.json` that lists which objects of this file version are applied, or
    /// `None` if none is. `in_use` holds the memory addresses of all applied objects. Also drops the
    /// results of earlier parses that contain no applied object.
    fn build_index_entry<'a>(
        &mut self,
        id: &'a ManifestVersionId,
        in_use: &HashSet<usize>,
    ) -> Option<SavedManifestIndexEntry<'a>> {
        let latest = self.objects_per_parse.pop()?;
        let is_used = |object: &&dyn StoredObject| in_use.contains(&object.address());
        let is_fully_used = latest.iter().all(|object| is_used(&object));
        self.objects_per_parse
            .retain(|parse| parse.iter().any(|object| is_used(&object)));
        self.objects_per_parse.push(latest);
        let objects = (!is_fully_used).then(|| {
            let objects = self
                .objects_per_parse
                .iter()
                .flat_map(KubernetesObjects::iter);
            objects
                .filter(is_used)
                .map(StoredObject::name_in_diagnostics)
                .collect::<BTreeSet<_>>()
        });
        let has_object_in_use = objects.as_ref().is_none_or(|names| !names.is_empty());
        has_object_in_use.then_some(SavedManifestIndexEntry {
            version: Cow::Borrowed(id),
            objects,
        })
    }
}

/// Replaces a file atomically. Only its owner may read it, because a manifest may hold passwords.
fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(&temp_path)?.write_all(bytes)?;
    fs::rename(temp_path, path)
}
