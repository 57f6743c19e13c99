//! The errors of health checks. They distinguish a failure of the backend from a failure of the agent's
//! own host to run the check.

use std::io;

use nix::errno::Errno;

/// The errors of `socket` and `connect` that this host causes, whatever the state of the backend.
/// Routing errors are not among them, because they also keep clients from reaching the backend.
const HOST_ERRORS: [Errno; 9] = [
    // No file descriptor, memory or epoll watch is left.
    Errno::EMFILE,
    Errno::ENFILE,
    Errno::ENOMEM,
    Errno::ENOBUFS,
    Errno::ENOSPC,
    // No source address or ephemeral port is available.
    Errno::EADDRNOTAVAIL,
    Errno::EADDRINUSE,
    // The host does not let the agent open such a connection.
    Errno::EAFNOSUPPORT,
    Errno::EPERM,
];

/// The reason why a health check did not pass.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The backend failed the check.
    #[error("{0}")]
    Backend(String),
    /// This host could not run the check, so the backend's state is unknown.
    #[error("{0}")]
    Host(String),
}

impl CheckError {
    /// Classifies the error of a socket call. `action` describes the call, as in `connecting to X`.
    pub(super) fn from_socket_error(action: &str, error: &io::Error) -> Self {
        let message = format!("{action}: {error}");
        match error.raw_os_error().map(Errno::from_raw) {
            Some(errno) if HOST_ERRORS.contains(&errno) => Self::Host(message),
            _ => Self::Backend(message),
        }
    }
}

/// Maximum number of characters that an error repeats from a server or a command.
const MAX_QUOTED_CHARS: usize = 300;

/// Truncates text from a checked server or from a check command to [`MAX_QUOTED_CHARS`], for use in an
/// error message. Its control characters are escaped where the error is printed.
pub(super) fn truncate_untrusted_text(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
