//! Writing into a cluster's objects.

use futures_util::{StreamExt, stream};
use k8s_openapi::{NamespaceResourceScope, api::core::v1::Service};
use kube::{
    Api, Client, Resource,
    api::{Patch, PatchParams},
    runtime::events::{self, EventType, Recorder, Reporter},
};
use lb_source::{cluster::causes, metallb::types::IpAddressPool};
use serde::de::DeserializeOwned;

use super::plan::{Event, Write};
use crate::k8s::errors::{is_conflict, is_gone, is_refused};

/// Bytes of what an event may say; the API server refuses a longer one.
const MOST_SAID: usize = 1024;
/// Who writes, as events name it.
const REPORTER: &str = "naru-controller";
/// So many writes are under way at a time.
pub(super) const AT_ONCE: usize = 8;

/// Writes what is planned.
pub(super) struct Writer {
    client: Client,
    reporter: Reporter,
}

impl Writer {
    pub(super) fn new(client: Client, identity: String) -> Self {
        let reporter = Reporter {
            controller: REPORTER.to_owned(),
            instance: Some(identity),
        };
        Self { client, reporter }
    }

    pub(super) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Writes into Services, and tells of it; gives the writes that were accepted, and what is to be
    /// tried again.
    pub(super) async fn services(&self, writes: Vec<Write>) -> (Vec<Write>, Vec<String>) {
        self.write::<Service>(writes).await
    }

    /// Writes the status of pools. Returns the failures.
    pub(super) async fn pools(&self, writes: Vec<Write>) -> Vec<String> {
        self.write::<IpAddressPool>(writes).await.1
    }

    /// Tells of objects; gives what could not be told, and why.
    pub(super) async fn tell(&self, events: Vec<Event>) -> Vec<(Event, String)> {
        let told = stream::iter(events).map(|it| async {
            let failure = self.publish(it.clone()).await.err()?;
            Some((it, failure))
        });
        told.buffer_unordered(AT_ONCE)
            .filter_map(|it| async { it })
            .collect()
            .await
    }

    async fn write<K>(&self, writes: Vec<Write>) -> (Vec<Write>, Vec<String>)
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned,
    {
        let outcomes = stream::iter(writes).map(|write| self.one::<K>(write));
        let outcomes: Vec<_> = outcomes.buffer_unordered(AT_ONCE).collect().await;
        let (mut written, mut failures) = (Vec::new(), Vec::new());
        for outcome in outcomes {
            match outcome {
                Ok(accepted) => written.extend(accepted),
                Err(failure) => failures.push(failure),
            }
        }
        (written, failures)
    }

    /// Returns the write if it was accepted, and `None` if the object has changed or is gone.
    async fn one<K>(&self, write: Write) -> Result<Option<Write>, String>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
            + Clone
            + std::fmt::Debug
            + DeserializeOwned,
    {
        let Write {
            namespace,
            name,
            patch,
            event,
        } = write.clone();
        let api = Api::<K>::namespaced(self.client.clone(), &namespace);
        let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
        match api.patch_status(&name, &params, &patch).await {
            Ok(_) => {}
            // Its watch tells what it is now, or that it is no more.
            Err(error) if is_conflict(&error) || is_gone(&error) => return Ok(None),
            Err(error) => {
                let (kind, why) = (K::kind(&()), causes(&error));
                return Err(format!(
                    "{kind} {namespace}/{name} cannot be written: {why}"
                ));
            }
        }
        // What is not told now is not told: the object says it.
        if let Some(event) = event
            && let Err(error) = self.publish(event).await
        {
            tracing::warn!("{error}");
        }
        Ok(Some(write))
    }

    /// Tells of an object. Each time anew: what counts those that are alike takes no note of what
    /// they say.
    async fn publish(&self, event: Event) -> Result<(), String> {
        let Event {
            of,
            reason,
            warning,
            mut note,
        } = event;
        note.truncate(note.floor_char_boundary(MOST_SAID));
        let recorder = Recorder::new(self.client.clone(), self.reporter.clone());
        let published = events::Event {
            type_: match warning {
                true => EventType::Warning,
                false => EventType::Normal,
            },
            reason: reason.to_owned(),
            note: Some(note),
            action: "Reconcile".to_owned(),
            secondary: None,
        };
        let Err(error) = recorder.publish(&published, &of).await else {
            return Ok(());
        };
        let kind = of.kind.unwrap_or_default();
        let name = of.name.unwrap_or_default();
        let why = causes(&error);
        let what = format!("event {reason} of {kind} {name} cannot be written: {why}");
        // Such as a namespace that is going, or that may have no more events: not sooner than that
        // of the others would it be told, again and again.
        if is_refused(&error) {
            tracing::warn!("{what}");
            return Ok(());
        }
        Err(what)
    }
}
