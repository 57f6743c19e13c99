//! Limits the file descriptors of the subsystems whose demand depends on users or on remote clients.
//!
//! Health checks, HTTP connections and health check node ports each get at most a quarter of
//! `RLIMIT_NOFILE`. The last quarter stays free for maps, netlink, BGP and the control socket.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The soft limit of open files that the agent sets for itself, if the hard limit allows it.
const WANTED_OPEN_FILE_LIMIT: u64 = 65_536;
/// The kernel's default soft limit, assumed if the actual one cannot be read.
const DEFAULT_OPEN_FILE_LIMIT: u64 = 1024;

/// Raises the soft limit of open files, which is 1,024 under most shells and service managers.
pub fn raise_open_files_soft_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE).and_then(|(soft, hard)| {
        let wanted = WANTED_OPEN_FILE_LIMIT.min(hard).max(soft);
        setrlimit(Resource::RLIMIT_NOFILE, wanted, hard)
    });
    if let Err(error) = raised {
        tracing::warn!("the limit of open files cannot be raised: {error}");
    }
}

/// Returns the number of file descriptors that health checks, HTTP connections or health check node
/// ports may each hold: a quarter of the soft `RLIMIT_NOFILE`.
pub fn max_descriptors_per_subsystem() -> usize {
    let limit =
        getrlimit(Resource::RLIMIT_NOFILE).map_or(DEFAULT_OPEN_FILE_LIMIT, |(soft, _)| soft);
    usize::try_from(limit / 4).unwrap_or(usize::MAX).max(1)
}
