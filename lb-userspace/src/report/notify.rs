//! Runs the administrator's `--notify` program on VIP and service events, like keepalived's notify
//! scripts.
//!
//! A separate task compares the last notified state with the current state, so the agent never
//! waits for the program. A change that is reverted before the program can run produces no event.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::ManuallyDrop,
    net::IpAddr,
    time::Duration,
};

use lb_findings::{Finding, FindingId};
use lb_linux::program::{Ending, Launcher, Program, Purpose};
use lb_model::{PersistentMap, Service, ServiceName};
use tokio::{
    sync::watch,
    task::{JoinHandle, JoinSet},
    time::timeout,
};

/// Maximum number of instances of the notify program that run concurrently.
const MAX_CONCURRENT_RUNS: usize = 8;
/// Time after which a running notify program is killed.
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that a stopping agent waits for notify programs to finish.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The VIP or service that a notification is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum EventSubject {
    /// A VIP, which counts as up while this node announces it.
    Vip(IpAddr),
    /// A service, which counts as up while it has a backend that accepts new flows.
    Service(ServiceName),
}

/// Maps each address to the number of times that the agent has added it to an interface. When that
/// number changes, the notify program is told that the address was lost and gained, because the kernel
/// removed the address's routes while it was off the interface.
type TimesAddedToInterfaceByAddress = BTreeMap<IpAddr, u64>;

/// The currently announced VIPs and applied services. The service map shares its storage with the
/// agent's, so cloning is cheap.
#[derive(Clone, Default, PartialEq)]
struct CurrentVipsAndServices {
    announced_vips: TimesAddedToInterfaceByAddress,
    /// The number of times that another node has had each address meanwhile. A change repeats `address-gained`.
    outlasted_owner_counts: BTreeMap<IpAddr, u64>,
    services: PersistentMap<ServiceName, Service>,
}

/// The state that was last reported to the notify program.
#[derive(Default)]
struct LastNotifiedState {
    announced_vips: TimesAddedToInterfaceByAddress,
    outlasted_owner_counts: BTreeMap<IpAddr, u64>,
    services_without_backend: BTreeSet<ServiceName>,
}

/// The finding for each subject whose last notification has failed.
type LastFailures = BTreeMap<EventSubject, Finding>;

/// Handle to the task that runs the `--notify` program.
pub(crate) struct NotifyHook {
    state_tx: watch::Sender<CurrentVipsAndServices>,
    failures: watch::Receiver<LastFailures>,
    task: JoinHandle<()>,
}

// === impl NotifyHook ===

impl NotifyHook {
    /// Spawns the task that runs the `--notify` program. `announced_vips` are the VIPs that this
    /// node already announced before the agent restarted, which produce no `address-gained` event.
    pub(crate) fn start(program: Program, node: String, announced_vips: BTreeSet<IpAddr>) -> Self {
        let announced_vips: TimesAddedToInterfaceByAddress =
            announced_vips.into_iter().map(|ip| (ip, 0)).collect();
        let notified = LastNotifiedState {
            announced_vips: announced_vips.clone(),
            ..LastNotifiedState::default()
        };
        let (state_tx, state_rx) = watch::channel(CurrentVipsAndServices {
            announced_vips,
            ..CurrentVipsAndServices::default()
        });
        let (failures_tx, failures) = watch::channel(LastFailures::new());
        let task = run_notification_loop(program, node, notified, state_rx, failures_tx);
        Self {
            state_tx,
            failures,
            task: tokio::spawn(task),
        }
    }

    pub(crate) fn list_findings(&self) -> Vec<Finding> {
        self.failures.borrow().values().cloned().collect()
    }

    /// Passes the currently announced VIPs and applied services to the notification task, without
    /// waiting for the program.
    pub(crate) fn update_state(
        &self,
        announced_vips: TimesAddedToInterfaceByAddress,
        outlasted_owner_counts: BTreeMap<IpAddr, u64>,
        services: &PersistentMap<ServiceName, Service>,
    ) {
        let current = CurrentVipsAndServices {
            announced_vips,
            outlasted_owner_counts,
            services: services.clone(),
        };
        self.state_tx.send_if_modified(|previous| {
            let changed = *previous != current;
            *previous = current;
            changed
        });
    }

    /// Delivers the pending events and waits for the running programs, for at most
    /// `SHUTDOWN_TIMEOUT`.
    pub(crate) async fn shut_down(self) {
        drop(self.state_tx);
        if timeout(SHUTDOWN_TIMEOUT, self.task).await.is_err() {
            tracing::warn!(
                "the program of --notify is still running; the agent does not wait for it"
            );
        }
    }
}

/// Runs `program` for each difference between the notified state and the current state, until the
/// channel closes and no event is pending.
async fn run_notification_loop(
    program: Program,
    node: String,
    mut notified: LastNotifiedState,
    mut state_rx: watch::Receiver<CurrentVipsAndServices>,
    failures: watch::Sender<LastFailures>,
) {
    let mut running = JoinSet::new();
    let mut busy_subjects = BTreeSet::new();
    let mut is_closed = false;
    loop {
        // Clone the state, because a held borrow would block the agent's updates.
        let current = state_rx.borrow_and_update().clone();
        failures.send_modify(|failures| {
            failures.retain(|subject, _| match subject {
                EventSubject::Vip(_) => true,
                EventSubject::Service(name) => current.services.contains_key(name),
            });
        });
        for (subject, is_up) in notified.pending_events(&current) {
            // Events for one subject run sequentially, so the last one delivered reflects the
            // current state.
            if running.len() == MAX_CONCURRENT_RUNS || !busy_subjects.insert(subject.clone()) {
                continue;
            }
            notified.mark_notified(&subject, is_up, &current);
            let (event, name) = subject.notify_program_arguments(is_up);
            let mut program = program.clone();
            program.arguments = vec![event.to_owned(), name];
            let node = node.clone();
            running.spawn(async move { (subject, deliver_event(program, node).await) });
        }
        if is_closed && running.is_empty() {
            return;
        }
        tokio::select! {
            changed = state_rx.changed(), if !is_closed => is_closed = changed.is_err(),
            Some(finished) = running.join_next() => if let Ok((subject, result)) = finished {
                busy_subjects.remove(&subject);
                failures.send_modify(|failures| match result {
                    Ok(()) => _ = failures.remove(&subject),
                    Err(cause) => {
                        let (_, name) = subject.notify_program_arguments(true);
                        failures.insert(subject, Finding::new(FindingId::NotifyFails, name, cause));
                    }
                });
            }
        }
    }
}

/// Runs `program` with its event, and logs the result. A finding would not show a repeated failure, or one at the stop.
async fn deliver_event(program: Program, node: String) -> Result<(), String> {
    let command = format!("{} {}", program.path.display(), program.arguments.join(" "));
    let result = run_with_timeout(program, node, RUN_TIMEOUT).await;
    match &result {
        Ok(()) => tracing::debug!("{command}: done"),
        Err(error) => tracing::error!("{command}: {error}"),
    }
    result.map_err(|error| format!("`{command}` {error}"))
}

/// Runs `program` to completion, and kills it and its children if it exceeds `limit`.
async fn run_with_timeout(program: Program, node: String, limit: Duration) -> Result<(), String> {
    let (launcher, variables) = (Launcher::from_environment(), [("NARU_NODE", node)]);
    // Dropping the run kills the program. An exiting agent drops its tasks, and must leave its children to finish.
    let run = launcher.run(program, Purpose::Notification, &variables);
    let mut run = ManuallyDrop::new(Box::pin(run));
    let outcome = timeout(limit, &mut *run).await;
    drop(ManuallyDrop::into_inner(run));
    match outcome {
        Ok(Ok(outcome)) if outcome.ending == Ending::Exit(0) => Ok(()),
        Ok(Ok(outcome)) => Err(outcome.ending.to_string()),
        Ok(Err(fault)) => Err(format!("cannot be started: {fault}")),
        Err(_) => Err(format!("was killed after {limit:?}")),
    }
}

// === impl EventSubject ===

impl EventSubject {
    /// Returns the two arguments for the notify program: the event name, and the VIP or service
    /// name.
    fn notify_program_arguments(&self, is_up: bool) -> (&'static str, String) {
        match (self, is_up) {
            (Self::Vip(ip), true) => ("address-gained", ip.to_string()),
            (Self::Vip(ip), false) => ("address-lost", ip.to_string()),
            (Self::Service(name), true) => ("service-up", name.to_string()),
            (Self::Service(name), false) => ("service-down", name.to_string()),
        }
    }
}

// === impl LastNotifiedState ===

impl LastNotifiedState {
    /// Returns the VIPs and services whose state differs from the last notification, each with
    /// whether it is now up. A deleted service is forgotten without an event.
    fn pending_events(&mut self, current: &CurrentVipsAndServices) -> Vec<(EventSubject, bool)> {
        self.services_without_backend
            .retain(|name| current.services.contains_key(name));
        let (notified, announced) = (&self.announced_vips, &current.announced_vips);
        let lost = notified
            .keys()
            .filter(|ip| notified.get(ip) != announced.get(ip));
        self.outlasted_owner_counts
            .retain(|ip, _| current.outlasted_owner_counts.contains_key(ip));
        let gained = announced.keys().filter(|ip| {
            !notified.contains_key(ip)
                || self.outlasted_owner_counts.get(ip) != current.outlasted_owner_counts.get(ip)
        });
        let changed_vips = lost
            .map(|ip| (EventSubject::Vip(*ip), false))
            .chain(gained.map(|ip| (EventSubject::Vip(*ip), true)));
        let services = current.services.iter();
        let services = services.filter(|(_, service)| service.has_frontend());
        let changed = services.filter_map(|(name, service)| {
            let served = service.has_usable_endpoint();
            let has_changed = served == self.services_without_backend.contains(name);
            has_changed.then(|| (EventSubject::Service(name.clone()), served))
        });
        changed_vips.chain(changed).collect()
    }

    fn mark_notified(
        &mut self,
        subject: &EventSubject,
        is_up: bool,
        current: &CurrentVipsAndServices,
    ) {
        match (subject, is_up) {
            (EventSubject::Vip(ip), true) => {
                self.announced_vips
                    .extend(current.announced_vips.get_key_value(ip));
                self.outlasted_owner_counts
                    .extend(current.outlasted_owner_counts.get_key_value(ip));
            }
            (EventSubject::Vip(ip), false) => _ = self.announced_vips.remove(ip),
            (EventSubject::Service(name), true) => _ = self.services_without_backend.remove(name),
            (EventSubject::Service(name), false) => {
                self.services_without_backend.insert(name.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests;
