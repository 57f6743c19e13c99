//! Pins threads and processes to cores, so that the measured work has one core to itself.
//!
//! Softirqs run on the core that raises them, so a packet's whole path through veth pairs stays on
//! the core of its sender.

use anyhow::{Context, Result};
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

/// The cores that a benchmark uses. Both are the same on a machine with one core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cores {
    /// The core of the measured work. It is the last one, because most interrupts go to the first.
    pub(crate) measured: usize,
    /// The core of set-up and background work.
    pub(crate) other: usize,
}

impl Cores {
    /// Selects the cores among those that the process may use.
    pub(crate) fn select() -> Result<Self> {
        let allowed = sched_getaffinity(Pid::this())?;
        let mut cores = (0..CpuSet::count()).filter(|core| allowed.is_set(*core) == Ok(true));
        let other = cores.next().context("no core to run on")?;
        let measured = cores.next_back().unwrap_or(other);
        Ok(Self { measured, other })
    }
}

/// Runs `work` in a new thread on `core`. Threads and processes that it starts inherit the core.
pub(crate) fn run_on_core<T: Send>(
    core: usize,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let run = || pin_this_thread(core).and_then(|()| work());
    let joined = std::thread::scope(|scope| scope.spawn(run).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

pub(crate) fn pin_this_thread(core: usize) -> Result<()> {
    pin_task(0, core)
}

/// Moves the thread or single-threaded process `id` to `core`.
pub(crate) fn pin_task(id: u32, core: usize) -> Result<()> {
    let mut single_core = CpuSet::new();
    single_core.set(core)?;
    sched_setaffinity(Pid::from_raw(id.try_into()?), &single_core)
        .with_context(|| format!("pinning task {id} to core {core}"))
}
