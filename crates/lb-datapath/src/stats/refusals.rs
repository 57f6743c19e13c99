//! Reads which backends new flows avoid, see [`lb_common::avoidance`].

use lb_common::{BackendId, avoidance::AvoidedBy};

use crate::{Stats, error::Result};

impl Stats<'_> {
    /// Returns the clients that avoid `backend` in the services that allow retries.
    pub fn find_avoiding_clients(&self, backend: BackendId) -> Result<Option<AvoidedBy>> {
        let maps = &self.services.maps;
        let (records, now) = (
            maps.agent_block.read_refusals(backend),
            maps.clock.read_monotonic_ns()?,
        );
        let avoiding = records
            .iter()
            .filter_map(|refusals| refusals.find_avoiding_clients(now));
        Ok(avoiding.max())
    }
}
