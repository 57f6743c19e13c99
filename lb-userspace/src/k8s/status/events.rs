//! Events of Services and routers, in the name of this node's agent.

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::{
    Api, Client, Resource as _,
    api::ListParams,
    runtime::events::{Event, EventType, Recorder, Reporter},
};
use lb_model::BalancerName;
use lb_source::{
    gateway::{self, types::Gateway},
    metallb::bgp::BgpPeer,
};

use super::WRITER;

/// The longest note that an event takes, in characters of one octet or a few.
const MOST_SAID: usize = 500;

/// Writes them.
pub(super) struct Events {
    pub(super) client: Client,
    pub(super) node: String,
}

impl Events {
    /// Tells of a Service or a Gateway, if it is there.
    pub(super) async fn of_service(
        &self,
        name: &BalancerName,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> kube::Result<()> {
        if let Some((namespace, name)) = gateway::named(name) {
            let gateways = Api::<Gateway>::namespaced_with(self.client.clone(), namespace, &"v1");
            return match gateways.get_opt(name).await? {
                Some(it) => {
                    self.publish(&it.object_ref(&"v1"), type_, reason, note)
                        .await
                }
                None => Ok(()),
            };
        }
        let Some((namespace, service)) = name.0.split_once('/') else {
            return Ok(());
        };
        let services: Api<Service> = Api::namespaced(self.client.clone(), namespace);
        match services.get_opt(service).await? {
            Some(service) => {
                let about = service.object_ref(&());
                self.publish(&about, type_, reason, note).await
            }
            None => Ok(()),
        }
    }

    /// Tells of the BGPPeer of this name, if there is one: others are from a ConfigMap.
    pub(super) async fn of_router(
        &self,
        name: &str,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> kube::Result<()> {
        let all: Api<BgpPeer> = Api::all(self.client.clone());
        let named = ListParams::default().fields(&format!("metadata.name={name}"));
        for router in all.list(&named).await? {
            let about = router.object_ref(&());
            self.publish(&about, type_, reason, note).await?;
        }
        Ok(())
    }

    async fn publish(
        &self,
        about: &ObjectReference,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> kube::Result<()> {
        let reporter = Reporter {
            controller: WRITER.to_owned(),
            instance: Some(self.node.clone()),
        };
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(note.chars().take(MOST_SAID).collect()),
            action: "Announce".to_owned(),
            secondary: None,
        };
        let recorder = Recorder::new(self.client.clone(), reporter);
        recorder.publish(&event, about).await
    }
}
