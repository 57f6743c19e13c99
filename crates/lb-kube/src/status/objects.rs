//! Maintains this node's ServiceL2Status and ServiceBGPStatus objects, one for each Service that it
//! announces.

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
use lb_model::LoadBalancerName;
use lb_source::metallb::types::{
    MetalLbResource, ResourceSpec, ServiceBgpStatusSpec, ServiceL2StatusSpec,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    AnnouncedServices, FIELD_MANAGER, NODE_LABEL, SERVICE_NAME_LABEL, SERVICE_NAMESPACE_LABEL,
    events::EventPublisher,
};
use crate::errors::{is_forbidden_or_not_found, is_not_found};

/// Abstracts over the two kinds of MetalLB status object, ServiceL2Status and ServiceBGPStatus, so
/// that the same code maintains both.
pub(super) trait StatusObjectKind:
    ResourceSpec + Clone + Debug + Default + DeserializeOwned
{
    /// The protocol's name in MetalLB's Events: `layer2` or `bgp`.
    const PROTOCOL: &'static str;
    /// The prefix of the generated object names.
    const NAME_PREFIX: &'static str;
    /// Whether only one node at a time announces a Service with this protocol.
    const SINGLE_ANNOUNCER: bool;
    /// The status field that lists the interfaces or BGP peers.
    const LIST_FIELD: &'static str;

    /// Encodes an interface or peer name as an entry of the status list.
    fn encode_interface_or_peer_name(name: &str) -> Value;
    /// Extracts the interface or peer name from an entry of the status list.
    fn decode_interface_or_peer_name(entry: &Value) -> Option<&str>;
}

impl StatusObjectKind for ServiceL2StatusSpec {
    const PROTOCOL: &'static str = "layer2";
    const NAME_PREFIX: &'static str = "l2";
    const SINGLE_ANNOUNCER: bool = true;
    const LIST_FIELD: &'static str = "interfaces";

    fn encode_interface_or_peer_name(name: &str) -> Value {
        json!({ "name": name })
    }

    fn decode_interface_or_peer_name(entry: &Value) -> Option<&str> {
        entry.get("name")?.as_str()
    }
}

impl StatusObjectKind for ServiceBgpStatusSpec {
    const PROTOCOL: &'static str = "bgp";
    const NAME_PREFIX: &'static str = "bgp";
    const SINGLE_ANNOUNCER: bool = false;
    const LIST_FIELD: &'static str = "peers";

    fn encode_interface_or_peer_name(name: &str) -> Value {
        name.into()
    }

    fn decode_interface_or_peer_name(entry: &Value) -> Option<&str> {
        entry.as_str()
    }
}

/// The interfaces or BGP peers in each Service's status object. `None` if the object exists but its
/// status was never written.
type WrittenStatusByService = BTreeMap<LoadBalancerName, Option<BTreeSet<String>>>;

/// The status objects of one kind that this node maintains.
pub(super) struct StatusObjects<S> {
    pub(super) api: Api<MetalLbResource<S>>,
    /// The cached contents of this node's objects. `None` if they must be listed first, for example
    /// because an earlier agent may have written some.
    pub(super) written_status_cache: Option<WrittenStatusByService>,
    /// The Services for which a `nodeAssigned` Event has already been published.
    services_with_node_assigned_event: BTreeSet<LoadBalancerName>,
}

impl<S: StatusObjectKind> StatusObjects<S> {
    pub(super) fn new(events: &EventPublisher) -> Self {
        Self {
            api: Api::default_namespaced(events.client.clone()),
            written_status_cache: None,
            services_with_node_assigned_event: BTreeSet::new(),
        }
    }

    /// Creates, updates and deletes this node's status objects to match `announced`. Publishes an
    /// Event for each newly announced Service.
    pub(super) async fn reconcile(
        &mut self,
        announced: &AnnouncedServices,
        events: &EventPublisher,
    ) -> kube::Result<()> {
        let written = match self.written_status_cache.take() {
            Some(written) => written,
            None => match self.list_existing(&events.node).await {
                Ok(existing) => existing,
                // The CRD is not installed.
                Err(error) if is_not_found(&error) => WrittenStatusByService::new(),
                // RBAC roles from before this kind existed forbid the list. That is harmless if
                // there is nothing to write.
                Err(error) if is_forbidden_or_not_found(&error) && announced.is_empty() => {
                    WrittenStatusByService::new()
                }
                Err(error) => return Err(error),
            },
        };
        self.services_with_node_assigned_event
            .extend(written.keys().cloned());
        self.services_with_node_assigned_event
            .retain(|name| announced.contains_key(name));
        let (mut updated, mut outcome) = (written.clone(), Ok(()));
        let withdrawn = written.keys().filter(|name| !announced.contains_key(*name));
        for name in withdrawn {
            match self
                .delete(&status_object_name::<S>(&events.node, name))
                .await
            {
                Ok(()) => drop(updated.remove(name)),
                Err(error) => outcome = Err(error),
            }
        }
        for (name, targets) in announced {
            if written.get(name).and_then(Option::as_ref) == Some(targets) {
                continue;
            }
            match self.report_announcement(name, targets, events).await {
                Ok(()) => {
                    self.services_with_node_assigned_event.insert(name.clone());
                    updated.insert(name.clone(), Some(targets.clone()));
                }
                Err(error) => outcome = Err(error),
            }
        }
        self.written_status_cache = Some(updated);
        outcome
    }

    /// Lists this node's existing status objects, including those that an earlier agent wrote.
    async fn list_existing(&self, node: &str) -> kube::Result<WrittenStatusByService> {
        let on_this_node = ListParams::default().labels(&format!("{NODE_LABEL}={node}"));
        let objects = self.api.list(&on_this_node).await?;
        let written = objects.items.into_iter().filter_map(|status_object| {
            let labels = status_object.metadata.labels?;
            let (namespace, service) = (
                labels.get(SERVICE_NAMESPACE_LABEL)?,
                labels.get(SERVICE_NAME_LABEL)?,
            );
            let names = status_object.status.map(|status| {
                let entries = status.get(S::LIST_FIELD).and_then(Value::as_array);
                let names = entries
                    .into_iter()
                    .flatten()
                    .filter_map(S::decode_interface_or_peer_name);
                names.map(str::to_owned).collect()
            });
            Some((LoadBalancerName(format!("{namespace}/{service}")), names))
        });
        Ok(written.collect())
    }

    async fn report_announcement(
        &self,
        name: &LoadBalancerName,
        targets: &BTreeSet<String>,
        events: &EventPublisher,
    ) -> kube::Result<()> {
        let node = &events.node;
        // Status objects can refer only to Services, not to Gateways.
        if lb_source::gateway::parse_gateway_name(name).is_none() {
            self.apply_status_object(name, targets, node).await?;
        }
        if self.services_with_node_assigned_event.contains(name) {
            return Ok(());
        }
        let protocol = S::PROTOCOL;
        let note = format!("announcing from node {node:?} with protocol {protocol:?}");
        let reason = "nodeAssigned";
        events
            .publish_for_service(name, EventType::Normal, reason, &note)
            .await
    }

    async fn apply_status_object(
        &self,
        name: &LoadBalancerName,
        targets: &BTreeSet<String>,
        node: &str,
    ) -> kube::Result<()> {
        let Some((namespace, service)) = name.0.split_once('/') else {
            return Ok(());
        };
        let object = status_object_name::<S>(node, name);
        let labels = json!({ NODE_LABEL: node, SERVICE_NAME_LABEL: service, SERVICE_NAMESPACE_LABEL: namespace });
        let (version, kind) = (
            MetalLbResource::<S>::api_version(&()),
            MetalLbResource::<S>::kind(&()),
        );
        let patch = Patch::Apply(json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": { "name": object, "labels": labels },
            "spec": {},
        }));
        let entries: Vec<Value> = targets
            .iter()
            .map(|target| S::encode_interface_or_peer_name(target))
            .collect();
        let status = Patch::Apply(json!({
            "apiVersion": version,
            "kind": kind,
            "metadata": { "name": object },
            "status": {
                "node": node, "serviceName": service, "serviceNamespace": namespace,
                S::LIST_FIELD: entries,
            },
        }));
        let params = PatchParams::apply(FIELD_MANAGER).force();
        match self.api.patch(&object, &params, &patch).await {
            Ok(_) => {
                self.api.patch_status(&object, &params, &status).await?;
                if S::SINGLE_ANNOUNCER {
                    self.delete_objects_of_other_nodes(namespace, service, node)
                        .await?;
                }
            }
            // The CRD is not installed.
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Deletes other nodes' status objects for a Service, because a node that has died cannot
    /// delete its own.
    async fn delete_objects_of_other_nodes(
        &self,
        namespace: &str,
        service: &str,
        node: &str,
    ) -> kube::Result<()> {
        let selector = format!(
            "{SERVICE_NAME_LABEL}={service},{SERVICE_NAMESPACE_LABEL}={namespace},{NODE_LABEL}!={node}"
        );
        let stale_objects = self
            .api
            .list(&ListParams::default().labels(&selector))
            .await?;
        for stale in stale_objects.items {
            self.delete(&stale.metadata.name.unwrap_or_default())
                .await?;
        }
        Ok(())
    }

    pub(super) async fn delete(&self, object: &str) -> kube::Result<()> {
        match self.api.delete(object, &DeleteParams::default()).await {
            Err(error) if !is_not_found(&error) => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns the name of a node's status object for a Service: the kind's prefix and a hash of both
/// names.
pub(super) fn status_object_name<S: StatusObjectKind>(
    node: &str,
    name: &LoadBalancerName,
) -> String {
    let key = format!("{node}/{}", name.0);
    format!(
        "{}-{:016x}",
        S::NAME_PREFIX,
        hash::bytes_hash(key.as_bytes(), 0)
    )
}
