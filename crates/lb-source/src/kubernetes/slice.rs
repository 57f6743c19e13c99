//! What naru goes by of an EndpointSlice.
//!
//! A cluster's endpoints are most of what its manifests say, and Kubernetes' type has room
//! for five times as much: what is kept until the next change is kept in this form.

use std::{borrow::Cow, sync::Arc};

use k8s_openapi::{
    api::{
        core::v1::Endpoints,
        discovery::v1::{self, EndpointConditions, EndpointHints, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use lb_model::{Condition, Hints};

use super::{Key, Object};

/// Ties an EndpointSlice to its Service (discovery/v1, `LabelServiceName`).
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// An EndpointSlice.
#[derive(Clone, Debug)]
pub struct Slice {
    pub(super) key: Key,
    /// The Service that its label names.
    pub(super) service: Option<Key>,
    pub(super) address_type: Box<str>,
    pub(super) ports: Box<[Port]>,
    pub(super) endpoints: Box<[Endpoint]>,
}

impl Object for Slice {
    fn kind_name() -> Cow<'static, str> {
        "EndpointSlice".into()
    }

    fn key(&self) -> Key {
        self.key.clone()
    }

    fn since(&self) -> Option<&Time> {
        None
    }
}

impl Slice {
    /// What Endpoints say, which are older than slices: one for each of their subsets.
    pub(super) fn of_subsets(key: &Key, endpoints: &Endpoints) -> impl Iterator<Item = Self> {
        let subsets = endpoints.subsets.iter().flatten();
        subsets.map(|subset| {
            let ports = subset.ports.iter().flatten().map(|it| Port {
                name: it.name.as_deref().map(Into::into),
                protocol: it.protocol.as_deref().map(Into::into),
                number: Some(it.port),
            });
            let endpoints = subset.addresses.iter().flatten().map(|it| Endpoint {
                address: Some(it.ip.as_str().into()),
                has_others: false,
                condition: Some(Condition::Ready),
                node: it.node_name.as_deref().map(Into::into),
                hints: None,
                name: (it.target_ref.as_ref())
                    .and_then(|it| it.name.as_deref())
                    .map(Into::into),
            });
            Self {
                key: key.clone(),
                service: None,
                address_type: "".into(),
                ports: ports.collect(),
                endpoints: endpoints.collect(),
            }
        })
    }
}

/// One of its ports.
#[derive(Clone, Debug)]
pub(super) struct Port {
    pub(super) name: Option<Box<str>>,
    pub(super) protocol: Option<Box<str>>,
    pub(super) number: Option<i32>,
}

/// One of its endpoints.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    /// The first one of its addresses.
    pub(super) address: Option<Box<str>>,
    /// Whether there are others, which have no meaning.
    pub(super) has_others: bool,
    /// `None`: not to be used at all.
    pub(super) condition: Option<Condition>,
    pub(super) node: Option<Arc<str>>,
    /// Of its pod.
    pub(super) name: Option<Box<str>>,
    pub(super) hints: Option<Arc<Hints>>,
}

impl From<EndpointSlice> for Slice {
    fn from(slice: EndpointSlice) -> Self {
        let key = Key::of(&slice.metadata);
        let labels = slice.metadata.labels.as_ref();
        let service = labels.and_then(|labels| labels.get(SERVICE_LABEL));
        let ports = slice.ports.into_iter().flatten().map(|port| Port {
            name: port.name.map(Into::into),
            protocol: port.protocol.map(Into::into),
            number: port.port,
        });
        let mut last = Last::default();
        let endpoints = slice.endpoints.into_iter().flatten();
        let endpoints = endpoints.map(|it| Endpoint::new(it, &mut last));
        Self {
            service: service.map(|name| Key {
                namespace: key.namespace.clone(),
                name: name.clone(),
            }),
            key,
            address_type: slice.address_type.into(),
            ports: ports.collect(),
            endpoints: endpoints.collect(),
        }
    }
}

/// What the endpoint before has: the next one often has the same.
#[derive(Default)]
struct Last {
    node: Option<Arc<str>>,
    hints: Option<Arc<Hints>>,
}

impl Endpoint {
    fn new(endpoint: v1::Endpoint, last: &mut Last) -> Self {
        let name = endpoint.node_name.as_deref();
        if last.node.as_deref() != name {
            last.node = name.map(Arc::from);
        }
        let hints = endpoint.hints.map(hints);
        if last.hints.as_deref() != hints.as_ref() {
            last.hints = hints.map(Arc::new);
        }
        let mut addresses = endpoint.addresses.into_iter();
        Self {
            address: addresses.next().map(Into::into),
            has_others: addresses.next().is_some(),
            condition: condition(endpoint.conditions.as_ref()),
            node: last.node.clone(),
            hints: last.hints.clone(),
            name: endpoint.target_ref.and_then(|it| it.name).map(Into::into),
        }
    }
}

fn hints(hints: EndpointHints) -> Hints {
    let nodes = hints.for_nodes.into_iter().flatten();
    let zones = hints.for_zones.into_iter().flatten();
    Hints {
        nodes: nodes.map(|it| it.name).collect(),
        zones: zones.map(|it| it.name).collect(),
    }
}

/// What an endpoint's conditions allow (discovery/v1, EndpointConditions).
fn condition(conditions: Option<&EndpointConditions>) -> Option<Condition> {
    let ready = conditions.and_then(|it| it.ready).unwrap_or(true);
    let serving = conditions.and_then(|it| it.serving).unwrap_or(true);
    let terminating = conditions.and_then(|it| it.terminating).unwrap_or(false);
    if ready {
        Some(Condition::Ready)
    } else if serving && terminating {
        Some(Condition::Draining)
    } else {
        None
    }
}
