//! Runs a check of the host's rules in the background, whenever they or its inputs have changed.

use std::{io, time::Duration};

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

pub(crate) struct CheckJob<C: RuleCheck> {
    /// What the last check has seen.
    checked: Option<Checked<C>>,
    has_run: bool,
    /// A run has no output if nothing has changed since the last one.
    job: PacedJob<(Checked<C>, Option<C::Output>)>,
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

    pub(crate) fn is_due(&self, min_interval: Duration) -> bool {
        let pause = self.job.pace().cost.cpu_time * IDLE_FACTOR;
        self.job.is_due(min_interval.max(pause))
    }

    pub(crate) fn start_if_due(
        &mut self,
        min_interval: Duration,
        collect_inputs: impl FnOnce() -> C,
    ) {
        if self.is_due(min_interval) {
            self.start(collect_inputs());
        }
    }

    /// Starts a check, which must be due.
    pub(crate) fn start(&mut self, check: C) {
        let previous = self.checked.take();
        self.job
            .start(move || run_unless_unchanged(check, previous.as_ref()));
    }

    /// Runs a check on this thread.
    pub(crate) fn run_now(&mut self, check: C) -> io::Result<C::Output> {
        let (checked, output) = run_unless_unchanged(check, None)?;
        self.checked = Some(checked);
        output.ok_or_else(|| io::Error::other("the check did not run"))
    }
}

fn run_unless_unchanged<C: RuleCheck>(
    check: C,
    previous: Option<&Checked<C>>,
) -> io::Result<(Checked<C>, Option<C::Output>)> {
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
