//! Keeps the last valid version of a source in the state directory. An agent that restarts while its
//! source is invalid can then serve what it served before.
//!
//! Each copy is named after the SHA-256 hash of its text, and an index lists the copies in use. Nothing
//! is synced to disk: a copy that a crash has damaged no longer matches its name, and is ignored.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    ffi::OsString,
    fs, io,
    path::{self, Path, PathBuf},
};

use lb_linux::atomic_file::{Durability, replace_file};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::state_file;

/// The subdirectory of the state directory that holds the copies and their index.
const DIRECTORY: &str = "last-valid";
const INDEX_FILE: &str = "index.json";

/// The saved copies of one source. Its methods block on file I/O.
#[derive(Debug)]
pub(crate) struct SavedCopies {
    directory: PathBuf,
    /// The name of the source. Copies that were saved under another name are not used.
    source: String,
    /// The index and the names of the copies, as last written. `None` before the first write, and after
    /// a failed one.
    last_written: Option<(Vec<u8>, BTreeSet<OsString>)>,
    has_last_save_failed: bool,
}

/// Identifies one version of a file by the file's name and the SHA-256 hash of its text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct VersionId {
    pub(crate) file: String,
    sha256: String,
}

/// A copy that is in use.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IndexEntry<'a> {
    #[serde(flatten)]
    pub(crate) version: Cow<'a, VersionId>,
    /// The objects in this copy that the applied configuration uses, as `Kind namespace/name`. `None`
    /// means all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) objects: Option<BTreeSet<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Index<'a> {
    source: String,
    files: Vec<IndexEntry<'a>>,
}

impl VersionId {
    pub(crate) fn new(file: &str, content_hash: &[u8]) -> Self {
        let digits = content_hash.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        Self {
            file: file.to_owned(),
            sha256: digits
                .filter_map(|digit| char::from_digit(digit.into(), 16))
                .collect(),
        }
    }
}

impl SavedCopies {
    pub(crate) fn new(source: String, state_dir: &Path) -> Self {
        Self {
            directory: state_dir.join(DIRECTORY),
            source,
            last_written: None,
            has_last_save_failed: false,
        }
    }

    /// Creates the copies of the file or directory at `source`, however that path is spelled.
    pub(crate) fn for_path(source: &Path, state_dir: &Path) -> Self {
        let source = path::absolute(source).unwrap_or_else(|_| source.to_owned());
        let source: PathBuf = source.components().collect();
        Self::new(source.display().to_string(), state_dir)
    }

    /// Returns the copies in use, or `None` if no agent has saved this source.
    pub(crate) fn read_index(&self) -> Option<Vec<IndexEntry<'static>>> {
        let index: Index<'_> = state_file::load(&self.directory.join(INDEX_FILE))?;
        (index.source == self.source).then_some(index.files)
    }

    /// Returns the text of a copy. Logs a warning if the copy is missing or damaged.
    pub(crate) fn read_copy(&self, id: &VersionId) -> Option<String> {
        let verified =
            fs::read_to_string(self.directory.join(&id.sha256)).and_then(
                |text| match VersionId::new(&id.file, &Sha256::digest(&text)) == *id {
                    true => Ok(text),
                    false => Err(io::Error::other("its copy is damaged")),
                },
            );
        let warn =
            |error: &_| tracing::warn!("the last valid version of {} is lost: {error}", id.file);
        verified.inspect_err(warn).ok()
    }

    /// Returns the text that [`Self::save_text`] has saved.
    pub(crate) fn read_text(&self) -> Option<String> {
        self.read_copy(&self.read_index()?.first()?.version)
    }

    /// Saves a source that consists of one text. Returns whether that has succeeded.
    pub(crate) fn save_text(&mut self, text: String) -> bool {
        let id = VersionId::new(&self.source, &Sha256::digest(&text));
        let entry = IndexEntry {
            version: Cow::Borrowed(&id),
            objects: None,
        };
        self.save(vec![entry], vec![(&id, &mut Some(text))])
    }

    /// Writes the index `in_use`, and removes all copies except `kept`. Each of those comes with its text
    /// if it is not saved yet, which is then taken. Returns false after a failure, which does not affect the
    /// running agent. The caller must then try again.
    pub(crate) fn save(
        &mut self,
        in_use: Vec<IndexEntry<'_>>,
        kept: Vec<(&VersionId, &mut Option<String>)>,
    ) -> bool {
        let result = self.write_changes(in_use, kept);
        if let Err(error) = &result
            && !self.has_last_save_failed
        {
            tracing::warn!(
                "{}: {error}; until it can be written, a restarted agent will not know the last \
                 valid version of an invalid configuration",
                self.directory.display()
            );
        }
        self.has_last_save_failed = result.is_err();
        result.is_ok()
    }

    fn write_changes(
        &mut self,
        files: Vec<IndexEntry<'_>>,
        kept: Vec<(&VersionId, &mut Option<String>)>,
    ) -> io::Result<()> {
        let (previous, source) = (self.last_written.take(), self.source.clone());
        let index = serde_json::to_vec(&Index { source, files })?;
        let mut names = BTreeSet::from([INDEX_FILE.into()]);
        for (id, unsaved_text) in kept {
            names.insert(OsString::from(&id.sha256));
            if let Some(text) = unsaved_text {
                // After a restart most copies exist, and reading one is cheaper than replacing it.
                let path = self.directory.join(&id.sha256);
                if !fs::read(&path).is_ok_and(|copy| copy == text.as_bytes()) {
                    write_private_file(&path, text.as_bytes())?;
                }
                *unsaved_text = None;
            }
        }
        if previous
            .as_ref()
            .is_none_or(|(written, _)| *written != index)
        {
            write_private_file(&self.directory.join(INDEX_FILE), &index)?;
        }
        let present = match previous {
            Some((_, names)) => names,
            None => fs::read_dir(&self.directory)?
                .map(|entry| Ok(entry?.file_name()))
                .collect::<io::Result<_>>()?,
        };
        for obsolete in present.difference(&names) {
            match fs::remove_file(self.directory.join(obsolete)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        self.last_written = Some((index, names));
        Ok(())
    }
}

/// Replaces a file atomically. Only its owner may read it, because a source may hold passwords.
fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_file(path, bytes, 0o600, Durability::Unsynced)
}
