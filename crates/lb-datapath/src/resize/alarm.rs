//! Tells the agent when the programs insert into the maps that grow with the traffic, so that it need not watch an idle node.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
    path::Path,
};

use aya::maps::{MapData, RingBuf};
use tokio::io::{Interest, unix::AsyncFd};

use crate::{
    Datapath,
    error::{DatapathError, Result},
    maps::{dirs, handles::NamedMap, table},
};

/// The most records that one check takes. Busy programs could otherwise keep it reading.
const MAX_RECORDS: usize = 1 << 12;

/// The reading end of the ring buffer `INSERTION_ALARMS`.
pub(super) struct AlarmRecords(RingBuf<MapData>);

/// A signal that [`Datapath::resize_maps_if_needed`] should be called.
pub struct InsertionAlarm(AsyncFd<OwnedFd>);

impl AlarmRecords {
    pub(super) fn open(pin_dir: &Path) -> Result<Self> {
        let pin = dirs::pin_path(pin_dir, &table::INSERTION_ALARMS);
        NamedMap::open_pinned(table::INSERTION_ALARMS.name, &pin).map(|named| Self(named.map))
    }

    /// Empties the ring buffer, and returns whether it had a record.
    pub(super) fn take(&mut self) -> bool {
        (0..MAX_RECORDS)
            .take_while(|_| self.0.next().is_some())
            .count()
            > 0
    }
}

impl Datapath {
    /// Creates the alarm for the time in which [`Self::resize_maps_if_needed`] has returned `None`.
    #[allow(deprecated, reason = "the replacement API is unsafe")]
    pub fn create_insertion_alarm(&self) -> Result<InsertionAlarm> {
        let pin = dirs::pin_path(&self.options.pin_dir, &table::INSERTION_ALARMS);
        let ring = MapData::from_pin(&pin);
        let ring = ring.map_err(DatapathError::from_map_error(table::INSERTION_ALARMS.name))?;
        (ring.fd().as_fd().try_clone_to_owned())
            .and_then(|fd| AsyncFd::with_interest(fd, Interest::READABLE))
            .map(InsertionAlarm)
            .map_err(DatapathError::from_io_error(&pin))
    }
}

impl InsertionAlarm {
    /// Waits for the first record since the ring buffer was emptied. Cancel safe.
    pub async fn wait(&self) -> io::Result<()> {
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
