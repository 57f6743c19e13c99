//! Keeps the addresses that a Service or a Gateway has lost by changes of the pools in one of its conditions.
//! Does no I/O.
//!
//! The status outlives the controller and its namespace, and GitOps tools do not compare it.

use std::net::IpAddr;

use k8s_openapi::{
    api::core::v1::Service,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::{SignedDuration, Timestamp},
};
use lb_source::{gateway::GatewayStatus, kubernetes};

const CONDITION_TYPE: &str = "naru.dev/FormerAddresses";
/// The start of the condition's message, which the addresses follow. Every word of the message that is an IP
/// address counts, whatever the other words are.
const MESSAGE_START: &str = "returns to the first of these that a pool offers again: ";
/// The time after which a Service stays with the address that it has got instead. People have taken that
/// address into use by then.
const RETURN_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The parts of a Service's or a Gateway's status on which the former addresses depend.
pub(super) struct Status<'a> {
    conditions: &'a [Condition],
    has_address: bool,
}

impl<'a> From<&'a Service> for Status<'a> {
    fn from(service: &'a Service) -> Self {
        let status = service.status.as_ref();
        let conditions = status.and_then(|status| status.conditions.as_deref());
        Self {
            conditions: conditions.unwrap_or_default(),
            has_address: !kubernetes::load_balancer_ingress(service).is_empty(),
        }
    }
}

impl<'a> From<&'a GatewayStatus> for Status<'a> {
    fn from(gateway: &'a GatewayStatus) -> Self {
        Self {
            conditions: &gateway.conditions,
            has_address: !gateway.addresses.is_empty(),
        }
    }
}

impl<'a> Status<'a> {
    fn find_condition(&self) -> Option<&'a Condition> {
        let mut conditions = self.conditions.iter();
        conditions.find(|condition| condition.type_ == CONDITION_TYPE)
    }
}

/// Returns the former addresses to which an object may still return, oldest first.
pub(super) fn read_former_addresses<'a>(
    status: impl Into<Status<'a>>,
    now: Timestamp,
) -> Vec<IpAddr> {
    let status = status.into();
    let condition = status.find_condition().filter(|condition| {
        !status.has_address || now.duration_since(condition.last_transition_time.0) < RETURN_PERIOD
    });
    let message = condition.map_or("", |condition| &condition.message);
    message
        .split([' ', ','])
        .filter_map(|ip| ip.parse().ok())
        .collect()
}

/// Returns all conditions of an object that has the `former` addresses, or `None` if they need no change.
/// `gets_substitute` starts the period in which it may return.
pub(super) fn plan_conditions<'a>(
    status: impl Into<Status<'a>>,
    former: &[IpAddr],
    gets_substitute: bool,
    now: Timestamp,
) -> Option<Vec<Condition>> {
    let status = status.into();
    let list: Vec<String> = former.iter().map(IpAddr::to_string).collect();
    let message = (!former.is_empty()).then(|| format!("{MESSAGE_START}{}", list.join(", ")));
    if status.find_condition().map(|condition| &condition.message) == message.as_ref()
        && !(gets_substitute && message.is_some())
    {
        return None;
    }
    let others = (status.conditions.iter()).filter(|condition| condition.type_ != CONDITION_TYPE);
    let own = message.map(|message| Condition {
        type_: CONDITION_TYPE.to_owned(),
        status: "True".to_owned(),
        reason: "PoolsChanged".to_owned(),
        message,
        last_transition_time: Time(now),
        observed_generation: None,
    });
    Some(others.cloned().chain(own).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_that_38a2209_has_noted_are_read_whatever_the_wording() {
        let stored = include_str!("../../../../tests/formats/stored/38a2209/service.json");
        let former = [20, 40].map(|host| IpAddr::from([192, 168, 56, host]));
        let parse = |text: &str| serde_json::from_str::<Service>(text).unwrap();
        let service = parse(stored);
        let now = Status::from(&service)
            .find_condition()
            .unwrap()
            .last_transition_time
            .0;
        assert_eq!(read_former_addresses(&service, now), former);
        assert_eq!(plan_conditions(&service, &former, false, now), None);

        let reworded = parse(&stored.replace(MESSAGE_START, "had, in this order: "));
        assert_ne!(reworded, service);
        assert_eq!(read_former_addresses(&reworded, now), former);
    }
}
