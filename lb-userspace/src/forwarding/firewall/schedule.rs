//! Decides when the rules are reviewed: after a notification of nftables, after a change of the inputs, and in each tick
//! where rules change without a notification.

use std::{future::pending, io};

use lb_datapath::has_legacy_tables;
use lb_linux::net::nftables::RuleChanges;
use tokio::time::sleep_until;

use super::review::{Reviewed, RuleReview};
use crate::host::rule_job::CheckJob;

#[derive(Default)]
pub(super) struct ReviewSchedule {
    /// `None` if the kernel sends no notifications.
    rule_changes: Option<RuleChanges>,
    job: CheckJob<RuleReview>,
    changed: Changed,
}

/// The reason for the next review of the firewall: none, new frontends or interfaces, or new netfilter rules.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Changed {
    #[default]
    Nothing,
    Inputs,
    Rules,
}

pub(super) enum Event {
    RulesChanged,
    /// [`ReviewSchedule::start_review`] must follow.
    ReviewIsDue,
    /// A review has ended. It has no result if it has failed, or if nothing had changed.
    Reviewed(Option<Box<Reviewed>>),
}

impl ReviewSchedule {
    pub(super) fn subscribe() -> Self {
        let subscribed = RuleChanges::subscribe()
            .inspect_err(|error| tracing::debug!("polling nftables: {error}"));
        Self {
            rule_changes: subscribed.ok(),
            ..Self::default()
        }
    }

    pub(super) const fn is_notified(&self) -> bool {
        self.rule_changes.is_some()
    }

    /// Makes a review due, which runs only if its inputs differ from the last one's.
    pub(super) fn request_review(&mut self) {
        self.changed = self.changed.max(Changed::Inputs);
    }

    /// Repeats a failed review, and looks for the changes that send no notification.
    pub(super) fn on_tick(&mut self) {
        let has_failed =
            self.job.find_due_time().is_some() && self.job.find_checked_inputs().is_none();
        if has_failed || !self.is_notified() || has_legacy_tables() {
            self.changed = Changed::Rules;
        }
    }

    /// Waits for a change of the rules, for the time of a review, or for its end. Cancel safe.
    pub(super) async fn wait_for_event(&mut self) -> Event {
        let due_at = self
            .job
            .find_due_time()
            .filter(|_| self.changed != Changed::Nothing);
        let notification = async {
            match &mut self.rule_changes {
                Some(changes) => changes.wait().await,
                None => pending().await,
            }
        };
        let received = tokio::select! {
            received = notification => received,
            reviewed = self.job.wait_for_output() => return Event::Reviewed(reviewed.map(Box::new)),
            Some(()) = async { sleep_until(due_at?.into()).await; Some(()) } => return Event::ReviewIsDue,
        };
        if let Err(error) = received {
            tracing::warn!("polling nftables, because its notifications have failed: {error}");
            self.rule_changes = None;
        }
        self.changed = Changed::Rules;
        Event::RulesChanged
    }

    pub(super) fn start_review(&mut self, review: RuleReview) {
        if std::mem::take(&mut self.changed) == Changed::Rules
            || self.job.find_checked_inputs() != Some(&review)
        {
            self.job.start(review);
        }
    }

    /// Runs a review on this thread. It has no result if nothing has changed.
    pub(super) fn review_now(&mut self, review: RuleReview) -> io::Result<Option<Reviewed>> {
        self.job.run_now(review)
    }
}
