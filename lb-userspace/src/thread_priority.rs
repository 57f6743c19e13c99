//! Priority for the threads whose silence others take for the node's death.

use rustix::{
    process::{getpriority_process, setpriority_process},
    thread::gettid,
};

/// Puts the calling thread before others. Without CAP_SYS_NICE it keeps the priority of the process,
/// which the systemd unit raises.
pub(crate) fn raise() {
    let thread = Some(gettid());
    let raise = |nice: i32| setpriority_process(thread, nice.min(-15));
    if let Err(error) = getpriority_process(thread).and_then(raise) {
        tracing::debug!(%error, "the thread keeps its priority");
    }
}
