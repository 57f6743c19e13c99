//! Publishes Kubernetes Events about Services, Gateways and BGPPeers on behalf of this node's
//! agent.

use k8s_openapi::api::core::v1::{ObjectReference, Service};
use kube::{
    Api, Client, Resource as _,
    api::ListParams,
    runtime::events::{Event, EventType, Recorder, Reporter},
};
use lb_model::{LoadBalancerName, escape_control_characters};
use lb_source::{
    gateway::{self, types::Gateway},
    metallb::bgp::BgpPeer,
};

use super::FIELD_MANAGER;

/// The maximum length of an Event's message, in bytes. The API server rejects a longer one.
const MAX_NOTE_BYTES: usize = 1024;

/// Publishes Kubernetes Events with this node as the reporting instance.
pub(super) struct EventPublisher {
    pub(super) client: Client,
    pub(super) node: String,
}

impl EventPublisher {
    /// Publishes an Event about a Service or Gateway. Does nothing if the object no longer exists.
    pub(super) async fn publish_for_service(
        &self,
        name: &LoadBalancerName,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> kube::Result<()> {
        if let Some((namespace, name)) = gateway::parse_gateway_name(name) {
            let gateways = Api::<Gateway>::namespaced_with(self.client.clone(), namespace, &"v1");
            return match gateways.get_opt(name).await? {
                Some(found) => {
                    self.publish(&found.object_ref(&"v1"), type_, reason, note)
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
                let reference = service.object_ref(&());
                self.publish(&reference, type_, reason, note).await
            }
            None => Ok(()),
        }
    }

    /// Publishes an Event about the BGPPeer called `name`. Does nothing for a peer from the legacy
    /// ConfigMap, which has no such object.
    pub(super) async fn publish_for_bgp_peer(
        &self,
        name: &str,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> kube::Result<()> {
        let peers: Api<BgpPeer> = Api::all(self.client.clone());
        let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
        for peer in peers.list_metadata(&by_name).await? {
            let reference = peer.object_ref(&());
            self.publish(&reference, type_, reason, note).await?;
        }
        Ok(())
    }

    async fn publish(
        &self,
        reference: &ObjectReference,
        type_: EventType,
        reason: &str,
        note: &str,
    ) -> kube::Result<()> {
        let reporter = Reporter {
            controller: FIELD_MANAGER.to_owned(),
            instance: Some(self.node.clone()),
        };
        let note = escape_control_characters(note);
        let event = Event {
            type_,
            reason: reason.to_owned(),
            note: Some(note[..note.floor_char_boundary(MAX_NOTE_BYTES)].to_owned()),
            action: "Announce".to_owned(),
            secondary: None,
        };
        let recorder = Recorder::new(self.client.clone(), reporter);
        recorder.publish(&event, reference).await
    }
}
