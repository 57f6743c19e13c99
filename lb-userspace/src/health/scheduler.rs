//! Shares a fixed number of concurrent health checks fairly: first among namespaces, then among
//! the Services of each namespace.
//!
//! The shares are max-min fair. One Service may use all slots while no other needs one. A Service
//! below its share does not wait for a check to time out: it preempts the newest check of the
//! largest user. The preempted check has no result, and runs again when it gets a slot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use lb_model::ServiceName;
use tokio::sync::watch;

/// Identifies a request for a slot. Later requests have higher numbers.
type Ticket = u64;

/// Assigns the slots for running health checks.
pub(super) struct Scheduler {
    queues: Mutex<Queues>,
}

/// The Service whose share a check counts against. All ports of a Service have the same owner.
#[derive(Clone)]
pub(super) struct Owner {
    namespace: Arc<str>,
    service: Arc<str>,
}

/// A request for a slot, waiting or granted. Dropping it frees the slot.
pub(super) struct SlotRequest<'a> {
    scheduler: &'a Scheduler,
    owner: &'a Owner,
    ticket: Ticket,
    has_slot: watch::Sender<bool>,
}

struct Queues {
    capacity: usize,
    last_ticket: Ticket,
    namespaces: Group<Group<ServiceQueue>>,
}

/// A user of slots: a namespace or a Service.
trait SlotUser: Default {
    /// Returns the number of slots that it holds.
    fn running(&self) -> usize;
    /// Returns the waiting request to grant next.
    fn next_ticket(&self) -> Option<Ticket>;
}

/// Users that compete for slots, indexed by the number that each holds.
#[derive(Default)]
struct Group<U> {
    users: BTreeMap<Arc<str>, U>,
    running: usize,
    by_running: BTreeSet<(usize, Arc<str>)>,
    /// The users with a waiting request, in the order in which they get slots.
    waiting: BTreeSet<(usize, Ticket, Arc<str>)>,
}

/// The requests of one Service, each with the channel that tells it whether it has a slot.
#[derive(Default)]
struct ServiceQueue {
    running: BTreeMap<Ticket, watch::Sender<bool>>,
    waiting: BTreeMap<Ticket, watch::Sender<bool>>,
}

// === impl Scheduler ===

impl Scheduler {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            queues: Mutex::new(Queues {
                capacity,
                last_ticket: 0,
                namespaces: Group::default(),
            }),
        }
    }

    /// Queues a request for a slot, and grants it at once if the owner's share allows that.
    pub(super) fn request_slot<'a>(&'a self, owner: &'a Owner) -> SlotRequest<'a> {
        let has_slot = watch::Sender::new(false);
        let mut queues = self.lock_queues();
        queues.last_ticket += 1;
        let ticket = queues.last_ticket;
        queues.update_service(owner, |queue| {
            queue.waiting.insert(ticket, has_slot.clone());
        });
        SlotRequest {
            scheduler: self,
            owner,
            ticket,
            has_slot,
        }
    }

    fn lock_queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// === impl Owner ===

impl Owner {
    pub(super) fn from_service_port(ServiceName(name): &ServiceName) -> Self {
        let service = name.rsplit_once(':').map_or(name.as_str(), |parts| parts.0);
        let (namespace, service) = service.split_once('/').unwrap_or(("", service));
        Self {
            namespace: namespace.into(),
            service: service.into(),
        }
    }
}

// === impl SlotRequest ===

impl SlotRequest<'_> {
    /// Runs `check` once the request has a slot. If it is preempted, drops the future and starts a
    /// new one in the next slot.
    pub(super) async fn run<F: Future>(&self, check: impl Fn() -> F) -> F::Output {
        loop {
            self.wait_until_has_slot_is(true).await;
            tokio::select! {
                output = check() => return output,
                () = self.wait_until_has_slot_is(false) => {}
            }
        }
    }

    async fn wait_until_has_slot_is(&self, expected: bool) {
        let mut has_slot = self.has_slot.subscribe();
        // The channel cannot close, because `self` holds a sender.
        let _ = has_slot.wait_for(|has_slot| *has_slot == expected).await;
    }
}

impl Drop for SlotRequest<'_> {
    fn drop(&mut self) {
        let mut queues = self.scheduler.lock_queues();
        queues.update_service(self.owner, |queue| {
            queue.running.remove(&self.ticket);
            queue.waiting.remove(&self.ticket);
        });
    }
}

// === impl Queues ===

impl Queues {
    /// Changes the requests of one Service, and then restores fair shares.
    fn update_service(&mut self, owner: &Owner, change: impl FnOnce(&mut ServiceQueue)) {
        let namespaces = &mut self.namespaces;
        namespaces.update(&owner.namespace, |services| {
            services.update(&owner.service, change);
        });
        while !namespaces.waiting.is_empty() {
            if namespaces.running >= self.capacity {
                if !namespaces.is_unbalanced() {
                    break;
                }
                namespaces.update_largest(|services| {
                    services.update_largest(ServiceQueue::preempt_newest);
                });
            }
            namespaces.update_next(|services| services.update_next(ServiceQueue::grant_oldest));
        }
        namespaces.update(&owner.namespace, |services| {
            while services.is_unbalanced() {
                services.update_largest(ServiceQueue::preempt_newest);
                services.update_next(ServiceQueue::grant_oldest);
            }
        });
    }
}

// === impl Group ===

impl<U: SlotUser> Group<U> {
    /// Returns whether a waiting user holds at least two slots fewer than another user.
    fn is_unbalanced(&self) -> bool {
        let extremes = self.waiting.first().zip(self.by_running.last());
        extremes.is_some_and(|((fewest, ..), (most, _))| fewest + 1 < *most)
    }

    /// Changes the user that holds the most slots.
    fn update_largest(&mut self, change: impl FnOnce(&mut U)) {
        if let Some((_, name)) = self.by_running.last().cloned() {
            self.update(&name, change);
        }
    }

    /// Changes the user that is next in line for a slot.
    fn update_next(&mut self, change: impl FnOnce(&mut U)) {
        if let Some((.., name)) = self.waiting.first().cloned() {
            self.update(&name, change);
        }
    }

    /// Changes one user and its index entries. Removes a user without requests.
    fn update(&mut self, name: &Arc<str>, change: impl FnOnce(&mut U)) {
        let mut user = self.users.remove(name).unwrap_or_default();
        self.running -= user.running();
        self.by_running.remove(&(user.running(), name.clone()));
        if let Some(ticket) = user.next_ticket() {
            self.waiting.remove(&(user.running(), ticket, name.clone()));
        }
        change(&mut user);
        if let Some(ticket) = user.next_ticket() {
            self.waiting.insert((user.running(), ticket, name.clone()));
        } else if user.running() == 0 {
            return;
        }
        self.running += user.running();
        self.by_running.insert((user.running(), name.clone()));
        self.users.insert(name.clone(), user);
    }
}

impl<U: SlotUser> SlotUser for Group<U> {
    fn running(&self) -> usize {
        self.running
    }

    fn next_ticket(&self) -> Option<Ticket> {
        self.waiting.first().map(|(_, ticket, _)| *ticket)
    }
}

// === impl ServiceQueue ===

impl ServiceQueue {
    fn grant_oldest(&mut self) {
        if let Some((ticket, has_slot)) = self.waiting.pop_first() {
            has_slot.send_replace(true);
            self.running.insert(ticket, has_slot);
        }
    }

    fn preempt_newest(&mut self) {
        if let Some((ticket, has_slot)) = self.running.pop_last() {
            has_slot.send_replace(false);
            self.waiting.insert(ticket, has_slot);
        }
    }
}

impl SlotUser for ServiceQueue {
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

    fn owner(name: &str) -> Owner {
        Owner::from_service_port(&ServiceName(name.to_owned()))
    }

    fn has_slot(request: &SlotRequest<'_>) -> bool {
        *request.has_slot.borrow()
    }

    #[test]
    fn a_preempted_check_has_no_result_and_starts_again() {
        let scheduler = Scheduler::new(2);
        let (large, small) = (owner("a/large:80"), owner("a/small:80"));
        let _oldest = scheduler.request_slot(&large);
        let newest = scheduler.request_slot(&large);
        let attempts = Cell::new(0);
        let mut check = pin!(newest.run(|| async {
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
                let running: Vec<&Owner> =
                    requests.iter().filter(|request| has_slot(request)).map(|request| request.owner).collect();
                prop_assert_eq!(running.len(), capacity.min(requests.len()));
                let in_namespace = |owner: &Owner| {
                    let mut running = running.clone();
                    running.retain(|other| other.namespace == owner.namespace);
                    running
                };
                let of_service = |owner: &Owner| {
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
