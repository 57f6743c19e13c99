//! The signals that end the agent.

use anyhow::Context;
use futures_util::FutureExt;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The reason for which the agent exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// SIGTERM or SIGINT: no agent follows.
    Shutdown,
    /// SIGUSR1: another agent is about to start on this host.
    Restart,
}

pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    restart: Signal,
}

impl StopSignals {
    pub(crate) fn register() -> anyhow::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate()).context("SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("SIGINT")?,
            restart: signal(SignalKind::user_defined1()).context("SIGUSR1")?,
        })
    }

    /// Waits for the next signal.
    pub(crate) async fn wait(&mut self) -> StopReason {
        tokio::select! {
            _ = self.terminate.recv() => StopReason::Shutdown,
            _ = self.interrupt.recv() => StopReason::Shutdown,
            _ = self.restart.recv() => StopReason::Restart,
        }
    }

    /// Returns whether a signal has arrived, without waiting for one.
    pub(crate) fn has_arrived(&mut self) -> bool {
        self.wait().now_or_never().is_some()
    }
}
