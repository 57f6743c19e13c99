//! Distinguishes an uninstall of Naru from an agent restart, so that only an uninstall detaches the
//! BPF programs.
//!
//! The agent's service account and roles are deleted together with its DaemonSet, so an API request
//! at SIGTERM is usually rejected. That proves nothing, because a force-deleted pod is rejected in
//! the same way. But the API server authorizes a watch only when it starts, so an open watch still
//! reports the deletion. The watches overlap in time, which leaves no gap when one of them expires.

use std::{fmt::Debug, fs, path::Path, pin::pin, time::Duration};

use anyhow::Context;
use futures_util::{StreamExt, stream::SelectAll};
use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Namespace};
use kube::{
    Api, Resource,
    api::{ListParams, WatchEvent, WatchParams},
};
use lb_source::cluster::{KubeSource, format_kube_error};
use serde::de::DeserializeOwned;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

use super::{ObjectName, gossip_key};

/// The server-side timeout of each watch, in seconds.
const WATCH_TIMEOUT_SECS: u32 = 280;
/// The interval at which a new, overlapping watch is opened.
const WATCH_RENEWAL_INTERVAL: Duration = Duration::from_secs(130);
/// The delay before a watch is reopened after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of each step of the uninstall check when the agent exits.
const EXIT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The last known state of a watched object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchedObjectState {
    /// The object has never been observed, so its absence may only mean that the configured name is
    /// wrong.
    Unseen,
    Present,
    /// The object no longer exists, or has a deletion timestamp.
    Deleted,
}

/// Detects an uninstall by watching the agent's DaemonSet and its namespace. The namespace matters
/// because deleting it terminates the pods before the DaemonSet is deleted.
pub(crate) struct UninstallWatcher {
    daemon_set_name: ObjectName,
    daemon_sets: Api<DaemonSet>,
    daemon_set_state: watch::Receiver<WatchedObjectState>,
    namespace_state: watch::Receiver<WatchedObjectState>,
}

impl UninstallWatcher {
    pub(crate) async fn start(cluster: &KubeSource, name: ObjectName) -> anyhow::Result<Self> {
        let client = cluster.client_without_read_timeout().await?;
        let daemon_sets = Api::namespaced(client.clone(), &name.namespace);
        Ok(Self {
            daemon_set_state: spawn_object_deletion_watch(daemon_sets.clone(), name.name.clone()),
            namespace_state: spawn_object_deletion_watch(
                Api::<Namespace>::all(client),
                name.namespace.clone(),
            ),
            daemon_sets,
            daemon_set_name: name,
        })
    }

    /// Detaches the BPF programs and deletes the gossip key file if Naru is being uninstalled. Call
    /// this after the agent has stopped.
    pub(crate) async fn clean_up_if_uninstalled(
        mut self,
        pin_dir: &Path,
        run_dir: &Path,
    ) -> anyhow::Result<()> {
        if !self.is_uninstalled().await {
            return Ok(());
        }
        let name = self.daemon_set_name;
        lb_datapath::detach_and_unpin_all(pin_dir).with_context(|| {
            format!("DaemonSet {name} was deleted, but the programs stay; run `naru detach`")
        })?;
        tracing::info!("DaemonSet {name} was deleted; removed the programs from the kernel");
        let key = run_dir.join(gossip_key::KEY_FILE);
        if key.exists() {
            fs::remove_file(&key).with_context(|| format!("removing {}", key.display()))?;
        }
        Ok(())
    }

    async fn is_uninstalled(&mut self) -> bool {
        let is_deleted = |presence: &WatchedObjectState| *presence == WatchedObjectState::Deleted;
        if is_deleted(&self.namespace_state.borrow()) {
            return true;
        }
        let params =
            ListParams::default().fields(&format!("metadata.name={}", self.daemon_set_name.name));
        match timeout(EXIT_CHECK_TIMEOUT, self.daemon_sets.list_metadata(&params)).await {
            Ok(Ok(list)) => {
                let last = *self.daemon_set_state.borrow();
                is_deleted(&deletion_state_after_watch_event(list.items.first(), last))
            }
            // The request was rejected, but an open watch may be about to deliver the deletion.
            Ok(Err(kube::Error::Api(_))) => {
                let deleted = timeout(
                    EXIT_CHECK_TIMEOUT / 2,
                    self.daemon_set_state.wait_for(is_deleted),
                )
                .await;
                deleted.is_ok_and(|seen| seen.is_ok())
            }
            _ => is_deleted(&self.daemon_set_state.borrow()),
        }
    }
}

fn deletion_state_after_watch_event(
    object: Option<&impl Resource>,
    last: WatchedObjectState,
) -> WatchedObjectState {
    match object {
        Some(object) if object.meta().deletion_timestamp.is_none() => WatchedObjectState::Present,
        None if last == WatchedObjectState::Unseen => WatchedObjectState::Unseen,
        _ => WatchedObjectState::Deleted,
    }
}

/// Spawns a task that tracks whether one object exists, using overlapping watches.
fn spawn_object_deletion_watch<K>(api: Api<K>, name: String) -> watch::Receiver<WatchedObjectState>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (sender, receiver) = watch::channel(WatchedObjectState::Unseen);
    tokio::spawn(async move {
        let fields = format!("metadata.name={name}");
        let update = |object: Option<&_>| {
            sender.send_modify(|last| *last = deletion_state_after_watch_event(object, *last));
        };
        let open = || async {
            let params = ListParams::default().fields(&fields);
            let list = api.list_metadata(&params).await?;
            update(list.items.first());
            let params = WatchParams::default().fields(&fields);
            let version = list.metadata.resource_version.unwrap_or_default();
            let params = params.timeout(WATCH_TIMEOUT_SECS);
            let events = api.watch_metadata(&params, &version).await?;
            // The client has no read timeout, so a dead connection needs this limit.
            let expiry = tokio::time::sleep(
                Duration::from_secs(WATCH_TIMEOUT_SECS.into()) + EXIT_CHECK_TIMEOUT,
            );
            Ok::<_, kube::Error>(events.take_until(expiry).boxed())
        };
        let mut watches = SelectAll::new();
        let mut next_open = Instant::now();
        let mut warned = false;
        loop {
            let mut opening = pin!(async move {
                sleep_until(next_open).await;
                timeout(WATCH_RENEWAL_INTERVAL / 4, open()).await
            });
            // Keep reading events from the open watches while the next watch is pending.
            let opened = loop {
                tokio::select! {
                    opened = &mut opening => break Some(opened),
                    event = watches.next(), if !watches.is_empty() => match event {
                        Some(Ok(WatchEvent::Added(object) | WatchEvent::Modified(object))) => {
                            update(Some(&object));
                        }
                        Some(Ok(WatchEvent::Deleted(_))) => update(None),
                        Some(Ok(WatchEvent::Bookmark(_))) => {}
                        Some(Ok(WatchEvent::Error(_)) | Err(_)) | None => break None,
                    },
                }
            };
            next_open = Instant::now() + RETRY_INTERVAL;
            match opened {
                Some(Ok(Ok(events))) => {
                    watches.push(events);
                    next_open = Instant::now() + WATCH_RENEWAL_INTERVAL;
                    warned = false;
                }
                Some(Ok(Err(error))) if !std::mem::replace(&mut warned, true) => tracing::warn!(
                    "cannot watch {} {name}: {}; until that works, removing Naru may leave its \
                     programs on this node",
                    K::kind(&()),
                    format_kube_error(&error)
                ),
                _ => {}
            }
        }
    });
    receiver
}
