//! The number of open flows of a backend, by which the algorithm `least-connections` selects.

/// An entry of the `OPEN_FLOWS` map (index: [`crate::BackendId::index`]). The low half counts the
/// flows that have opened, and the high half those that have closed. Both wrap around.
///
/// The program does not count a flow whose entry is evicted or replaced while it is open, so the
/// agent corrects the counters after each scan of the flow table.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFlowCounters(pub u64);

impl OpenFlowCounters {
    /// The amount to add to a backend's entry in `OPEN_FLOWS` when a flow opens. It increments the low
    /// half.
    pub const ONE_OPENED: u64 = 1;
    /// The amount to add to a backend's entry in `OPEN_FLOWS` when a flow closes. It increments the
    /// high half.
    pub const ONE_CLOSED: u64 = 1 << 32;

    #[inline(always)]
    const fn opened(self) -> u32 {
        self.0 as u32
    }

    #[inline(always)]
    const fn closed(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the number of open flows: those opened minus those closed. The result can be negative,
    /// because a flow that opened before counting began is still counted when it closes.
    #[inline(always)]
    pub const fn count(self) -> i32 {
        self.opened().wrapping_sub(self.closed()).cast_signed()
    }

    /// Returns the counters, corrected to agree with a scan of the flow table. `before` holds the
    /// counters from the start of the scan, and `found` is the number of open flows that the scan saw.
    /// Flows that opened or closed during the scan may or may not be in `found`, so a range of counts
    /// is possible. The open flow count is clamped to that range.
    #[must_use]
    pub fn corrected_by_flow_table_scan(self, before: Self, found: u32) -> Self {
        let opened = self.opened().wrapping_sub(before.opened());
        let closed = self.closed().wrapping_sub(before.closed());
        let possible =
            i64::from(found.saturating_sub(closed))..=i64::from(found) + i64::from(opened);
        let count = i64::from(self.count()).clamp(*possible.start(), *possible.end());
        let closed = self.opened().wrapping_sub(count as u32);
        Self(u64::from(closed) << 32 | u64::from(self.opened()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(opened: u64, closed: u64) -> OpenFlowCounters {
        OpenFlowCounters(
            opened * OpenFlowCounters::ONE_OPENED + closed * OpenFlowCounters::ONE_CLOSED,
        )
    }

    #[test]
    fn a_scan_of_an_idle_backend_sets_the_count() {
        for idle in [counters(9, 2), counters(2, 9)] {
            assert_eq!(idle.corrected_by_flow_table_scan(idle, 4).count(), 4);
        }
    }

    #[test]
    fn a_scan_of_a_busy_backend_changes_only_an_impossible_count() {
        let (before, after) = (counters(100, 90), counters(105, 93));
        for (found, count) in [(7, 12), (15, 12), (2, 7), (20, 17)] {
            assert_eq!(
                after.corrected_by_flow_table_scan(before, found).count(),
                count
            );
        }
    }
}
