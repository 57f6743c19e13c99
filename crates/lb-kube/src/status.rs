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
    time::{Duration, Instant},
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
use serde::de::DeserializeOwned;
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
use crate::errors::is_not_found;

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
/// The annotation in which an agent reports the problems of Services to the controller.
const PROBLEMS_ANNOTATION: &str = "naru.dev/problems";
/// The maximum size of that report. The API server allows 256 KiB for all annotations of an object.
const MAX_PROBLEMS_BYTES: usize = 100_000;
/// The interval at which the Event of a lasting problem is repeated. The API server keeps it for an hour.
const EVENT_REPEAT_INTERVAL: Duration = Duration::from_secs(45 * 60);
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

/// The problems of each Service that has any, the most important first.
pub type ServiceProblems = BTreeMap<LoadBalancerName, Vec<ServiceProblem>>;

/// A finding of the group that concerns a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceProblem {
    /// The id of the finding.
    pub finding_id: &'static str,
    /// The reason of its Warning Event.
    pub event_reason: &'static str,
    /// The node, the cause and the remedy.
    pub message: String,
}

/// The id and the message of the most important finding of each Service, as the controller reads them.
pub type ReportedProblems = BTreeMap<String, (String, String)>;

/// The state of this node that the agent reports to the Kubernetes API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatusReport {
    /// The Services that this node announces by ARP and NDP.
    pub l2_announcements: AnnouncedServices,
    /// The Services that this node advertises by BGP.
    pub bgp_announcements: AnnouncedServices,
    /// The BGP sessions by peer name: the peer's address and, if the session is down, the reason.
    pub bgp_sessions: BTreeMap<String, (String, Option<String>)>,
    /// The problems of the Services. `None` if another node reports them.
    pub service_problems: Option<ServiceProblems>,
    /// The pool addresses that must not be allocated to any Service, each with the reason.
    pub unusable_addresses: BTreeMap<IpAddr, String>,
    /// The IPv6 prefixes and DHCP leases of all nodes. `None` if another node reports them.
    pub prefixes_and_dhcp_leases: Option<DynamicAddresses>,
}

/// Parses the IPv6 prefixes and DHCP leases that an agent has reported in an object's annotation.
pub fn parse_prefixes_and_dhcp_leases(object: &ObjectMeta) -> Option<DynamicAddresses> {
    parse_report(object, PREFIXES_AND_LEASES_ANNOTATION)
}

/// Parses the problems of Services that an agent has reported in an object's annotation.
pub fn parse_problems(object: &ObjectMeta) -> Option<ReportedProblems> {
    parse_report(object, PROBLEMS_ANNOTATION)
}

fn parse_report<T: DeserializeOwned>(object: &ObjectMeta, annotation: &str) -> Option<T> {
    serde_json::from_str(object.annotations.as_ref()?.get(annotation)?).ok()
}

/// Parses the unusable addresses that an agent has reported in an object's annotation. Returns them
/// with the name of the reporting node.
pub fn parse_unallocatable_addresses_annotation(
    object: &ObjectMeta,
) -> Option<(String, BTreeMap<IpAddr, String>)> {
    let node = object.labels.as_ref()?.get(NODE_LABEL)?;
    Some((node.clone(), parse_report(object, UNUSABLE_ADDRESSES_KEY)?))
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
            service_problems,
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
                let problems = service_problems.as_ref();
                let result = result.and(reporter.report_problems(problems).await);
                let result = result.and(reporter.publish_warning_events(problems).await);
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
                    reporter.group_reports.clear();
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
    /// The message and the time of the last Warning Event for each Service and reason.
    published_warning_events: BTreeMap<(LoadBalancerName, &'static str), (String, Instant)>,
    /// The unusable addresses that this node last wrote. `None` before the first write.
    reported_unusable_addresses: Option<BTreeMap<IpAddr, String>>,
    /// The reports for the whole group that this node last wrote, by the name of their object.
    group_reports: BTreeMap<&'static str, Option<Value>>,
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
            group_reports: BTreeMap::new(),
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

    /// Publishes a Warning Event for each problem that is new or has changed, or whose Event will expire.
    async fn publish_warning_events(
        &mut self,
        problems: Option<&ServiceProblems>,
    ) -> kube::Result<()> {
        let notes = problems.into_iter().flatten().flat_map(|(name, problems)| {
            problems
                .iter()
                .map(|problem| ((name.clone(), problem.event_reason), &problem.message))
        });
        let notes: BTreeMap<_, _> = notes.collect();
        let published = &mut self.published_warning_events;
        published.retain(|key, (note, time)| {
            notes.get(key) == Some(&&*note) && time.elapsed() < EVENT_REPEAT_INTERVAL
        });
        for (key, note) in notes {
            if let Entry::Vacant(entry) = published.entry(key) {
                let (name, reason) = entry.key();
                self.events
                    .publish_for_service(name, EventType::Warning, reason, note)
                    .await?;
                entry.insert((note.clone(), Instant::now()));
            }
        }
        Ok(())
    }

    /// Reports to the controller the most important problem of as many Services as fit.
    async fn report_problems(&mut self, problems: Option<&ServiceProblems>) -> kube::Result<()> {
        let report = problems.map(|problems| {
            let (mut report, mut size) = (ReportedProblems::new(), 0);
            for (name, problem) in problems
                .iter()
                .filter_map(|(name, all)| Some((name, all.first()?)))
            {
                size += name.0.len() + problem.finding_id.len() + problem.message.len();
                if size > MAX_PROBLEMS_BYTES {
                    break;
                }
                report.insert(
                    name.0.clone(),
                    (problem.finding_id.to_owned(), problem.message.clone()),
                );
            }
            (!report.is_empty()).then(|| json!(report))
        });
        self.write_group_report(("naru-problems", PROBLEMS_ANNOTATION), report)
            .await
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

    /// Reports the IPv6 prefixes and DHCP leases of all nodes to the controller.
    async fn report_prefixes_and_dhcp_leases(
        &mut self,
        dynamic_addresses: Option<DynamicAddresses>,
    ) -> kube::Result<()> {
        let report = dynamic_addresses
            .map(|learned| (learned != DynamicAddresses::default()).then(|| json!(learned)));
        self.write_group_report(("naru-learned", PREFIXES_AND_LEASES_ANNOTATION), report)
            .await
    }

    /// Writes a report for the whole group if it has changed. `report` is `None` if that is another
    /// node's job. Every node writes to the same object, so one that dies leaves no stale object behind.
    async fn write_group_report(
        &mut self,
        (object, annotation): (&'static str, &str),
        report: Option<Option<Value>>,
    ) -> kube::Result<()> {
        let written = self.group_reports.remove(object);
        if let Some(value) = report {
            if written.as_ref() != Some(&value) {
                self.write_report_as_status_annotation(object, annotation, value.clone())
                    .await?;
            }
            self.group_reports.insert(object, value);
        }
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
