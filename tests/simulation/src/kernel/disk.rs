//! The part of a host's state directory that survives a power cut.
//!
//! The real files stand for the page cache. The disk keeps only what `fsync(2)` guarantees: the contents of a file as of
//! its last sync, and the entries of a directory as of its last sync. There is no background writeback.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::Path,
};

/// The only directory of a host in which the agent writes to a disk. The test's files beside it are always durable.
const STATE_DIRECTORY: &str = "state";

#[derive(Default)]
pub(crate) struct Disk {
    inodes: BTreeMap<InodeNumber, Inode>,
}

type InodeNumber = u64;

struct Inode {
    /// The real file. It stays open, so that no later file gets its inode number.
    file: File,
    synced: Contents,
}

enum Contents {
    File(Vec<u8>),
    Directory(BTreeMap<OsString, InodeNumber>),
}

impl Disk {
    /// Returns the inode number of `path`. An inode that is new to the disk is empty until its own sync.
    fn register_inode(&mut self, path: &Path) -> InodeNumber {
        let metadata = fs::metadata(path).unwrap();
        self.inodes.entry(metadata.ino()).or_insert_with(|| Inode {
            file: File::open(path).unwrap(),
            synced: match metadata.is_dir() {
                true => Contents::Directory(BTreeMap::new()),
                false => Contents::File(Vec::new()),
            },
        });
        metadata.ino()
    }

    /// Makes the contents of a file durable, or the entries of a directory.
    pub(crate) fn sync(&mut self, path: &Path) {
        let synced = match path.is_dir() {
            true => {
                let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
                let entries =
                    entries.map(|entry| (entry.file_name(), self.register_inode(&entry.path())));
                Contents::Directory(entries.collect())
            }
            false => Contents::File(fs::read(path).unwrap()),
        };
        let number = self.register_inode(path);
        self.inodes.get_mut(&number).unwrap().synced = synced;
    }

    /// Makes the whole state directory in `root` durable, as `sync(2)` does.
    pub(crate) fn sync_state_directory(&mut self, root: &Path) {
        let state = root.join(STATE_DIRECTORY);
        if root.exists() {
            self.sync(root);
        }
        if state.exists() {
            self.sync_tree(&state);
        }
    }

    fn sync_tree(&mut self, path: &Path) {
        self.sync(path);
        if path.is_dir() {
            for entry in fs::read_dir(path).unwrap() {
                self.sync_tree(&entry.unwrap().path());
            }
        }
    }

    /// Replaces the state directory in `root` with its durable part.
    pub(crate) fn discard_unsynced_changes(&mut self, root: &Path) {
        let state = root.join(STATE_DIRECTORY);
        if state.exists() {
            fs::remove_dir_all(&state).unwrap();
        }
        if let Ok(metadata) = fs::metadata(root)
            && let Some(inode) = self.inodes.get(&metadata.ino())
            && let Contents::Directory(entries) = &inode.synced
            && let Some(number) = entries.get(&OsString::from(STATE_DIRECTORY))
        {
            self.restore_tree(*number, &state);
        }
        // The restored files have new inode numbers.
        self.inodes.clear();
        self.sync_state_directory(root);
    }

    fn restore_tree(&self, number: InodeNumber, path: &Path) {
        let Inode { file, synced } = &self.inodes[&number];
        match synced {
            Contents::File(bytes) => fs::write(path, bytes).unwrap(),
            Contents::Directory(entries) => {
                fs::create_dir(path).unwrap();
                for (name, number) in entries {
                    self.restore_tree(*number, &path.join(name));
                }
            }
        }
        fs::set_permissions(path, file.metadata().unwrap().permissions()).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces a durable file by a rename, and returns its text after a power cut.
    fn replace_and_cut_power(syncs_file: bool, syncs_directory: bool) -> String {
        let (root, mut disk) = (tempfile::tempdir().unwrap(), Disk::default());
        let state = root.path().join(STATE_DIRECTORY);
        let (draft, file) = (state.join("draft"), state.join("file"));
        fs::create_dir(&state).unwrap();
        fs::write(&file, "old").unwrap();
        disk.sync_state_directory(root.path());

        fs::write(&draft, "new").unwrap();
        if syncs_file {
            disk.sync(&draft);
        }
        fs::rename(&draft, &file).unwrap();
        if syncs_directory {
            disk.sync(&state);
        }
        // A second power cut must lose nothing more.
        for _ in 0..2 {
            disk.discard_unsynced_changes(root.path());
        }
        fs::read_to_string(file).unwrap()
    }

    #[test]
    fn a_replaced_file_needs_a_sync_of_its_contents_and_of_its_directory() {
        assert_eq!(replace_and_cut_power(true, true), "new");
        assert_eq!(replace_and_cut_power(true, false), "old");
        assert_eq!(replace_and_cut_power(false, true), "");
        assert_eq!(replace_and_cut_power(false, false), "old");
    }

    #[test]
    fn a_new_directory_needs_a_sync_of_its_parent() {
        for syncs_parent in [false, true] {
            let (root, mut disk) = (tempfile::tempdir().unwrap(), Disk::default());
            let state = root.path().join(STATE_DIRECTORY);
            fs::create_dir(&state).unwrap();
            disk.sync(&state);
            if syncs_parent {
                disk.sync(root.path());
            }
            disk.discard_unsynced_changes(root.path());
            assert_eq!(state.exists(), syncs_parent);
        }
    }
}
