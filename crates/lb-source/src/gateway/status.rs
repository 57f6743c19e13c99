//! A [`Plan`] and the assigned addresses → the status of each object.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::ApiResource;
use lb_model::BalancerName;
use serde_json::{Value, json};

use super::{
    listeners::CONFLICT,
    plan::{CONTROLLER, Check, Gateway, Listener, Plan, Route, Subject, fault, items},
    types::GROUP,
};

/// Naru's own condition of a Gateway. It also marks a status as written by Naru.
const ANNOTATIONS: &str = "naru.dev/ValidAnnotations";
/// Sorted, as the specification requires.
const FEATURES: [&str; 6] = [
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayStaticAddresses",
    "ReferenceGrant",
    "TCPRoute",
    "UDPRoute",
];
/// A message may quote an annotation of any length, and the API server limits it.
const LONGEST_MESSAGE: usize = 4096;

/// What a Gateway got from the pools.
#[derive(Clone, Debug, Default)]
pub struct Assigned {
    /// Its addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// Why an address is missing.
    pub refusal: Option<String>,
}

/// A change of one object's status.
#[derive(Clone, Debug)]
pub struct StatusPatch {
    /// The kind, in the version that was read.
    pub resource: ApiResource,
    /// `None` for a GatewayClass.
    pub namespace: Option<String>,
    /// The object's name.
    pub name: String,
    /// A merge patch. It fails if the object has changed since it was read.
    pub patch: Value,
}

/// Type, status, reason and message.
struct Condition<'a>(&'a str, &'a str, &'a str, &'a str);

impl<'a> Condition<'a> {
    fn of<T>(name: &'a str, check: &'a Check<T>) -> Self {
        match check {
            Ok(_) => Self(name, "True", name.trim_start_matches("naru.dev/"), ""),
            Err(fault) => Self(name, "False", fault.reason, &fault.message),
        }
    }
}

impl Plan {
    /// The patches for all objects whose status is out of date.
    pub fn patches(
        &self,
        assigned: &dyn Fn(&BalancerName) -> Assigned,
        now: &Time,
    ) -> Vec<StatusPatch> {
        let of = |subject| Status { subject, now };
        let classes = self
            .classes
            .iter()
            .map(|(it, accepted)| of(it).class(accepted));
        let gateways = self.gateways.iter();
        let gateways = gateways.map(|it| of(&it.subject).gateway(it, assigned(&it.balancer())));
        let orphans = self.orphans.iter().map(|it| of(it).orphan());
        let routes = self.routes.iter().map(|it| of(&it.subject).route(it));
        classes
            .chain(gateways)
            .chain(orphans)
            .chain(routes)
            .flatten()
            .collect()
    }
}

/// Builds the status of one object.
struct Status<'a> {
    subject: &'a Subject,
    now: &'a Time,
}

impl Status<'_> {
    fn class(&self, accepted: &Check) -> Option<StatusPatch> {
        let before = &self.subject.status;
        let conditions = json!(self.conditions(before, &[Condition::of("Accepted", accepted)]));
        // Older CRDs drop the features.
        if before["conditions"] == conditions && before["supportedFeatures"].is_null() {
            return None;
        }
        let features = FEATURES.map(|name| json!({ "name": name }));
        self.patch(json!({ "conditions": conditions, "supportedFeatures": features }))
    }

    fn gateway(&self, gateway: &Gateway, assigned: Assigned) -> Option<StatusPatch> {
        let requests = gateway.addresses.iter().any(Option::is_some);
        let programmed = match (&gateway.accepted, assigned.refusal) {
            (Err(why), _) => fault("Invalid", &why.message),
            (_, Some(why)) if requests => fault("AddressNotUsable", why),
            (_, Some(why)) => fault("AddressNotAssigned", why),
            _ if assigned.addresses.len() < gateway.addresses.len() => fault(
                "AddressNotAssigned",
                "a Gateway gets one address of each family; remove the others from spec.addresses",
            ),
            _ => Ok(()),
        };
        let listeners = || gateway.listeners.iter();
        let accepted = match listeners().find_map(|it| it.accepted.as_ref().err()) {
            Some(why) if gateway.accepted.is_ok() => {
                Condition("Accepted", "True", "ListenersNotValid", &why.message)
            }
            _ => Condition::of("Accepted", &gateway.accepted),
        };
        let conditions = [
            accepted,
            Condition::of("Programmed", &programmed),
            Condition::of(ANNOTATIONS, &gateway.annotated),
        ];
        let addresses = assigned.addresses.iter();
        let addresses = addresses.map(|ip| json!({ "type": "IPAddress", "value": ip }));
        self.patch(json!({
            "addresses": addresses.collect::<Value>(),
            "conditions": self.conditions(&self.subject.status, &conditions),
            "listeners": listeners().map(|it| self.listener(it, &programmed)).collect::<Value>(),
        }))
    }

    fn listener(&self, listener: &Listener, gateway: &Check) -> Value {
        let programmed = match (&listener.accepted, gateway) {
            (Err(why), _) => fault("Invalid", &why.message),
            (_, Err(why)) => fault("Pending", &why.message),
            _ => Ok(()),
        };
        let conflicted = match &listener.accepted {
            Err(why) if why.reason == CONFLICT => {
                Condition("Conflicted", "True", CONFLICT, &why.message)
            }
            _ => Condition("Conflicted", "False", "NoConflicts", ""),
        };
        let conditions = [
            Condition::of("Accepted", &listener.accepted),
            Condition::of("Programmed", &programmed),
            Condition::of("ResolvedRefs", &listener.resolved),
            conflicted,
        ];
        let before =
            items(&self.subject.status["listeners"]).find(|it| it["name"] == listener.name);
        let kind = listener
            .kind
            .map(|it| json!({ "group": GROUP, "kind": it }));
        json!({
            "name": listener.name,
            "attachedRoutes": listener.routes.len(),
            "supportedKinds": kind.as_slice(),
            "conditions": self.conditions(before.unwrap_or_default(), &conditions),
        })
    }

    /// Withdraws Naru's status from a Gateway that lost its class: others may get its address now.
    fn orphan(&self) -> Option<StatusPatch> {
        let before = &self.subject.status;
        items(&before["conditions"]).find(|it| it["type"] == ANNOTATIONS)?;
        let why = "the GatewayClass does not exist; create it";
        let pending = ["Accepted", "Programmed"].map(|it| Condition(it, "Unknown", "Pending", why));
        let mut conditions = self.conditions(before, &pending);
        conditions.retain(|it| it["type"] != ANNOTATIONS);
        self.patch(json!({ "addresses": [], "conditions": conditions, "listeners": [] }))
    }

    fn route(&self, route: &Route) -> Option<StatusPatch> {
        let before = || items(&self.subject.status["parents"]);
        let (former, mut parents): (Vec<_>, Vec<_>) = before()
            .cloned()
            .partition(|it| it["controllerName"] == CONTROLLER);
        let ours = route.parents.iter().map(|(parent, accepted)| {
            let mut parent = json!(parent);
            if let Some(fields) = parent.as_object_mut() {
                fields.retain(|_, it| !it.is_null());
            }
            let accepted = match accepted {
                Ok(Some(remark)) => Condition("Accepted", "True", "Accepted", remark),
                _ => Condition::of("Accepted", accepted),
            };
            let conditions = [accepted, Condition::of("ResolvedRefs", &route.resolved)];
            let before = former.iter().find(|it| it["parentRef"] == parent);
            let conditions = self.conditions(before.unwrap_or_default(), &conditions);
            json!({ "parentRef": parent, "controllerName": CONTROLLER, "conditions": conditions })
        });
        let ours: Vec<_> = ours.collect();
        // The order must not matter, or two controllers would sort the list in turns for ever.
        if ours.len() == former.len() && ours.iter().all(|it| former.contains(it)) {
            return None;
        }
        parents.extend(ours);
        self.patch(json!({ "parents": parents }))
    }

    /// Updates the conditions of `before`. Those of other types belong to others, and stay.
    fn conditions(&self, before: &Value, ours: &[Condition<'_>]) -> Vec<Value> {
        let mut all: Vec<Value> = items(&before["conditions"]).cloned().collect();
        for &Condition(name, status, reason, message) in ours {
            let former = all.iter_mut().find(|it| it["type"] == name);
            let since = match &former {
                Some(it) if it["status"] == status => it["lastTransitionTime"].clone(),
                _ => json!(self.now),
            };
            let condition = json!({
                "type": name,
                "status": status,
                "reason": reason,
                "message": message[..message.floor_char_boundary(LONGEST_MESSAGE)],
                "observedGeneration": self.subject.generation,
                "lastTransitionTime": since,
            });
            match former {
                Some(former) => *former = condition,
                None => all.push(condition),
            }
        }
        all
    }

    /// Sets these lists of the status; `None` if the object already has them.
    fn patch(&self, status: Value) -> Option<StatusPatch> {
        let Subject {
            key, api_version, ..
        } = self.subject;
        let mut lists = status.as_object()?.iter();
        let differs = lists.any(|(name, list)| items(list).ne(items(&self.subject.status[name])));
        differs.then(|| StatusPatch {
            resource: ApiResource {
                group: GROUP.to_owned(),
                version: api_version.rsplit('/').take(1).collect(),
                api_version: api_version.clone(),
                kind: self.subject.kind.to_owned(),
                plural: self.subject.plural.to_owned(),
            },
            namespace: Some(key.namespace.clone()).filter(|it| !it.is_empty()),
            name: key.name.clone(),
            patch: json!({
                "metadata": { "resourceVersion": self.subject.resource_version },
                "status": status,
            }),
        })
    }
}
