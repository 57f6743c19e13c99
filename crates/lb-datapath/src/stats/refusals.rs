//! Reads which backends new flows avoid, see [`lb_common::avoidance`].

use lb_common::{BackendId, avoidance::AvoidedBy};

use crate::{Stats, error::Result};

impl Stats<'_> {
    /// Returns the clients that avoid `backend` in the services that allow retries.
    pub fn find_avoiding_clients(&self, backend: BackendId) -> Result<Option<AvoidedBy>> {
        let refusal = self.services.maps.agent_block.read_refusal(backend);
        Ok(match refusal.is_of(backend) {
            true => refusal.find_avoiding_clients(self.services.maps.clock.read_tick()?),
            false => None,
        })
    }
}
