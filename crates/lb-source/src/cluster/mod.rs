//! The Kubernetes API as a source. Watches Services, EndpointSlices, Nodes and Namespaces, and the
//! MetalLB and Gateway API resources if their CRDs are installed.
//!
//! Watch events update an object store, as the files of a manifest directory do. A cluster has many
//! users, so one invalid object must not block the rest: it falls back to its last valid version or is
//! ignored (see [`store`]). While the API server is unreachable, the last known state stays applied and
//! a warning is reported.

mod decode;
mod failover;
mod kube_error;
pub mod kubeconfig;
mod sanitize;
mod saved;
pub(crate) mod store;
mod table;
mod watches;

use std::{
    collections::BTreeSet, future::pending, iter, path::PathBuf, pin::pin, sync::Arc,
    time::Duration,
};

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::{Client, Config};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, sleep_until, timeout_at},
};

pub use self::{kube_error::format_kube_error, watches::SERVICE_SELECTOR};
use self::{saved::SavedClusterObjects, store::ObjectStore, watches::StoreChange};
use super::{
    ConfigProblem, LoadResult, LoadedSource, MAX_DEBOUNCE, RejectedSource, SourceUpdate,
    gateway::GatewayEvaluation,
    kubernetes::{self, TranslateOptions, WithOrigin},
    metallb::types::{IpAddressPool, L2Advertisement},
};

/// Time limit for the initial list of all kinds. Kinds that are not listed by then are reported as
/// errors.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// Debounce time: the objects are translated once no watch event has arrived for this long. It can be short
/// because objects arrive complete, unlike a file that is being written.
const QUIET_PERIOD: Duration = Duration::from_millis(2);
/// The time for which a vanished object stays in use although nothing needs it. `kubectl apply` creates the
/// successors one by one, and MetalLB's controller may clear the Services' addresses before it stops.
const NEEDLESS_OBJECT_LIFETIME: Duration = Duration::from_secs(60);
/// Delay before retrying after the kubeconfig could not be loaded.
const KUBECONFIG_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for connecting to the API server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Read timeout for API server connections. Watches time out and restart before it expires.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Settings for connecting to a Kubernetes API server and selecting the Services to handle.
#[derive(Clone, Debug, Default)]
pub struct KubeSource {
    /// Path of the kubeconfig file. If `None`, uses `KUBECONFIG`, `~/.kube/config` or the
    /// in-cluster configuration.
    pub kubeconfig: Option<PathBuf>,
    /// The `loadBalancerClass` of the Services to handle. See
    /// [`TranslateOptions::load_balancer_class`].
    pub load_balancer_class: Option<String>,
    /// A channel whose value is `true` while kube-proxy, and not Naru, serves cluster IPs and node
    /// ports. If there is no channel, Naru always serves them.
    pub coexists_with_kube_proxy: Option<watch::Receiver<bool>>,
    /// The directory in which the API servers' endpoint addresses are saved for failover, and the last
    /// valid versions of invalid objects. If `None`, only the configured address is used.
    pub state_dir: Option<PathBuf>,
}

/// The cluster objects that the controller needs, and the desired state translated from them.
#[derive(Clone, Debug)]
pub struct ClusterSnapshot {
    /// The desired state, or the reason why it could not be loaded.
    pub load_result: LoadResult,
    /// The current version of every Service, including its status.
    pub services: Vec<Arc<WithOrigin<Service>>>,
    /// The current version of every IPAddressPool, including invalid ones.
    pub pools: Vec<Arc<WithOrigin<IpAddressPool>>>,
    /// The pools that were deleted together with their definition, and stay in use.
    pub vanished_pools: Vec<Arc<WithOrigin<IpAddressPool>>>,
    /// The current version of every L2Advertisement, including invalid ones.
    pub l2_advertisements: Vec<Arc<WithOrigin<L2Advertisement>>>,
    /// A reference to MetalLB's legacy ConfigMap, if it exists.
    pub legacy_config_map: Option<ObjectReference>,
    /// The Gateways and routes that Naru accepts or rejects, with their current status.
    pub gateway_evaluation: Arc<GatewayEvaluation>,
}

impl ClusterSnapshot {
    /// Returns whether both snapshots hold the same objects. Services, pools and advertisements are
    /// compared by pointer, so an object that was listed again counts as different.
    pub fn has_same_objects(&self, other: &Self) -> bool {
        all_ptr_eq(&self.services, &other.services)
            && all_ptr_eq(&self.pools, &other.pools)
            && all_ptr_eq(&self.vanished_pools, &other.vanished_pools)
            && all_ptr_eq(&self.l2_advertisements, &other.l2_advertisements)
            && self.legacy_config_map == other.legacy_config_map
            && self.gateway_evaluation == other.gateway_evaluation
    }
}

/// Returns whether both lists hold the same `Arc` pointers in the same order.
fn all_ptr_eq<T>(left: &[Arc<T>], right: &[Arc<T>]) -> bool {
    let mut pairs = left.iter().zip(right);
    left.len() == right.len() && pairs.all(|(a, b)| Arc::ptr_eq(a, b))
}

impl PartialEq for ClusterSnapshot {
    fn eq(&self, other: &Self) -> bool {
        self.has_same_objects(other) && self.load_result == other.load_result
    }
}

impl KubeSource {
    /// Builds a client for the API server.
    ///
    /// # Errors
    ///
    /// Fails if no kubeconfig or in-cluster configuration can be loaded.
    pub async fn client(&self) -> Result<Client, RejectedSource> {
        self.build_client(Some(READ_TIMEOUT)).await
    }

    /// Builds a client without a read timeout, for watches that may be idle for minutes.
    ///
    /// # Errors
    ///
    /// Fails if no kubeconfig or in-cluster configuration can be loaded.
    pub async fn client_without_read_timeout(&self) -> Result<Client, RejectedSource> {
        self.build_client(None).await
    }

    async fn build_client(&self, read_timeout: Option<Duration>) -> Result<Client, RejectedSource> {
        let file = self.kubeconfig.as_deref();
        let loaded =
            async { kubeconfig::load_current_context(kubeconfig::read_files(file)?).await };
        let mut config = match (loaded.await, file) {
            (Ok(config), _) => config,
            (Err(error), Some(file)) => {
                return Err(kubeconfig_error(&format!("{}: {error}", file.display())));
            }
            (Err(error), None) => Config::incluster().map_err(|in_pod| {
                kubeconfig_error(&format!("{error}, and this is no pod ({in_pod})"))
            })?,
        };
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        config.read_timeout = read_timeout;
        // Report failures immediately. The watch loop does its own retries.
        config.default_retry = false;
        failover::build_failover_client(config, self.state_dir.as_deref())
            .map_err(|error| connection_error(error.to_string()))
    }

    /// Loads the cluster state once. Blocks until all kinds are listed or the initial sync times
    /// out.
    pub(super) fn load(&self) -> LoadResult {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| connection_error(error.to_string()))?;
        runtime.block_on(async {
            let (sender, mut receiver) = mpsc::channel(1);
            let watch_task = self
                .clone()
                .run_watch_loop(sender, Vec::new(), |result, _, _| result);
            tokio::select! {
                Some(update) = receiver.recv() => update.new_config,
                () = watch_task => Err(connection_error("its watches have ended".to_owned())),
            }
        })
    }

    /// Sends the desired state initially and after every change, until the receiver is dropped.
    pub(super) async fn watch_desired_state(self, sender: mpsc::Sender<SourceUpdate<LoadResult>>) {
        self.run_watch_loop(sender, Vec::new(), |result, _, _| result)
            .await;
    }

    /// Sends a snapshot of the cluster's objects initially and after every change. It includes the
    /// objects that the controller updates or publishes Events for. `vanished_pools` are those of the previous
    /// controller's last snapshot.
    pub async fn watch_snapshots(
        self,
        sender: mpsc::Sender<SourceUpdate<ClusterSnapshot>>,
        vanished_pools: Vec<IpAddressPool>,
    ) {
        let snapshot = |result, store: Option<&ObjectStore>, gateways| ClusterSnapshot {
            gateway_evaluation: gateways,
            load_result: result,
            services: store.map_or_else(Vec::new, |store| {
                store.services.current_objects().cloned().collect()
            }),
            pools: store.map_or_else(Vec::new, |store| {
                let pools = store.pools.list_existing();
                pools.map(|(_, pool)| Arc::clone(pool)).collect()
            }),
            vanished_pools: store.map_or_else(Vec::new, |store| {
                let pools = store.pools.list_vanished();
                pools.map(|(_, pool)| Arc::clone(pool)).collect()
            }),
            l2_advertisements: store.map_or_else(Vec::new, |store| {
                store.l2_advertisements.current_objects().cloned().collect()
            }),
            legacy_config_map: store.and_then(|store| {
                Some(
                    store
                        .legacy_metallb_configs
                        .current_objects()
                        .next()?
                        .object
                        .object_reference(),
                )
            }),
        };
        self.run_watch_loop(sender, vanished_pools, snapshot).await;
    }

    async fn run_watch_loop<T: Clone + PartialEq>(
        self,
        sender: mpsc::Sender<SourceUpdate<T>>,
        vanished_pools: Vec<IpAddressPool>,
        build_update: impl Fn(LoadResult, Option<&ObjectStore>, Arc<GatewayEvaluation>) -> T,
    ) {
        let mut beside = self.coexists_with_kube_proxy.clone();
        let options = TranslateOptions {
            load_balancer_class: self.load_balancer_class.clone(),
            allocate_only_from_pools: true,
            coexists_with_kube_proxy: beside.as_mut().is_some_and(|now| *now.borrow_and_update()),
        };
        let error_update = |rejected| build_update(Err(rejected), None, Arc::default());
        let Some(client) = self.wait_for_client(&sender, error_update).await else {
            return;
        };
        let mut changes = watches::watch_all_kinds(&client);
        let mut store_addresses = pin!(async {
            match &self.state_dir {
                Some(dir) => failover::save_api_server_addresses(client.clone(), dir).await,
                None => pending().await,
            }
        });
        let mut store = ObjectStore::new(options);
        for pool in vanished_pools {
            store.pools.restore_vanished(pool);
        }
        let (mut needless, mut needless_since) = (BTreeSet::new(), Instant::now());
        let mut cache = kubernetes::TranslationCache::default();
        let mut saved_objects = self.state_dir.as_deref().map(SavedClusterObjects::new);
        let mut last: Option<T> = None;
        let mut detected_at = Instant::now();
        let deadline = detected_at + INITIAL_SYNC_TIMEOUT;
        loop {
            let result = if store.is_synced() {
                if let Some(saved) = &mut saved_objects {
                    saved.restore_into(&mut store);
                }
                let result = store.translate(&mut cache);
                if let (Some(saved), Ok(_)) = (&mut saved_objects, &result) {
                    saved.save_from(&store);
                }
                let before = std::mem::replace(&mut needless, store.list_needless_objects());
                if needless != before {
                    needless_since = Instant::now();
                }
                Some(result)
            } else if Instant::now() >= deadline {
                Some(Err(store.incomplete_initial_list_error()))
            } else {
                None
            };
            let update = result.map(|result| {
                build_update(result, Some(&store), Arc::clone(&cache.gateway_evaluation))
            });
            if let Some(update) = update.filter(|update| last.as_ref() != Some(update)) {
                last = Some(update.clone());
                if sender
                    .send(SourceUpdate {
                        new_config: update,
                        detected_at,
                    })
                    .await
                    .is_err()
                {
                    return;
                }
            }
            loop {
                let save_again_at = saved_objects.as_ref().and_then(|saved| saved.retry_at);
                tokio::select! {
                    () = sender.closed() => return,
                    () = sleep_until(save_again_at.unwrap_or(deadline)), if save_again_at.is_some() => {
                        if let Some(saved) = &mut saved_objects {
                            saved.write();
                        }
                    }
                    () = sleep_until(deadline), if last.is_none() && Instant::now() < deadline => {
                        break;
                    }
                    () = &mut store_addresses => return,
                    () = sleep_until(needless_since + NEEDLESS_OBJECT_LIFETIME), if !needless.is_empty() => {
                        store.forget_vanished_objects(&needless);
                        detected_at = Instant::now();
                        break;
                    }
                    beside = wait_for_next_channel_value(&mut beside) => {
                        store.set_coexists_with_kube_proxy(beside);
                        cache = kubernetes::TranslationCache::default();
                        detected_at = Instant::now();
                        break;
                    }
                    change = changes.next() => {
                        let Some(change) = change else { return };
                        if change(&mut store) {
                            detected_at = Instant::now();
                            apply_burst_of_watch_events(&mut changes, &mut store).await;
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Retries until a client can be built, and sends each new error. Returns `None` if the
    /// receiver is dropped.
    async fn wait_for_client<T>(
        &self,
        sender: &mpsc::Sender<SourceUpdate<T>>,
        error_update: impl Fn(RejectedSource) -> T,
    ) -> Option<Client> {
        let mut last_error = None;
        loop {
            let rejected = match self.client().await {
                Ok(client) => return Some(client),
                Err(rejected) => rejected,
            };
            if last_error.as_ref() != Some(&rejected) {
                last_error = Some(rejected.clone());
                sender
                    .send(SourceUpdate::detected_now(error_update(rejected)))
                    .await
                    .ok()?;
            }
            tokio::select! {
                () = sender.closed() => return None,
                () = sleep(KUBECONFIG_RETRY_DELAY) => {}
            }
        }
    }
}

/// Waits for the next value on the channel. Never returns if there is no channel or its sender is
/// dropped.
async fn wait_for_next_channel_value(channel: &mut Option<watch::Receiver<bool>>) -> bool {
    if let Some(receiver) = channel
        && receiver.changed().await.is_ok()
    {
        return *receiver.borrow_and_update();
    }
    pending().await
}

/// Applies watch events to the store until they pause, so that a burst is translated at once.
/// Otherwise an endpoint that moves between EndpointSlices would briefly disappear and lose its
/// connections.
async fn apply_burst_of_watch_events(
    changes: &mut (impl futures_util::Stream<Item = StoreChange> + Unpin),
    store: &mut ObjectStore,
) {
    let deadline = Instant::now() + MAX_DEBOUNCE;
    loop {
        let end = (Instant::now() + QUIET_PERIOD).min(deadline);
        match timeout_at(end, changes.next()).await {
            Ok(Some(change)) => {
                change(store);
            }
            _ => return,
        }
        if Instant::now() >= deadline {
            return;
        }
    }
}

/// Builds the error for an unusable kubeconfig from the first line of `cause`. Further lines are an
/// excerpt of the file, which holds credentials.
fn kubeconfig_error(cause: &str) -> RejectedSource {
    connection_error(cause.lines().next().unwrap_or_default().to_owned())
}

fn connection_error(cause: String) -> RejectedSource {
    RejectedSource::from_api_errors(
        iter::once(format!("cannot connect to the API server: {cause}")),
        "give a --kubeconfig with which `kubectl get nodes` works, or run in a pod whose service \
         account may list nodes",
    )
}

/// Adds `warnings` to a loaded source, keeping the list sorted and free of duplicates.
fn with_warnings(
    mut loaded: LoadedSource,
    warnings: impl IntoIterator<Item = super::ConfigWarning>,
) -> LoadResult {
    loaded.add_warnings(warnings);
    Ok(loaded)
}
