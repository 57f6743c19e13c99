//! A compact representation of an EndpointSlice, with only the fields that Naru uses.
//!
//! Endpoints make up most of a cluster's data, and the `k8s_openapi` type needs five times as much
//! memory. Slices are therefore cached in this form.

use std::{borrow::Cow, sync::Arc};

use k8s_openapi::{
    api::{
        core::v1::Endpoints,
        discovery::v1::{self, EndpointConditions, EndpointHints, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use lb_model::{EndpointCondition, TopologyHints};

use super::{KubeObject, ObjectKey};

/// The label that links an EndpointSlice to its Service (`LabelServiceName` in discovery/v1).
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// The label, and its value, of the slices that Kubernetes derives from a Service's selector and ports.
const CONTROLLER_LABEL: (&str, &str) = (
    "endpointslice.kubernetes.io/managed-by",
    "endpointslice-controller.k8s.io",
);
/// The number of ports up to which a renamed one is searched for. It bounds the cost of a huge Service.
pub(super) const MAX_RENAMABLE_PORTS: usize = 100;

/// An EndpointSlice reduced to the fields that Naru uses.
#[derive(Clone, Debug)]
pub struct CompactEndpointSlice {
    pub(super) key: ObjectKey,
    /// The owning Service, from the `kubernetes.io/service-name` label.
    pub(crate) service: Option<ObjectKey>,
    pub(super) address_type: Box<str>,
    /// The ports, sorted by name.
    ports: Box<[SlicePort]>,
    /// Whether Kubernetes copies the names of the ports from the Service.
    follows_service: bool,
    pub(super) endpoints: Box<[SliceEndpoint]>,
}

impl KubeObject for CompactEndpointSlice {
    fn kind_name() -> Cow<'static, str> {
        "EndpointSlice".into()
    }

    fn key(&self) -> ObjectKey {
        self.key.clone()
    }

    fn last_modified(&self) -> Option<&Time> {
        None
    }
}

impl CompactEndpointSlice {
    /// Returns the ports called `name`, which is empty for an unnamed port.
    pub(super) fn ports_named(&self, name: &str) -> &[SlicePort] {
        let first = self.ports.partition_point(|port| port.name() < name);
        let end = self.ports.partition_point(|port| port.name() <= name);
        &self.ports[first..end]
    }

    /// Returns the ports whose names follow a rename in the Service, a moment before or after it arrives.
    pub(super) fn renamable_ports(&self) -> &[SlicePort] {
        match self.follows_service && self.ports.len() <= MAX_RENAMABLE_PORTS {
            true => &self.ports,
            false => &[],
        }
    }

    /// Converts a legacy Endpoints object into one slice per subset.
    pub(super) fn from_endpoints(
        key: &ObjectKey,
        endpoints: &Endpoints,
    ) -> impl Iterator<Item = Self> {
        let subsets = endpoints.subsets.iter().flatten();
        subsets.map(|subset| {
            let ports = subset.ports.iter().flatten().map(|port| SlicePort {
                name: port.name.as_deref().map(Into::into),
                protocol: port.protocol.as_deref().map(Into::into),
                number: Some(port.port),
            });
            let endpoints = [
                (&subset.addresses, EndpointCondition::Ready),
                (&subset.not_ready_addresses, EndpointCondition::Unhealthy),
            ];
            let endpoints = endpoints.into_iter().flat_map(|(addresses, condition)| {
                addresses
                    .iter()
                    .flatten()
                    .map(move |address| SliceEndpoint {
                        address: Some(address.ip.as_str().into()),
                        has_extra_addresses: false,
                        condition,
                        is_terminating: false,
                        node: address.node_name.as_deref().map(Into::into),
                        hints: None,
                        pod_name: (address.target_ref.as_ref())
                            .and_then(|target| target.name.as_deref())
                            .map(Into::into),
                    })
            });
            Self {
                key: key.clone(),
                service: None,
                follows_service: false,
                address_type: "".into(),
                ports: sort_ports_by_name(ports),
                endpoints: endpoints.collect(),
            }
        })
    }
}

/// An entry of an EndpointSlice's `ports`.
#[derive(Clone, Debug)]
pub(super) struct SlicePort {
    name: Option<Box<str>>,
    pub(super) protocol: Option<Box<str>>,
    pub(super) number: Option<i32>,
}

impl SlicePort {
    pub(super) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }
}

fn sort_ports_by_name(ports: impl Iterator<Item = SlicePort>) -> Box<[SlicePort]> {
    let mut ports: Box<[SlicePort]> = ports.collect();
    ports.sort_by(|left, right| left.name().cmp(right.name()));
    ports
}

/// An entry of an EndpointSlice's `endpoints`.
#[derive(Clone, Debug)]
pub(super) struct SliceEndpoint {
    /// The first of the endpoint's addresses.
    pub(super) address: Option<Box<str>>,
    /// Whether the endpoint lists further addresses, which are ignored.
    pub(super) has_extra_addresses: bool,
    pub(super) condition: EndpointCondition,
    pub(super) is_terminating: bool,
    pub(super) node: Option<Arc<str>>,
    /// The name of the endpoint's pod, from `targetRef`.
    pub(super) pod_name: Option<Box<str>>,
    pub(super) hints: Option<Arc<TopologyHints>>,
}

impl From<EndpointSlice> for CompactEndpointSlice {
    fn from(slice: EndpointSlice) -> Self {
        let key = ObjectKey::from_metadata(&slice.metadata);
        let labels = slice.metadata.labels.as_ref();
        let service = labels.and_then(|labels| labels.get(SERVICE_LABEL));
        let manager = labels.and_then(|labels| labels.get(CONTROLLER_LABEL.0));
        let ports = slice.ports.into_iter().flatten().map(|port| SlicePort {
            name: port.name.map(Into::into),
            protocol: port.protocol.map(Into::into),
            number: port.port,
        });
        let mut last = InternedNodeAndHints::default();
        let endpoints = slice.endpoints.into_iter().flatten();
        let endpoints = endpoints.map(|endpoint| SliceEndpoint::new(endpoint, &mut last));
        Self {
            service: service.map(|name| ObjectKey {
                namespace: key.namespace.clone(),
                name: name.clone(),
            }),
            key,
            follows_service: manager.is_some_and(|manager| manager == CONTROLLER_LABEL.1),
            address_type: slice.address_type.into(),
            ports: sort_ports_by_name(ports),
            endpoints: endpoints.collect(),
        }
    }
}

/// The node name and hints of the previous endpoint. Consecutive endpoints often have equal values
/// and can share one allocation.
#[derive(Default)]
struct InternedNodeAndHints {
    node: Option<Arc<str>>,
    hints: Option<Arc<TopologyHints>>,
}

impl SliceEndpoint {
    fn new(endpoint: v1::Endpoint, last: &mut InternedNodeAndHints) -> Self {
        let name = endpoint.node_name.as_deref();
        if last.node.as_deref() != name {
            last.node = name.map(Arc::from);
        }
        let hints = endpoint.hints.map(convert_topology_hints);
        if last.hints.as_deref() != hints.as_ref() {
            last.hints = hints.map(Arc::new);
        }
        let mut addresses = endpoint.addresses.into_iter();
        Self {
            address: addresses.next().map(Into::into),
            has_extra_addresses: addresses.next().is_some(),
            condition: convert_endpoint_conditions(endpoint.conditions.as_ref()),
            is_terminating: endpoint
                .conditions
                .is_some_and(|flags| flags.terminating == Some(true)),
            node: last.node.clone(),
            hints: last.hints.clone(),
            pod_name: endpoint
                .target_ref
                .and_then(|target| target.name)
                .map(Into::into),
        }
    }
}

fn convert_topology_hints(hints: EndpointHints) -> TopologyHints {
    let nodes = hints.for_nodes.into_iter().flatten();
    let zones = hints.for_zones.into_iter().flatten();
    TopologyHints {
        nodes: nodes.map(|node| node.name).collect(),
        zones: zones.map(|zone| zone.name).collect(),
    }
}

/// Maps discovery/v1 `EndpointConditions` to ready, draining or unhealthy. An endpoint with
/// `serving: false` is kept as an unhealthy backend, because a failed readiness probe must not end its
/// connections.
fn convert_endpoint_conditions(conditions: Option<&EndpointConditions>) -> EndpointCondition {
    let ready = conditions.and_then(|flags| flags.ready).unwrap_or(true);
    let serving = conditions.and_then(|flags| flags.serving).unwrap_or(true);
    let terminating = conditions
        .and_then(|flags| flags.terminating)
        .unwrap_or(false);
    if ready {
        EndpointCondition::Ready
    } else if serving && terminating {
        EndpointCondition::Draining
    } else {
        EndpointCondition::Unhealthy
    }
}
