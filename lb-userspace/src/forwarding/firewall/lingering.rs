//! Keeps questions going for a while after their rules have gone. A firewall's restart removes all rules, and the first
//! that returns must apply at once. Performs no I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use lb_common::Frontend;

use super::review::Reviewed;

const LINGERING_TIME: Duration = Duration::from_mins(10);

/// The questions without a rule, each with its end.
#[derive(Default)]
pub(super) struct Lingering {
    frontends: BTreeMap<Frontend, Instant>,
    /// The priority at which the forward questions end.
    forward: Option<(i32, Instant)>,
}

impl Lingering {
    /// Records the rules that have gone or returned between two reviews.
    pub(super) fn record_change(&mut self, before: &Reviewed, after: &Reviewed, now: Instant) {
        let has_no_rule = |frontend: &Frontend| after.spared.get(frontend) == Some(&None);
        self.frontends.retain(|frontend, _| has_no_rule(frontend));
        let spared_now = before
            .asking
            .iter()
            .filter(|frontend| has_no_rule(frontend));
        self.frontends
            .extend(spared_now.map(|frontend| (*frontend, now + LINGERING_TIME)));
        if after.has_bans {
            self.forward = None;
        } else if before.has_bans {
            self.forward = before
                .forward_priority
                .map(|priority| (priority, now + LINGERING_TIME));
        }
    }

    /// Ends the questions whose time is over, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let count = self.frontends.extract_if(.., |_, end| *end <= now).count();
        self.forward.take_if(|(_, end)| *end <= now).is_some() || count > 0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frontends.is_empty() && self.forward.is_none()
    }

    pub(super) fn contains(&self, frontend: &Frontend) -> bool {
        self.frontends.contains_key(frontend)
    }

    pub(super) fn forward_priority(&self) -> Option<i32> {
        self.forward.map(|(priority, _)| priority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forwarding::firewall::review::Obstacle;

    #[test]
    fn a_frontend_asks_for_ten_minutes_after_its_last_rule_unless_it_has_an_obstacle() {
        let (frontend, start) = (Frontend::default(), Instant::now());
        let with_ban = Reviewed {
            asking: [frontend].into(),
            forward_priority: Some(4),
            has_bans: true,
            ..Reviewed::default()
        };
        let spare = |obstacle| Reviewed {
            spared: [(frontend, obstacle)].into(),
            ..Reviewed::default()
        };
        let mut lingering = Lingering::default();
        lingering.record_change(&with_ban, &spare(None), start);
        lingering.record_change(&spare(None), &spare(None), start + Duration::from_mins(5));
        assert!(!lingering.expire(start + Duration::from_secs(599)));
        assert!(lingering.contains(&frontend) && lingering.forward_priority() == Some(4));
        assert!(lingering.expire(start + Duration::from_mins(10)) && lingering.is_empty());

        lingering.record_change(&with_ban, &spare(Some(Obstacle::LateVerdict)), start);
        assert!(!lingering.contains(&frontend));
        lingering.record_change(&spare(None), &with_ban, start);
        assert!(lingering.is_empty());
    }
}
