//! Decides which size of the flow table a node remembers for its next boot. Does no I/O.

use std::time::{Duration, Instant};

use lb_common::config::INITIAL_FLOWS;

/// The time after which a peak is forgotten, so that one port scan does not cost memory for ever.
const PEAK_LIFETIME: Duration = Duration::from_secs(8 * 24 * 3600);

/// The time at which the remembered size was last needed, or else that of the agent's start.
pub(super) struct TableSizePeak(pub(super) Instant);

impl TableSizePeak {
    /// Returns the size to remember, if it exceeds the initial one.
    pub(super) fn record_need(
        &mut self,
        remembered: Option<u32>,
        needed: u32,
        now: Instant,
    ) -> Option<u32> {
        if Some(needed) < remembered && now < self.0 + PEAK_LIFETIME {
            return remembered;
        }
        self.0 = now;
        (needed > INITIAL_FLOWS as u32).then_some(needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weekly_peak_is_remembered_and_a_single_one_is_forgotten() {
        let start = Instant::now();
        let (mut peak, mut remembered) = (TableSizePeak(start), None);
        let needs = [
            (0, 20_000),
            (1, 80_000),
            (7, 20_000),
            (8, 80_000),
            (15, 20_000),
            (16, 20_000),
        ];
        let sizes = needs.map(|(day, needed)| {
            remembered = peak.record_need(
                remembered,
                needed,
                start + Duration::from_secs(day * 24 * 3600),
            );
            remembered.unwrap_or_default()
        });
        assert_eq!(sizes, [0, 80_000, 80_000, 80_000, 80_000, 0]);
    }
}
