//! Shares a fixed number of concurrent health checks fairly: first among namespaces, then among the
//! Services of each namespace.
//!
//! Each running check holds one slot, and the shares of slots are max-min fair. One Service may use all
//! slots while no other needs one. A Service below its share does not wait for a check to time out: it
//! preempts the newest check of the namespace or Service that holds the most slots. The preempted check
//! has no result, and runs again when it gets a slot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use lb_model::ServiceName;
use tokio::sync::watch;

/// The sequence number of a request to run a health check. Later requests have higher numbers.
type Ticket = u64;

/// Limits the number of concurrent health checks. A check runs only while it holds one of a fixed
/// number of slots.
pub(super) struct Scheduler {
    queues: Mutex<HealthCheckQueues>,
}

/// The namespace and Service whose share of the concurrency limit a health check counts against. The
/// checks of all ports of a Service count against the same share.
#[derive(Clone)]
pub(super) struct CheckedService {
    namespace: Arc<str>,
    service: Arc<str>,
}

/// A health check's request for a slot, which is the permission to run. It may be waiting or granted.
/// Dropping it frees the slot.
pub(super) struct ConcurrencySlotRequest<'a> {
    scheduler: &'a Scheduler,
    owner: &'a CheckedService,
    ticket: Ticket,
    has_slot: watch::Sender<bool>,
}

struct HealthCheckQueues {
    max_concurrent_checks: usize,
    last_ticket: Ticket,
    namespaces: FairShareGroup<FairShareGroup<ServiceQueue>>,
}

/// A namespace or a Service, as a competitor for the limited number of concurrent health checks
/// (slots).
trait FairShareUser: Default {
    /// Returns the number of health checks that this namespace or Service is running.
    fn running(&self) -> usize;
    /// Returns the sequence number of the waiting health check that should start next, if any.
    fn next_ticket(&self) -> Option<Ticket>;
}

/// All namespaces, or all Services of one namespace, indexed by the number of health checks that each
/// is running.
#[derive(Default)]
struct FairShareGroup<U> {
    users: BTreeMap<Arc<str>, U>,
    running_check_count: usize,
    users_by_running_checks: BTreeSet<(usize, Arc<str>)>,
    /// The namespaces or Services that have a waiting check, in the order in which they may start one:
    /// fewest running checks first, then the lowest ticket.
    users_with_waiting_checks: BTreeSet<(usize, Ticket, Arc<str>)>,
}

/// The running and the waiting health checks of one Service, each with the channel that tells it
/// whether it may run.
#[derive(Default)]
struct ServiceQueue {
    running: BTreeMap<Ticket, watch::Sender<bool>>,
    waiting: BTreeMap<Ticket, watch::Sender<bool>>,
}

// === impl Scheduler ===

impl Scheduler {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            queues: Mutex::new(HealthCheckQueues {
                max_concurrent_checks: capacity,
                last_ticket: 0,
                namespaces: FairShareGroup::default(),
            }),
        }
    }

    /// Queues a request to run one health check. It is granted at once if a slot is free, or if the
    /// Service can preempt a check because it is below its fair share.
    pub(super) fn request_slot<'a>(
        &'a self,
        owner: &'a CheckedService,
    ) -> ConcurrencySlotRequest<'a> {
        let has_slot = watch::Sender::new(false);
        let mut queues = self.lock_queues();
        queues.last_ticket += 1;
        let ticket = queues.last_ticket;
        queues.update_service_queue_and_rebalance(owner, |queue| {
            queue.waiting.insert(ticket, has_slot.clone());
        });
        ConcurrencySlotRequest {
            scheduler: self,
            owner,
            ticket,
            has_slot,
        }
    }

    pub(super) fn count_slots(&self) -> usize {
        self.lock_queues().max_concurrent_checks
    }

    fn lock_queues(&self) -> MutexGuard<'_, HealthCheckQueues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl CheckedService ===

impl CheckedService {
    pub(super) fn from_service_port(ServiceName(name): &ServiceName) -> Self {
        let service = name.rsplit_once(':').map_or(name.as_str(), |parts| parts.0);
        let (namespace, service) = service.split_once('/').unwrap_or(("", service));
        Self {
            namespace: namespace.into(),
            service: service.into(),
        }
    }
}

// === impl ConcurrencySlotRequest ===

impl ConcurrencySlotRequest<'_> {
    /// Waits until the scheduler grants this request, and then runs `check`. If the scheduler preempts
    /// the check, drops its future, and starts it again at the next grant.
    pub(super) async fn run_when_granted<F: Future>(&self, check: impl Fn() -> F) -> F::Output {
        loop {
            self.wait_until_grant_state_is(true).await;
            tokio::select! {
                output = check() => return output,
                () = self.wait_until_grant_state_is(false) => {}
            }
        }
    }

    async fn wait_until_grant_state_is(&self, expected: bool) {
        let mut has_slot = self.has_slot.subscribe();
        // The channel cannot close, because `self` holds a sender.
        let _ = has_slot.wait_for(|has_slot| *has_slot == expected).await;
    }
}

impl Drop for ConcurrencySlotRequest<'_> {
    fn drop(&mut self) {
        let mut queues = self.scheduler.lock_queues();
        queues.update_service_queue_and_rebalance(self.owner, |queue| {
            queue.running.remove(&self.ticket);
            queue.waiting.remove(&self.ticket);
        });
    }
}

// === impl Queues ===

impl HealthCheckQueues {
    /// Applies `change` to the queue of one Service. Then starts and preempts checks until the
    /// namespaces, and the Services in that Service's namespace, have fair shares again.
    fn update_service_queue_and_rebalance(
        &mut self,
        owner: &CheckedService,
        change: impl FnOnce(&mut ServiceQueue),
    ) {
        let namespaces = &mut self.namespaces;
        namespaces.update(&owner.namespace, |services| {
            services.update(&owner.service, change);
        });
        while !namespaces.users_with_waiting_checks.is_empty() {
            if namespaces.running_check_count >= self.max_concurrent_checks {
                if !namespaces.is_unbalanced() {
                    break;
                }
                namespaces.update_busiest_user(|services| {
                    services.update_busiest_user(ServiceQueue::preempt_newest_running_check);
                });
            }
            namespaces.update_next_waiting_user(|services| {
                services.update_next_waiting_user(ServiceQueue::start_oldest_waiting_check);
            });
        }
        namespaces.update(&owner.namespace, |services| {
            while services.is_unbalanced() {
                services.update_busiest_user(ServiceQueue::preempt_newest_running_check);
                services.update_next_waiting_user(ServiceQueue::start_oldest_waiting_check);
            }
        });
    }
}

// === impl FairShareGroup ===

impl<U: FairShareUser> FairShareGroup<U> {
    /// Returns whether a namespace or Service has a waiting check and runs at least two checks fewer
    /// than the busiest one. If so, it should preempt a check of the busiest one.
    fn is_unbalanced(&self) -> bool {
        let extremes = self
            .users_with_waiting_checks
            .first()
            .zip(self.users_by_running_checks.last());
        extremes.is_some_and(|((fewest, ..), (most, _))| fewest + 1 < *most)
    }

    /// Applies `change` to the namespace or Service that runs the most checks.
    fn update_busiest_user(&mut self, change: impl FnOnce(&mut U)) {
        if let Some((_, name)) = self.users_by_running_checks.last().cloned() {
            self.update(&name, change);
        }
    }

    /// Applies `change` to the namespace or Service whose waiting check should start next.
    fn update_next_waiting_user(&mut self, change: impl FnOnce(&mut U)) {
        if let Some((.., name)) = self.users_with_waiting_checks.first().cloned() {
            self.update(&name, change);
        }
    }

    /// Applies `change` to the namespace or Service `name`, and updates the indexes. Removes it if it
    /// has no running or waiting check left.
    fn update(&mut self, name: &Arc<str>, change: impl FnOnce(&mut U)) {
        let mut user = self.users.remove(name).unwrap_or_default();
        self.running_check_count -= user.running();
        self.users_by_running_checks
            .remove(&(user.running(), name.clone()));
        if let Some(ticket) = user.next_ticket() {
            self.users_with_waiting_checks
                .remove(&(user.running(), ticket, name.clone()));
        }
        change(&mut user);
        if let Some(ticket) = user.next_ticket() {
            self.users_with_waiting_checks
                .insert((user.running(), ticket, name.clone()));
        } else if user.running() == 0 {
            return;
        }
        self.running_check_count += user.running();
        self.users_by_running_checks
            .insert((user.running(), name.clone()));
        self.users.insert(name.clone(), user);
    }
}

impl<U: FairShareUser> FairShareUser for FairShareGroup<U> {
    fn running(&self) -> usize {
        self.running_check_count
    }

    fn next_ticket(&self) -> Option<Ticket> {
        self.users_with_waiting_checks
            .first()
            .map(|(_, ticket, _)| *ticket)
    }
}

// === impl ServiceQueue ===

impl ServiceQueue {
    fn start_oldest_waiting_check(&mut self) {
        if let Some((ticket, has_slot)) = self.waiting.pop_first() {
            has_slot.send_replace(true);
            self.running.insert(ticket, has_slot);
        }
    }

    fn preempt_newest_running_check(&mut self) {
        if let Some((ticket, has_slot)) = self.running.pop_last() {
            has_slot.send_replace(false);
            self.waiting.insert(ticket, has_slot);
        }
    }
}

impl FairShareUser for ServiceQueue {
    fn running(&self) -> usize {
        self.running.len()
    }

    fn next_ticket(&self) -> Option<Ticket> {
        self.waiting.first_key_value().map(|(ticket, _)| *ticket)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, pin::pin};

    use futures_util::FutureExt;
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

    use super::*;

    fn owner(name: &str) -> CheckedService {
        CheckedService::from_service_port(&ServiceName(name.to_owned()))
    }

    fn has_slot(request: &ConcurrencySlotRequest<'_>) -> bool {
        *request.has_slot.borrow()
    }

    #[test]
    fn a_preempted_check_has_no_result_and_starts_again() {
        let scheduler = Scheduler::new(2);
        let (large, small) = (owner("a/large:80"), owner("a/small:80"));
        let _oldest = scheduler.request_slot(&large);
        let newest = scheduler.request_slot(&large);
        let attempts = Cell::new(0);
        let mut check = pin!(newest.run_when_granted(|| async {
            if attempts.replace(attempts.get() + 1) == 0 {
                std::future::pending::<()>().await;
            }
        }));
        assert_eq!(check.as_mut().now_or_never(), None);
        let other = scheduler.request_slot(&small);
        assert!(has_slot(&other));
        assert_eq!((check.as_mut().now_or_never(), attempts.get()), (None, 1));
        drop(other);
        assert_eq!((check.now_or_never(), attempts.get()), (Some(()), 2));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn slots_are_fully_used_and_max_min_fair_among_namespaces_and_among_their_services(
            capacity in 1_usize..16,
            steps in prop::collection::vec((any::<Index>(), prop::bool::weighted(0.7)), 1..100),
        ) {
            let scheduler = Scheduler::new(capacity);
            let owners = ["a/x:1", "a/x:2", "a/y:1", "a/z:1", "b/x:1", "b/y:1", "c/x:1"].map(owner);
            let mut requests = Vec::new();
            for (index, is_request) in steps {
                match is_request || requests.is_empty() {
                    true => requests.push(scheduler.request_slot(index.get(&owners))),
                    false => drop(requests.remove(index.index(requests.len()))),
                }
                let running: Vec<&CheckedService> =
                    requests.iter().filter(|request| has_slot(request)).map(|request| request.owner).collect();
                prop_assert_eq!(running.len(), capacity.min(requests.len()));
                let in_namespace = |owner: &CheckedService| {
                    let mut running = running.clone();
                    running.retain(|other| other.namespace == owner.namespace);
                    running
                };
                let of_service = |owner: &CheckedService| {
                    in_namespace(owner).iter().filter(|other| other.service == owner.service).count()
                };
                for waiting in requests.iter().filter(|request| !has_slot(request)) {
                    for other in &owners {
                        prop_assert!(in_namespace(other).len() <= in_namespace(waiting.owner).len() + 1);
                        if other.namespace == waiting.owner.namespace {
                            prop_assert!(of_service(other) <= of_service(waiting.owner) + 1);
                        }
                    }
                }
            }
            requests.clear();
            prop_assert!(scheduler.lock_queues().namespaces.users.is_empty());
        }
    }
}
