//! Where services come from: a cluster, manifests, a configuration file, flags.
//!
//! Every source is read as a whole and ends in one [`Desired`]. Of objects of Kubernetes each one
//! counts by itself: one that is not valid stays what it was. A configuration file is taken whole or
//! refused whole, and what was in force before stays in force then.

#[cfg(test)]
mod cases;
pub mod cluster;
pub mod config;
mod documents;
mod duration;
pub mod flags;
pub mod gateway;
mod health;
pub mod kubernetes;
mod lease;
pub mod manifest;
pub mod metallb;
mod object;
mod reader;
mod rules;
mod stamp;
mod standalone;
pub mod state_file;
pub mod tcp_table;
pub mod text;
pub mod watch;
mod yaml;

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use lb_model::Desired;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};

use self::rules::Objection;

/// How long a burst may go on before its source is read all the same.
const PATIENCE: Duration = Duration::from_millis(20);

/// A place that says which services shall exist.
#[derive(Clone, Debug)]
pub enum Source {
    /// A directory of Kubernetes YAML, or one file of it, see [`manifest`].
    Manifests(PathBuf),
    /// One YAML file in Naru's own form, see [`config`].
    Config(PathBuf),
    /// `--vip` and `--backend`, see [`flags`].
    Flags(flags::Flags),
    /// The API server of a cluster, see [`cluster`].
    Cluster(cluster::Cluster),
}

impl Source {
    /// What `path` holds: manifests, or a configuration.
    pub fn at(path: PathBuf) -> Self {
        let is_of_object = |line: &str| {
            let line = line.trim_start_matches([' ', '\t', '{', '"', '-']);
            line.starts_with("apiVersion") || line.starts_with("kind")
        };
        match text::contents(&path) {
            Ok(text) if !text.lines().any(is_of_object) => Self::Config(path),
            Ok(_) => Self::Manifests(path),
            Err(_) if path.is_file() => Self::Config(path),
            Err(_) => Self::Manifests(path),
        }
    }

    /// Reads the source once. Blocks on the file system, or until a cluster has answered.
    pub fn load(&self) -> Outcome {
        match self {
            Self::Manifests(dir) => manifest::load(dir),
            Self::Config(file) => config::load(file),
            Self::Flags(flags) => flags.desired(),
            Self::Cluster(cluster) => cluster.load(),
        }
    }

    /// Reads the source now and after every change, until the receiver is dropped.
    ///
    /// The first outcome is the state found at the call. An outcome that equals the
    /// one before it is not sent again. Needs a running tokio runtime.
    pub fn watch(self) -> mpsc::Receiver<News<Outcome>> {
        self.watch_and_reload(Arc::default())
    }

    /// The same; what it says is also read and sent again each time that `reload` is notified. A cluster
    /// is followed all the time anyway.
    pub fn watch_and_reload(self, reload: Arc<Notify>) -> mpsc::Receiver<News<Outcome>> {
        watch::spawn(self, reload)
    }
}

/// What a source says now.
#[derive(Clone, Debug)]
pub struct News<T> {
    /// It.
    pub what: T,
    /// When the first word came of what is new in it.
    pub since: Instant,
}

impl<T> News<T> {
    /// What nobody had to wait for.
    pub fn now(what: T) -> Self {
        let since = Instant::now();
        Self { what, since }
    }
}

/// What reading a source gives.
pub type Outcome = Result<Loaded, Rejected>;

/// A source that was valid as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loaded {
    /// The services it asks for.
    pub desired: Desired,
    /// What its author may want to know, in the order of files and lines.
    pub notes: Vec<Note>,
}

impl Loaded {
    /// What in files does not count as it is. It stays in force as it was before, where that is known.
    pub fn problems(&self) -> impl Iterator<Item = &Note> {
        self.notes.iter().filter(|it| it.is_problem())
    }

    /// Whether some of what the administrators of a cluster say does not count as it is; what
    /// authors of its Services say is not about all.
    pub fn is_stale(&self) -> bool {
        let theirs = |it: &Note| {
            let kind = it.object.split(' ').next();
            matches!(kind, Some("Service" | "EndpointSlice"))
        };
        self.notes.iter().any(|it| it.refused && !theirs(it))
    }
}

/// A source that was refused, with all that is wrong with it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Rejected {
    /// Never empty; in the order of files and lines.
    pub problems: Vec<Problem>,
}

impl Rejected {
    /// For what is wrong with a cluster, and no object of it.
    fn of_cluster(what: impl Iterator<Item = String>, remedy: &str) -> Self {
        let mut findings = Findings::default();
        for what in what {
            findings.problem(&Origin::Cluster, "", what, remedy);
        }
        let problems = findings.problems;
        Self { problems }
    }
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problems: Vec<String> = self.problems.iter().map(Problem::to_string).collect();
        f.write_str(&problems.join("\n"))
    }
}

/// Where an object was read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// A line of a file.
    File {
        /// Name of the file, relative to what the user named.
        file: Arc<str>,
        /// Line, from 1; 0 for the file as a whole.
        line: u64,
    },
    /// The API of a cluster.
    Cluster,
    /// The command line.
    CommandLine,
}

impl Origin {
    pub(crate) fn file(file: &str) -> Self {
        Self::line(&Arc::from(file), 0)
    }

    pub(crate) fn line(file: &Arc<str>, line: u64) -> Self {
        Self::File {
            file: Arc::clone(file),
            line,
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { file, line: 0 } => f.write_str(file),
            Self::File { file, line } => write!(f, "{file}:{line}"),
            Self::Cluster => f.write_str("cluster"),
            Self::CommandLine => f.write_str("command line"),
        }
    }
}

/// One thing that makes a source invalid.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// Where it stands.
    pub origin: Origin,
    /// The object, as in `Service default/web`; empty where there is none yet.
    pub object: String,
    /// What is wrong.
    pub what: String,
    /// What to do about it.
    pub remedy: String,
    /// The other object that it cannot stand beside; empty where it is wrong in itself.
    pub against: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        message(f, &self.origin, &self.object, &self.what)?;
        write!(f, "; {}", self.remedy)
    }
}

/// Something that is no error, but may not be what the author expects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    /// Where it stands.
    pub origin: Origin,
    /// The object, as in `Service default/web`; empty where there is none.
    pub object: String,
    /// What there is to know.
    pub what: String,
    /// Whether the object does not count as it is.
    pub refused: bool,
}

impl Note {
    /// Whether it is about something in a file that does not count as it is: whoever reads this wrote it.
    pub fn is_problem(&self) -> bool {
        self.refused && matches!(self.origin, Origin::File { .. })
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        message(f, &self.origin, &self.object, &self.what)
    }
}

fn message(f: &mut fmt::Formatter<'_>, origin: &Origin, object: &str, what: &str) -> fmt::Result {
    write!(f, "{origin}: ")?;
    if !object.is_empty() {
        write!(f, "{object}: ")?;
    }
    f.write_str(what)
}

/// An object that is being read: all that is found is told of it.
pub(crate) struct About<'a> {
    origin: &'a Origin,
    /// What messages call it.
    object: &'a str,
    pub(crate) findings: &'a mut Findings,
}

impl About<'_> {
    pub(crate) fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings
            .problem(self.origin, self.object, what, remedy);
    }

    pub(crate) fn note(&mut self, what: impl Into<String>) {
        self.findings.note(self.origin, self.object, what);
    }

    /// The same object, of which something stands elsewhere.
    pub(crate) fn at<'a>(&'a mut self, origin: &'a Origin) -> About<'a> {
        self.findings.about(origin, self.object)
    }

    /// What was read; none where there is an objection, which is told.
    pub(crate) fn read<T>(&mut self, read: Result<T, Objection>) -> Option<T> {
        read.map_err(|it| self.problem(it.what, it.remedy)).ok()
    }

    /// The same of a field that is to be named.
    pub(crate) fn read_in<T>(&mut self, field: &str, read: Result<T, Objection>) -> Option<T> {
        self.read(read.map_err(|it| Objection {
            what: format!("{field}: {}", it.what),
            ..it
        }))
    }
}

/// Collects what a pass over a source finds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    pub(crate) problems: Vec<Problem>,
    pub(crate) notes: Vec<Note>,
}

impl Findings {
    pub(crate) fn problem(
        &mut self,
        origin: &Origin,
        object: &str,
        what: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.conflict(origin, object, "", what, remedy);
    }

    /// A problem of two objects that cannot stand beside each other, told of the first.
    pub(crate) fn conflict(
        &mut self,
        origin: &Origin,
        object: &str,
        against: &str,
        what: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.problems.push(Problem {
            origin: origin.clone(),
            object: object.to_owned(),
            against: against.to_owned(),
            what: what.into(),
            remedy: remedy.into(),
        });
    }

    pub(crate) fn note(&mut self, origin: &Origin, object: &str, what: impl Into<String>) {
        self.notes.push(Note {
            origin: origin.clone(),
            object: object.to_owned(),
            what: what.into(),
            refused: false,
        });
    }

    /// For what is found about one object.
    pub(crate) fn about<'a>(&'a mut self, origin: &'a Origin, object: &'a str) -> About<'a> {
        About {
            origin,
            object,
            findings: self,
        }
    }

    /// Takes over what another pass has found.
    pub(crate) fn add(&mut self, other: &Self) {
        self.problems.extend_from_slice(&other.problems);
        self.notes.extend_from_slice(&other.notes);
    }

    /// Valid with `desired` unless a problem was found.
    pub(crate) fn outcome(mut self, desired: Desired) -> Outcome {
        if self.problems.is_empty() {
            self.notes.sort();
            self.notes.dedup();
            Ok(Loaded {
                desired,
                notes: self.notes,
            })
        } else {
            self.problems.sort();
            self.problems.dedup();
            Err(Rejected {
                problems: self.problems,
            })
        }
    }
}
