//! `naru run-programs`: the process of `naru-programs.service`.

use std::{path::Path, process::ExitCode};

use anyhow::Context;
use lb_linux::program::runner;
use sd_notify::NotifyState;

use crate::runtime::stop_signals::StopSignals;

/// Runs the programs that the agent requests at `socket`, until a signal ends the process.
pub(super) fn run(socket: &Path) -> anyhow::Result<ExitCode> {
    super::init_logging(super::DEFAULT_LOG_FILTER)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    runtime.block_on(async {
        let mut signals = StopSignals::register()?;
        let listener = runner::bind_socket(socket)
            .with_context(|| format!("cannot listen at {}", socket.display()))?;
        tokio::spawn(runner::serve(listener));
        sd_notify::notify(&[NotifyState::Ready]).context("notifying systemd")?;
        signals.wait().await;
        Ok(ExitCode::SUCCESS)
    })
}
