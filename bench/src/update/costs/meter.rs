//! Reads the CPU time, the memory and the calls of `write` that a step costs.

use std::{
    fs,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use naru_lab::Agent;
use nix::{
    sys::{
        resource::{UsageWho, getrusage},
        time::TimeValLike,
    },
    time::{clock_getcpuclockid, clock_gettime},
    unistd::Pid,
};

use crate::{maps::pinned_maps_memory_bytes, rounds::median};

pub(super) const REPETITIONS: u32 = 5;
/// A step has ended when the agent takes less than a tenth of a core for this long. It is longer than the time for
/// which the agent collects the changes of the network.
const QUIET_TIME: Duration = Duration::from_millis(300);
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the agent's median CPU time for `step` in milliseconds. The first turn is a warm-up.
pub(super) fn measure_agent(agent: &Agent, step: impl Fn(u32) -> Result<()>) -> Result<f64> {
    measure_with_clock(agent, || read_cpu_time(agent), step)
}

/// Like [`measure_agent`], but adds the CPU time of the commands that `step` runs.
pub(super) fn measure_with_children(
    agent: &Agent,
    step: impl Fn(u32) -> Result<()>,
) -> Result<f64> {
    let read_clock = || Ok(read_cpu_time(agent)? + read_cpu_time_of_children()?);
    measure_with_clock(agent, read_clock, step)
}

fn measure_with_clock(
    agent: &Agent,
    read_clock: impl Fn() -> Result<Duration>,
    step: impl Fn(u32) -> Result<()>,
) -> Result<f64> {
    let measure_turn = |turn| {
        measure_once(&read_clock, || {
            step(turn)?;
            wait_until_quiet(agent)
        })
    };
    let times_ms: Vec<f64> = (0..=REPETITIONS).map(measure_turn).collect::<Result<_>>()?;
    Ok(median(&times_ms[1..]))
}

/// Returns the milliseconds by which a clock advances during `step`.
pub(super) fn measure_once(
    read_clock: impl Fn() -> Result<Duration>,
    step: impl FnOnce() -> Result<()>,
) -> Result<f64> {
    let before = read_clock()?;
    step()?;
    Ok(read_clock()?.saturating_sub(before).as_secs_f64() * 1e3)
}

/// Returns the agent's CPU time in milliseconds per second, as the mean of the next `seconds`.
pub(super) fn measure_load(agent: &Agent, seconds: u32) -> Result<f64> {
    let before = read_cpu_time(agent)?;
    sleep(Duration::from_secs(seconds.into()));
    Ok((read_cpu_time(agent)?.saturating_sub(before) / seconds).as_secs_f64() * 1e3)
}

/// Returns the MiB by which `step` raises the agent's resident memory at its peak.
pub(super) fn measure_peak_growth(agent: &Agent, step: impl FnOnce() -> Result<()>) -> Result<f64> {
    // This value resets the peak, see proc_pid_clear_refs(5).
    fs::write(format!("/proc/{}/clear_refs", find_pid(agent)?), "5")?;
    let before_kib = read_process_field(agent, "status", "VmHWM")?;
    step()?;
    Ok((read_process_field(agent, "status", "VmHWM")? - before_kib) / 1024.0)
}

pub(super) fn count_writes(agent: &Agent) -> Result<f64> {
    read_process_field(agent, "io", "syscw")
}

/// Returns how often the agent's present threads have gone to sleep.
pub(super) fn count_wake_ups(agent: &Agent) -> Result<f64> {
    let threads = fs::read_dir(format!("/proc/{}/task", find_pid(agent)?))?;
    let counts = threads.map(|thread| {
        let file = format!("task/{}/status", thread?.file_name().display());
        read_process_field(agent, &file, "voluntary_ctxt_switches")
    });
    counts.sum()
}

pub(super) fn read_map_mib(agent: &Agent) -> Result<f64> {
    Ok(pinned_maps_memory_bytes(agent.pin_dir())? as f64 / f64::from(1 << 20))
}

pub(super) fn wait_until_quiet(agent: &Agent) -> Result<()> {
    let began = Instant::now();
    loop {
        let before = read_cpu_time(agent)?;
        sleep(QUIET_TIME);
        if read_cpu_time(agent)?.saturating_sub(before) < QUIET_TIME / 10 {
            return Ok(());
        }
        ensure!(began.elapsed() < STEP_TIMEOUT, "the agent stays busy");
    }
}

pub(super) fn read_cpu_time(agent: &Agent) -> Result<Duration> {
    Ok(clock_gettime(clock_getcpuclockid(find_pid(agent)?)?)?.into())
}

pub(super) fn read_cpu_time_of_children() -> Result<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
    Ok(Duration::from_micros(microseconds.try_into()?))
}

fn read_process_field(agent: &Agent, file: &str, name: &str) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/{}/{file}", find_pid(agent)?))?;
    let mut words = text
        .split([':', ' ', '\t', '\n'])
        .filter(|word| !word.is_empty());
    words.find(|word| *word == name);
    let value = words
        .next()
        .with_context(|| format!("{file} has no {name}"))?;
    Ok(value.parse()?)
}

fn find_pid(agent: &Agent) -> Result<Pid> {
    let pid = agent.pid().context("the agent has ended")?;
    Ok(Pid::from_raw(pid.try_into()?))
}
