//! Priority for the threads whose silence others take for the node's death.

use rustix::{process::setpriority_process, thread::gettid};

/// Puts the calling thread before others. Without CAP_SYS_NICE it keeps the priority of the process,
/// which the systemd unit raises.
pub(crate) fn raise() {
    if let Err(error) = setpriority_process(Some(gettid()), -15) {
        tracing::debug!(%error, "the thread keeps its priority");
    }
}
