//! Leader election among controllers, with a Kubernetes Lease (`coordination.k8s.io/v1`).
//!
//! It follows client-go's `leaderelection`, so the durations have their usual meaning. The leader
//! renews the Lease periodically. Another controller takes over once the Lease has been unchanged
//! for the lease duration, measured on that controller's own clock, so clocks are never compared.
//! No leader election crate is compatible with this version of `kube`.

use std::time::Duration;

use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta},
    jiff::Timestamp,
};
use kube::{Api, Client, api::PostParams};
use lb_source::cluster::format_kube_error;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::errors::is_conflict;

/// The time without a renewal after which another controller may take over the Lease.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// The time without a successful renewal after which the leader steps down. It is shorter than the
/// lease duration, so two leaders never overlap.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The interval between attempts to acquire or renew the Lease.
const RETRY_PERIOD: Duration = Duration::from_secs(2);
/// The timeout of one attempt to acquire, renew or release the Lease.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Identifies the Lease for leader election, and the controller that competes for it.
#[derive(Clone, Debug)]
pub(super) struct LeaseLock {
    /// The namespace of the Lease object.
    pub(super) namespace: String,
    /// The name of the Lease object.
    pub(super) name: String,
    /// This controller's `holderIdentity`. It must be unique among the controllers.
    pub(super) identity: String,
}

/// A handle to the background task that acquires the Lease and renews it until it is released.
#[derive(Debug)]
pub(super) struct LeaderElector {
    /// The time until which this controller may act as leader. `None` if it does not hold the
    /// Lease.
    leader_until: watch::Receiver<Option<Instant>>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl LeaderElector {
    pub(super) fn spawn(client: Client, lock: LeaseLock) -> Self {
        let (leader_until, receiver) = watch::channel(None);
        let (stop, stopped) = watch::channel(false);
        let election = ElectionLoop {
            api: Api::namespaced(client, &lock.namespace),
            lock,
            last_seen_resource_version: None,
            last_log_message: None,
        };
        Self {
            leader_until: receiver,
            stop,
            task: tokio::spawn(election.run(leader_until, stopped)),
        }
    }

    /// Returns whether this controller holds the Lease and its renew deadline has not passed.
    pub(super) fn is_leader(&self) -> bool {
        self.leader_until
            .borrow()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Waits until this controller is the leader.
    pub(super) async fn wait_for_leadership(&self) {
        let mut leader_until = self.leader_until.clone();
        while !self.is_leader() {
            if leader_until.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until this controller is no longer the leader.
    pub(super) async fn wait_for_leadership_loss(&self) {
        let mut leader_until = self.leader_until.clone();
        loop {
            let Some(until) = *leader_until.borrow_and_update() else {
                return;
            };
            tokio::select! {
                () = sleep_until(until) => return,
                changed = leader_until.changed() => if changed.is_err() {
                    return;
                }
            }
        }
    }

    /// Stops the election task and releases the Lease, so that another controller need not wait for
    /// it to expire.
    pub(super) async fn release_lease(self) {
        let _ = self.stop.send(true);
        // If the API server is unreachable, the Lease simply expires.
        let _ = timeout(ATTEMPT_TIMEOUT, self.task).await;
    }
}

/// The state of the background task that acquires and renews the Lease.
struct ElectionLoop {
    api: Api<Lease>,
    lock: LeaseLock,
    /// The Lease's latest resource version, and the local time at which that version was first
    /// observed.
    last_seen_resource_version: Option<(String, Instant)>,
    /// The last logged message, to avoid repeating it.
    last_log_message: Option<String>,
}

impl ElectionLoop {
    async fn run(
        mut self,
        leader_until: watch::Sender<Option<Instant>>,
        mut stop: watch::Receiver<bool>,
    ) {
        loop {
            let started = Instant::now();
            match timeout(ATTEMPT_TIMEOUT, self.try_acquire_or_renew()).await {
                Ok(Ok(Some(true))) => {
                    self.log_if_changed(format!(
                        "{} holds {}",
                        self.lock.identity,
                        self.lease_display_name()
                    ));
                    leader_until.send_replace(Some(started + RENEW_DEADLINE));
                }
                Ok(Ok(Some(false))) => {
                    leader_until.send_replace(None);
                }
                // A write conflict does not prove that the holder changed. The next attempt reads
                // the new version.
                Ok(Ok(None)) => {}
                Ok(Err(error)) => self.log_if_changed(format!(
                    "{}: {}",
                    self.lease_display_name(),
                    format_kube_error(&error)
                )),
                Err(_) => self.log_if_changed(format!(
                    "{}: the API server does not answer",
                    self.lease_display_name()
                )),
            }
            tokio::select! {
                () = sleep(RETRY_PERIOD) => {}
                _ = stop.changed() => break,
            }
        }
        if leader_until.send_replace(None).is_some() {
            match self.release_lease().await {
                Ok(()) => {
                    self.log_if_changed(format!("{} was released", self.lease_display_name()));
                }
                Err(error) => {
                    self.log_if_changed(format!(
                        "{} will expire: {}",
                        self.lease_display_name(),
                        format_kube_error(&error)
                    ));
                }
            }
        }
    }

    /// Tries to acquire or renew the Lease. Returns whether this controller holds it, or `None`
    /// after a conflicting write.
    async fn try_acquire_or_renew(&mut self) -> kube::Result<Option<bool>> {
        let Some(lease) = self.api.get_opt(&self.lock.name).await? else {
            let lease = self.build_lease(ObjectMeta::default(), None);
            return leadership_from_write_result(
                self.api.create(&PostParams::default(), &lease).await,
            );
        };
        let version = lease.metadata.resource_version.clone().unwrap_or_default();
        if self
            .last_seen_resource_version
            .as_ref()
            .is_none_or(|(observed, _)| *observed != version)
        {
            self.last_seen_resource_version = Some((version, Instant::now()));
        }
        let spec = lease.spec.unwrap_or_default();
        let holder = spec.holder_identity.clone().unwrap_or_default();
        if !holder.is_empty() && holder != self.lock.identity {
            let lease_seconds = spec.lease_duration_seconds.unwrap_or_default();
            let lease_duration =
                Duration::from_secs(u64::try_from(lease_seconds).unwrap_or_default());
            let unchanged_for = self
                .last_seen_resource_version
                .as_ref()
                .map_or(Duration::ZERO, |(_, observed_at)| observed_at.elapsed());
            if unchanged_for <= lease_duration {
                self.log_if_changed(format!(
                    "{} is held by {holder}: waiting",
                    self.lease_display_name()
                ));
                return Ok(Some(false));
            }
        }
        let lease = self.build_lease(lease.metadata, Some(spec));
        leadership_from_write_result(self.replace_lease(&lease).await)
    }

    /// Clears the Lease's holder if this controller still holds it.
    async fn release_lease(&self) -> kube::Result<()> {
        let mut lease = self.api.get(&self.lock.name).await?;
        let spec = lease.spec.get_or_insert_default();
        if spec.holder_identity.as_ref() == Some(&self.lock.identity) {
            spec.holder_identity = None;
            spec.lease_duration_seconds = Some(1);
            self.replace_lease(&lease).await?;
        }
        Ok(())
    }

    async fn replace_lease(&self, lease: &Lease) -> kube::Result<Lease> {
        let params = PostParams::default();
        self.api.replace(&self.lock.name, &params, lease).await
    }

    /// Builds the Lease with this controller as its holder, renewed now. `previous` is the current
    /// spec, if the Lease exists.
    fn build_lease(&self, metadata: ObjectMeta, previous: Option<LeaseSpec>) -> Lease {
        let now = MicroTime(Timestamp::now());
        let previous = previous.unwrap_or_default();
        let already_held = previous.holder_identity.as_ref() == Some(&self.lock.identity);
        let transitions = previous.lease_transitions.unwrap_or_default();
        Lease {
            metadata: ObjectMeta {
                name: Some(self.lock.name.clone()),
                namespace: Some(self.lock.namespace.clone()),
                ..metadata
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.lock.identity.clone()),
                lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
                acquire_time: previous
                    .acquire_time
                    .filter(|_| already_held)
                    .or(Some(now.clone())),
                renew_time: Some(now),
                lease_transitions: Some(transitions.saturating_add(i32::from(!already_held))),
                ..previous
            }),
        }
    }

    fn lease_display_name(&self) -> String {
        format!("Lease {}/{}", self.lock.namespace, self.lock.name)
    }

    fn log_if_changed(&mut self, message: String) {
        if self.last_log_message.as_ref() != Some(&message) {
            tracing::info!("{message}");
            self.last_log_message = Some(message);
        }
    }
}

/// Maps the result of writing the Lease to `Some(true)` on success, and to `None` if a concurrent
/// write caused a conflict.
fn leadership_from_write_result<T>(result: kube::Result<T>) -> kube::Result<Option<bool>> {
    match result {
        Ok(_) => Ok(Some(true)),
        Err(error) if is_conflict(&error) => Ok(None),
        Err(error) => Err(error),
    }
}
