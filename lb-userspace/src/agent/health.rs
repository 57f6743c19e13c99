//! Who answers its health check.

use std::{collections::BTreeMap, path::Path, time::Instant};

use lb_model::Desired;

use super::persist::{Memory, Remembered};
use crate::health::{Checker, Ledger, Observation};

/// The checks, and what they have found.
pub(super) struct Health {
    checker: Checker,
    pub(super) ledger: Ledger,
}

impl Health {
    pub(super) fn new(checker: Checker) -> Self {
        Self {
            checker,
            ledger: Ledger::default(),
        }
    }

    /// Checks whom `desired` wants checked, and forgets the others.
    pub(super) fn follow(&mut self, desired: &Desired, memory: &mut Memory, state_dir: &Path) {
        let remembered = memory.health.iter();
        let remembered: BTreeMap<_, _> = remembered
            .map(|it| ((it.service.clone(), it.endpoint), it.healthy))
            .collect();
        let now = Instant::now();
        self.ledger
            .follow(desired, |key| remembered.get(key).copied(), now);
        self.checker.follow(desired);
        self.remember(memory, state_dir);
    }

    /// Counts what the checks have found. Tells whether somebody is healthy who was not, or the other
    /// way round, and whether there is something to [`Self::remember`].
    pub(super) fn note(&mut self, found: Vec<Observation>) -> (bool, bool) {
        let (mut changed, mut known) = (false, false);
        for observation in found {
            // Of a check that was given up since.
            let Some(check) = self.checker.check(&observation) else {
                continue;
            };
            let key = observation.key;
            let before = self.ledger.get(&key).is_some_and(|it| it.healthy);
            known |= self
                .ledger
                .note(&key, check, observation.outcome, Instant::now());
            let Some(vitals) = self.ledger.get(&key) else {
                continue;
            };
            if vitals.healthy != before {
                changed = true;
                let (service, endpoint) = &key;
                match &vitals.error {
                    None => tracing::info!("{service}: {endpoint} is healthy again"),
                    Some(error) => tracing::warn!("{service}: {endpoint} is unhealthy: {error}"),
                }
            }
        }
        (changed, known)
    }

    /// Writes down who is healthy, for the next agent. Without it that one finds out.
    pub(super) fn remember(&self, memory: &mut Memory, state_dir: &Path) {
        let health = self.ledger.proven();
        let health: Vec<_> = health
            .map(|((service, endpoint), healthy)| Remembered {
                service: service.clone(),
                endpoint: *endpoint,
                healthy,
            })
            .collect();
        if health != memory.health {
            memory.health = health;
            if let Err(error) = memory.save(state_dir) {
                tracing::warn!("health states cannot be saved for the next agent: {error}");
            }
        }
    }
}
