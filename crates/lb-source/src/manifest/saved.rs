//! Saves the last valid version of each manifest object, by keeping a copy of the file that holds it.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashSet},
    ffi::OsStr,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::{
    Diagnostics,
    kubernetes::KubernetesObjects,
    object::StoredObject,
    saved::{IndexEntry, SavedCopies, VersionId},
};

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
    copies: SavedCopies,
    /// The current version of each manifest file, and the earlier versions that are still needed because
    /// they hold the last valid version of an object.
    versions: BTreeMap<VersionId, ManifestFileVersion>,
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

/// Returns whether an earlier agent has saved the last valid versions of the manifests at `source`.
pub fn has_saved_versions(source: &Path, state_dir: &Path) -> bool {
    SavedCopies::for_path(source, state_dir)
        .read_index()
        .is_some()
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
    /// their creation. Each returns whether it has succeeded, and the next one makes up for a failure.
    pub(super) fn build_save_objects_task(
        &mut self,
        in_use: Arc<KubernetesObjects>,
    ) -> impl FnOnce() -> bool + use<> {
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
        let versions = saved.versions.range_mut(VersionId::new(&file, &[])..);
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
        Self {
            copies: SavedCopies::for_path(source, state_dir),
            versions: BTreeMap::new(),
        }
    }

    fn add_version(&mut self, file: &str, contents: FileContents, is_current: bool) {
        if contents.objects.iter().next().is_some() {
            let id = VersionId::new(file, &contents.hash);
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
        let mut restored = Vec::new();
        for IndexEntry { version, objects } in self.copies.read_index().unwrap_or_default() {
            if !self.versions.contains_key(&*version) {
                self.load_saved_file_version(&version);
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

    /// Saves the new versions of manifest files, and an index of the applied objects `in_use`. Removes
    /// the copies of outdated files that hold none of those objects.
    fn save(&mut self, in_use: &KubernetesObjects) -> bool {
        let in_use: HashSet<_> = in_use.iter().map(|object| object.address()).collect();
        let (mut index, mut kept, mut unneeded) = (Vec::new(), Vec::new(), Vec::new());
        for (id, version) in &mut self.versions {
            match version.build_index_entry(id, &in_use) {
                None if !version.is_current => unneeded.push(id.clone()),
                entry => {
                    index.extend(entry);
                    kept.push((id, &mut version.unsaved_text));
                }
            }
        }
        let is_saved = self.copies.save(index, kept);
        for id in unneeded {
            self.versions.remove(&id);
        }
        is_saved
    }

    /// Parses the saved copy of an earlier version of a manifest file, and adds it to `self.versions`.
    fn load_saved_file_version(&mut self, id: &VersionId) {
        let Some((text, hash)) = self.copies.read_copy(id) else {
            return;
        };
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
    }
}

impl ManifestFileVersion {
    /// Returns the entry of `index.json` that lists which objects of this file version are applied, or
    /// `None` if none is. `in_use` holds the memory addresses of all applied objects. Also drops the
    /// results of earlier parses that contain no applied object.
    fn build_index_entry<'a>(
        &mut self,
        id: &'a VersionId,
        in_use: &HashSet<usize>,
    ) -> Option<IndexEntry<'a>> {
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
        has_object_in_use.then_some(IndexEntry {
            version: Cow::Borrowed(id),
            objects,
        })
    }
}
