//! Sharing Services with another controller, such as MetalLB's during a migration.
//!
//! No API says whether such a controller runs, so these rules apply at all times:
//!
//! - An address that another writer puts into a Service's status is adopted, if the pools allow it.
//! - If another writer reverts this controller's write twice, further writes to that Service are
//!   postponed.
//! - A pool's counters are rewritten at most once a minute while they stay the same. MetalLB counts
//!   addresses that Naru never assigns, and restores its own counters at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Service;
use lb_model::BalancerName;
use lb_source::{kubernetes, metallb::types::IpAddressPool};
use serde_json::Value;

use super::plan::{Write, name_of};
use crate::ipam::{Entry, Ledger};

/// The pause after the second revert. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(60);
/// The longest pause, and so the longest delay after the other controller has stopped.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// The recent history of each Service's status.
#[derive(Default)]
pub(super) struct Coexistence(BTreeMap<BalancerName, History>);

/// The last patch of each pool's status, with its time.
#[derive(Default)]
pub(super) struct PoolWrites(BTreeMap<BalancerName, (Value, Instant)>);

#[derive(Default)]
struct History {
    uid: Option<String>,
    resource_version: Option<String>,
    /// The addresses in the status at that version.
    addresses: BTreeSet<IpAddr>,
    last_write: Option<LastWrite>,
    /// Writes in a row that were reverted.
    reverts: u32,
}

struct LastWrite {
    at: Instant,
    /// The version that the write replaced. The watch may still deliver it.
    replaced_version: Option<String>,
    addresses: BTreeSet<IpAddr>,
    reverted: bool,
}

impl Coexistence {
    /// Reads the Services' status. Removes a ledger entry if another writer has replaced its
    /// addresses, so that the next assignment starts from the status.
    pub(super) fn observe<'a>(
        &mut self,
        services: impl Iterator<Item = &'a Service>,
        ledger: &mut Ledger,
    ) {
        let mut previous = std::mem::take(&mut self.0);
        for service in services {
            let name = name_of(&service.metadata);
            let history = previous.remove(&name);
            let history = history.filter(|history| history.uid == service.metadata.uid);
            let mut history = history.unwrap_or_default();
            let ingress = kubernetes::ingress(service).iter();
            let addresses = ingress.filter_map(|entry| entry.ip.as_deref()?.parse().ok());
            let addresses: BTreeSet<IpAddr> = addresses.collect();
            let written = history.last_write.as_ref().map(|write| &write.addresses);
            let is_foreign = addresses != history.addresses && written != Some(&addresses);
            let differs = |entry: &Entry| entry.addresses != addresses;
            if is_foreign && !addresses.is_empty() && ledger.get(&name).is_some_and(differs) {
                ledger.remove(&name);
            }
            history.uid.clone_from(&service.metadata.uid);
            history.resource_version = service.metadata.resource_version.clone();
            history.addresses = addresses;
            self.0.insert(name, history);
        }
    }

    /// Removes the writes that have to wait. Returns whether there are any.
    pub(super) fn postpone_contested(&mut self, writes: &mut Vec<Write>, now: Instant) -> bool {
        let planned = writes.len();
        writes.retain(|write| {
            let name = write.balancer();
            let history = self.0.get_mut(&name);
            history.is_none_or(|history| history.may_write(&name, now))
        });
        writes.len() < planned
    }

    /// Records the writes that the API server has accepted.
    pub(super) fn record_writes(&mut self, writes: &[Write], now: Instant) {
        for write in writes {
            if let Some(history) = self.0.get_mut(&write.balancer()) {
                history.last_write = Some(LastWrite {
                    at: now,
                    replaced_version: history.resource_version.clone(),
                    addresses: write.addresses(),
                    reverted: false,
                });
            }
        }
    }
}

impl PoolWrites {
    /// Removes the writes that repeat a recent one, and records the others.
    pub(super) fn postpone_repeated<'a>(
        &mut self,
        pools: impl Iterator<Item = &'a IpAddressPool>,
        writes: &mut Vec<Write>,
        now: Instant,
    ) {
        // A pool without a status is new, whatever was written under its name.
        let with_status = pools.filter(|pool| pool.status.is_some());
        let with_status: BTreeSet<_> = with_status.map(|pool| name_of(&pool.metadata)).collect();
        self.0.retain(|name, (_, at)| {
            with_status.contains(name) && now.duration_since(*at) < FIRST_PAUSE
        });
        writes.retain(|write| {
            let last = self.0.get(&write.balancer());
            let repeats = last.is_some_and(|(patch, _)| *patch == write.patch);
            if !repeats {
                self.0.insert(write.balancer(), (write.patch.clone(), now));
            }
            !repeats
        });
    }
}

impl History {
    /// Counts a revert of the last write, and checks whether the pause after it is over.
    fn may_write(&mut self, name: &BalancerName, now: Instant) -> bool {
        let Some(last) = &mut self.last_write else {
            return true;
        };
        if last.replaced_version == self.resource_version {
            return true;
        }
        let elapsed = now.duration_since(last.at);
        if !last.reverted && (last.addresses == self.addresses || elapsed > LONGEST_PAUSE) {
            self.reverts = 0;
            return true;
        }
        let is_new = !std::mem::replace(&mut last.reverted, true);
        self.reverts = self.reverts.saturating_add(is_new.into());
        let Some(doublings) = self.reverts.checked_sub(2) else {
            return true;
        };
        let pause = FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(doublings));
        let pause = pause.min(LONGEST_PAUSE);
        if is_new {
            tracing::warn!(
                "another controller keeps changing the addresses of Service {name}; leaving its \
                 status alone for {pause:?}; stop that controller, such as MetalLB's"
            );
        }
        elapsed >= pause
    }
}

#[cfg(test)]
mod tests;
