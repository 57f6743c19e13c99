//! Saves the last valid versions of the objects that are invalid now, and the objects that have vanished with
//! their definition. The API server has neither, so a restarted agent could not learn them.

use std::path::Path;

use serde_json::Value;
use tokio::time::Instant;

use super::{store::ObjectStore, table::ObjectsByName};
use crate::{saved::SavedCopies, state_file::RETRY_INTERVAL};

/// The saved objects of one cluster source. The methods block on file I/O, but only at the start,
/// when an object becomes invalid or valid, and to repeat a failed write.
pub(super) struct SavedClusterObjects {
    copies: SavedCopies,
    /// The objects that belong in the state directory. `None` until they have been restored.
    saved: Option<ObjectsByName>,
    /// The time at which to call [`Self::write`], if it has failed.
    pub(super) retry_at: Option<Instant>,
}

impl SavedClusterObjects {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self {
            copies: SavedCopies::new("the cluster".to_owned(), state_dir),
            saved: None,
            retry_at: None,
        }
    }

    /// Gives `store` the saved versions, once. Call it before the store's first translation.
    pub(super) fn restore_into(&mut self, store: &mut ObjectStore) {
        if self.saved.is_none() {
            let text = self.copies.read_text();
            let saved = text.and_then(|text| serde_json::from_str(&text).ok());
            store.restore_last_valid_versions(self.saved.insert(saved.unwrap_or_default()));
        }
    }

    /// Saves the versions that `store` uses in place of invalid objects, if they have changed.
    pub(super) fn save_from(&mut self, store: &ObjectStore) {
        let in_use = store.export_last_valid_versions();
        if self.saved.as_ref() != Some(&in_use) {
            self.saved = Some(in_use);
            self.write();
        }
    }

    /// Writes the objects to the state directory.
    pub(super) fn write(&mut self) {
        let text = Value::from_iter(self.saved.clone().unwrap_or_default()).to_string();
        self.retry_at = (!self.copies.save_text(text)).then(|| Instant::now() + RETRY_INTERVAL);
    }
}
