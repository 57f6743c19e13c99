//! Replaces the files of the state directory atomically.

use std::{
    fs::{DirBuilder, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{self, Path},
};

/// Whether [`replace_file`] waits for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The file and its directory are synced, so the new contents survive a crash of the host.
    Synced,
    /// After a crash of the host, the file may be outdated or damaged.
    Unsynced,
}

/// Replaces the file at `path`, so that a reader sees either the old or the new contents. The umask applies
/// to `mode`. A missing directory is created for its owner alone, because the state names pods.
pub fn replace_file(
    path: &Path,
    contents: &[u8],
    mode: u32,
    durability: Durability,
) -> io::Result<()> {
    let (dir, name) =
        (path.parent().zip(path.file_name())).ok_or(io::ErrorKind::InvalidFilename)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(mode);
    // The temporary file has a fixed name, so the next write reuses one that a killed agent has left.
    let mut file = tempfile::Builder::new()
        .prefix(&format!(".{}.new", name.display()))
        .rand_bytes(0)
        .make_in(dir, |temp_path| options.open(temp_path))?;
    file.as_file_mut().write_all(contents)?;
    if durability == Durability::Synced {
        file.as_file().sync_all()?;
        if !path.exists() {
            sync_ancestors(dir);
        }
    }
    file.persist(path)?;
    match durability {
        Durability::Synced => File::open(dir)?.sync_all(),
        Durability::Unsynced => Ok(()),
    }
}

/// Syncs the directories above `dir`, which may be as new as its first file. A crash loses a directory, with all its
/// files, unless its entry in its parent is synced.
fn sync_ancestors(dir: &Path) {
    for ancestor in path::absolute(dir).unwrap_or_default().ancestors().skip(1) {
        // An ancestor may be unreadable, or on a read-only file system. The file must be saved nevertheless.
        _ = File::open(ancestor).and_then(|ancestor| ancestor.sync_all());
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::MetadataExt};

    use super::*;

    #[test]
    fn a_private_file_is_created_in_a_private_directory() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("state");
        replace_file(&dir.join("a"), b"text", 0o600, Durability::Unsynced).unwrap();
        let mode_of = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!((mode_of(&dir), mode_of(&dir.join("a"))), (0o700, 0o600));
    }

    #[test]
    fn the_temporary_file_of_a_killed_writer_is_reused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.json");
        fs::write(&path, "old").unwrap();
        fs::write(dir.path().join(".a.json.new"), "a longer text").unwrap();
        replace_file(&path, b"new", 0o666, Durability::Synced).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::create_dir(&path).unwrap();
        let error = replace_file(&path, b"new", 0o666, Durability::Synced).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
