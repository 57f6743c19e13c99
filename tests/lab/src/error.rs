//! What can go wrong in a lab; each error names the object and, where there is one,
//! the remedy.

use std::fmt::Display;
use std::io;

/// The result of what a lab does.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why the lab could not do what was asked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Namespaces need root.
    #[error("a lab makes network namespaces, which needs root: run it through sudo")]
    NotRoot,
    /// A tool could not be started at all.
    #[error("`{command}` could not be started: {source}{remedy}")]
    Start {
        /// The command line.
        command: String,
        /// What the system said.
        source: io::Error,
        /// What to install, with a leading separator; empty where unknown.
        remedy: String,
    },
    /// A tool ran and failed.
    #[error("`{command}` failed ({status}): {stderr}")]
    Command {
        /// The command line, with the failing line of a batch.
        command: String,
        /// How it ended.
        status: String,
        /// What it said.
        stderr: String,
    },
    /// A file or a system call.
    #[error("{what}: {source}")]
    Io {
        /// What was being done, and to what.
        what: String,
        /// What the system said.
        source: io::Error,
    },
    /// A part of the lab that is not there, or does not do what it should.
    #[error("{what}: {reason}")]
    Part {
        /// The pod, agent, control plane or address.
        what: String,
        /// What is wrong, with the end of a log where that helps.
        reason: String,
    },
}

impl Error {
    /// An error of a part of the lab.
    pub(crate) fn new(what: impl Display, reason: impl Display) -> Self {
        Self::Part {
            what: what.to_string(),
            reason: reason.to_string(),
        }
    }

    /// For `map_err`: an error of the system together with what was being done.
    pub(crate) fn io<E: Into<io::Error>>(what: impl Display) -> impl FnOnce(E) -> Self {
        let what = what.to_string();
        move |source| Self::Io {
            what,
            source: source.into(),
        }
    }
}
