//! Publishes a Kubernetes Event whenever this node starts or stops announcing a Service's address.

use kube::runtime::events::EventType;
use lb_model::LoadBalancerName;
use lb_source::cluster::{KubeSource, format_kube_error};
use tokio::sync::mpsc;

use super::events::EventPublisher;

/// A Kubernetes Event to publish: this node has started or stopped announcing an address of a Service
/// or Gateway.
#[derive(Debug)]
pub struct AddressMoveEvent {
    /// The name of the Service or Gateway that has the address.
    pub name: LoadBalancerName,
    /// Whether this node has begun to announce the address.
    pub is_gained_by_this_node: bool,
    /// The Event's message.
    pub note: String,
}

/// Publishes each queued `AddressMoveEvent` as a Kubernetes Event, until the agent exits. A failed
/// write is not retried, because the Event would show the time of the retry instead of the time of the
/// move.
pub(super) async fn publish_address_move_events(
    cluster: KubeSource,
    node: String,
    mut moves: mpsc::Receiver<AddressMoveEvent>,
) {
    let (mut publisher, mut last_error) = (None, None);
    while let Some(AddressMoveEvent {
        name,
        is_gained_by_this_node: is_gain,
        note,
    }) = moves.recv().await
    {
        // The Kubernetes source logs why there is no client.
        if publisher.is_none()
            && let Ok(client) = cluster.client().await
        {
            let node = node.clone();
            publisher = Some(EventPublisher { client, node });
        }
        let Some(publisher) = &publisher else {
            continue;
        };
        let reason = if is_gain {
            "addressGained"
        } else {
            "addressLost"
        };
        let published = publisher.publish_for_service(&name, EventType::Normal, reason, &note);
        let error = published.await.err().map(|error| format_kube_error(&error));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("cannot publish the Event of a move: {error}");
        }
        last_error = error;
    }
}
