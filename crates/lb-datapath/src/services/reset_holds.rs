//! Suppresses, for a limited time, the TCP resets for unknown connections to VIPs that may be moving
//! between nodes. Such a period is called a hold.
//!
//! A hold lasts 30 seconds after an address has moved, a node has failed or returned, or this
//! node's agent has stopped. The programs drop the packets of unknown connections, and the resets
//! with which a local backend answers them. A refused new connection is still reset at once.

use std::time::Duration;

use lb_common::{Addr, Setting, flow};

use crate::{
    Flows,
    error::Result,
    maps::{clock::duration_to_ticks, shared::CurrentMaps},
};

/// Handle to the `RESET_HOLDS` map, which lists the VIPs whose unknown TCP connections are dropped
/// instead of reset for a while. It can be moved to another thread.
pub struct TcpResetSuppression {
    maps: CurrentMaps,
    /// Whether this handle suppresses resets at all. It is false in an agent that serves the address of a
    /// Kubernetes API server, whose clients reconnect at once after a reset but wait long on a silent
    /// connection.
    is_enabled: bool,
}

impl Flows<'_> {
    /// Returns a handle for temporarily suppressing the TCP resets for unknown connections to VIPs.
    pub fn open_reset_suppression_handle(&self) -> TcpResetSuppression {
        TcpResetSuppression {
            maps: self.current_maps.clone(),
            is_enabled: !self.services.options.serves_api_server,
        }
    }
}

impl TcpResetSuppression {
    /// Suppresses TCP resets for `vips`, for about `duration` from now. The BPF program then drops the
    /// packets that would reset a connection which this node or its backend does not know. The
    /// suppression expires by itself, even if the agent has stopped.
    ///
    /// # Errors
    ///
    /// Fails if the map is full or the clock cannot be read.
    pub fn suppress_resets_for_vips(
        &mut self,
        vips: impl IntoIterator<Item = Addr>,
        duration: Duration,
    ) -> Result<()> {
        if !self.is_enabled {
            return Ok(());
        }
        let maps = self.maps.prevent_replacement();
        let last_tick = maps
            .clock
            .read_tick()?
            .wrapping_add(duration_to_ticks(duration));
        let last_tick_by_vip = &maps.reset_holds;
        vips.into_iter()
            .try_for_each(|vip| last_tick_by_vip.insert(vip, last_tick))
    }

    /// Makes the BPF program drop, for two seconds, the TCP segments from servers in mode `dnat` that
    /// belong to no known connection. This gives the flow entries of a VIP that has just moved here
    /// time to arrive from other nodes.
    ///
    /// # Errors
    ///
    /// Fails if the map is full or the clock cannot be read.
    pub fn drop_unknown_dnat_replies_briefly(&mut self) -> Result<()> {
        self.suppress_resets_for_vips([flow::DROP_UNMATCHED_REPLIES_KEY], Duration::from_secs(2))
    }

    /// Suppresses the resets for `addresses` as for VIPs, and also those that the host's own stack sends from them.
    ///
    /// # Errors
    ///
    /// Fails if the map is full or the clock cannot be read.
    pub fn suppress_resets_of_host_stack(
        &mut self,
        addresses: impl IntoIterator<Item = Addr>,
        duration: Duration,
    ) -> Result<()> {
        self.suppress_resets_for_vips(addresses, duration)?;
        let maps = self.maps.prevent_replacement();
        let last_tick = maps
            .clock
            .read_tick()?
            .wrapping_add(duration_to_ticks(duration));
        maps.write_setting(Setting::HostResetHoldEnd, last_tick.into());
        Ok(())
    }

    /// Removes the entries of the VIPs whose resets are no longer suppressed.
    ///
    /// # Errors
    ///
    /// Fails if the map or the clock cannot be read.
    pub fn remove_expired(&mut self) -> Result<()> {
        let maps = self.maps.prevent_replacement();
        let now = maps.clock.read_tick()?;
        let last_tick_by_vip = &maps.reset_holds;
        let holds: std::result::Result<Vec<_>, _> = last_tick_by_vip.map.iter().collect();
        let holds = last_tick_by_vip.add_map_name_to_error(holds)?;
        if holds.is_empty() {
            maps.write_setting(Setting::HostResetHoldEnd, 0);
        }
        let mut expired = holds
            .iter()
            .filter(|(_, last)| flow::has_expired(*last, now));
        expired.try_for_each(|(vip, _)| last_tick_by_vip.remove(vip))
    }
}
