//! The lab's error type. Each error names the affected object and, if known, the remedy.

use std::fmt::Display;
use std::io;

/// The result of a lab operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a lab operation failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The process is not root, so it cannot create network namespaces.
    #[error("a lab creates network namespaces, which needs root: run it through sudo")]
    NotRoot,
    /// An external command could not be spawned.
    #[error("`{command}` could not be started: {source}{install_hint}")]
    Spawn {
        /// The command line that could not be spawned.
        command: String,
        /// The error from the operating system.
        source: io::Error,
        /// A hint on which package to install, with a leading separator. Empty if the package is
        /// unknown.
        install_hint: String,
    },
    /// An external command exited with a failure status.
    #[error("`{command}` failed ({status}): {stderr}")]
    CommandFailed {
        /// The command line, followed by the failing input line if the command ran a batch.
        command: String,
        /// The command's exit status.
        status: String,
        /// The command's standard error output.
        stderr: String,
    },
    /// A file operation or system call failed.
    #[error("{context}: {source}")]
    Io {
        /// The operation or path that failed.
        context: String,
        /// The error from the operating system.
        source: io::Error,
    },
    /// A lab component is missing or does not behave as expected.
    #[error("{subject}: {reason}")]
    Component {
        /// The name of the affected pod, agent, control plane or address.
        subject: String,
        /// A description of the problem, with the tail of a log if that helps.
        reason: String,
    },
}

impl Error {
    /// Creates an error about a lab component.
    pub(crate) fn new(subject: impl Display, reason: impl Display) -> Self {
        Self::Component {
            subject: subject.to_string(),
            reason: reason.to_string(),
        }
    }

    /// Returns a closure for `map_err` that wraps an I/O error together with `context`.
    pub(crate) fn io<E: Into<io::Error>>(context: impl Display) -> impl FnOnce(E) -> Self {
        let context = context.to_string();
        move |source| Self::Io {
            context,
            source: source.into(),
        }
    }
}
