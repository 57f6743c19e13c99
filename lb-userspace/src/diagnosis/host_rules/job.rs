//! Runs a check of the host's rules in the background, whenever they or its inputs have changed.

use std::{
    io,
    time::{Duration, Instant},
};

use lb_datapath::read_legacy_tables;
use lb_linux::net::nftables::{self, FilterTracer};
use nix::time::ClockId;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// The interval in multiples of a check's CPU time, which bounds that for a large ruleset.
const IDLE_FACTOR: u32 = 30;

pub(super) trait RuleCheck: PartialEq + Send + 'static {
    type Output: Send + 'static;

    fn check_rules(&self, tracer: &mut FilterTracer) -> io::Result<Self::Output>;
}

pub(super) struct CheckJob<C: RuleCheck> {
    /// The generation of nftables, if the kernel has that, and the inputs of the last check.
    checked: Option<(Option<u32>, C)>,
    started_at: Option<Instant>,
    /// `None` until a check has ended.
    cpu_time: Option<Duration>,
    running: Option<oneshot::Receiver<(Self, Option<C::Output>)>>,
}

impl<C: RuleCheck> Default for CheckJob<C> {
    fn default() -> Self {
        Self {
            checked: None,
            started_at: None,
            cpu_time: None,
            running: None,
        }
    }
}

impl<C: RuleCheck> CheckJob<C> {
    pub(super) const fn has_run(&self) -> bool {
        self.cpu_time.is_some()
    }

    /// Returns the output of a check that has ended since the last call.
    pub(super) fn take_output(&mut self) -> Option<C::Output> {
        let output;
        (*self, output) = match self.running.as_mut()?.try_recv() {
            Err(TryRecvError::Empty) => return None,
            received => received.unwrap_or_default(),
        };
        output
    }

    /// Makes the next check run in any case. Routes and sysctls have no generation.
    pub(super) fn invalidate_output(&mut self) {
        self.checked = None;
    }

    pub(super) fn start_if_due(
        &mut self,
        min_interval: Duration,
        collect_inputs: impl FnOnce() -> C,
    ) {
        let interval = min_interval.max(self.cpu_time.unwrap_or_default() * IDLE_FACTOR);
        if self.running.is_some()
            || self
                .started_at
                .is_some_and(|time| time.elapsed() < interval)
        {
            return;
        }
        let (previous, check, (sender, receiver)) =
            (self.checked.take(), collect_inputs(), oneshot::channel());
        self.running = Some(receiver);
        tokio::task::spawn_blocking(move || {
            let read_cpu_time = || {
                ClockId::CLOCK_THREAD_CPUTIME_ID
                    .now()
                    .map_or(Duration::ZERO, Duration::from)
            };
            let (started_at, cpu_time_before) = (Instant::now(), read_cpu_time());
            let current = (nftables::read_generation().ok(), check);
            let output = read_legacy_tables().and_then(|legacy_tables| {
                // iptables-legacy has no generation.
                if legacy_tables.is_empty() && previous.as_ref() == Some(&current) {
                    return Ok(None);
                }
                let tracer = &mut FilterTracer::open(current.0.is_some(), &legacy_tables)?;
                current.1.check_rules(tracer).map(Some)
            });
            // The rules or the links have changed while they were read, so the check runs again.
            let output =
                output.inspect_err(|error| tracing::debug!("reading the host's rules: {error}"));
            let job = Self {
                checked: output.is_ok().then_some(current),
                started_at: Some(started_at),
                cpu_time: Some(read_cpu_time().saturating_sub(cpu_time_before)),
                running: None,
            };
            drop(sender.send((job, output.unwrap_or_default())));
        });
    }
}
