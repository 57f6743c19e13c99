//! Rules for sharing Services with another load balancer controller, such as MetalLB's during a
//! migration, or k3s' ServiceLB.
//!
//! No API shows whether such a controller is running, so these rules always apply:
//!
//! - An address that another writer puts into a Service's status is adopted, if the pools allow it.
//! - If another writer reverts this controller's write twice, further writes to that Service are
//!   postponed, and the Service gets an Event with the remedy.
//! - A pool's counters are rewritten at most once a minute while they stay the same. MetalLB counts
//!   addresses that Naru never assigns, and restores its own counters at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::Resource;
use lb_ipam::{AllocationEntry, AllocationLedger};
use lb_model::LoadBalancerName;
use lb_source::{kubernetes, metallb::types::IpAddressPool};
use serde_json::Value;

use super::plan::{PlannedEvent, StatusWrite, namespaced_name};

/// The delay before the next write to a Service after another controller has reverted two writes.
/// It doubles with each further revert.
const INITIAL_WRITE_BACKOFF: Duration = Duration::from_secs(60);
/// The maximum delay between status writes to a Service whose status another controller keeps
/// reverting. It also bounds the wait after that controller has stopped.
const MAX_WRITE_BACKOFF: Duration = Duration::from_secs(600);

/// Tracks the recent history of each Service's status, to detect writes by another controller.
#[derive(Default)]
pub(super) struct OtherControllerWriteTracker(BTreeMap<LoadBalancerName, ServiceStatusHistory>);

/// The last status patch of each pool and its time, for rate-limiting identical writes.
#[derive(Default)]
pub(super) struct PoolStatusWriteRateLimiter(BTreeMap<LoadBalancerName, (Value, Instant)>);

#[derive(Default)]
struct ServiceStatusHistory {
    /// The Service, with its UID and its latest resource version.
    service: ObjectReference,
    /// The load balancer addresses in the Service's status, as of the resource version in `service`.
    addresses: BTreeSet<IpAddr>,
    last_write: Option<LastStatusWrite>,
    /// The number of consecutive patches of the Service's status that another controller has reverted.
    consecutive_reverted_writes: u32,
}

struct LastStatusWrite {
    written_at: Instant,
    /// The Service's resource version just before this controller patched its status. The watch may still
    /// deliver that outdated version.
    replaced_resource_version: Option<String>,
    addresses: BTreeSet<IpAddr>,
    reverted: bool,
}

impl OtherControllerWriteTracker {
    /// Records the current status of each Service. If another controller has replaced a Service's
    /// addresses, forgets the Service's recorded allocation, so that the next allocation run adopts
    /// the addresses in the status.
    pub(super) fn record_service_statuses<'a>(
        &mut self,
        services: impl Iterator<Item = &'a Service>,
        ledger: &mut AllocationLedger,
    ) {
        let mut previous = std::mem::take(&mut self.0);
        for service in services {
            let name = namespaced_name(&service.metadata);
            let history = previous.remove(&name);
            let history = history.filter(|history| history.service.uid == service.metadata.uid);
            let mut history = history.unwrap_or_default();
            let ingress = kubernetes::load_balancer_ingress(service).iter();
            let addresses = ingress.filter_map(|entry| entry.ip.as_deref()?.parse().ok());
            let addresses: BTreeSet<IpAddr> = addresses.collect();
            let written = history.last_write.as_ref().map(|write| &write.addresses);
            let is_foreign = addresses != history.addresses && written != Some(&addresses);
            let differs = |entry: &AllocationEntry| entry.addresses != addresses;
            if is_foreign && !addresses.is_empty() && ledger.get(&name).is_some_and(differs) {
                ledger.remove(&name);
            }
            history.service = service.object_ref(&());
            (history.service.resource_version).clone_from(&service.metadata.resource_version);
            history.addresses = addresses;
            self.0.insert(name, history);
        }
    }

    /// Removes the writes to Services that are in backoff because another controller keeps
    /// reverting them. Adds a warning to `events` for each new revert. Returns whether any write was
    /// removed.
    pub(super) fn postpone_writes_in_backoff(
        &mut self,
        writes: &mut Vec<StatusWrite>,
        events: &mut Vec<PlannedEvent>,
        now: Instant,
    ) -> bool {
        let planned = writes.len();
        writes.retain(|write| {
            let name = write.namespaced_name();
            let history = self.0.get_mut(&name);
            history.is_none_or(|history| history.may_write(&name, events, now))
        });
        writes.len() < planned
    }

    /// Records the Service status patches that the API server has accepted, so that a later revert by
    /// another controller can be detected.
    pub(super) fn record_writes(&mut self, writes: &[StatusWrite], now: Instant) {
        for write in writes {
            if let Some(history) = self.0.get_mut(&write.namespaced_name()) {
                history.last_write = Some(LastStatusWrite {
                    written_at: now,
                    replaced_resource_version: history.service.resource_version.clone(),
                    addresses: write.addresses(),
                    reverted: false,
                });
            }
        }
    }
}

impl PoolStatusWriteRateLimiter {
    /// Removes from `writes` each IPAddressPool status patch that is identical to one sent within the last
    /// minute. Records the time of the remaining patches.
    pub(super) fn postpone_repeated_writes<'a>(
        &mut self,
        pools: impl Iterator<Item = &'a IpAddressPool>,
        writes: &mut Vec<StatusWrite>,
        now: Instant,
    ) {
        // A pool without a status is newly created, so earlier writes under its name do not count.
        let with_status = pools.filter(|pool| pool.status.is_some());
        let with_status: BTreeSet<_> = with_status
            .map(|pool| namespaced_name(&pool.metadata))
            .collect();
        self.0.retain(|name, (_, at)| {
            with_status.contains(name) && now.duration_since(*at) < INITIAL_WRITE_BACKOFF
        });
        writes.retain(|write| {
            let last = self.0.get(&write.namespaced_name());
            let repeats = last.is_some_and(|(patch, _)| *patch == write.patch);
            if !repeats {
                self.0
                    .insert(write.namespaced_name(), (write.patch.clone(), now));
            }
            !repeats
        });
    }
}

impl ServiceStatusHistory {
    /// Returns whether the Service's status may be written now. Counts a revert if the last write
    /// was undone, and applies the backoff from the second revert on.
    fn may_write(
        &mut self,
        name: &LoadBalancerName,
        events: &mut Vec<PlannedEvent>,
        now: Instant,
    ) -> bool {
        let Some(last) = &mut self.last_write else {
            return true;
        };
        if last.replaced_resource_version == self.service.resource_version {
            return true;
        }
        let elapsed = now.duration_since(last.written_at);
        if !last.reverted && (last.addresses == self.addresses || elapsed > MAX_WRITE_BACKOFF) {
            self.consecutive_reverted_writes = 0;
            return true;
        }
        let is_new = !std::mem::replace(&mut last.reverted, true);
        self.consecutive_reverted_writes = self
            .consecutive_reverted_writes
            .saturating_add(is_new.into());
        let Some(doublings) = self.consecutive_reverted_writes.checked_sub(2) else {
            return true;
        };
        let pause = INITIAL_WRITE_BACKOFF.saturating_mul(2_u32.saturating_pow(doublings));
        let pause = pause.min(MAX_WRITE_BACKOFF);
        if is_new {
            let note = format!(
                "another controller keeps changing the addresses of Service {name}; leaving its \
                 status alone for {pause:?}; on k3s, turn ServiceLB off with `--disable servicelb` \
                 on all servers; otherwise stop that controller, such as MetalLB's"
            );
            tracing::warn!("{note}");
            events.push(PlannedEvent {
                regarding: self.service.clone(),
                reason: "OtherLoadBalancer",
                is_warning: true,
                note,
            });
        }
        elapsed >= pause
    }
}

#[cfg(test)]
mod tests;
