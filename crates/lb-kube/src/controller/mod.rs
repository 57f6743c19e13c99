//! The controller: allocates addresses to a cluster's Services of type LoadBalancer, and writes
//! them to the Services' status.
//!
//! If several controllers run, only the holder of the [`lease`] is active. The leader starts by
//! listing all objects, and Services keep the addresses that are already in their status. After
//! each change it recomputes the whole assignment and compares the desired status with the actual
//! one. Each write to a Service is conditional on the resource version that was read. After a
//! conflict, the watch delivers the newer version and triggers another reconcile.

mod agent_reports;
mod cache;
mod coexistence;
mod conditions;
mod former_addresses;
mod gateways;
mod lease;
mod noted_pools;
pub mod notes;
mod plan;
mod write;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::Context;
use futures_util::future::LocalBoxFuture;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::{utils::Backoff, watcher::DefaultBackoff};
use lb_ipam::{AllocationError, AllocationLedger, AllocatorIdentity};
use lb_model::LoadBalancerName;
use lb_observe::metrics::{self, ControllerMetrics};
use lb_source::{
    ConfigWarning, LoadResult,
    cluster::{ClusterSnapshot, KubeSource},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    time::sleep,
};

use self::{
    agent_reports::{AgentReportPoller, AgentReports, POLL_INTERVAL},
    cache::CachedAddressAssignment,
    coexistence::{OtherControllerWriteTracker, PoolStatusWriteRateLimiter},
    lease::{LeaderElector, LeaseLock},
    noted_pools::NotedPools,
    plan::PlannedEvent,
    write::ApiWriter,
};

/// The name of the Kubernetes Lease for leader election.
const LEASE_NAME: &str = "naru-controller";
/// The maximum delay before a failed reconcile is retried.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The controller's startup options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The connection settings for the Kubernetes API server.
    pub cluster: KubeSource,
    /// The namespace of the leader election Lease. Defaults to the namespace of the service account
    /// or kubeconfig.
    pub namespace: Option<String>,
    /// The listen address for Prometheus metrics. `None` disables them.
    pub metrics_address: Option<SocketAddr>,
    /// This controller's identity in the leader election. It must be unique among the controllers.
    pub identity: String,
}

/// Runs the controller until SIGTERM or SIGINT. The future is boxed, so that it is compiled in this crate.
///
/// # Errors
/// Fails if no configuration for reaching the cluster is found. An unreachable API server is retried.
pub fn run(options: Options) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let client = options.cluster.client().await?;
        let namespace = options.namespace.clone();
        let namespace = namespace.unwrap_or_else(|| client.default_namespace().to_owned());
        let lock = LeaseLock {
            namespace: namespace.clone(),
            name: LEASE_NAME.to_owned(),
            identity: options.identity.clone(),
        };
        let writer = ApiWriter::new(client.clone(), options.identity);
        let (metrics_sender, metrics_receiver) = watch::channel(ControllerMetrics::default());
        if let Some(address) = options.metrics_address {
            let current_metrics =
                move || std::future::ready(Some(metrics_receiver.borrow().clone()));
            metrics::spawn_server(
                metrics::bind_listener(address).await?,
                None,
                current_metrics,
            );
        }
        let elector = LeaderElector::spawn(client, lock);
        let work = async {
            loop {
                elector.wait_for_leadership().await;
                tracing::info!("assigning addresses");
                tokio::select! {
                    result = run_as_leader(&options.cluster, &namespace, &writer, &elector, &metrics_sender) => return result,
                    () = elector.wait_for_leadership_loss() => tracing::warn!("another controller may take over"),
                }
                metrics_sender.send_replace(ControllerMetrics::default());
            }
        };
        let result = tokio::select! {
            result = work => result,
            _ = terminate.recv() => Ok(()),
            _ = interrupt.recv() => Ok(()),
        };
        elector.release_lease().await;
        result
    })
}

/// Watches the cluster and reconciles after each change. The caller cancels this future when
/// leadership is lost.
async fn run_as_leader(
    cluster: &KubeSource,
    namespace: &str,
    writer: &ApiWriter,
    elector: &LeaderElector,
    metrics_sender: &watch::Sender<ControllerMetrics>,
) -> anyhow::Result<()> {
    let (sender, mut snapshots) = mpsc::channel(1);
    let mut noted_pools = NotedPools::read(writer.client(), namespace).await;
    let vanished_pools = noted_pools.list_vanished(writer.client()).await;
    let watching = (cluster.clone()).watch_snapshots(sender, vanished_pools);
    let mut leader = LeaderState::default();
    let mut poller = AgentReportPoller::new(writer.client());
    let reconciling = async {
        let mut backoff = DefaultBackoff::default();
        let mut snapshot = snapshots.recv().await;
        while let Some(current) = &snapshot {
            // The Lease may have expired while this process was stalled.
            elector.wait_for_leadership().await;
            if current.new_config.load_result.is_ok() {
                noted_pools.write(&current.new_config).await;
            }
            poller.poll_if_due().await;
            let failed = leader
                .reconcile(&current.new_config, &poller.reports, writer)
                .await;
            metrics_sender.send_replace(leader.metrics.clone());
            let pause = match failed {
                true => backoff.next().unwrap_or(MAX_BACKOFF),
                false => {
                    backoff.reset();
                    POLL_INTERVAL
                }
            };
            tokio::select! {
                next = snapshots.recv() => snapshot = next,
                () = sleep(pause) => {}
            }
        }
    };
    tokio::select! {
        () = watching => {}
        () = reconciling => {}
    }
    anyhow::bail!("the watches of the cluster ended unexpectedly")
}

/// The state that the leading controller keeps between reconciles.
#[derive(Default)]
struct LeaderState {
    allocation_ledger: AllocationLedger,
    other_controller_write_tracker: OtherControllerWriteTracker,
    pool_write_limiter: PoolStatusWriteRateLimiter,
    allocation_errors: BTreeMap<LoadBalancerName, AllocationError>,
    /// The reports of the node agents, as used by the last reconcile.
    agent_reports: AgentReports,
    /// The validation diagnostics at the last reconcile, so that each causes only one Event.
    validation_warnings: Vec<ConfigWarning>,
    /// The Events that could not be published and must be retried.
    pending_events: Vec<PlannedEvent>,
    /// The validation messages that have already been logged.
    logged_validation_messages: Vec<String>,
    write_failures: Vec<String>,
    /// The address assignment of the last reconcile. `None` if some of that reconcile's writes to the API
    /// server failed or were postponed.
    cached_assignment: Option<CachedAddressAssignment>,
    metrics: ControllerMetrics,
}

impl LeaderState {
    /// Allocates and releases addresses, and writes the resulting status and Events. Returns
    /// whether a write failed and must be retried.
    async fn reconcile(
        &mut self,
        snapshot: &ClusterSnapshot,
        agent_reports: &AgentReports,
        writer: &ApiWriter,
    ) -> bool {
        let reports_unchanged = self.agent_reports == *agent_reports;
        if reports_unchanged
            && self
                .cached_assignment
                .as_mut()
                .is_some_and(|cached| cached.try_reuse_for_snapshot(snapshot))
        {
            return false;
        }
        self.cached_assignment = None;
        self.agent_reports.clone_from(agent_reports);
        self.log_diagnostics(&snapshot.load_result);
        self.metrics.is_leader = true;
        // The configuration metric stays unset until a configuration has loaded successfully.
        self.metrics.is_latest_config_applied = match &snapshot.load_result {
            Ok(loaded) => Some(!loaded.has_rejected_cluster_wide_object()),
            Err(_) => self.metrics.is_latest_config_applied.map(|_| false),
        };
        let Ok(loaded) = &snapshot.load_result else {
            return false;
        };
        let mut desired = loaded.desired.clone();
        let services = || snapshot.services.iter().map(|service| &service.object);
        desired.unmanaged_service_addresses =
            plan::addresses_of_unmanaged_services(services(), |name| {
                desired.address_requests.contains_key(name)
            });
        // Ignore the reports of nodes that have been removed from the cluster.
        let current_reports = agent_reports
            .unusable_addresses_by_node
            .iter()
            .filter(|(node, _)| desired.nodes.contains_key(*node));
        desired.unallocatable_addresses = current_reports
            .flat_map(|(_, addresses)| addresses.clone())
            .collect();
        desired
            .dynamic_addresses
            .clone_from(&agent_reports.prefixes_and_dhcp_leases);
        let now = Timestamp::now();
        plan::add_former_addresses(&mut desired, services(), now);
        gateways::add_former_addresses(&mut desired, &snapshot.gateway_evaluation, now);
        self.other_controller_write_tracker
            .record_service_statuses(services(), &mut self.allocation_ledger);
        let assignment = lb_ipam::assign_pool_addresses(
            &desired,
            &self.allocation_ledger,
            AllocatorIdentity::Standalone,
        );
        for change in &assignment.changes {
            tracing::info!("{change}");
        }
        self.allocation_ledger = assignment.ledger.clone();
        let mut errors = plan::allocation_errors(&assignment);
        self.metrics.pools = lb_ipam::pool_usage(&assignment);
        self.metrics.services_without_address_count = errors.len();
        errors.extend(assignment.unmet_requests.clone());
        let mut events =
            plan::allocation_failure_events(services(), &errors, &self.allocation_errors);
        for event in &events {
            tracing::warn!("{}", event.note);
        }
        events.extend(plan::invalid_object_events(
            snapshot,
            &loaded.warnings,
            &self.validation_warnings,
        ));
        (self.allocation_errors, self.validation_warnings) = (errors, loaded.warnings.clone());
        // Retry pending Events, unless a newer Event has the same object and reason.
        for event in std::mem::take(&mut self.pending_events) {
            let supersedes = |newer: &PlannedEvent| {
                newer.regarding == event.regarding && newer.reason == event.reason
            };
            if !events.iter().any(supersedes) {
                events.push(event);
            }
        }
        let pool_objects = || snapshot.pools.iter().map(|pool| &pool.object);
        let mut pools = plan::plan_pool_status_writes(pool_objects(), &assignment);
        self.pool_write_limiter.postpone_repeated_writes(
            pool_objects(),
            &mut pools,
            Instant::now(),
        );
        let mut writes = plan::plan_service_status_writes(services(), &assignment, now);
        let postponed = self
            .other_controller_write_tracker
            .postpone_writes_in_backoff(&mut writes, &mut events, Instant::now());
        let (written, mut failures) = writer.patch_services(writes).await;
        self.other_controller_write_tracker
            .record_writes(&written, Instant::now());
        let problems = &agent_reports.service_problems;
        let conditions = services()
            .filter_map(|service| conditions::plan_condition_write(service, problems, now));
        failures.extend(writer.patch_services(conditions.collect()).await.1);
        let pool_failures = writer.patch_pools(pools).await;
        if !pool_failures.is_empty() {
            // The retry must not count as a repetition.
            self.pool_write_limiter = PoolStatusWriteRateLimiter::default();
        }
        failures.extend(pool_failures);
        failures.extend(
            gateways::write_gateway_api_statuses(
                writer.client(),
                &snapshot.gateway_evaluation,
                &assignment,
            )
            .await,
        );
        for (event, failure) in writer.publish_events(events).await {
            self.pending_events.push(event);
            failures.push(failure);
        }
        for failure in failures
            .iter()
            .filter(|failure| !self.write_failures.contains(failure))
        {
            tracing::warn!("{failure}; trying again");
        }
        self.write_failures = failures;
        if self.write_failures.is_empty() && !postponed {
            let snapshot = snapshot.clone();
            self.cached_assignment = Some(CachedAddressAssignment::new(snapshot, assignment));
        }
        !self.write_failures.is_empty()
    }

    /// Logs the errors and warnings from validating the cluster's objects, except those already
    /// logged by the last reconcile.
    fn log_diagnostics(&mut self, outcome: &LoadResult) {
        let already_logged = std::mem::take(&mut self.logged_validation_messages);
        let mut log_once = |message: String, log: fn(&str)| {
            if !already_logged.contains(&message) {
                log(&message);
            }
            self.logged_validation_messages.push(message);
        };
        match outcome {
            Ok(loaded) => {
                for diagnostic in &loaded.warnings {
                    log_once(
                        diagnostic.to_string(),
                        match diagnostic.object_rejected {
                            true => |message| tracing::warn!("{message}"),
                            false => |message| tracing::info!("{message}"),
                        },
                    );
                }
            }
            Err(rejected) => log_once(rejected.to_string(), |message| tracing::error!("{message}")),
        }
    }
}
