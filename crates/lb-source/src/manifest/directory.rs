//! A directory of manifests, read again and again: only the files that have changed are.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use rayon::iter::{IntoParallelIterator, ParallelIterator};
use sha2::{Digest, Sha256};

use super::{
    is_manifest_name, kubernetes, last_valid::Force, name, no_directory, no_files, outcome,
    read_text, unreadable,
};
use crate::{Findings, Outcome, lease::is_written, stamp::Stamp, text::contents};

/// For so long after a file was changed, what is missing in it or with it may come yet: it may be
/// written in steps, or be replaced by one that is not there for a moment.
pub(crate) const UNFINISHED: Duration = Duration::from_millis(500);
/// Who has a file open and writes nothing for so long has finished it.
pub(crate) const IDLE: Duration = Duration::from_secs(10);

/// A directory, and what its files said when they were read last.
#[derive(Debug)]
pub(crate) struct Directory {
    path: PathBuf,
    /// The one file that is to be read, where it is no directory that was named.
    only: Option<OsString>,
    /// Of the directory itself, and of everything in it that could be a manifest.
    seen: Listing,
    /// By name.
    files: BTreeMap<OsString, File>,
    /// Files that may be without some of what they shall say, and until when.
    unfinished: BTreeMap<OsString, Instant>,
    services: kubernetes::Known,
    force: Force,
}

/// What may have changed in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Touched {
    /// Anything.
    All,
    /// The files of these names.
    Files(BTreeSet<OsString>),
}

/// What `stat` says of the files of a directory, and of itself; nothing where it says nothing.
#[derive(Debug, Default, PartialEq, Eq)]
struct Listing {
    itself: Option<Stamp>,
    files: BTreeMap<OsString, Option<Stamp>>,
}

/// A file that could be read.
#[derive(Debug)]
struct File {
    stamp: Stamp,
    /// Whether another text may have come in its place without another stamp.
    young: bool,
    digest: [u8; 32],
    parsed: Parsed,
}

/// What a file says.
#[derive(Debug, Default)]
struct Parsed {
    objects: kubernetes::Objects,
    findings: Findings,
}

impl Directory {
    /// Nothing of it is read yet.
    pub(crate) fn new(path: PathBuf) -> Self {
        let (path, only) = match (path.parent(), path.file_name()) {
            (Some(dir), Some(name)) if path.is_file() => (dir.to_owned(), Some(name.to_owned())),
            _ => (path, None),
        };
        Self {
            path,
            only,
            seen: Listing::default(),
            files: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            services: kubernetes::Known::default(),
            force: Force::default(),
        }
    }

    /// Whether something has changed since it was looked at, or may have without showing it.
    pub(crate) fn is_stale(&self) -> bool {
        let now = SystemTime::now();
        let settled = |file: &File| file.young && !file.stamp.is_young(now);
        self.files.values().any(settled) || self.list().unwrap_or_default() != self.seen
    }

    /// When it is to be looked at again though nothing is told of it.
    pub(crate) fn next_look(&self) -> Option<Instant> {
        self.unfinished.values().min().copied()
    }

    /// What it says now, if all of it is valid.
    pub(crate) fn load(&mut self) -> Outcome {
        self.said(&Touched::All)
    }

    fn said(&mut self, touched: &Touched) -> Outcome {
        let findings = self.look(touched, false).unwrap_or_else(|it| it);
        let objects = self.files.values().map(|it| &it.parsed.objects);
        outcome(objects, &mut self.services, findings)
    }

    /// What of it is valid, or was before, where nothing but this may have changed since it was asked
    /// for last.
    pub(crate) fn in_force(&mut self, touched: &Touched) -> Outcome {
        let findings = match self.look(touched, true) {
            Ok(findings) => findings,
            Err(findings) => return findings.outcome(Default::default()),
        };
        let objects = self.files.values().map(|it| &it.parsed.objects);
        let objects = kubernetes::Objects::gathered(objects);
        let names = self.unfinished.keys().filter_map(|it| it.to_str());
        self.force
            .outcome(objects, findings, &names.collect(), &mut self.services)
    }

    /// Reads the files that have changed, with `waits` but those that are being written; gives what
    /// there is to say of all.
    ///
    /// # Errors
    /// What there is to say where the directory cannot be read.
    fn look(&mut self, touched: &Touched, waits: bool) -> Result<Findings, Findings> {
        let mut findings = Findings::default();
        match touched {
            Touched::Files(names) if self.seen.itself.is_some() => {
                let names = names.iter().chain(self.unfinished.keys());
                self.seen.look_at(&self.path, names);
            }
            _ => {
                // Where that fails nothing is known: it is to be listed again.
                self.seen = Listing::default();
                self.seen = self.list().map_err(|error| {
                    no_directory(&self.path, &error, &mut findings);
                    std::mem::take(&mut findings)
                })?;
            }
        }
        if self.seen.files.is_empty() {
            no_files(&self.path, &mut findings);
        }
        let now = Instant::now();
        self.unfinished.retain(|_, until| *until > now);
        let until = now + UNFINISHED;
        let (seen, unfinished) = (&self.seen, &mut self.unfinished);
        self.files.retain(|name, _| {
            let is_there = seen.files.contains_key(name);
            if !is_there {
                unfinished.insert(name.clone(), until);
            }
            is_there
        });
        let mut changed = Vec::new();
        for (name, stamp) in &self.seen.files {
            let is_known = |it: &File| !it.young && Some(it.stamp) == *stamp;
            if self.files.get(name).is_some_and(is_known) {
                continue;
            }
            let path = self.path.join(name);
            let waits = waits && self.files.contains_key(name);
            let is_idle = stamp.is_some_and(|it| it.is_idle(IDLE));
            if waits && !is_idle && is_written(&path) == Some(true) {
                self.unfinished.insert(name.clone(), until);
                continue;
            }
            changed.push((name, path, *stamp, self.files.remove(name)));
        }
        let read = changed.into_par_iter().map(|(name, path, stamp, former)| {
            let before = former
                .as_ref()
                .map(|it| (it.stamp, it.parsed.objects.clone()));
            let read = File::read(&path, stamp, former);
            (name, path, before, read)
        });
        for (name, path, before, read) in read.collect::<Vec<_>>() {
            match read {
                Ok(file) => {
                    let shrinks = before.is_some_and(|(stamp, objects)| {
                        stamp.is_same_file(&file.stamp) && file.parsed.objects.lack_some(&objects)
                    });
                    if shrinks {
                        self.unfinished.insert(name.clone(), until);
                    }
                    self.files.insert(name.clone(), file);
                }
                Err(error) => unreadable(&path, &error, &mut findings),
            }
        }
        for file in self.files.values() {
            findings.add(&file.parsed.findings);
        }
        Ok(findings)
    }

    fn list(&self) -> io::Result<Listing> {
        Listing::of(&self.path, self.only.as_deref())
    }
}

impl Touched {
    /// Adds what else may have changed.
    pub(crate) fn add(&mut self, more: Self) {
        match (self, more) {
            (Self::Files(names), Self::Files(more)) => names.extend(more),
            (all, Self::All) => *all = Self::All,
            (Self::All, Self::Files(_)) => {}
        }
    }
}

impl Default for Touched {
    /// Nothing.
    fn default() -> Self {
        Self::Files(BTreeSet::new())
    }
}

impl Listing {
    /// Lists the files of a directory, or this one of them alone: its neighbours are no matter.
    fn of(dir: &Path, only: Option<&OsStr>) -> io::Result<Self> {
        // Before it is read: what comes meanwhile is a change.
        let itself = Self::stamp(dir);
        let names = match only {
            Some(name) => vec![name.to_owned()],
            None => {
                let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name()));
                names.collect::<io::Result<_>>()?
            }
        };
        let read = |it: &&OsString| only.is_some() || is_manifest_name(Some(it));
        let mut listing = Self::default();
        listing.look_at(dir, names.iter().filter(read));
        listing.itself = itself.filter(|_| only.is_none());
        Ok(listing)
    }

    /// Looks again at these files alone.
    fn look_at<'a>(&mut self, dir: &Path, names: impl Iterator<Item = &'a OsString>) {
        self.itself = Self::stamp(dir);
        for name in names {
            match Self::file(dir, name) {
                Some(stamp) => self.files.insert(name.clone(), stamp),
                None => self.files.remove(name),
            };
        }
    }

    fn stamp(path: &Path) -> Option<Stamp> {
        fs::metadata(path).ok().map(|it| Stamp::of(&it))
    }

    /// What `stat` says of a file; none where there is none of this name.
    fn file(dir: &Path, name: &OsStr) -> Option<Option<Stamp>> {
        let path = dir.join(name);
        let facts = fs::metadata(&path).ok();
        let gone = || {
            let error = fs::symlink_metadata(&path).err();
            error.is_some_and(|it| it.kind() == io::ErrorKind::NotFound)
        };
        match facts {
            Some(facts) => (!facts.is_dir()).then(|| Some(Stamp::of(&facts))),
            None => (!gone()).then_some(None),
        }
    }
}

impl File {
    /// What a file says that had this `stamp` a moment ago. It is not parsed again where it says
    /// the same as `before`. A failure is not kept: the next look may succeed.
    fn read(path: &Path, stamp: Option<Stamp>, before: Option<Self>) -> io::Result<Self> {
        // Before it is read: what is written after this moment has another stamp, or finds
        // the file young.
        let stamp = match stamp {
            Some(stamp) => stamp,
            None => Stamp::of(&fs::metadata(path)?),
        };
        let young = stamp.is_young(SystemTime::now());
        let text = contents(path)?;
        let digest = Sha256::digest(&text).into();
        let same = before.filter(|it| it.digest == digest);
        let parsed = same.map_or_else(|| Parsed::of(path, &text), |it| it.parsed);
        Ok(Self {
            stamp,
            young,
            digest,
            parsed,
        })
    }
}

impl Parsed {
    fn of(path: &Path, text: &str) -> Self {
        let mut parsed = Self::default();
        let Self { objects, findings } = &mut parsed;
        read_text(&name(path), text, objects, findings);
        parsed
    }
}

#[cfg(test)]
mod tests;
