//! Computes the status of each Gateway API object from its validation result (a
//! [`GatewayEvaluation`]) and the allocated addresses.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as meta, Time};
use kube_core::ApiResource;
use lb_model::{LoadBalancerName, escape_control_characters};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    listeners::PROTOCOL_CONFLICT,
    plan::{
        CONTROLLER_NAME, ConditionResult, Gateway, GatewayEvaluation, Listener,
        ObjectIdentityAndStatus, Route, fail_condition, json_array_items,
    },
    types::GROUP,
};

/// Type of the Gateway condition that reports invalid annotations. Its presence also marks a status
/// as written by Naru.
const VALID_ANNOTATIONS: &str = "naru.dev/ValidAnnotations";
/// The `supportedFeatures` of Naru's GatewayClasses, sorted as the specification requires.
const SUPPORTED_FEATURES: [&str; 6] = [
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayStaticAddresses",
    "ReferenceGrant",
    "TCPRoute",
    "UDPRoute",
];
/// Maximum length of a condition message in bytes. A message may quote an annotation of any length,
/// and the API server limits its size.
const MAX_MESSAGE_BYTES: usize = 4096;

/// The result of allocating addresses for a Gateway.
#[derive(Clone, Debug, Default)]
pub struct GatewayAddressAllocation {
    /// The addresses allocated to the Gateway.
    pub addresses: BTreeSet<IpAddr>,
    /// The reason why an address could not be allocated, if any.
    pub error: Option<String>,
    /// The conditions into which those of the validation are merged. `None` stands for the present ones.
    pub conditions: Option<Vec<meta::Condition>>,
}

/// The present status of one of Naru's Gateways.
#[derive(Clone, Debug)]
pub struct GatewayStatus {
    /// The name under which the Gateway requests addresses.
    pub name: LoadBalancerName,
    /// The IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The conditions of all controllers.
    pub conditions: Vec<meta::Condition>,
}

impl GatewayStatus {
    /// Returns whether Naru has written the status, and not a controller that had the Gateway before.
    pub fn is_written_by_naru(&self) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.any(|condition| condition.type_ == VALID_ANNOTATIONS)
    }
}

/// A patch for the status of one Gateway API object.
#[derive(Clone, Debug)]
pub struct StatusPatch {
    /// The object's resource type, in the API version that it was read with.
    pub resource: ApiResource,
    /// The object's namespace, or `None` for a GatewayClass, which is cluster-scoped.
    pub namespace: Option<String>,
    /// The name of the object to patch.
    pub name: String,
    /// A JSON merge patch. It includes `resourceVersion`, so it fails if the object has changed
    /// since it was read.
    pub patch: Value,
}

/// A status condition as `(type, status, reason, message)`.
struct Condition<'a>(&'a str, &'a str, &'a str, &'a str);

impl<'a> Condition<'a> {
    fn from_result<T>(name: &'a str, check: &'a ConditionResult<T>) -> Self {
        match check {
            Ok(_) => Self(name, "True", name.trim_start_matches("naru.dev/"), ""),
            Err(fault) => Self(name, "False", fault.reason, &fault.message),
        }
    }
}

impl GatewayEvaluation {
    /// Returns the present status of each of Naru's Gateways.
    pub fn list_gateway_statuses(&self) -> impl Iterator<Item = GatewayStatus> {
        self.gateways.iter().map(Gateway::read_status)
    }

    /// Returns a patch for every object whose status is out of date.
    pub fn status_patches(
        &self,
        allocation: &dyn Fn(&GatewayStatus) -> GatewayAddressAllocation,
        now: &Time,
    ) -> Vec<StatusPatch> {
        let builder = |object| StatusBuilder { object, now };
        let classes = self
            .classes
            .iter()
            .map(|(class, accepted)| builder(class).gateway_class_status_patch(accepted));
        let gateways = self.gateways.iter();
        let gateways = gateways.map(|gateway| {
            builder(&gateway.object)
                .gateway_status_patch(gateway, allocation(&gateway.read_status()))
        });
        let orphans = self
            .gateways_without_class
            .iter()
            .map(|gateway| builder(gateway).status_patch_for_gateway_without_class());
        let routes = self
            .routes
            .iter()
            .map(|route| builder(&route.object).route_status_patch(route));
        classes
            .chain(gateways)
            .chain(orphans)
            .chain(routes)
            .flatten()
            .collect()
    }
}

impl Gateway {
    fn read_status(&self) -> GatewayStatus {
        let conditions = json_array_items(&self.object.status["conditions"]);
        GatewayStatus {
            name: self.load_balancer_name(),
            addresses: self.status_addresses(),
            conditions: conditions
                .filter_map(|condition| meta::Condition::deserialize(condition).ok())
                .collect(),
        }
    }
}

/// Builds the status patch for one Gateway API object.
struct StatusBuilder<'a> {
    object: &'a ObjectIdentityAndStatus,
    now: &'a Time,
}

impl StatusBuilder<'_> {
    fn gateway_class_status_patch(&self, accepted: &ConditionResult) -> Option<StatusPatch> {
        let before = &self.object.status;
        let conditions =
            json!(self.merge_conditions(before, &[Condition::from_result("Accepted", accepted)]));
        // Older CRDs prune `supportedFeatures`, so its absence alone must not trigger a patch.
        if before["conditions"] == conditions && before["supportedFeatures"].is_null() {
            return None;
        }
        let features = SUPPORTED_FEATURES.map(|name| json!({ "name": name }));
        self.patch_if_changed(json!({ "conditions": conditions, "supportedFeatures": features }))
    }

    fn gateway_status_patch(
        &self,
        gateway: &Gateway,
        allocation: GatewayAddressAllocation,
    ) -> Option<StatusPatch> {
        let requests_address = gateway.requested_addresses.iter().any(Option::is_some);
        let programmed = match (&gateway.accepted, allocation.error) {
            (Err(error), _) => fail_condition("Invalid", &error.message, ""),
            (_, Some(error)) if requests_address => fail_condition("AddressNotUsable", error, ""),
            (_, Some(error)) => fail_condition("AddressNotAssigned", error, ""),
            _ if allocation.addresses.len() < gateway.requested_addresses.len() => fail_condition(
                "AddressNotAssigned",
                "a Gateway gets one address of each family",
                "remove the others from spec.addresses",
            ),
            _ => Ok(()),
        };
        let listeners = || gateway.listeners.iter();
        let accepted = match listeners().find_map(|listener| listener.accepted.as_ref().err()) {
            Some(error) if gateway.accepted.is_ok() => {
                Condition("Accepted", "True", "ListenersNotValid", &error.message)
            }
            _ => Condition::from_result("Accepted", &gateway.accepted),
        };
        let conditions = [
            accepted,
            Condition::from_result("Programmed", &programmed),
            Condition::from_result(VALID_ANNOTATIONS, &gateway.annotation_validation_result),
        ];
        let addresses = allocation.addresses.iter();
        let addresses = addresses.map(|ip| json!({ "type": "IPAddress", "value": ip }));
        let replaced = allocation
            .conditions
            .map(|list| json!({ "conditions": list }));
        let before = replaced.as_ref().unwrap_or(&self.object.status);
        self.patch_if_changed(json!({
            "addresses": addresses.collect::<Value>(),
            "conditions": self.merge_conditions(before, &conditions),
            "listeners": listeners().map(|listener| self.listener_status(listener, &programmed)).collect::<Value>(),
        }))
    }

    fn listener_status(&self, listener: &Listener, gateway: &ConditionResult) -> Value {
        let programmed = match (&listener.accepted, gateway) {
            (Err(error), _) => fail_condition("Invalid", &error.message, ""),
            (_, Err(error)) => fail_condition("Pending", &error.message, ""),
            _ => Ok(()),
        };
        let conflicted = match &listener.accepted {
            Err(error) if error.reason == PROTOCOL_CONFLICT => {
                Condition("Conflicted", "True", PROTOCOL_CONFLICT, &error.message)
            }
            _ => Condition("Conflicted", "False", "NoConflicts", ""),
        };
        let conditions = [
            Condition::from_result("Accepted", &listener.accepted),
            Condition::from_result("Programmed", &programmed),
            Condition::from_result("ResolvedRefs", &listener.resolved_refs),
            conflicted,
        ];
        let before = json_array_items(&self.object.status["listeners"])
            .find(|entry| entry["name"] == listener.name);
        let kind = listener
            .route_kind
            .map(|kind| json!({ "group": GROUP, "kind": kind }));
        json!({
            "name": listener.name,
            "attachedRoutes": listener.routes.len(),
            "supportedKinds": kind.as_slice(),
            "conditions": self.merge_conditions(before.unwrap_or_default(), &conditions),
        })
    }

    /// Returns a patch that clears the status that Naru wrote to a Gateway whose GatewayClass has been
    /// deleted. The address in that status may now be allocated to another object.
    fn status_patch_for_gateway_without_class(&self) -> Option<StatusPatch> {
        let before = &self.object.status;
        json_array_items(&before["conditions"])
            .find(|condition| condition["type"] == VALID_ANNOTATIONS)?;
        let message = "the GatewayClass does not exist; create it";
        let pending =
            ["Accepted", "Programmed"].map(|name| Condition(name, "Unknown", "Pending", message));
        let mut conditions = self.merge_conditions(before, &pending);
        conditions.retain(|condition| condition["type"] != VALID_ANNOTATIONS);
        self.patch_if_changed(json!({ "addresses": [], "conditions": conditions, "listeners": [] }))
    }

    fn route_status_patch(&self, route: &Route) -> Option<StatusPatch> {
        let before = || json_array_items(&self.object.status["parents"]);
        let (old_entries, mut parents): (Vec<_>, Vec<_>) = before()
            .cloned()
            .partition(|entry| entry["controllerName"] == CONTROLLER_NAME);
        let new_entries = route.parent_refs_with_acceptance.iter().map(|(parent, accepted)| {
            let mut parent = json!(parent);
            if let Some(fields) = parent.as_object_mut() {
                fields.retain(|_, value| !value.is_null());
            }
            let accepted = match accepted {
                Ok(Some(remark)) => Condition("Accepted", "True", "Accepted", remark),
                _ => Condition::from_result("Accepted", accepted),
            };
            let conditions = [accepted, Condition::from_result("ResolvedRefs", &route.resolved_refs)];
            let before = old_entries.iter().find(|entry| entry["parentRef"] == parent);
            let conditions = self.merge_conditions(before.unwrap_or_default(), &conditions);
            json!({ "parentRef": parent, "controllerName": CONTROLLER_NAME, "conditions": conditions })
        });
        let new_entries: Vec<_> = new_entries.collect();
        // Ignore the order, or two controllers would keep reordering the list forever.
        if new_entries.len() == old_entries.len()
            && new_entries.iter().all(|entry| old_entries.contains(entry))
        {
            return None;
        }
        parents.extend(new_entries);
        self.patch_if_changed(json!({ "parents": parents }))
    }

    /// Merges `updates` into the conditions in `before`. Keeps conditions of other types, which
    /// belong to other controllers.
    fn merge_conditions(&self, before: &Value, updates: &[Condition<'_>]) -> Vec<Value> {
        let mut conditions: Vec<Value> = json_array_items(&before["conditions"]).cloned().collect();
        for &Condition(name, status, reason, message) in updates {
            let existing = conditions
                .iter_mut()
                .find(|condition| condition["type"] == name);
            let transition_time = match &existing {
                Some(old) if old["status"] == status => old["lastTransitionTime"].clone(),
                _ => json!(self.now),
            };
            let message = escape_control_characters(message);
            let condition = json!({
                "type": name,
                "status": status,
                "reason": reason,
                "message": message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)],
                "observedGeneration": self.object.generation,
                "lastTransitionTime": transition_time,
            });
            match existing {
                Some(existing) => *existing = condition,
                None => conditions.push(condition),
            }
        }
        conditions
    }

    /// Returns a patch that sets the fields in `status`, each of which is a JSON array. Returns `None` if
    /// the object's status already has these values.
    fn patch_if_changed(&self, status: Value) -> Option<StatusPatch> {
        let ObjectIdentityAndStatus {
            key, api_version, ..
        } = self.object;
        let mut lists = status.as_object()?.iter();
        let differs = lists.any(|(name, list)| {
            json_array_items(list).ne(json_array_items(&self.object.status[name]))
        });
        differs.then(|| StatusPatch {
            resource: ApiResource {
                group: GROUP.to_owned(),
                version: api_version.rsplit('/').take(1).collect(),
                api_version: api_version.clone(),
                kind: self.object.kind.to_owned(),
                plural: self.object.plural.to_owned(),
            },
            namespace: Some(key.namespace.clone()).filter(|name| !name.is_empty()),
            name: key.name.clone(),
            patch: json!({
                "metadata": { "resourceVersion": self.object.resource_version },
                "status": status,
            }),
        })
    }
}
