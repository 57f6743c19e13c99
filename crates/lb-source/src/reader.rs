//! Files that are read again and again.

use std::{fs, path::PathBuf, time::Instant};

use lb_model::ServiceName;

use super::{
    Loaded, Outcome, config,
    lease::is_written,
    manifest::{Directory, IDLE, Touched, UNFINISHED},
    stamp::Stamp,
};

/// Reads files, and remembers of them what need not be read again.
#[derive(Debug)]
pub(super) enum Reader {
    Manifests(Box<Directory>),
    Config(Box<ConfigFile>),
}

impl Reader {
    /// Nothing is read yet.
    pub(super) fn new(path: PathBuf, is_of_manifests: bool) -> Self {
        match is_of_manifests {
            true => Self::Manifests(Box::new(Directory::new(path))),
            false => Self::Config(Box::new(ConfigFile {
                path,
                ..ConfigFile::default()
            })),
        }
    }

    /// What is to be in force now, where nothing but this may have changed since: also of files that
    /// are being written, or are valid only in part. Blocks on the file system.
    pub(super) fn in_force(&mut self, touched: &Touched) -> Outcome {
        match self {
            Self::Manifests(directory) => directory.in_force(touched),
            Self::Config(file) => file.in_force(),
        }
    }

    /// When it is to be read again though nothing is told of it.
    pub(super) fn next_look(&self) -> Option<Instant> {
        match self {
            Self::Manifests(directory) => directory.next_look(),
            Self::Config(file) => file.next_look,
        }
    }

    /// Whether the files may say something else since they were read. Blocks on the file system.
    pub(super) fn is_stale(&self) -> bool {
        match self {
            Self::Manifests(directory) => directory.is_stale(),
            Self::Config(file) => stamp(&file.path) != file.seen,
        }
    }
}

/// A configuration file, and what it said when it was valid last.
#[derive(Debug, Default)]
pub(super) struct ConfigFile {
    path: PathBuf,
    /// As it was before it was read.
    seen: Option<Stamp>,
    last: Option<Loaded>,
    /// As it was when services were missing in it.
    shrunk: Option<Stamp>,
    next_look: Option<Instant>,
}

impl ConfigFile {
    /// What it says, or said before somebody began to write it.
    fn in_force(&mut self) -> Outcome {
        // First, so that a change in between is seen the next time.
        self.seen = stamp(&self.path);
        let now = Instant::now();
        let is_due = self.next_look.take().is_some_and(|it| it <= now);
        let is_idle = self.seen.is_some_and(|it| it.is_idle(IDLE));
        let is_open = !is_idle && is_written(&self.path) == Some(true);
        let outcome = match &self.last {
            Some(last) if is_open => Ok(last.clone()),
            _ => config::load(&self.path),
        };
        let (Some(last), Ok(loaded)) = (&self.last, &outcome) else {
            self.last = outcome.as_ref().ok().cloned().or(self.last.take());
            return outcome;
        };
        let services = &loaded.desired.services;
        let is_there = |it: &ServiceName| services.contains_key(it);
        let shrinks = !last.desired.services.keys().all(is_there);
        let has_stood = is_due && self.shrunk == self.seen;
        if is_open || shrinks && !has_stood {
            self.shrunk = self.seen;
            self.next_look = Some(now + UNFINISHED);
            return Ok(last.clone());
        }
        self.last = Some(loaded.clone());
        outcome
    }
}

fn stamp(file: &PathBuf) -> Option<Stamp> {
    fs::metadata(file).ok().as_ref().map(Stamp::of)
}
