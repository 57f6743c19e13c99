//! The endpoints of a service.

use std::{collections::BTreeSet, sync::Arc};

/// One endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint's share of new flows, relative to the service's other endpoints. With weight 0
    /// it receives no new flows.
    pub weight: u32,
    /// The endpoint's readiness, which decides whether it receives new flows.
    pub condition: EndpointCondition,
    /// The name of the node that the endpoint runs on, if the source provides it.
    pub node: Option<String>,
    /// The endpoint's display name (the pod's name), if the source provides it.
    pub name: Option<String>,
    /// The endpoint's topology hints, if the source provides any.
    pub hints: Option<Arc<TopologyHints>>,
}

/// Kubernetes topology hints: the nodes and zones whose clients should use an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopologyHints {
    /// The names of the nodes that should use the endpoint (`forNodes`).
    pub nodes: BTreeSet<String>,
    /// The names of the zones that should use the endpoint (`forZones`).
    pub zones: BTreeSet<String>,
}

impl Endpoint {
    /// Returns whether the endpoint may receive new flows: it has a weight and is not unhealthy. This
    /// includes backup and draining endpoints, which receive them only if no endpoint is ready.
    pub fn is_usable(&self) -> bool {
        self.weight > 0 && self.condition != EndpointCondition::Unhealthy
    }

    /// Returns whether the endpoint only finishes its connections, as one that has been removed does.
    pub fn is_finishing(&self) -> bool {
        self.weight == 0 && self.condition == EndpointCondition::Unhealthy
    }
}

impl Default for Endpoint {
    /// Returns a ready endpoint with weight 1, and without a node, name or hints.
    fn default() -> Self {
        Self {
            weight: 1,
            condition: EndpointCondition::Ready,
            node: None,
            name: None,
            hints: None,
        }
    }
}

/// The readiness of an endpoint. Of the usable endpoints, those whose condition sorts first receive the
/// new flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointCondition {
    /// The endpoint receives new flows.
    Ready,
    /// The endpoint is a backup server: it receives new flows only if no endpoint is ready, and no
    /// backup with a lower number is usable.
    Backup(u8),
    /// The endpoint is terminating but still serving. It keeps its existing flows and, as with
    /// kube-proxy, receives new flows only if there is no ready or backup endpoint.
    Draining,
    /// The endpoint is not ready, failed its health check, or its node is unreachable. It keeps its
    /// existing flows and receives no new flows.
    Unhealthy,
}

impl EndpointCondition {
    /// Returns a number that sorts like the condition. Gossip depends on it, so it never changes.
    pub const fn rank_for_new_flows(self) -> u32 {
        match self {
            Self::Ready => 0,
            Self::Backup(order) => 1 + order as u32,
            Self::Draining => 1_000,
            Self::Unhealthy => 1_001,
        }
    }
}
