//! Sends the controller's status patches and Events to the API server.

use futures_util::{StreamExt, stream};
use k8s_openapi::{NamespaceResourceScope, api::core::v1::Service};
use kube::{
    Api, Client, Resource,
    api::{Patch, PatchParams},
    runtime::events::{self, EventType, Recorder, Reporter},
};
use lb_model::escape_control_characters;
use lb_source::{cluster::format_kube_error, metallb::types::IpAddressPool};
use serde::de::DeserializeOwned;

use super::plan::{PlannedEvent, StatusWrite};
use crate::errors::{is_conflict, is_forbidden_or_not_found, is_not_found};

/// The maximum length of an Event's message in bytes. The API server rejects longer messages.
const MAX_NOTE_BYTES: usize = 1024;
/// The `reportingController` of the controller's Events.
const REPORTING_CONTROLLER: &str = "naru-controller";
/// The maximum number of concurrent write requests to the API server.
pub(super) const MAX_CONCURRENT_WRITES: usize = 8;

/// Applies planned status patches and publishes Events through the Kubernetes API.
pub(super) struct ApiWriter {
    client: Client,
    reporter: Reporter,
}

impl ApiWriter {
    pub(super) fn new(client: Client, identity: String) -> Self {
        let reporter = Reporter {
            controller: REPORTING_CONTROLLER.to_owned(),
            instance: Some(identity),
        };
        Self { client, reporter }
    }

    pub(super) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Patches the Services and publishes the associated Events. Returns the accepted writes, and
    /// an error message for each write that must be retried.
    pub(super) async fn patch_services(
        &self,
        writes: Vec<StatusWrite>,
    ) -> (Vec<StatusWrite>, Vec<String>) {
        self.patch_statuses::<Service>(writes).await
    }

    /// Patches the status of IPAddressPools. Returns an error message for each failed write.
    pub(super) async fn patch_pools(&self, writes: Vec<StatusWrite>) -> Vec<String> {
        self.patch_statuses::<IpAddressPool>(writes).await.1
    }

    /// Publishes Events. Returns those that must be retried, each with its error message.
    pub(super) async fn publish_events(
        &self,
        events: Vec<PlannedEvent>,
    ) -> Vec<(PlannedEvent, String)> {
        let failures = stream::iter(events).map(|event| async {
            let failure = self.publish_event(event.clone()).await.err()?;
            Some((event, failure))
        });
        failures
            .buffer_unordered(MAX_CONCURRENT_WRITES)
            .filter_map(|failure| async { failure })
            .collect()
            .await
    }

    async fn patch_statuses<K>(&self, writes: Vec<StatusWrite>) -> (Vec<StatusWrite>, Vec<String>)
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned,
    {
        let outcomes = stream::iter(writes).map(|write| self.patch_status::<K>(write));
        let outcomes: Vec<_> = outcomes
            .buffer_unordered(MAX_CONCURRENT_WRITES)
            .collect()
            .await;
        let (mut written, mut failures) = (Vec::new(), Vec::new());
        for outcome in outcomes {
            match outcome {
                Ok(accepted) => written.extend(accepted),
                Err(failure) => failures.push(failure),
            }
        }
        (written, failures)
    }

    /// Patches one object's status. Returns the write if it was accepted, or `None` if the object
    /// has changed or was deleted.
    async fn patch_status<K>(&self, write: StatusWrite) -> Result<Option<StatusWrite>, String>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned,
    {
        let StatusWrite {
            namespace,
            name,
            patch,
            event_on_success,
        } = write.clone();
        let api = Api::<K>::namespaced(self.client.clone(), &namespace);
        let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
        match api.patch_status(&name, &params, &patch).await {
            Ok(_) => {}
            // Not a failure: the watch will deliver the newer version or the deletion.
            Err(error) if is_conflict(&error) || is_not_found(&error) => return Ok(None),
            Err(error) => {
                let (kind, cause) = (K::kind(&()), format_kube_error(&error));
                return Err(format!(
                    "{kind} {namespace}/{name} cannot be written: {cause}"
                ));
            }
        }
        // This Event is not retried, because the status already shows the address.
        if let Some(event) = event_on_success
            && let Err(error) = self.publish_event(event).await
        {
            tracing::warn!("{error}");
        }
        Ok(Some(write))
    }

    /// Publishes an Event. Uses a new `Recorder` each time, because a recorder merges similar
    /// events without comparing their messages.
    async fn publish_event(&self, event: PlannedEvent) -> Result<(), String> {
        let PlannedEvent {
            regarding,
            reason,
            is_warning,
            note,
        } = event;
        let mut note = escape_control_characters(&note).into_owned();
        note.truncate(note.floor_char_boundary(MAX_NOTE_BYTES));
        let recorder = Recorder::new(self.client.clone(), self.reporter.clone());
        let published = events::Event {
            type_: match is_warning {
                true => EventType::Warning,
                false => EventType::Normal,
            },
            reason: reason.to_owned(),
            note: Some(note),
            action: "Reconcile".to_owned(),
            secondary: None,
        };
        let Err(error) = recorder.publish(&published, &regarding).await else {
            return Ok(());
        };
        let kind = regarding.kind.unwrap_or_default();
        let name = regarding.name.unwrap_or_default();
        let cause = format_kube_error(&error);
        let message = format!("event {reason} of {kind} {name} cannot be written: {cause}");
        // Do not retry a rejected Event, for example in a namespace that is terminating or over its
        // quota. The endless retries would delay other Events.
        if is_forbidden_or_not_found(&error) {
            tracing::warn!("{message}");
            return Ok(());
        }
        Err(message)
    }
}
