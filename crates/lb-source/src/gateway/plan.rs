//! What Naru decides about the objects of the Gateway API. Endpoints play no part in it.

use std::net::IpAddr;

use kube_core::Selector;
use lb_common::Protocol;
use lb_model::{BalancerName, Labels};
use serde_json::Value;

use super::types::{Reference, Resource, Spec};
use crate::{
    Findings, Note, Origin,
    object::{Key, Object, Sourced},
};

/// The `controllerName` of Naru's GatewayClasses.
pub(super) const CONTROLLER: &str = "naru.dev/naru";
/// Stands between namespace and name. No Service can have such a name.
const INFIX: &str = "/gateway/";

/// The decisions about all objects.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub(super) classes: Vec<(Subject, Check)>,
    /// Sorted by name.
    pub(crate) gateways: Vec<Gateway>,
    /// Gateways whose class does not exist.
    pub(super) orphans: Vec<Subject>,
    /// All routes: one that has left Naru's Gateways may still have their status.
    pub(super) routes: Vec<Route>,
}

/// An object that has a status.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) origin: Origin,
    pub(crate) key: Key,
    pub(super) api_version: String,
    pub(super) kind: &'static str,
    pub(super) plural: &'static str,
    pub(super) generation: Option<i64>,
    pub(super) resource_version: Option<String>,
    pub(super) status: Value,
}

/// Why a condition does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// As the specification spells it.
    pub(super) reason: &'static str,
    /// Cause and remedy.
    pub(super) message: String,
}

pub(crate) type Check<T = ()> = Result<T, Fault>;

pub(crate) fn fault<T>(reason: &'static str, message: impl ToString) -> Check<T> {
    let message = message.to_string();
    Err(Fault { reason, message })
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Gateway {
    pub(crate) subject: Subject,
    pub(crate) accepted: Check,
    /// Whether all annotations are valid.
    pub(crate) annotated: Check,
    pub(crate) annotations: Labels,
    pub(crate) labels: Labels,
    /// `spec.addresses`; `None` leaves the choice to Naru.
    pub(crate) addresses: Vec<Option<IpAddr>>,
    pub(crate) listeners: Vec<Listener>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Listener {
    pub(crate) name: String,
    pub(super) port: i32,
    pub(crate) accepted: Check<(u16, Protocol)>,
    pub(super) resolved: Check,
    /// The kind of routes that may attach.
    pub(super) kind: Option<&'static str>,
    /// The namespaces from which they may; `None` is the Gateway's own.
    pub(super) namespaces: Option<Selector>,
    /// The attached routes, the oldest first.
    pub(super) routes: Vec<Key>,
    /// The valid backends of the oldest route.
    pub(crate) backends: Vec<Backend>,
}

/// A port of a Service, and its share of new flows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) service: Key,
    /// Index into the Service's `spec.ports`.
    pub(crate) port: usize,
    pub(crate) weight: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) subject: Subject,
    pub(super) resolved: Check,
    /// The parents that are Naru's. An accepted one has a remark if an older route gets the traffic.
    pub(super) parents: Vec<(Reference, Check<Option<String>>)>,
}

/// Namespace and name of the Gateway behind a balancer; `None` for a Service.
pub fn named(balancer: &BalancerName) -> Option<(&str, &str)> {
    balancer.0.split_once(INFIX)
}

impl Gateway {
    pub(crate) fn balancer(&self) -> BalancerName {
        let Key { namespace, name } = &self.subject.key;
        BalancerName(format!("{namespace}{INFIX}{name}"))
    }

    /// The addresses in its status. Another controller may have left host names there.
    pub(crate) fn given(&self) -> Vec<IpAddr> {
        let all = items(&self.subject.status["addresses"]);
        all.filter_map(|it| crate::rules::vip(it["value"].as_str()?).ok())
            .collect()
    }
}

/// The items of a list that may be missing.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl Subject {
    pub(super) fn of<S: Spec>(Sourced { origin, object }: &Sourced<Resource<S>>) -> Self {
        Self {
            origin: origin.clone(),
            key: object.key(),
            api_version: object.api_version.clone(),
            kind: S::KIND,
            plural: S::PLURAL,
            generation: object.metadata.generation,
            resource_version: object.metadata.resource_version.clone(),
            status: object.status.clone(),
        }
    }

    pub(super) fn note(&self, what: &str) -> Note {
        Note {
            origin: self.origin.clone(),
            object: format!("{} {}", self.kind, self.key),
            what: what.to_owned(),
            // Or a restarted agent would apply no file, to keep a former version in force.
            refused: false,
        }
    }

    fn refusal<T>(&self, check: &Check<T>) -> Option<Note> {
        check.as_ref().err().map(|it| self.note(&it.message))
    }
}

impl Plan {
    /// Repeats the faults as notes, because objects in files have no status.
    pub(crate) fn report(&self, findings: &mut Findings) {
        let notes = &mut findings.notes;
        for (subject, accepted) in &self.classes {
            notes.extend(subject.refusal(accepted));
        }
        for gateway @ Gateway { subject, .. } in &self.gateways {
            notes.extend(subject.refusal(&gateway.accepted));
            notes.extend(subject.refusal(&gateway.annotated));
            for listener in &gateway.listeners {
                notes.extend(subject.refusal(&listener.accepted));
                notes.extend(subject.refusal(&listener.resolved));
            }
        }
        for route @ Route { subject, .. } in &self.routes {
            for (_, accepted) in &route.parents {
                notes.extend(subject.refusal(accepted));
                notes.extend(subject.refusal(&route.resolved));
                notes.extend(accepted.iter().flatten().map(|it| subject.note(it)));
            }
        }
    }
}
