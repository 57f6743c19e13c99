//! Builds image layers from host files, including the shared libraries that binaries need.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use serde_json::Value;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::{
    error::{Error, Result},
    host_command::{run_command, system_command},
};

/// A content-addressed file, as an OCI registry serves it.
#[derive(Clone, Debug)]
pub(super) struct Blob {
    /// The content digest, in the form `sha256:HEX`.
    pub(super) digest: String,
    pub(super) size: u64,
    pub(super) path: PathBuf,
}

/// A builder for the files, symlinks and directories of one image layer.
#[derive(Debug, Default)]
pub(super) struct Layer {
    host_files: BTreeMap<PathBuf, PathBuf>,
    text_files: Vec<(&'static str, u32, String)>,
    symlinks: Vec<(String, String)>,
    dirs: Vec<(&'static str, u32)>,
}

impl Blob {
    /// Writes a JSON value to a file in `dir` that is named after its digest.
    pub(super) fn write_json(dir: &Path, object: &Value) -> Result<Self> {
        let temp_path = dir.join("draft");
        fs::write(&temp_path, object.to_string()).map_err(Error::io(temp_path.display()))?;
        let blob = Self::from_file(temp_path)?;
        let path = dir.join(&blob.digest);
        fs::rename(&blob.path, &path).map_err(Error::io(path.display()))?;
        Ok(Self { path, ..blob })
    }

    pub(super) fn from_file(path: PathBuf) -> Result<Self> {
        let content = fs::read(&path).map_err(Error::io(path.display()))?;
        let digits = Sha256::digest(&content);
        let digits: String = digits.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Self {
            digest: format!("sha256:{digits}"),
            size: content.len() as u64,
            path,
        })
    }
}

impl Layer {
    pub(super) fn add_dir(mut self, path: &'static str, mode: u32) -> Self {
        self.dirs.push((path, mode));
        self
    }

    pub(super) fn add_symlink(
        mut self,
        path: impl Into<String>,
        target: impl Into<String>,
    ) -> Self {
        self.symlinks.push((path.into(), target.into()));
        self
    }

    pub(super) fn add_text_file(mut self, path: &'static str, mode: u32, text: &str) -> Self {
        self.text_files.push((path, mode, text.to_owned()));
        self
    }

    /// Adds a host file or directory tree at the same path in the layer.
    pub(super) fn add_host_path(mut self, path: &Path) -> Result<Self> {
        let mut pending = vec![path.to_owned()];
        while let Some(path) = pending.pop() {
            if !path.is_dir() {
                self.host_files.insert(path.clone(), path);
                continue;
            }
            for entry in fs::read_dir(&path).map_err(Error::io(path.display()))? {
                pending.push(entry.map_err(Error::io(path.display()))?.path());
            }
        }
        Ok(self)
    }

    /// Adds the host binary or module at `path` as `destination`, and its shared libraries.
    pub(super) fn add_binary(mut self, path: &Path, destination: &str) -> Result<Self> {
        // `ldd` fails for statically linked binaries, which need no libraries.
        let ldd_output = run_command(system_command("ldd").arg(path)).unwrap_or_default();
        for library in ldd_output
            .split_whitespace()
            .filter(|word| word.starts_with('/'))
        {
            let library = Path::new(library);
            // On Debian and in the images, /lib is a symlink to /usr/lib.
            let dir = library
                .parent()
                .and_then(|parent| parent.canonicalize().ok());
            if let (Some(dir), Some(name)) = (dir, library.file_name()) {
                // An image has no ld.so.cache, so a library from /opt or /usr/local goes where the loader looks.
                let is_searched = dir.to_string_lossy().starts_with("/usr/lib");
                let dir = if is_searched { dir } else { "/usr/lib".into() };
                self.host_files.insert(dir.join(name), library.to_owned());
            }
        }
        self.host_files
            .insert(PathBuf::from(destination), path.to_owned());
        Ok(self)
    }

    /// Looks up binaries in the host's `PATH` and adds each as `/usr/bin/NAME`.
    pub(super) fn add_binaries_from_path(self, names: &[&str]) -> Result<Self> {
        names.iter().try_fold(self, |layer, name| {
            let found = run_command(system_command("which").arg(name))?;
            layer.add_binary(Path::new(found.trim()), &format!("/usr/bin/{name}"))
        })
    }

    /// Writes the layer as a tar archive at `path` and returns it as a blob.
    pub(super) fn write_blob(&self, path: &Path) -> Result<Blob> {
        self.write_tar(path).map_err(Error::io(path.display()))?;
        Blob::from_file(path.to_owned())
    }

    fn write_tar(&self, path: &Path) -> io::Result<()> {
        let mut archive = Builder::new(BufWriter::new(File::create(path)?));
        for (path, mode) in &self.dirs {
            let mut header = new_tar_header(EntryType::Directory, *mode);
            archive.append_data(&mut header, to_archive_path(path), io::empty())?;
        }
        for (path, to) in &self.symlinks {
            let mut header = new_tar_header(EntryType::Symlink, 0o777);
            archive.append_link(&mut header, to_archive_path(path), to)?;
        }
        for (path, mode, text) in &self.text_files {
            let mut header = new_tar_header(EntryType::Regular, *mode);
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, to_archive_path(path), text.as_bytes())?;
        }
        for (to, from) in &self.host_files {
            let content = fs::read(from)?;
            let mut header = new_tar_header(EntryType::Regular, 0o755);
            header.set_size(content.len() as u64);
            let to = to.strip_prefix("/").unwrap_or(to);
            archive.append_data(&mut header, to, &content[..])?;
        }
        archive.into_inner()?.flush()
    }
}

/// Strips the leading slash, because paths in a tar archive are relative.
fn to_archive_path(path: &str) -> &str {
    path.trim_start_matches('/')
}

/// Creates a tar header for an empty entry, leaving the owner (root) and the modification time at
/// zero.
fn new_tar_header(kind: EntryType, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(0);
    header
}
