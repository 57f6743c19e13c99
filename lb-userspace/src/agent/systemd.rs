//! Tells systemd the agent's state.

use sd_notify::NotifyState;

/// Sends a state notification to systemd, if the agent runs as a unit with `Type=notify`.
pub(super) fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("the service manager cannot be notified: {error}");
    }
}
