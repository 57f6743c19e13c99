//! Raises the scheduling priority of the heartbeat threads, whose delay would make peers declare
//! this node dead.

use rustix::{
    process::{getpriority_process, setpriority_process},
    thread::gettid,
};

/// Lowers the calling thread's nice value to at most -15. That needs CAP_SYS_NICE, or the
/// RLIMIT_NICE of the systemd unit. Otherwise the thread keeps the process's priority.
pub fn raise_thread_priority() {
    let thread = Some(gettid());
    let set_nice = |nice: i32| setpriority_process(thread, nice.min(-15));
    if let Err(error) = getpriority_process(thread).and_then(set_nice) {
        tracing::debug!(%error, "cannot raise the thread's priority");
    }
}
