//! Runs a check of the host's rules in the background, whenever they or its inputs have changed.

use std::{
    io,
    time::{Duration, Instant},
};

use lb_datapath::read_legacy_tables;
use lb_linux::net::nftables::{self, FilterTracer};

use crate::runtime::paced_job::PacedJob;

/// The interval in multiples of a check's CPU time, which bounds that for a large ruleset.
const IDLE_FACTOR: u32 = 30;

pub(crate) trait RuleCheck: PartialEq + Send + 'static {
    type Output: Send + 'static;

    fn check_rules(&self, tracer: &mut FilterTracer) -> io::Result<Self::Output>;
}

/// The generation of nftables, if the kernel has that, and the inputs of a check.
type Checked<C> = (Option<u32>, C);
/// The result of a run, which has no output if nothing has changed since the last one.
type Run<C> = (Checked<C>, Option<<C as RuleCheck>::Output>);

pub(crate) struct CheckJob<C: RuleCheck> {
    /// What the last check has seen.
    checked: Option<Checked<C>>,
    has_run: bool,
    job: PacedJob<Run<C>>,
}

impl<C: RuleCheck> Default for CheckJob<C> {
    fn default() -> Self {
        Self {
            checked: None,
            has_run: false,
            job: PacedJob::default(),
        }
    }
}

impl<C: RuleCheck> CheckJob<C> {
    pub(crate) const fn has_run(&self) -> bool {
        self.has_run
    }

    /// Returns the output of a check that has ended since the last call.
    pub(crate) fn take_output(&mut self) -> Option<C::Output> {
        let result = self.job.take_result()?;
        self.record_result(result)
    }

    /// Waits until a check ends, and forever if none is under way. Cancel safe.
    pub(crate) async fn wait_for_output(&mut self) -> Option<C::Output> {
        let result = self.job.wait_for_result().await;
        self.record_result(result)
    }

    /// Returns the inputs of the last check, unless that has failed or is under way.
    pub(crate) fn find_checked_inputs(&self) -> Option<&C> {
        self.checked.as_ref().map(|(_, inputs)| inputs)
    }

    fn record_result(&mut self, result: anyhow::Result<Run<C>>) -> Option<C::Output> {
        self.has_run = true;
        // The rules or the links have changed while they were read, so the check runs again.
        let result =
            result.inspect_err(|error| tracing::debug!("reading the host's rules: {error}"));
        let (checked, output) = result.ok()?;
        self.checked = Some(checked);
        output
    }

    /// Makes the next check run in any case. Routes and sysctls have no generation.
    pub(crate) fn invalidate_output(&mut self) {
        self.checked = None;
    }

    /// Returns the time from which a check may start, or `None` during one.
    pub(crate) fn find_due_time(&self) -> Option<Instant> {
        self.job.find_due_time(self.compute_pause())
    }

    fn compute_pause(&self) -> Duration {
        self.job.pace().cost.cpu_time * IDLE_FACTOR
    }

    pub(crate) fn start_if_due(
        &mut self,
        min_interval: Duration,
        collect_inputs: impl FnOnce() -> C,
    ) {
        if self.job.is_due(min_interval.max(self.compute_pause())) {
            self.start(collect_inputs());
        }
    }

    /// Starts a check, which must be due.
    pub(crate) fn start(&mut self, check: C) {
        let previous = self.checked.take();
        self.job
            .start(move || run_unless_unchanged(check, previous.as_ref()));
    }

    /// Runs a check on this thread. It has no output if nothing has changed.
    pub(crate) fn run_now(&mut self, check: C) -> io::Result<Option<C::Output>> {
        let (checked, output) = run_unless_unchanged(check, self.checked.take().as_ref())?;
        self.checked = Some(checked);
        Ok(output)
    }
}

fn run_unless_unchanged<C: RuleCheck>(
    check: C,
    previous: Option<&Checked<C>>,
) -> io::Result<Run<C>> {
    let current = (nftables::read_generation().ok(), check);
    let legacy_tables = read_legacy_tables()?;
    // iptables-legacy has no generation.
    if legacy_tables.is_empty() && previous == Some(&current) {
        return Ok((current, None));
    }
    let tracer = &mut FilterTracer::open(current.0.is_some(), &legacy_tables)?;
    let output = current.1.check_rules(tracer)?;
    Ok((current, Some(output)))
}
