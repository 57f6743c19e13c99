//! Removes expired flow entries in the background.

use std::time::Duration;

use lb_datapath::{DrainedSlots, FlowGarbageCollector, FlowGcResult};
use tokio::{sync::mpsc, time::sleep};

/// Interval between sweeps that remove expired entries from the flow table.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// Periodically removes expired flow entries, and tells the main loop which entries of the backend
/// table are no longer used by any flow. Runs until the agent exits.
pub(super) async fn run_flow_sweeper(
    mut sweeper: FlowGarbageCollector,
    flowless_slots_tx: mpsc::Sender<DrainedSlots>,
) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let swept = tokio::task::spawn_blocking(move || (sweeper.sweep(), sweeper)).await;
        let Ok((outcome, returned_sweeper)) = swept else {
            return;
        };
        sweeper = returned_sweeper;
        match outcome {
            Ok(swept) => {
                let FlowGcResult {
                    expired_flows,
                    unneeded_flow_entries_removed,
                    orphaned_reply_entries_removed,
                    drained_slots,
                } = swept;
                if expired_flows + unneeded_flow_entries_removed + orphaned_reply_entries_removed
                    > 0
                {
                    tracing::debug!(
                        "swept {expired_flows} flows, {unneeded_flow_entries_removed} redundant flow entries and {orphaned_reply_entries_removed} reply \
                         entries"
                    );
                }
                if !drained_slots.is_empty() && flowless_slots_tx.send(drained_slots).await.is_err()
                {
                    return;
                }
            }
            Err(error) => tracing::warn!("sweeping the flow table: {error}"),
        }
    }
}
