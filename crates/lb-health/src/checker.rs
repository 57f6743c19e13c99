//! Runs the health checks, with one task for each endpoint.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use lb_linux::descriptors;
use lb_model::{DesiredState, HealthCheck, HealthProbe};
use tokio::{
    sync::mpsc,
    task::AbortHandle,
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until},
};

use super::{
    EndpointKey,
    error::CheckError,
    probe::probe_endpoint,
    scheduler::{CheckedService, Scheduler},
};

/// Maximum number of concurrent health checks. Further checks wait, and their timeout starts only
/// when they run.
const MAX_CONCURRENT_CHECKS: usize = 1024;
/// Maximum number of concurrent HTTPS and command checks. They have a separate limit, because a TLS
/// handshake or a new process takes far more CPU time than a TCP connection.
const MAX_CONCURRENT_HTTPS_AND_COMMAND_CHECKS: usize = 128;
/// Minimum time for which a health check counts against the limit of concurrent checks. It bounds the
/// rate of checks, and so their CPU time. It equals the shortest interval that a check may have, so it
/// delays no check by itself.
const MIN_SLOT_HOLD_TIME: Duration = Duration::from_millis(100);
/// Maximum delay before an endpoint's first check. It is short because a new endpoint is either unused
/// or used on trust until that check.
const MAX_INITIAL_DELAY: Duration = Duration::from_millis(500);
/// Maximum delay before a check that is started again. Its result must arrive before this node takes its addresses back.
const MAX_RESTART_DELAY: Duration = Duration::from_millis(100);
/// Maximum time for which dropping the `HealthChecker` blocks until the processes of running command checks
/// are killed.
const MAX_ABORT_WAIT: Duration = Duration::from_millis(500);
/// Capacity of the channel that carries check results to the agent.
const RESULT_QUEUE_CAPACITY: usize = 1024;

/// Owns the health check tasks. Dropping the checker aborts them.
pub struct HealthChecker {
    tasks: BTreeMap<EndpointKey, CheckTask>,
    result_sender: mpsc::Sender<CheckResult>,
    scheduler: Arc<Scheduler>,
    https_and_command_scheduler: Arc<Scheduler>,
    last_task_id: u64,
}

/// The result of one health check of one endpoint.
#[derive(Debug)]
pub struct CheckResult {
    /// The endpoint that was checked.
    pub endpoint_key: EndpointKey,
    /// `Ok` if the check passed, otherwise the reason.
    pub outcome: Result<(), CheckError>,
    /// The ID of the task that ran the check, used to discard results of replaced tasks.
    task_id: u64,
}

impl CheckResult {
    /// Returns the endpoint and whether it has passed the health check, or `None` if this host could not
    /// run the check, for example for lack of file descriptors.
    pub fn classify_as_pass_or_fail(&self) -> Option<(EndpointKey, bool)> {
        let has_run = !matches!(self.outcome, Err(CheckError::Host(_)));
        has_run.then(|| (self.endpoint_key.clone(), self.outcome.is_ok()))
    }
}

struct CheckTask {
    check: HealthCheck,
    id: u64,
    abort_handle: AbortHandle,
}

impl HealthChecker {
    /// Creates a checker without any tasks, and the receiver for its results.
    pub fn new() -> (Self, mpsc::Receiver<CheckResult>) {
        let (result_sender, results) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let descriptors = descriptors::max_descriptors_per_subsystem();
        // A command holds two descriptors: its pipe and its pidfd.
        let costly_slots = (descriptors / 8).clamp(1, MAX_CONCURRENT_HTTPS_AND_COMMAND_CHECKS);
        let slots = descriptors
            .saturating_sub(2 * costly_slots)
            .clamp(1, MAX_CONCURRENT_CHECKS);
        let checker = Self {
            tasks: BTreeMap::new(),
            result_sender,
            scheduler: Arc::new(Scheduler::new(slots)),
            https_and_command_scheduler: Arc::new(Scheduler::new(costly_slots)),
            last_task_id: 0,
        };
        (checker, results)
    }

    /// Starts and stops tasks to match the health checks in `desired`. Tasks whose check is
    /// unchanged keep running. Must be called within a tokio runtime.
    pub fn sync_tasks(&mut self, desired: &DesiredState) {
        let mut old_tasks = std::mem::take(&mut self.tasks);
        for (key, check) in super::endpoints_to_check(desired) {
            let task = match old_tasks.remove(&key) {
                Some(task) if task.check == *check => task,
                outdated => {
                    abort_task(outdated);
                    self.spawn_task(&key, check, MAX_INITIAL_DELAY)
                }
            };
            self.tasks.insert(key, task);
        }
        old_tasks
            .into_values()
            .for_each(|old| abort_task(Some(old)));
    }

    /// Checks all endpoints again now. The results of the checks that are under way become stale.
    pub fn restart_tasks(&mut self) {
        for (key, old) in std::mem::take(&mut self.tasks) {
            old.abort_handle.abort();
            let task = self.spawn_task(&key, &old.check, MAX_RESTART_DELAY);
            self.tasks.insert(key, task);
        }
    }

    /// Returns the health check that produced `result`, or `None` if its task has since been
    /// stopped or replaced.
    pub fn check_config_unless_result_is_stale(
        &self,
        result: &CheckResult,
    ) -> Option<&HealthCheck> {
        let task = self.tasks.get(&result.endpoint_key)?;
        (task.id == result.task_id).then_some(&task.check)
    }

    fn spawn_task(
        &mut self,
        key: &EndpointKey,
        check: &HealthCheck,
        max_delay: Duration,
    ) -> CheckTask {
        self.last_task_id += 1;
        let id = self.last_task_id;
        let scheduler = match &check.probe {
            HealthProbe::Http(http) if http.tls.is_some() => &self.https_and_command_scheduler,
            HealthProbe::Command(_) => &self.https_and_command_scheduler,
            HealthProbe::Tcp | HealthProbe::Http(_) | HealthProbe::Dns(_) => &self.scheduler,
        };
        let task = run_check_loop(
            key.clone(),
            check.clone(),
            id,
            first_check_delay(key, max_delay.min(check.interval)),
            Arc::clone(scheduler),
            self.result_sender.clone(),
        );
        CheckTask {
            check: check.clone(),
            id,
            abort_handle: tokio::spawn(task).abort_handle(),
        }
    }
}

impl Drop for HealthChecker {
    fn drop(&mut self) {
        let tasks = self.tasks.values();
        tasks.for_each(|task| task.abort_handle.abort());
        // A command is killed when a worker thread drops its task. An exiting agent waits for that,
        // because nothing else would end the command.
        let runs_command = |task: &CheckTask| {
            matches!(task.check.probe, HealthProbe::Command(_)) && !task.abort_handle.is_finished()
        };
        let deadline = Instant::now() + MAX_ABORT_WAIT;
        while self.tasks.values().any(runs_command) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

fn abort_task(task: Option<CheckTask>) {
    if let Some(task) = task {
        task.abort_handle.abort();
    }
}

/// Checks one endpoint periodically until the result channel is closed.
async fn run_check_loop(
    key: EndpointKey,
    check: HealthCheck,
    task_id: u64,
    first_delay: Duration,
    scheduler: Arc<Scheduler>,
    result_sender: mpsc::Sender<CheckResult>,
) {
    let addr: SocketAddr = key.1;
    let owner = CheckedService::from_service_port(&key.0);
    sleep(first_delay).await;
    let mut ticks = interval(check.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let slot = scheduler.request_slot(&owner);
        let timed_probe = || async { (Instant::now(), probe_endpoint(&check, addr).await) };
        let (started_at, outcome) = slot.run_when_granted(timed_probe).await;
        let result = CheckResult {
            endpoint_key: key.clone(),
            outcome,
            task_id,
        };
        if result_sender.send(result).await.is_err() {
            return;
        }
        // Each task has a reference. If there is a slot for each, holding this one would only cost a wake-up.
        if Arc::strong_count(&scheduler) > scheduler.count_slots() {
            sleep_until(started_at + MIN_SLOT_HOLD_TIME).await;
        }
    }
}

/// Returns a delay of at most `max`, derived from a hash of the endpoint, so that the checks do not
/// all start at once.
fn first_check_delay(key: &EndpointKey, max: Duration) -> Duration {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    let fraction = f64::from(hasher.finish() as u32) / f64::from(u32::MAX);
    max.mul_f64(fraction)
}

#[cfg(test)]
mod tests {
    use lb_model::{Endpoint, EndpointCondition, Service, ServiceName};

    use super::*;

    fn desired_with_checks(ports: &[u16], interval_ms: u64) -> DesiredState {
        let endpoint = Endpoint {
            weight: 1,
            condition: EndpointCondition::Ready,
            node: None,
            name: None,
            hints: None,
        };
        let endpoints = ports.iter().map(|&port| {
            let addr = SocketAddr::from(([127, 0, 0, 1], port));
            (addr, endpoint.clone())
        });
        let service = Service {
            health_check: Some(HealthCheck {
                interval: Duration::from_millis(interval_ms),
                ..HealthCheck::default()
            }),
            endpoints: endpoints.collect(),
            ..Service::default()
        };
        let name = ServiceName("-/web:80".to_owned());
        DesiredState {
            services: [(name, service)].into(),
            ..DesiredState::default()
        }
    }

    #[test]
    fn reconfiguring_keeps_unchanged_health_checks_and_ignores_results_of_removed_endpoints() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("runtime");
        runtime.block_on(async {
            let (mut checker, mut results) = HealthChecker::new();
            checker.sync_tasks(&desired_with_checks(&[1, 2], 20));
            let task_id = |checker: &HealthChecker, port| {
                let mut tasks = checker.tasks.iter();
                let entry = tasks.find(|((_, addr), _)| addr.port() == port);
                entry.map(|(_, task)| task.id)
            };
            let (port1_task, port2_task) = (task_id(&checker, 1), task_id(&checker, 2));
            let first = results.recv().await.expect("an observation");
            assert!(first.outcome.is_err());
            assert!(
                checker
                    .check_config_unless_result_is_stale(&first)
                    .is_some()
            );

            checker.sync_tasks(&desired_with_checks(&[2, 3], 20));
            assert_eq!(task_id(&checker, 2), port2_task);
            assert_eq!(task_id(&checker, 1), None);
            let stale_result = CheckResult {
                endpoint_key: (
                    ServiceName("-/web:80".to_owned()),
                    SocketAddr::from(([127, 0, 0, 1], 1)),
                ),
                outcome: Ok(()),
                task_id: port1_task.expect("it ran"),
            };
            assert!(
                checker
                    .check_config_unless_result_is_stale(&stale_result)
                    .is_none()
            );

            // A changed health check restarts the task.
            checker.sync_tasks(&desired_with_checks(&[2], 30));
            assert_ne!(task_id(&checker, 2), port2_task);
            checker.sync_tasks(&DesiredState::default());
            assert!(checker.tasks.is_empty());
        });
    }

    #[test]
    fn first_health_checks_of_endpoints_are_spread_evenly_over_time() {
        let keys = (1..=100_u16).map(|port| {
            let name = ServiceName("-/web:80".to_owned());
            (name, SocketAddr::from(([10, 0, 0, 1], port)))
        });
        let delays: Vec<_> = keys
            .map(|key| first_check_delay(&key, MAX_INITIAL_DELAY))
            .collect();
        assert!(delays.iter().all(|delay| *delay <= MAX_INITIAL_DELAY));
        let early = delays
            .iter()
            .filter(|delay| **delay < MAX_INITIAL_DELAY / 2)
            .count();
        assert!((30..=70).contains(&early), "{early}");
    }
}
