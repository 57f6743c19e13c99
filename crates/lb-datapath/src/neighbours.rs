//! Passes the BPF program's reports about neighbours on to the kernel's neighbour table, see
//! [`lb_common::neighbour`].
#![allow(
    unsafe_code,
    reason = "reports are read as raw bytes from a ring buffer"
)]

use std::{collections::BTreeSet, io, ptr, time::Duration};

use aya::maps::{MapData, RingBuf};
use lb_common::neighbour::{NeighbourReport, RING_BYTES};
use lb_linux::net;
use lb_model::{Mac, format_error_chain};
use tokio::io::unix::AsyncFd;

use super::{
    error::{DatapathError, Result},
    maps::{dirs, handles::NamedMap, table},
    open::Datapath,
};

/// The pause after a batch of reports, per neighbour in it. It limits the work that a flood of ARP requests
/// can cause, because the program drops the reports that do not fit into the ring buffer.
const PAUSE_PER_NEIGHBOUR: Duration = Duration::from_millis(1);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(100);

/// Updates the kernel's neighbour table as the stack would have, had it seen the packets that the BPF
/// program sends and the requests that it answers.
pub struct NeighbourUpdater {
    reports: AsyncFd<RingBuf<MapData>>,
}

impl Datapath {
    /// Creates the receiver of the BPF program's reports about neighbours, to be run with
    /// [`NeighbourUpdater::serve`]. Call it only once.
    #[allow(deprecated, reason = "the replacement API is unsafe")]
    pub fn create_neighbour_updater(&self) -> Result<NeighbourUpdater> {
        let map = table::NEIGHBOUR_REPORTS.name;
        let pin = dirs::pin_path(&self.options.pin_dir, &table::NEIGHBOUR_REPORTS);
        let reports = AsyncFd::new(NamedMap::open_pinned(map, &pin)?.map);
        let reports = reports.map_err(|error| DatapathError::Map {
            map,
            reason: format_error_chain(error),
        })?;
        Ok(NeighbourUpdater { reports })
    }
}

impl NeighbourUpdater {
    /// Applies the reports as they arrive.
    pub async fn serve(mut self) {
        let mut last_error = String::new();
        loop {
            let Err(error) = self.apply_next_batch().await else {
                continue;
            };
            if last_error != error.to_string() {
                last_error = error.to_string();
                tracing::warn!(
                    "updating the neighbour table failed: {error}; a machine whose MAC address \
                     changes may get no packets"
                );
            }
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        }
    }

    async fn apply_next_batch(&mut self) -> io::Result<()> {
        let mut ready = self.reports.readable_mut().await?;
        let (reports, is_drained) = read_reports(ready.get_inner_mut());
        if is_drained {
            ready.clear_ready();
        }
        let pause = PAUSE_PER_NEIGHBOUR * reports.len() as u32;
        // The kernel may hold a request for seconds, while it reconfigures a card.
        let applied = tokio::task::spawn_blocking(move || apply_reports(&reports)).await;
        tokio::time::sleep(pause).await;
        applied?
    }
}

/// Reads at most one ring buffer's worth of reports. Also returns whether none is left.
fn read_reports(ring: &mut RingBuf<MapData>) -> (BTreeSet<NeighbourReport>, bool) {
    let mut reports = BTreeSet::new();
    for _ in 0..RING_BYTES / size_of::<NeighbourReport>() {
        let Some(item) = ring.next() else {
            return (reports, true);
        };
        if item.len() >= size_of::<NeighbourReport>() {
            // SAFETY: the item is long enough, and a report holds only integers, so any bit pattern is
            // valid.
            reports.insert(unsafe { ptr::read_unaligned(item.as_ptr().cast()) });
        }
    }
    (reports, false)
}

/// Applies all reports, and returns the first error.
fn apply_reports(reports: &BTreeSet<NeighbourReport>) -> io::Result<()> {
    let mut outcome = Ok(());
    for report in reports {
        let neighbour = (report.ifindex, report.addr.to_ip());
        outcome = outcome.and(match report.claimed_mac {
            [0, 0, 0, 0, 0, 0] => net::revalidate_stale_neighbour(neighbour),
            mac => net::merge_neighbour_mac(neighbour, Mac(mac)),
        });
    }
    outcome
}
