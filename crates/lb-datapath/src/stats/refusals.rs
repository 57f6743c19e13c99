//! Reads which backends new flows avoid, see [`lb_common::avoidance`].

use std::mem::offset_of;

use lb_common::{
    BackendId,
    avoidance::{AvoidedBy, Refusal},
    retry::RecentFailures,
};

use crate::{Stats, error::Result, kernel::clock::current_tick};

impl Stats<'_> {
    /// Returns the clients that avoid `backend` in the services that allow retries.
    pub fn find_avoiding_clients(&self, backend: BackendId) -> Result<Option<AvoidedBy>> {
        const FIRST_WORD: usize = offset_of!(RecentFailures, refusals) / size_of::<Refusal>();
        let word = FIRST_WORD + Refusal::record_index(backend);
        let refusal = Refusal(self.services.maps.recent_failures.get(word));
        Ok(match refusal.is_of(backend) {
            true => refusal.find_avoiding_clients(current_tick()?),
            false => None,
        })
    }
}
