//! Reports to the Kubernetes API which Services this node announces, with one ServiceL2Status or
//! ServiceBGPStatus for each, as MetalLB's speaker does. Publishes Events when this node starts to
//! announce a Service, for the findings that concern a Service,
//! and when a BGP session goes up or down.
//!
//! Failed writes are retried. Packet forwarding does not depend on them.

mod events;
mod moves;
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
use lb_model::{DynamicAddresses, LoadBalancerName};
use lb_source::{
    cluster::{KubeSource, format_kube_error},
    metallb::types::{ServiceBgpStatusSpec, ServiceL2Status, ServiceL2StatusSpec},
};
use serde_json::{Value, json};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};

pub use self::moves::AddressMoveEvent;
use self::{
    events::EventPublisher,
    objects::{StatusObjects, status_object_name},
};
use crate::k8s::errors::is_not_found;

/// The agent's name as field manager in server-side apply, and as reporting controller in Events.
const FIELD_MANAGER: &str = "naru-agent";
/// The labels that MetalLB puts on its status objects: node, Service name and Service namespace.
const NODE_LABEL: &str = "metallb.io/node";
const SERVICE_NAME_LABEL: &str = "metallb.io/service-name";
const SERVICE_NAMESPACE_LABEL: &str = "metallb.io/service-namespace";
/// A Kubernetes label and annotation key. As a label, it marks the ServiceL2Status objects in which agents
/// report to the controller. As an annotation of such an object, it lists the addresses that must not be
/// allocated.
pub const UNUSABLE_ADDRESSES_KEY: &str = "naru.dev/unusable";
/// The annotation in which an agent reports IPv6 prefixes and DHCP leases to the controller.
const PREFIXES_AND_LEASES_ANNOTATION: &str = "naru.dev/learned";
/// The interval at which this node lists its status objects again and repairs them. Another node may
/// have deleted one because it wrongly believed that it announces the Service itself.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of queued Events about addresses that this node has started or stopped
/// announcing.
const MAX_QUEUED_MOVE_EVENTS: usize = 4096;
/// The maximum delay before a failed write is retried.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The Services that this node announces. For L2, each maps to interface names, and an empty set
/// means all attached interfaces. For BGP, each maps to peer names.
pub type AnnouncedServices = BTreeMap<LoadBalancerName, BTreeSet<String>>;

/// The messages of Warning Events, by Service and by the Event's reason.
pub type WarningEvents = BTreeMap<(LoadBalancerName, &'static str), String>;

/// The state of this node that the agent reports to the Kubernetes API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatusReport {
    /// The Services that this node announces by ARP and NDP.
    pub l2_announcements: AnnouncedServices,
    /// The Services that this node advertises by BGP.
    pub bgp_announcements: AnnouncedServices,
    /// The BGP sessions by peer name: the peer's address and, if the session is down, the reason.
    pub bgp_sessions: BTreeMap<String, (String, Option<String>)>,
    /// The Events for the findings of the group. Empty if another node reports them.
    pub warning_events: WarningEvents,
    /// The pool addresses that must not be allocated to any Service, each with the reason.
    pub unusable_addresses: BTreeMap<IpAddr, String>,
    /// The IPv6 prefixes and DHCP leases of all nodes. `None` if another node reports them.
    pub prefixes_and_dhcp_leases: Option<DynamicAddresses>,
}

/// Parses the IPv6 prefixes and DHCP leases that an agent has reported in an object's annotation.
pub fn parse_prefixes_and_dhcp_leases(object: &ObjectMeta) -> Option<DynamicAddresses> {
    serde_json::from_str(
        object
            .annotations
            .as_ref()?
            .get(PREFIXES_AND_LEASES_ANNOTATION)?,
    )
    .ok()
}

/// Parses the unusable addresses that an agent has reported in an object's annotation. Returns them
/// with the name of the reporting node.
pub fn parse_unallocatable_addresses_annotation(
    object: &ObjectMeta,
) -> Option<(String, BTreeMap<IpAddr, String>)> {
    let node = object.labels.as_ref()?.get(NODE_LABEL)?;
    let text = object.annotations.as_ref()?.get(UNUSABLE_ADDRESSES_KEY)?;
    Some((node.clone(), serde_json::from_str(text).ok()?))
}

/// A handle to the background task that writes this node's status to the Kubernetes API. Dropping
/// the handle stops the task.
#[derive(Debug)]
pub struct StatusWriter {
    status: watch::Sender<Option<NodeStatusReport>>,
    address_move_events: mpsc::Sender<AddressMoveEvent>,
}

impl StatusWriter {
    /// Spawns the status writer task for `node`. Requires a running tokio runtime.
    pub fn start(cluster: KubeSource, node: String) -> Self {
        let (status, status_updates) = watch::channel(None);
        let (moves, queued_moves) = mpsc::channel(MAX_QUEUED_MOVE_EVENTS);
        tokio::spawn(moves::publish_address_move_events(
            cluster.clone(),
            node.clone(),
            queued_moves,
        ));
        tokio::spawn(run_status_writer(cluster, node, status_updates));
        Self {
            status,
            address_move_events: moves,
        }
    }

    /// Queues an Event that says that this node has started or stopped announcing an address. The Event
    /// is dropped if the queue is full.
    pub fn publish_address_move_event(&self, event: AddressMoveEvent) {
        if let Err(error) = self.address_move_events.try_send(event) {
            tracing::debug!("the Event of a move is not published: {error}");
        }
    }

    /// Sets the status to report. The background task writes it if it has changed.
    pub fn set_status(&self, status: NodeStatusReport) {
        self.status.send_if_modified(|current| {
            let modified = current.as_ref() != Some(&status);
            *current = Some(status);
            modified
        });
    }
}

async fn run_status_writer(
    cluster: KubeSource,
    node: String,
    mut status_updates: watch::Receiver<Option<NodeStatusReport>>,
) {
    let mut backoff = DefaultBackoff::default();
    let mut reporter: Option<StatusReporter> = None;
    let mut last_error = None;
    if status_updates.wait_for(Option::is_some).await.is_err() {
        return;
    }
    loop {
        let NodeStatusReport {
            l2_announcements,
            bgp_announcements,
            bgp_sessions,
            warning_events,
            unusable_addresses,
            prefixes_and_dhcp_leases,
        } = status_updates
            .borrow_and_update()
            .clone()
            .unwrap_or_default();
        if reporter.is_none()
            && let Ok(client) = cluster.client().await
        {
            reporter = Some(StatusReporter::new(client, &node));
        }
        let result = match &mut reporter {
            Some(reporter) => {
                let result = reporter
                    .l2_statuses
                    .reconcile(&l2_announcements, &reporter.events)
                    .await;
                let result = result.and(
                    reporter
                        .bgp_statuses
                        .reconcile(&bgp_announcements, &reporter.events)
                        .await,
                );
                let result = result.and(reporter.publish_bgp_session_events(bgp_sessions).await);
                let result = result.and(reporter.publish_warning_events(warning_events).await);
                let result =
                    result.and(reporter.report_unusable_addresses(unusable_addresses).await);
                let result = result.and(
                    reporter
                        .report_prefixes_and_dhcp_leases(prefixes_and_dhcp_leases)
                        .await,
                );
                result.map_err(|error| format_kube_error(&error))
            }
            // The Kubernetes source already logs the cause.
            None => Err("the API server's address is unknown".to_owned()),
        };
        let pause = match &result {
            Ok(()) => {
                backoff.reset();
                RESYNC_INTERVAL
            }
            Err(_) => backoff.next().unwrap_or(MAX_BACKOFF),
        };
        let current_error = result.err();
        if let Some(error) = current_error
            .as_ref()
            .filter(|error| last_error.as_ref() != Some(*error))
        {
            tracing::warn!("cannot write this node's status to the cluster: {error}");
        }
        last_error = current_error;
        tokio::select! {
            () = sleep(pause) => {
                if let Some(reporter) = &mut reporter {
                    (reporter.l2_statuses.written_status_cache, reporter.bgp_statuses.written_status_cache) = (None, None);
                    reporter.reported_prefixes_and_dhcp_leases = None;
                }
            }
            changed = status_updates.changed() => if changed.is_err() {
                return;
            }
        }
    }
}

/// Writes the status objects and Events, and caches what it has written to avoid repeating it.
struct StatusReporter {
    events: EventPublisher,
    l2_statuses: StatusObjects<ServiceL2StatusSpec>,
    bgp_statuses: StatusObjects<ServiceBgpStatusSpec>,
    /// Whether each BGP peer's session was up when the last Event about it was published.
    published_bgp_session_up: BTreeMap<String, bool>,
    published_warning_events: WarningEvents,
    /// The unusable addresses that this node last wrote. `None` before the first write.
    reported_unusable_addresses: Option<BTreeMap<IpAddr, String>>,
    /// The IPv6 prefixes and DHCP leases that this node last wrote.
    reported_prefixes_and_dhcp_leases: Option<DynamicAddresses>,
}

impl StatusReporter {
    fn new(client: Client, node: &str) -> Self {
        let events = EventPublisher {
            client,
            node: node.to_owned(),
        };
        Self {
            l2_statuses: StatusObjects::new(&events),
            bgp_statuses: StatusObjects::new(&events),
            events,
            published_bgp_session_up: BTreeMap::new(),
            published_warning_events: BTreeMap::new(),
            reported_unusable_addresses: None,
            reported_prefixes_and_dhcp_leases: None,
        }
    }

    /// Publishes an Event for each BGP peer whose session has gone up or down. The Event for a
    /// session that is down includes the reason.
    async fn publish_bgp_session_events(
        &mut self,
        sessions: BTreeMap<String, (String, Option<String>)>,
    ) -> kube::Result<()> {
        self.published_bgp_session_up
            .retain(|name, _| sessions.contains_key(name));
        for (name, (address, cause)) in sessions {
            let up = cause.is_none();
            if self.published_bgp_session_up.get(&name) == Some(&up) {
                continue;
            }
            let node = &self.events.node;
            let (type_, reason, note) = match cause {
                None => {
                    let note = format!("node {node:?} has a BGP session with {address}");
                    (EventType::Normal, "sessionUp", note)
                }
                Some(cause) => {
                    let note = format!("node {node:?} has no BGP session with {address}: {cause}");
                    (EventType::Warning, "sessionDown", note)
                }
            };
            self.events
                .publish_for_bgp_peer(&name, type_, reason, &note)
                .await?;
            self.published_bgp_session_up.insert(name, up);
        }
        Ok(())
    }

    /// Publishes each Warning Event once, and again if its message changes.
    async fn publish_warning_events(&mut self, events: WarningEvents) -> kube::Result<()> {
        let published = &mut self.published_warning_events;
        published.retain(|key, note| events.get(key) == Some(note));
        for (key, note) in events {
            if let Entry::Vacant(entry) = published.entry(key) {
                let (name, reason) = entry.key();
                self.events
                    .publish_for_service(name, EventType::Warning, reason, &note)
                    .await?;
                entry.insert(note);
            }
        }
        Ok(())
    }

    /// Reports to the controller the addresses that must not be allocated, if they have changed.
    async fn report_unusable_addresses(
        &mut self,
        unusable: BTreeMap<IpAddr, String>,
    ) -> kube::Result<()> {
        if self.reported_unusable_addresses.as_ref() == Some(&unusable) {
            return Ok(());
        }
        let node = &self.events.node;
        let object =
            status_object_name::<ServiceL2StatusSpec>(node, &LoadBalancerName(String::new()));
        let value = (!unusable.is_empty()).then(|| json!(unusable));
        self.write_report_as_status_annotation(&object, UNUSABLE_ADDRESSES_KEY, value)
            .await?;
        self.reported_unusable_addresses = Some(unusable);
        Ok(())
    }

    /// Reports the IPv6 prefixes and DHCP leases of all nodes to the controller, if they have changed.
    /// Whichever node reports them writes to the same ServiceL2Status object, so a node that dies
    /// leaves no stale object behind.
    async fn report_prefixes_and_dhcp_leases(
        &mut self,
        dynamic_addresses: Option<DynamicAddresses>,
    ) -> kube::Result<()> {
        if let Some(changed) = dynamic_addresses
            .as_ref()
            .filter(|_| dynamic_addresses != self.reported_prefixes_and_dhcp_leases)
        {
            let value = (*changed != DynamicAddresses::default()).then(|| json!(changed));
            self.write_report_as_status_annotation(
                "naru-learned",
                PREFIXES_AND_LEASES_ANNOTATION,
                value,
            )
            .await?;
        }
        self.reported_prefixes_and_dhcp_leases = dynamic_addresses;
        Ok(())
    }

    /// Stores `value` for the controller in the annotation `key` of a ServiceL2Status. Deletes the
    /// object if `value` is `None`.
    async fn write_report_as_status_annotation(
        &self,
        object: &str,
        key: &str,
        value: Option<Value>,
    ) -> kube::Result<()> {
        let Some(value) = value else {
            return self.l2_statuses.delete(object).await;
        };
        let patch = Patch::Apply(json!({
            "apiVersion": ServiceL2Status::api_version(&()),
            "kind": ServiceL2Status::kind(&()),
            "metadata": {
                "name": object,
                "labels": { NODE_LABEL: self.events.node, UNUSABLE_ADDRESSES_KEY: "true" },
                "annotations": { key: value.to_string() },
            },
            "spec": {},
        }));
        let params = PatchParams::apply(FIELD_MANAGER).force();
        match self.l2_statuses.api.patch(object, &params, &patch).await {
            Err(error) if !is_not_found(&error) => Err(error),
            _ => Ok(()),
        }
    }
}
