//! Saves the last valid version of each manifest object, by keeping a copy of the file that holds it.
//!
//! A cluster saves an object only once it is invalid. That would not do here, because a file is often edited while
//! no agent runs.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashSet},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use crate::{
    Diagnostics,
    kubernetes::KubernetesObjects,
    object::{ObjectFilter, StoredObject},
    saved::{IndexEntry, SavedCopies, VersionId},
};

/// The result of parsing one version of a manifest file.
#[derive(Debug)]
pub(super) struct FileVersion {
    pub(super) id: VersionId,
    pub(super) objects: KubernetesObjects,
    pub(super) diagnostics: Diagnostics,
}

/// A version of a file, with its text until that is in the state directory.
type VersionToSave = (Arc<FileVersion>, Option<String>);

/// The saved files of one manifest source.
#[derive(Debug)]
pub(super) struct SavedManifests {
    /// The versions that were parsed since the last save. They are kept apart, so that a reload need not wait for one.
    new_versions: Vec<VersionToSave>,
    saved: Arc<Mutex<SavedVersions>>,
}

#[derive(Debug)]
struct SavedVersions {
    copies: SavedCopies,
    /// The current version of each file, and the earlier ones that hold the last valid version of an object.
    versions: Vec<VersionToSave>,
}

/// Returns whether an earlier agent has saved the last valid versions of the manifests at `source`.
pub fn has_saved_versions(source: &Path, state_dir: &Path) -> bool {
    SavedCopies::for_path(source, state_dir)
        .read_index()
        .is_some()
}

impl FileVersion {
    pub(super) fn parse(id: VersionId, text: &str) -> Arc<Self> {
        let (mut objects, mut diagnostics) = Default::default();
        super::parse_objects(&id.file, text, &mut objects, &mut diagnostics);
        Arc::new(Self {
            id,
            objects,
            diagnostics,
        })
    }

    /// Returns the entry of the index that lists the valid objects of this version, or `None` if it has none.
    fn build_index_entry(&self, is_valid: ObjectFilter<'_>) -> Option<IndexEntry<'_>> {
        let valid = || self.objects.iter().filter(|object| is_valid(*object));
        valid().next()?;
        let are_all_valid = self.objects.iter().all(is_valid);
        Some(IndexEntry {
            version: Cow::Borrowed(&self.id),
            objects: (!are_all_valid)
                .then(|| valid().map(StoredObject::name_in_diagnostics).collect()),
        })
    }
}

impl SavedManifests {
    pub(super) fn new(source: &Path, state_dir: &Path) -> Self {
        let saved = SavedVersions {
            copies: SavedCopies::for_path(source, state_dir),
            versions: Vec::new(),
        };
        Self {
            new_versions: Vec::new(),
            saved: Arc::new(Mutex::new(saved)),
        }
    }

    /// Records a version that has just been parsed from `text`. A file without objects is not saved.
    pub(super) fn add_version(&mut self, version: &Arc<FileVersion>, text: String) {
        if version.objects.iter().next().is_some() {
            self.new_versions.push((Arc::clone(version), Some(text)));
        }
    }

    /// Reads the last valid objects of the previous agent. Add the current files first: a file that equals its
    /// saved copy is then not parsed again, and its objects count as unchanged.
    pub(super) fn restore_objects(&mut self) -> KubernetesObjects {
        let mut saved = self.saved.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.new_versions.iter();
        let current: BTreeMap<_, _> = current.map(|(version, _)| (&version.id, version)).collect();
        let mut restored = KubernetesObjects::default();
        for IndexEntry { version, objects } in saved.copies.read_index().unwrap_or_default() {
            let is_listed = |object: &dyn StoredObject| {
                let names = objects.as_ref();
                names.is_none_or(|names| names.contains(&object.name_in_diagnostics()))
            };
            if let Some(current) = current.get(&*version) {
                restored.add_selected(&current.objects, &is_listed);
            } else if let Some(text) = saved.copies.read_copy(&version) {
                let earlier = FileVersion::parse(version.into_owned(), &text);
                restored.add_selected(&earlier.objects, &is_listed);
                saved.versions.push((earlier, None));
            }
        }
        restored
    }

    /// Returns a closure that saves the `current` versions of the files, and the earlier ones that hold an object
    /// with one of the `valid_addresses`. It blocks on file I/O. The closures must run in the order of their
    /// creation. Each returns whether it has succeeded, and the next one makes up for a failure.
    pub(super) fn build_save_task(
        &mut self,
        current: Vec<Arc<FileVersion>>,
        valid_addresses: Vec<usize>,
    ) -> impl FnOnce() -> bool + use<> {
        let saved = Arc::clone(&self.saved);
        let new_versions = std::mem::take(&mut self.new_versions);
        move || {
            let mut saved = saved.lock().unwrap_or_else(PoisonError::into_inner);
            saved.versions.extend(new_versions);
            saved.save(&current, &HashSet::from_iter(valid_addresses))
        }
    }
}

impl SavedVersions {
    fn save(&mut self, current: &[Arc<FileVersion>], valid_addresses: &HashSet<usize>) -> bool {
        let current: HashSet<_> = current.iter().map(Arc::as_ptr).collect();
        let is_valid = |object: &dyn StoredObject| valid_addresses.contains(&object.address());
        self.versions.retain(|(version, _)| {
            current.contains(&Arc::as_ptr(version)) || version.objects.iter().any(is_valid)
        });
        let (mut index, mut kept) = (Vec::new(), Vec::new());
        for (version, unsaved_text) in &mut self.versions {
            index.extend(version.build_index_entry(&is_valid));
            kept.push((&version.id, unsaved_text));
        }
        self.copies.save(index, kept)
    }
}
