//! The signals that end the agent.

use anyhow::Context;
use futures_util::{FutureExt, future::BoxFuture};
use tokio::signal::unix::{SignalKind, signal};

/// The reason for which the agent exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// SIGTERM or SIGINT: no agent follows.
    Shutdown,
    /// SIGUSR1: another agent is about to start on this host.
    Restart,
}

/// Ends with the first signal that stops the agent.
pub(crate) struct StopSignals(BoxFuture<'static, StopReason>);

impl StopSignals {
    /// Handles the signals of this process from now on.
    pub(crate) fn register() -> anyhow::Result<Self> {
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let mut restart = signal(SignalKind::user_defined1()).context("SIGUSR1")?;
        Ok(Self::from_future(async move {
            tokio::select! {
                _ = terminate.recv() => StopReason::Shutdown,
                _ = interrupt.recv() => StopReason::Shutdown,
                _ = restart.recv() => StopReason::Restart,
            }
        }))
    }

    pub(crate) fn from_future(stop: impl Future<Output = StopReason> + Send + 'static) -> Self {
        Self(stop.boxed())
    }

    /// Waits for the signal. Cancel safe. Call it no more once it has returned.
    pub(crate) async fn wait(&mut self) -> StopReason {
        (&mut self.0).await
    }

    /// Returns whether the signal has arrived, without waiting for it.
    pub(crate) fn has_arrived(&mut self) -> bool {
        self.wait().now_or_never().is_some()
    }
}
