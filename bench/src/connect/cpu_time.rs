//! Measures the CPU time of everything involved in a request: client, pods, proxy, and the
//! `ksoftirqd` threads that process received packets.
//!
//! The kernel does most of a packet's work in the context of the sending process and charges it to
//! that process. CPU time is far less sensitive to other load on the machine than request rates
//! are.

use std::fs;
use std::time::Duration;

use anyhow::Context;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeVal;
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

/// Measures the CPU time that the servers and the client use during one wrk run.
pub(super) struct CpuMeter {
    server_pids: Vec<u32>,
    cpu_time_at_start: Duration,
}

// === impl CpuMeter ===

impl CpuMeter {
    /// Starts measuring the CPU time of the given server processes and of the `ksoftirqd` threads.
    pub(super) fn start(server_pids: Vec<u32>) -> anyhow::Result<Self> {
        let mut server_pids = server_pids;
        server_pids.extend(ksoftirqd_pids()?);
        let cpu_time_at_start = total_cpu_time(&server_pids)?;
        Ok(Self {
            server_pids,
            cpu_time_at_start,
        })
    }

    /// Returns the CPU time used since `start`. The client process must have exited, or its time is
    /// not counted.
    pub(super) fn stop(self) -> anyhow::Result<Duration> {
        Ok(total_cpu_time(&self.server_pids)?.saturating_sub(self.cpu_time_at_start))
    }
}

/// Returns the total CPU time used so far by the given processes, including their exited threads,
/// and by all exited children of this process.
fn total_cpu_time(server_pids: &[u32]) -> anyhow::Result<Duration> {
    let children = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let mut sum =
        timeval_to_duration(children.user_time()) + timeval_to_duration(children.system_time());
    for server_pid in server_pids {
        let pid = Pid::from_raw((*server_pid).try_into().context("invalid process ID")?);
        let cpu_time = clock_getcpuclockid(pid)
            .and_then(clock_gettime)
            .with_context(|| format!("process {server_pid}: cannot read its CPU time"))?;
        sum += Duration::from(cpu_time);
    }
    Ok(sum)
}

fn timeval_to_duration(value: TimeVal) -> Duration {
    let seconds = Duration::from_secs(value.tv_sec().unsigned_abs());
    seconds + Duration::from_micros(value.tv_usec().unsigned_abs())
}

/// Returns the PIDs of the `ksoftirqd` threads, one per core.
fn ksoftirqd_pids() -> anyhow::Result<Vec<u32>> {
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
        let meter = CpuMeter::start(vec![std::process::id()]).unwrap();
        let work = || {
            let until = Instant::now() + Duration::from_millis(50);
            while Instant::now() < until {
                std::hint::black_box(until);
            }
        };
        std::thread::spawn(work).join().unwrap();
        assert!(meter.stop().unwrap() > Duration::from_millis(1));
    }

    #[test]
    fn measuring_an_exited_process_fails_with_its_pid_in_the_error() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        let error = CpuMeter::start(vec![child.id()]).err().unwrap();
        assert!(format!("{error:#}").contains(&format!("process {}", child.id())));
    }
}
