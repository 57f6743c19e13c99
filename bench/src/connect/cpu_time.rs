//! Measures the CPU time of everything involved in a request: client, pods, proxy, and the
//! `ksoftirqd` threads that process received packets.
//!
//! The kernel does most of a packet's work in the context of the sending process and charges it to
//! that process. CPU time is far less sensitive to other load on the machine than request rates
//! are.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use nix::{
    time::{clock_getcpuclockid, clock_gettime},
    unistd::Pid,
};

use crate::cores::{Cores, pin_task};

/// Reads the CPU time of a set of processes and of the `ksoftirqd` threads.
pub(super) struct CpuMeter {
    pids: Vec<u32>,
}

impl CpuMeter {
    pub(super) fn new(mut pids: Vec<u32>) -> Result<Self> {
        pids.extend(ksoftirqd_pids()?);
        Ok(Self { pids })
    }

    /// Returns the total CPU time that the processes have used so far.
    pub(super) fn read(&self) -> Result<Duration> {
        let read_one = |pid: &u32| {
            let time = clock_getcpuclockid(Pid::from_raw((*pid).try_into()?))
                .and_then(clock_gettime)
                .with_context(|| format!("process {pid}: cannot read its CPU time"))?;
            Ok(Duration::from(time))
        };
        self.pids.iter().map(read_one).sum()
    }
}

/// Moves single-threaded processes to the measured core, with the policy `SCHED_BATCH`. Each then
/// runs until it blocks, so that the number of context switches does not depend on timing.
pub(super) fn share_core_without_preemption(pids: &[u32]) -> Result<()> {
    let core = Cores::select()?.measured;
    for &pid in pids {
        pin_task(pid, core)?;
        let mut chrt = Command::new("chrt");
        let status = chrt
            .args(["--batch", "--pid", "0", &pid.to_string()])
            .status();
        ensure!(
            status.context("chrt")?.success(),
            "chrt failed for process {pid}"
        );
    }
    Ok(())
}

/// Returns the PIDs of the `ksoftirqd` threads, one per core.
fn ksoftirqd_pids() -> Result<Vec<u32>> {
    let mut threads = Vec::new();
    for entry in fs::read_dir("/proc").context("/proc")? {
        let entry = entry.context("/proc")?;
        // A process that exits during the scan is not `ksoftirqd`, so read errors are ignored.
        let command_name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        if command_name.starts_with("ksoftirqd/") {
            let pid = entry.file_name().to_string_lossy().parse();
            threads.push(pid.context("invalid process ID")?);
        }
    }
    Ok(threads)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Instant;

    use super::*;

    #[test]
    fn cpu_time_includes_threads_that_have_exited() {
        let meter = CpuMeter::new(vec![std::process::id()]).unwrap();
        let before = meter.read().unwrap();
        let work = || {
            let until = Instant::now() + Duration::from_millis(50);
            while Instant::now() < until {
                std::hint::black_box(until);
            }
        };
        std::thread::spawn(work).join().unwrap();
        assert!(meter.read().unwrap() - before > Duration::from_millis(1));
    }

    #[test]
    fn measuring_an_exited_process_fails_with_its_pid_in_the_error() {
        let mut child = Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let error = CpuMeter::new(vec![child.id()]).unwrap().read().unwrap_err();
        assert!(format!("{error:#}").contains(&format!("process {}", child.id())));
    }
}
