//! Layers of images: files of this machine, with the libraries that programs need.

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
    host_command::{run, tool},
};

/// A file by its SHA-256, as registries serve it.
#[derive(Clone, Debug)]
pub(super) struct Blob {
    /// `sha256:` and its digits.
    pub(super) digest: String,
    pub(super) size: u64,
    pub(super) path: PathBuf,
}

/// What is in a layer, by the path there.
#[derive(Debug, Default)]
pub(super) struct Layer {
    files: BTreeMap<PathBuf, PathBuf>,
    texts: Vec<(&'static str, u32, String)>,
    links: Vec<(String, String)>,
    dirs: Vec<(&'static str, u32)>,
}

impl Blob {
    /// Writes an object into a directory, as a file of the digest's name.
    pub(super) fn write(dir: &Path, object: &Value) -> Result<Self> {
        let draft = dir.join("draft");
        fs::write(&draft, object.to_string()).map_err(Error::io(draft.display()))?;
        let blob = Self::of(draft)?;
        let path = dir.join(&blob.digest);
        fs::rename(&blob.path, &path).map_err(Error::io(path.display()))?;
        Ok(Self { path, ..blob })
    }

    pub(super) fn of(path: PathBuf) -> Result<Self> {
        let content = fs::read(&path).map_err(Error::io(path.display()))?;
        let digits = Sha256::digest(&content);
        let digits: String = digits.iter().map(|it| format!("{it:02x}")).collect();
        Ok(Self {
            digest: format!("sha256:{digits}"),
            size: content.len() as u64,
            path,
        })
    }
}

impl Layer {
    pub(super) fn dir(mut self, path: &'static str, mode: u32) -> Self {
        self.dirs.push((path, mode));
        self
    }

    pub(super) fn link(mut self, path: impl Into<String>, to: impl Into<String>) -> Self {
        self.links.push((path.into(), to.into()));
        self
    }

    pub(super) fn text(mut self, path: &'static str, mode: u32, text: &str) -> Self {
        self.texts.push((path, mode, text.to_owned()));
        self
    }

    /// A file or a whole directory, at the same path as here.
    pub(super) fn copy(mut self, path: &Path) -> Result<Self> {
        let mut left = vec![path.to_owned()];
        while let Some(path) = left.pop() {
            if !path.is_dir() {
                self.files.insert(path.clone(), path);
                continue;
            }
            for entry in fs::read_dir(&path).map_err(Error::io(path.display()))? {
                left.push(entry.map_err(Error::io(path.display()))?.path());
            }
        }
        Ok(self)
    }

    /// A program or a module, at this path, with its libraries at their own.
    pub(super) fn program(mut self, path: &Path, to: &str) -> Result<Self> {
        // It fails for what is linked to none.
        let listed = run(tool("ldd").arg(path)).unwrap_or_default();
        for library in listed.split_whitespace().filter(|it| it.starts_with('/')) {
            let library = Path::new(library);
            // Debian's /lib is a link to /usr/lib, and so it is in images.
            let dir = library.parent().and_then(|it| it.canonicalize().ok());
            if let (Some(dir), Some(name)) = (dir, library.file_name()) {
                self.files.insert(dir.join(name), library.to_owned());
            }
        }
        self.files.insert(PathBuf::from(to), path.to_owned());
        Ok(self)
    }

    /// Programs of this machine by their names, as `/usr/bin/NAME`.
    pub(super) fn programs(self, names: &[&str]) -> Result<Self> {
        names.iter().try_fold(self, |layer, name| {
            let found = run(tool("which").arg(name))?;
            layer.program(Path::new(found.trim()), &format!("/usr/bin/{name}"))
        })
    }

    /// Writes it as an archive.
    pub(super) fn write(&self, path: &Path) -> Result<Blob> {
        self.archive(path).map_err(Error::io(path.display()))?;
        Blob::of(path.to_owned())
    }

    fn archive(&self, path: &Path) -> io::Result<()> {
        let mut archive = Builder::new(BufWriter::new(File::create(path)?));
        for (path, mode) in &self.dirs {
            let mut header = header(EntryType::Directory, *mode);
            archive.append_data(&mut header, inside(path), io::empty())?;
        }
        for (path, to) in &self.links {
            let mut header = header(EntryType::Symlink, 0o777);
            archive.append_link(&mut header, inside(path), to)?;
        }
        for (path, mode, text) in &self.texts {
            let mut header = header(EntryType::Regular, *mode);
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, inside(path), text.as_bytes())?;
        }
        for (to, from) in &self.files {
            let content = fs::read(from)?;
            let mut header = header(EntryType::Regular, 0o755);
            header.set_size(content.len() as u64);
            let to = to.strip_prefix("/").unwrap_or(to);
            archive.append_data(&mut header, to, &content[..])?;
        }
        archive.into_inner()?.flush()
    }
}

/// Archives have paths without the first slash.
fn inside(path: &str) -> &str {
    path.trim_start_matches('/')
}

/// Of root's, and of no certain time.
fn header(kind: EntryType, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(0);
    header
}
