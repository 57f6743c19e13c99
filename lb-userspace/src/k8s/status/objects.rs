//! Objects that say which Services a node announces, one for each: ServiceL2Status and
//! ServiceBGPStatus.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use kube::{
    Api, Resource as _,
    api::{DeleteParams, ListParams, Patch, PatchParams},
    runtime::events::EventType,
};
use lb_common::hash;
use lb_model::BalancerName;
use lb_source::metallb::types::{Resource, ServiceBgpStatusSpec, ServiceL2StatusSpec, Spec};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Announced, NAMESPACE, NODE, SERVICE, WRITER, events::Events};
use crate::k8s::errors::{is_gone, is_refused};

/// A kind of them.
pub(super) trait Announcement: Spec + Clone + Debug + Default + DeserializeOwned {
    /// What MetalLB's events call the way of announcing.
    const PROTOCOL: &'static str;
    /// How the objects' names begin.
    const PREFIX: &'static str;
    /// Whether one node announces a Service, and no other.
    const ALONE: bool;
    /// The list that an object has beside node and Service.
    const LIST: &'static str;

    /// An entry of the list.
    fn entry(name: &str) -> Value;
    /// The name that an entry has.
    fn name(entry: &Value) -> Option<&str>;
}

impl Announcement for ServiceL2StatusSpec {
    const PROTOCOL: &'static str = "layer2";
    const PREFIX: &'static str = "l2";
    const ALONE: bool = true;
    const LIST: &'static str = "interfaces";

    fn entry(name: &str) -> Value {
        json!({ "name": name })
    }

    fn name(entry: &Value) -> Option<&str> {
        entry.get("name")?.as_str()
    }
}

impl Announcement for ServiceBgpStatusSpec {
    const PROTOCOL: &'static str = "bgp";
    const PREFIX: &'static str = "bgp";
    const ALONE: bool = false;
    const LIST: &'static str = "peers";

    fn entry(name: &str) -> Value {
        name.into()
    }

    fn name(entry: &Value) -> Option<&str> {
        entry.as_str()
    }
}

/// What objects say; of one whose status was never written nothing.
type Told = BTreeMap<BalancerName, Option<BTreeSet<String>>>;

/// Those of a kind that this node writes.
pub(super) struct Objects<S> {
    pub(super) api: Api<Resource<S>>,
    /// None where that is to be looked up: an earlier agent of this node may have told anything.
    pub(super) told: Option<Told>,
    /// Of which an event has told.
    known: BTreeSet<BalancerName>,
}

impl<S: Announcement> Objects<S> {
    pub(super) fn new(events: &Events) -> Self {
        Self {
            api: Api::default_namespaced(events.client.clone()),
            told: None,
            known: BTreeSet::new(),
        }
    }

    /// Has them say this, and an event where a Service is new.
    pub(super) async fn write(
        &mut self,
        announced: &Announced,
        events: &Events,
    ) -> kube::Result<()> {
        let told = match self.told.take() {
            Some(told) => told,
            None => match self.earlier(&events.node).await {
                Ok(earlier) => earlier,
                // The kind is not installed.
                Err(error) if is_gone(&error) => Told::new(),
                // Roles of before the kind do not allow it, which is no trouble without a need.
                Err(error) if is_refused(&error) && announced.is_empty() => Told::new(),
                Err(error) => return Err(error),
            },
        };
        self.known.extend(told.keys().cloned());
        self.known.retain(|it| announced.contains_key(it));
        let (mut now, mut outcome) = (told.clone(), Ok(()));
        let gone = told.keys().filter(|it| !announced.contains_key(*it));
        for name in gone {
            match self.delete(&object::<S>(&events.node, name)).await {
                Ok(()) => drop(now.remove(name)),
                Err(error) => outcome = Err(error),
            }
        }
        for (name, by) in announced {
            if told.get(name).and_then(Option::as_ref) == Some(by) {
                continue;
            }
            match self.announce(name, by, events).await {
                Ok(()) => {
                    self.known.insert(name.clone());
                    now.insert(name.clone(), Some(by.clone()));
                }
                Err(error) => outcome = Err(error),
            }
        }
        self.told = Some(now);
        outcome
    }

    /// What the objects of this node say, which an earlier agent may have written.
    async fn earlier(&self, node: &str) -> kube::Result<Told> {
        let ours = ListParams::default().labels(&format!("{NODE}={node}"));
        let objects = self.api.list(&ours).await?;
        let told = objects.items.into_iter().filter_map(|it| {
            let labels = it.metadata.labels?;
            let (namespace, service) = (labels.get(NAMESPACE)?, labels.get(SERVICE)?);
            let names = it.status.map(|status| {
                let entries = status.get(S::LIST).and_then(Value::as_array);
                let names = entries.into_iter().flatten().filter_map(S::name);
                names.map(str::to_owned).collect()
            });
            Some((BalancerName(format!("{namespace}/{service}")), names))
        });
        Ok(told.collect())
    }

    async fn announce(
        &self,
        name: &BalancerName,
        by: &BTreeSet<String>,
        events: &Events,
    ) -> kube::Result<()> {
        let node = &events.node;
        // These kinds can name only Services.
        if lb_source::gateway::named(name).is_none() {
            self.record(name, by, node).await?;
        }
        if self.known.contains(name) {
            return Ok(());
        }
        let protocol = S::PROTOCOL;
        let note = format!("announcing from node {node:?} with protocol {protocol:?}");
        let reason = "nodeAssigned";
        events
            .of_service(name, EventType::Normal, reason, &note)
            .await
    }

    async fn record(
        &self,
        name: &BalancerName,
        by: &BTreeSet<String>,
        node: &str,
    ) -> kube::Result<()> {
        let Some((namespace, service)) = name.0.split_once('/') else {
            return Ok(());
        };
        let object = object::<S>(node, name);
        let labels = json!({ NODE: node, SERVICE: service, NAMESPACE: namespace });
        let (version, kind) = (Resource::<S>::api_version(&()), Resource::<S>::kind(&()));
        let whole = Patch::Apply(json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": { "name": object, "labels": labels },
            "spec": {},
        }));
        let entries: Vec<Value> = by.iter().map(|it| S::entry(it)).collect();
        let status = Patch::Apply(json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": { "name": object },
            "status": {
                "node": node, "serviceName": service, "serviceNamespace": namespace,
                S::LIST: entries,
            },
        }));
        let params = PatchParams::apply(WRITER).force();
        match self.api.patch(&object, &params, &whole).await {
            Ok(_) => {
                self.api.patch_status(&object, &params, &status).await?;
                if S::ALONE {
                    self.supersede(namespace, service, node).await?;
                }
            }
            // The kind is not installed.
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Takes away what another node said of a Service: one that died cannot do so itself.
    async fn supersede(&self, namespace: &str, service: &str, node: &str) -> kube::Result<()> {
        let of = format!("{SERVICE}={service},{NAMESPACE}={namespace},{NODE}!={node}");
        let others = self.api.list(&ListParams::default().labels(&of)).await?;
        for other in others.items {
            self.delete(&other.metadata.name.unwrap_or_default())
                .await?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, object: &str) -> kube::Result<()> {
        match self.api.delete(object, &DeleteParams::default()).await {
            Err(error) if !is_gone(&error) => Err(error),
            _ => Ok(()),
        }
    }
}

/// The name of a node's object for a Service.
pub(super) fn object<S: Announcement>(node: &str, name: &BalancerName) -> String {
    let of = format!("{node}/{}", name.0);
    format!("{}-{:016x}", S::PREFIX, hash::bytes_hash(of.as_bytes(), 0))
}
