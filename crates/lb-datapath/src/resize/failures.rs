//! Remembers which groups of maps could not be resized, so that the others still are.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use crate::maps::spec::MapGroup;

/// Time after a failed resize until the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The time and the message of the last failure of each group.
#[derive(Default)]
pub(super) struct ResizeFailures(BTreeMap<MapGroup, (Instant, String)>);

impl ResizeFailures {
    pub(super) fn record(
        &mut self,
        groups: impl IntoIterator<Item = MapGroup>,
        cause: &str,
        now: Instant,
    ) {
        let message = format!("resizing the BPF maps failed, and will be tried again: {cause}");
        self.0.extend(
            groups
                .into_iter()
                .map(|group| (group, (now, message.clone()))),
        );
    }

    pub(super) fn forget(&mut self, groups: &BTreeSet<MapGroup>) {
        self.0.retain(|group, _| !groups.contains(group));
    }

    /// Returns the message of the failure that keeps `group` at its size.
    pub(super) fn find(&self, group: MapGroup) -> Option<&str> {
        self.0.get(&group).map(|(_, message)| message.as_str())
    }

    /// Returns the `wanted` groups to resize now, and forgets the old failures of all others. A group that has failed is
    /// tried alone, because it may have been the cause of another's failure.
    pub(super) fn select_due_groups(
        &mut self,
        mut wanted: BTreeSet<MapGroup>,
        now: Instant,
    ) -> BTreeSet<MapGroup> {
        let is_recent = |failed_at: &Instant| now < *failed_at + RETRY_DELAY;
        self.0
            .retain(|group, (failed_at, _)| wanted.contains(group) || is_recent(failed_at));
        wanted.retain(|group| !self.0.contains_key(group));
        if wanted.is_empty() {
            let mut failed = self.0.iter().rev();
            wanted.extend(
                failed.find_map(|(group, (failed_at, _))| (!is_recent(failed_at)).then_some(group)),
            );
        }
        wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use MapGroup::{Flows, Services, Slots};

    #[test]
    fn a_failed_group_delays_no_other_and_is_retried_alone_while_it_is_wanted() {
        let (mut failures, start) = (ResizeFailures::default(), Instant::now());
        failures.record([Slots, Flows], "no memory", start);
        assert_eq!(
            failures.select_due_groups([Slots, Flows].into(), start),
            [].into()
        );
        assert_eq!(
            failures.select_due_groups([Slots, Services].into(), start),
            [Services].into()
        );
        let later = start + RETRY_DELAY;
        assert_eq!(
            failures.select_due_groups([Slots, Flows].into(), later),
            [Slots].into()
        );
        failures.record([Slots], "no memory", later);
        assert_eq!(
            failures.select_due_groups([Slots, Flows].into(), later),
            [Flows].into()
        );
        assert_eq!(
            failures.select_due_groups([].into(), later + RETRY_DELAY),
            [].into()
        );
        assert_eq!([Slots, Flows].map(|group| failures.find(group)), [None; 2]);
    }
}
