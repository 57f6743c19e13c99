//! Writes into a cluster which Services this node announces: by a ServiceL2Status or a ServiceBGPStatus for
//! each, as MetalLB's speaker does. Events tell where an address has come here or is announced by nobody, and
//! when a session with a router begins or ends.
//!
//! What cannot be told is tried again, and disturbs nobody: no packet depends on it.

mod events;
mod objects;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
    time::Duration,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{
    Client, Resource as _,
    api::{Patch, PatchParams},
    runtime::{events::EventType, utils::Backoff, watcher::DefaultBackoff},
};
use lb_model::{BalancerName, Learned};
use lb_source::{
    cluster::{Cluster, causes},
    metallb::types::{ServiceBgpStatusSpec, ServiceL2Status, ServiceL2StatusSpec},
};
use serde_json::{Value, json};
use tokio::{sync::watch, time::sleep};

use self::{
    events::Events,
    objects::{Objects, object},
};
use crate::k8s::errors::is_gone;

/// Who writes, as objects and events name it.
const WRITER: &str = "naru-agent";
/// MetalLB's labels of the objects.
const NODE: &str = "metallb.io/node";
const SERVICE: &str = "metallb.io/service-name";
const NAMESPACE: &str = "metallb.io/service-namespace";
/// Label of the objects that the controller reads, and annotation with the addresses that no Service
/// can have.
pub const UNUSABLE: &str = "naru.dev/unusable";
/// Annotation with prefixes and leases.
const LEARNED: &str = "naru.dev/learned";
/// How often what stands there is compared with what should: another node that was slow to hear of
/// a change may have taken it away.
const REFRESH: Duration = Duration::from_secs(60);
/// The longest pause before what has failed is tried again.
const LONGEST: Duration = Duration::from_secs(30);

/// The Services whose addresses this node announces: on the LAN with the interfaces that it does so on, none
/// of them for all that it is attached to; by BGP with the routers' names.
pub type Announced = BTreeMap<BalancerName, BTreeSet<String>>;

/// What there is to write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// What this node announces on the LAN.
    pub announced: Announced,
    /// What it tells routers.
    pub routed: Announced,
    /// The routers by name, with their addresses, and why there is no session.
    pub sessions: BTreeMap<String, (String, Option<String>)>,
    /// Services whose addresses are not announced, and why.
    pub failures: BTreeMap<BalancerName, String>,
    /// Services that fail their self-test on this node, and where their packets get lost.
    pub failed_self_tests: BTreeMap<BalancerName, String>,
    /// Addresses of pools that no Service can have, and why.
    pub unusable: BTreeMap<IpAddr, String>,
    /// Prefixes and leases; none where another node tells them.
    pub learned: Option<Learned>,
}

/// What an object says of prefixes and leases.
pub fn learned(object: &ObjectMeta) -> Option<Learned> {
    serde_json::from_str(object.annotations.as_ref()?.get(LEARNED)?).ok()
}

/// What an object says of addresses that no Service can have, and the node that says it.
pub fn unusable(object: &ObjectMeta) -> Option<(String, BTreeMap<IpAddr, String>)> {
    let node = object.labels.as_ref()?.get(NODE)?;
    let text = object.annotations.as_ref()?.get(UNUSABLE)?;
    Some((node.clone(), serde_json::from_str(text).ok()?))
}

/// Writes in a task of its own, until it is dropped.
#[derive(Debug)]
pub struct StatusWriter(watch::Sender<Option<Status>>);

impl StatusWriter {
    /// Begins for a node. Needs a running tokio runtime.
    pub fn start(cluster: Cluster, node: String) -> Self {
        let (sender, wanted) = watch::channel(None);
        tokio::spawn(run(cluster, node, wanted));
        Self(sender)
    }

    /// What holds from now on.
    pub fn write(&self, status: Status) {
        self.0.send_if_modified(|it| {
            let modified = it.as_ref() != Some(&status);
            *it = Some(status);
            modified
        });
    }
}

async fn run(cluster: Cluster, node: String, mut wanted: watch::Receiver<Option<Status>>) {
    let mut backoff = DefaultBackoff::default();
    let mut written: Option<Written> = None;
    let mut failure = None;
    if wanted.wait_for(Option::is_some).await.is_err() {
        return;
    }
    loop {
        let Status {
            announced,
            routed,
            sessions,
            failures,
            failed_self_tests,
            unusable,
            learned,
        } = wanted.borrow_and_update().clone().unwrap_or_default();
        if written.is_none()
            && let Ok(client) = cluster.client().await
        {
            written = Some(Written::new(client, &node));
        }
        let told = match &mut written {
            Some(written) => {
                let told = written.on_lan.write(&announced, &written.events).await;
                let told = told.and(written.by_router.write(&routed, &written.events).await);
                let told = told.and(written.write_sessions(sessions).await);
                let told = told.and(written.write_failures("announceFailed", failures).await);
                let told = told.and(
                    written
                        .write_failures("selfTestFailed", failed_self_tests)
                        .await,
                );
                let told = told.and(written.write_unusable(unusable).await);
                let told = told.and(written.write_learned(learned).await);
                told.map_err(|it| causes(&it))
            }
            // Whoever follows the cluster says why.
            None => Err("the API server's address is unknown".to_owned()),
        };
        let pause = match &told {
            Ok(()) => {
                backoff.reset();
                REFRESH
            }
            Err(_) => backoff.next().unwrap_or(LONGEST),
        };
        let now = told.err();
        if let Some(error) = now.as_ref().filter(|it| failure.as_ref() != Some(*it)) {
            tracing::warn!("what this node announces cannot be written to the cluster: {error}");
        }
        failure = now;
        tokio::select! {
            () = sleep(pause) => {
                if let Some(written) = &mut written {
                    (written.on_lan.told, written.by_router.told) = (None, None);
                    written.learned = None;
                }
            }
            changed = wanted.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

/// What was written, and by what means.
struct Written {
    events: Events,
    on_lan: Objects<ServiceL2StatusSpec>,
    by_router: Objects<ServiceBgpStatusSpec>,
    /// Whether there is a session with a router, as an event tells.
    sessions: BTreeMap<String, bool>,
    /// The notes of the Warning events that were published, by reason and Service.
    failures: BTreeMap<&'static str, BTreeMap<BalancerName, String>>,
    /// Addresses that its own object names; none where that is to be looked up.
    unusable: Option<BTreeMap<IpAddr, String>>,
    /// What this node has told of prefixes and leases.
    learned: Option<Learned>,
}

impl Written {
    fn new(client: Client, node: &str) -> Self {
        let events = Events {
            client,
            node: node.to_owned(),
        };
        Self {
            on_lan: Objects::new(&events),
            by_router: Objects::new(&events),
            events,
            sessions: BTreeMap::new(),
            failures: BTreeMap::new(),
            unusable: None,
            learned: None,
        }
    }

    /// Says of routers when a session begins, and why it ends or cannot begin.
    async fn write_sessions(
        &mut self,
        sessions: BTreeMap<String, (String, Option<String>)>,
    ) -> kube::Result<()> {
        self.sessions.retain(|name, _| sessions.contains_key(name));
        for (name, (address, why)) in sessions {
            let up = why.is_none();
            if self.sessions.get(&name) == Some(&up) {
                continue;
            }
            let node = &self.events.node;
            let (type_, reason, note) = match why {
                None => {
                    let note = format!("node {node:?} has a BGP session with {address}");
                    (EventType::Normal, "sessionUp", note)
                }
                Some(why) => {
                    let note = format!("node {node:?} has no BGP session with {address}: {why}");
                    (EventType::Warning, "sessionDown", note)
                }
            };
            self.events.of_router(&name, type_, reason, &note).await?;
            self.sessions.insert(name, up);
        }
        Ok(())
    }

    /// Publishes a Warning event with this reason for each Service, once for as long as its note stays.
    async fn write_failures(
        &mut self,
        reason: &'static str,
        failures: BTreeMap<BalancerName, String>,
    ) -> kube::Result<()> {
        let published = self.failures.entry(reason).or_default();
        published.retain(|name, why| failures.get(name) == Some(why));
        for (name, why) in failures {
            if let Entry::Vacant(entry) = published.entry(name) {
                let events = &self.events;
                events
                    .of_service(entry.key(), EventType::Warning, reason, &why)
                    .await?;
                entry.insert(why);
            }
        }
        Ok(())
    }

    /// Says which addresses no Service can have, for whoever assigns them.
    async fn write_unusable(&mut self, unusable: BTreeMap<IpAddr, String>) -> kube::Result<()> {
        if self.unusable.as_ref() == Some(&unusable) {
            return Ok(());
        }
        let node = &self.events.node;
        let object = object::<ServiceL2StatusSpec>(node, &BalancerName(String::new()));
        let said = (!unusable.is_empty()).then(|| json!(unusable));
        self.write_finding(&object, UNUSABLE, said).await?;
        self.unusable = Some(unusable);
        Ok(())
    }

    /// Says what all nodes have learned. There is one object, so a dead node leaves nothing stale.
    async fn write_learned(&mut self, learned: Option<Learned>) -> kube::Result<()> {
        if let Some(news) = learned.as_ref().filter(|_| learned != self.learned) {
            let said = (*news != Learned::default()).then(|| json!(news));
            self.write_finding("naru-learned", LEARNED, said).await?;
        }
        self.learned = learned;
        Ok(())
    }

    /// Has an object tell the controller something in an annotation, or removes it.
    async fn write_finding(
        &self,
        object: &str,
        key: &str,
        said: Option<Value>,
    ) -> kube::Result<()> {
        let Some(said) = said else {
            return self.on_lan.delete(object).await;
        };
        let whole = Patch::Apply(json!({
            "apiVersion": ServiceL2Status::api_version(&()),
            "kind": ServiceL2Status::kind(&()),
            "metadata": {
                "name": object,
                "labels": { NODE: self.events.node, UNUSABLE: "true" },
                "annotations": { key: said.to_string() },
            },
            "spec": {},
        }));
        let params = PatchParams::apply(WRITER).force();
        match self.on_lan.api.patch(object, &params, &whole).await {
            Err(error) if !is_gone(&error) => Err(error),
            _ => Ok(()),
        }
    }
}
