//! Tracks the results of active health checks on backends, and persists them across restarts.
//!
//! A restarted agent uses the saved results, and `rise` and `fall` hold. If no agent has run for
//! over a minute, or for two without gossip, the first new result applies at once.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use lb_common::{FlowState, ForwardingMode};
use lb_group::findings::{Finding, FindingId};
use lb_model::DesiredState;
use lb_node::datapath::Datapath;

use super::{
    apply::AppliedState, events::EventLog, peer::members::GossipState, persist::PersistedHealth,
    state_writer::StateStore,
};
use crate::{
    control::EventKind,
    health::{
        CheckError, CheckResult, EndpointKey, HealthChecker, HealthTracker, SavedHealthFreshness,
    },
};

/// Time for which `naru status` keeps warning that a health check could not run, counted from when the
/// check's next result is due. The warning must outlast its cause, because an agent that is out of file
/// descriptors cannot answer `naru status`.
const HOST_FAILURE_WARNING_TIME: Duration = Duration::from_secs(5);
/// Maximum downtime of the agent after which it still fully trusts the saved health states of backends.
/// After a longer one, a single new check result overrides the saved state.
const MAX_RESULT_AGE: Duration = Duration::from_secs(60);
/// The interval at which the samples of clients' attempts are searched for refusals, and the one while no
/// client has come for a second.
const REFUSAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_REFUSAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The running backend health checks, and the health state derived from their results.
pub(super) struct BackendHealth {
    checker: HealthChecker,
    tracker: HealthTracker,
    /// The age of the results in the state file.
    saved_results_age: SavedHealthFreshness,
    /// The reason why this host last could not run a check, and the time until which that is reported.
    last_failure_to_run_check: Option<(String, Instant)>,
    next_refusal_poll_at: Instant,
}

impl BackendHealth {
    /// Creates the state of a new agent. `downtime` is the time for which the programs have forwarded
    /// without an agent, or `None` if none were attached.
    pub(super) fn new(checker: HealthChecker, downtime: Option<Duration>) -> Self {
        Self {
            checker,
            saved_results_age: match downtime {
                None => SavedHealthFreshness::Void,
                Some(time) if time > MAX_RESULT_AGE => SavedHealthFreshness::Old,
                Some(_) => SavedHealthFreshness::Recent,
            },
            tracker: HealthTracker::default(),
            last_failure_to_run_check: None,
            next_refusal_poll_at: Instant::now(),
        }
    }

    pub(super) const fn tracker(&self) -> &HealthTracker {
        &self.tracker
    }

    /// Returns a finding if this host has recently been unable to run a check.
    pub(super) fn list_findings(&self) -> Option<Finding> {
        let (reason, ends_at) = self.last_failure_to_run_check.as_ref()?;
        let cause =
            "health checks cannot run on this host, so their backends keep the last known state";
        let finding = Finding::new(FindingId::CheckCannotRun, "backends", cause);
        (Instant::now() < *ends_at).then(|| finding.with_evidence(reason.clone()))
    }

    /// Starts the backend health checks that the configuration defines and stops all others. An
    /// endpoint starts with its saved health state, if it has one.
    pub(super) fn sync_checks(
        &mut self,
        desired_with_network_facts: &DesiredState,
        store: &mut StateStore,
    ) {
        let saved = store.state().endpoint_health.iter();
        let saved: BTreeMap<_, _> = saved
            .map(|entry| ((entry.service.clone(), entry.endpoint), entry.healthy))
            .collect();
        let now = Instant::now();
        self.tracker.sync_endpoints(
            desired_with_network_facts,
            |key| Some((*saved.get(key)?, self.saved_results_age)),
            now,
        );
        self.checker.sync_tasks(desired_with_network_facts);
        self.save_health_states(store);
    }

    /// Waits until [`Self::hurry_checks_of_refusing_backends`] is due. Never completes without checks.
    pub(super) async fn wait_for_refusal_poll(&self) {
        match self.checker.has_tasks() {
            true => tokio::time::sleep_until(self.next_refusal_poll_at.into()).await,
            false => std::future::pending().await,
        }
    }

    /// Checks the healthy backends at once that have just refused a client's connection, or may have done so
    /// unseen: in mode `dsr`, only the agent on the backend's node sees the replies.
    pub(super) fn hurry_checks_of_refusing_backends(
        &mut self,
        datapath: &Datapath,
        applied: &AppliedState,
        gossip: &GossipState,
    ) {
        let maps = &applied.bpf_map_contents;
        // The monitor reads the same samples, and reports a failure to do so.
        let attempts = datapath
            .read_attempts_younger_than(IDLE_REFUSAL_POLL_INTERVAL * 2)
            .unwrap_or_default();
        self.next_refusal_poll_at = Instant::now()
            + match attempts.is_empty() {
                true => IDLE_REFUSAL_POLL_INTERVAL,
                false => REFUSAL_POLL_INTERVAL,
            };
        let is_refused = |state: FlowState| {
            state.contains(FlowState::BACKEND_RST) && !state.contains(FlowState::CONFIRMED)
        };
        let lacks_agent = |(name, addr): &EndpointKey| {
            let service = applied.desired.services.get(name);
            let node = service.and_then(|service| service.endpoints.get(addr)?.node.as_ref());
            node.is_some_and(|node| {
                let member = gossip.membership_view.members.get(node);
                !gossip.is_standalone()
                    && member.is_none_or(|member| member.state.vip_election_state.leaving)
            })
        };
        for attempt in attempts {
            let sample = attempt.sample;
            if let Some(name) = maps.service_names.get(&sample.service_index)
                && let Some(backend) = maps.backends.get(&sample.backend.index())
            {
                let key = (
                    name.clone(),
                    SocketAddr::new(backend.addr.to_ip(), backend.port.get()),
                );
                let is_suspect = attempt.state.is_some_and(is_refused)
                    || backend.mode() == ForwardingMode::Dsr && lacks_agent(&key);
                if is_suspect && self.tracker.get(&key).is_some_and(|health| health.healthy) {
                    self.checker.hurry_checks(&key);
                }
            }
        }
    }

    /// Records a batch of health check results. Returns whether any endpoint changed between healthy
    /// and unhealthy, or is no longer unproven.
    pub(super) fn record_results(
        &mut self,
        observations: Vec<CheckResult>,
        events: &mut EventLog,
        store: &mut StateStore,
    ) -> bool {
        let (mut changed, mut needs_save) = (false, false);
        for observation in observations {
            // Skip results of a check that has since been removed.
            let Some(check) = self
                .checker
                .check_config_unless_result_is_stale(&observation)
            else {
                continue;
            };
            let outcome = match observation.outcome {
                Ok(()) => Ok(()),
                Err(CheckError::Backend(error)) => Err(error),
                Err(CheckError::Host(cause)) => {
                    let next_result_at = Instant::now() + check.interval + check.timeout;
                    self.last_failure_to_run_check =
                        Some((cause, next_result_at + HOST_FAILURE_WARNING_TIME));
                    continue;
                }
            };
            let key = observation.endpoint_key;
            let before = self.tracker.get(&key);
            let was_healthy = before.is_some_and(|health| health.healthy);
            let was_checked = before.is_some_and(|health| health.has_been_checked);
            changed |= before.is_some_and(|health| health.is_unproven);
            needs_save |= self
                .tracker
                .record_result(&key, check, outcome, Instant::now());
            let Some(health) = self.tracker.get(&key) else {
                continue;
            };
            changed |= health.healthy != was_healthy;
            // A first result is news only if it is a failure.
            if health.healthy != (was_healthy || !was_checked) {
                let (service, endpoint) = &key;
                match &health.last_error {
                    None => tracing::info!("{service}: {endpoint} is healthy again"),
                    Some(error) => tracing::warn!("{service}: {endpoint} is unhealthy: {error}"),
                }
                let (kind, text) = match &health.last_error {
                    None => (EventKind::Healthy, service.to_string()),
                    Some(error) => (EventKind::Unhealthy, format!("{service}: {error}")),
                };
                events.record_event(kind, endpoint.to_string(), text);
            }
        }
        if needs_save {
            self.save_health_states(store);
        }
        changed
    }

    /// Saves to the state file whether each checked endpoint is healthy, if that has changed.
    fn save_health_states(&self, store: &mut StateStore) {
        let health = self.tracker.checked_endpoints();
        let health: Vec<_> = health
            .map(|((service, endpoint), healthy)| PersistedHealth {
                service: service.clone(),
                endpoint: *endpoint,
                healthy,
            })
            .collect();
        if health != store.state().endpoint_health {
            store.edit_and_save(|state| state.endpoint_health = health);
        }
    }
}
