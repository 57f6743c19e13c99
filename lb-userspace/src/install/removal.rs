//! Tells the removal of Naru from a restart, so that only a removal detaches the programs.
//!
//! The agent's service account and roles are deleted together with its DaemonSet, so a request at
//! SIGTERM is usually refused. A refusal proves nothing: a force-deleted pod gets the same one. But
//! the API server authorizes a watch only when it begins, so an open watch still reports the
//! deletion. The watches overlap in time, which leaves no gap when one of them expires.

use std::{fmt::Debug, fs, path::Path, pin::pin, time::Duration};

use anyhow::Context;
use futures_util::{StreamExt, stream::SelectAll};
use k8s_openapi::api::{apps::v1::DaemonSet, core::v1::Namespace};
use kube::{
    Api, Resource,
    api::{ListParams, WatchEvent, WatchParams},
};
use lb_node::datapath;
use lb_source::cluster::{Cluster, causes};
use serde::de::DeserializeOwned;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

use super::{ObjectName, gossip_key};

/// Lifetime of a watch, in seconds.
const WATCH_SECONDS: u32 = 280;
/// Interval at which a further watch is opened.
const RENEWAL: Duration = Duration::from_secs(130);
/// Pause before a watch is opened after a failure.
const RETRY: Duration = Duration::from_secs(2);
/// Time limit of each step at exit.
const AT_EXIT: Duration = Duration::from_secs(2);

/// The last known state of a watched object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    /// The object has not been seen, so its absence may be a wrong name.
    Unseen,
    Present,
    /// The object is gone, or has a deletion timestamp.
    Deleted,
}

/// Watches the agent's DaemonSet, and its namespace: deleting a namespace ends the pods first.
pub(crate) struct Removal {
    name: ObjectName,
    daemon_sets: Api<DaemonSet>,
    daemon_set: watch::Receiver<Presence>,
    namespace: watch::Receiver<Presence>,
}

impl Removal {
    pub(crate) async fn watch(cluster: &Cluster, name: ObjectName) -> anyhow::Result<Self> {
        let client = cluster.client_for_idle_watches().await?;
        let daemon_sets = Api::namespaced(client.clone(), &name.namespace);
        Ok(Self {
            daemon_set: spawn_watches(daemon_sets.clone(), name.name.clone()),
            namespace: spawn_watches(Api::<Namespace>::all(client), name.namespace.clone()),
            daemon_sets,
            name,
        })
    }

    /// Detaches the programs if Naru is being removed. Call it after the agent has stopped.
    pub(crate) async fn finish(mut self, pin_dir: &Path, run_dir: &Path) -> anyhow::Result<()> {
        if !self.is_removed().await {
            return Ok(());
        }
        let name = self.name;
        datapath::detach(pin_dir).with_context(|| {
            format!("DaemonSet {name} was deleted, but the programs stay; run `naru detach`")
        })?;
        tracing::info!("DaemonSet {name} was deleted; removed the programs from the kernel");
        let key = run_dir.join(gossip_key::FILE);
        if key.exists() {
            fs::remove_file(&key).with_context(|| format!("removing {}", key.display()))?;
        }
        Ok(())
    }

    async fn is_removed(&mut self) -> bool {
        let is_deleted = |presence: &Presence| *presence == Presence::Deleted;
        if is_deleted(&self.namespace.borrow()) {
            return true;
        }
        let params = ListParams::default().fields(&format!("metadata.name={}", self.name.name));
        match timeout(AT_EXIT, self.daemon_sets.list_metadata(&params)).await {
            Ok(Ok(list)) => {
                let last = *self.daemon_set.borrow();
                is_deleted(&presence(list.items.first(), last))
            }
            // The event may still be on its way.
            Ok(Err(kube::Error::Api(_))) => {
                let deleted = timeout(AT_EXIT / 2, self.daemon_set.wait_for(is_deleted)).await;
                deleted.is_ok_and(|seen| seen.is_ok())
            }
            _ => is_deleted(&self.daemon_set.borrow()),
        }
    }
}

fn presence(object: Option<&impl Resource>, last: Presence) -> Presence {
    match object {
        Some(object) if object.meta().deletion_timestamp.is_none() => Presence::Present,
        None if last == Presence::Unseen => Presence::Unseen,
        _ => Presence::Deleted,
    }
}

/// Follows one object with overlapping watches.
fn spawn_watches<K>(api: Api<K>, name: String) -> watch::Receiver<Presence>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (sender, receiver) = watch::channel(Presence::Unseen);
    tokio::spawn(async move {
        let fields = format!("metadata.name={name}");
        let update = |object: Option<&_>| {
            sender.send_modify(|last| *last = presence(object, *last));
        };
        let open = || async {
            let params = ListParams::default().fields(&fields);
            let list = api.list_metadata(&params).await?;
            update(list.items.first());
            let params = WatchParams::default().fields(&fields);
            let version = list.metadata.resource_version.unwrap_or_default();
            let params = params.timeout(WATCH_SECONDS);
            let events = api.watch_metadata(&params, &version).await?;
            // The client has no read timeout, so a dead connection needs this limit.
            let expiry = tokio::time::sleep(Duration::from_secs(WATCH_SECONDS.into()) + AT_EXIT);
            Ok::<_, kube::Error>(events.take_until(expiry).boxed())
        };
        let mut watches = SelectAll::new();
        let mut next_open = Instant::now();
        let mut warned = false;
        loop {
            let mut opening = pin!(async move {
                sleep_until(next_open).await;
                timeout(RENEWAL / 4, open()).await
            });
            // Events are read while the next watch is awaited.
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
            next_open = Instant::now() + RETRY;
            match opened {
                Some(Ok(Ok(events))) => {
                    watches.push(events);
                    next_open = Instant::now() + RENEWAL;
                    warned = false;
                }
                Some(Ok(Err(error))) if !std::mem::replace(&mut warned, true) => tracing::warn!(
                    "cannot watch {} {name}: {}; until that works, removing Naru may leave its \
                     programs on this node",
                    K::kind(&()),
                    causes(&error)
                ),
                _ => {}
            }
        }
    });
    receiver
}
