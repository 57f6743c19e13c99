//! Holds back the TCP resets of VIPs that may be moving between nodes.

use std::time::Duration;

use lb_common::{Addr, flow};

use crate::datapath::{
    Datapath,
    error::Result,
    kernel::clock::{current_tick, duration_to_ticks},
    maps::shared::CurrentMaps,
};

/// Handle to the `RESET_HOLDS` map. It can be moved to another thread.
pub struct ResetHolds {
    maps: CurrentMaps,
    /// False for the address of an API server, whose clients reconnect at once but wait long for a
    /// silent connection.
    is_enabled: bool,
}

impl Datapath {
    /// Opens a handle with which the resets of VIPs are held back.
    pub fn open_reset_holds(&self) -> ResetHolds {
        ResetHolds {
            maps: self.current_maps.clone(),
            is_enabled: !self.options.serves_api_server,
        }
    }
}

impl ResetHolds {
    /// Makes the BPF program drop, for about `duration` from now, what would reset a connection to
    /// `vips` that this node or its backend does not know. The hold ends without the agent.
    ///
    /// # Errors
    ///
    /// Fails if the map is full or the clock cannot be read.
    pub fn hold(&mut self, vips: impl IntoIterator<Item = Addr>, duration: Duration) -> Result<()> {
        if !self.is_enabled {
            return Ok(());
        }
        let last_tick = current_tick()?.wrapping_add(duration_to_ticks(duration));
        let maps = self.maps.prevent_replacement();
        let last_tick_by_vip = &maps.reset_holds;
        vips.into_iter()
            .try_for_each(|vip| last_tick_by_vip.insert(vip, last_tick))
    }

    /// Makes the BPF program drop the segments of servers in mode `dnat` that belong to no known
    /// connection, for long enough that the replicas of a newly gained VIP arrive.
    ///
    /// # Errors
    ///
    /// Fails if the map is full or the clock cannot be read.
    pub fn hold_early_replies(&mut self) -> Result<()> {
        self.hold([flow::EARLY_REPLY_HOLD], Duration::from_secs(2))
    }

    /// Removes the holds that have ended.
    ///
    /// # Errors
    ///
    /// Fails if the map or the clock cannot be read.
    pub fn remove_expired(&mut self) -> Result<()> {
        let now = current_tick()?;
        let maps = self.maps.prevent_replacement();
        let last_tick_by_vip = &maps.reset_holds;
        let holds: std::result::Result<Vec<_>, _> = last_tick_by_vip.map.iter().collect();
        let holds = last_tick_by_vip.add_map_name_to_error(holds)?;
        let mut expired = holds
            .iter()
            .filter(|(_, last)| flow::has_expired(*last, now));
        expired.try_for_each(|(vip, _)| last_tick_by_vip.remove(vip))
    }
}
