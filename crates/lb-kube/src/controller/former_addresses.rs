//! Keeps the addresses that a Service has lost by changes of the pools in a condition of that Service. Does
//! no I/O.
//!
//! A Service's status outlives the controller and its namespace, and GitOps tools do not compare it.

use std::net::IpAddr;

use k8s_openapi::{
    api::core::v1::Service,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
    jiff::{SignedDuration, Timestamp},
};
use lb_source::kubernetes;

const CONDITION_TYPE: &str = "naru.dev/FormerAddresses";
/// The start of the condition's message, which the addresses follow. Every word of the message that is an IP
/// address counts, whatever the other words are. 0.5.0 reads only a message that starts like this.
const MESSAGE_START: &str = "returns to the first of these that a pool offers again: ";
/// The time after which a Service stays with the address that it has got instead. People have taken that
/// address into use by then.
const RETURN_PERIOD: SignedDuration = SignedDuration::from_hours(7 * 24);

fn list_conditions(service: &Service) -> impl Iterator<Item = &Condition> {
    service
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten()
}

fn find_condition(service: &Service) -> Option<&Condition> {
    list_conditions(service).find(|condition| condition.type_ == CONDITION_TYPE)
}

/// Returns the former addresses to which a Service may still return, oldest first.
pub(super) fn read_former_addresses(service: &Service, now: Timestamp) -> Vec<IpAddr> {
    let condition = find_condition(service).filter(|condition| {
        kubernetes::load_balancer_ingress(service).is_empty()
            || now.duration_since(condition.last_transition_time.0) < RETURN_PERIOD
    });
    let message = condition.map_or("", |condition| &condition.message);
    message
        .split([' ', ','])
        .filter_map(|ip| ip.parse().ok())
        .collect()
}

/// Returns all conditions of a Service that has the `former` addresses, or `None` if they need no change.
/// `gets_substitute` starts the period in which it may return.
pub(super) fn plan_conditions(
    service: &Service,
    former: &[IpAddr],
    gets_substitute: bool,
    now: Timestamp,
) -> Option<Vec<Condition>> {
    let list: Vec<String> = former.iter().map(IpAddr::to_string).collect();
    let message = (!former.is_empty()).then(|| format!("{MESSAGE_START}{}", list.join(", ")));
    if find_condition(service).map(|condition| &condition.message) == message.as_ref()
        && !(gets_substitute && message.is_some())
    {
        return None;
    }
    let others = list_conditions(service).filter(|condition| condition.type_ != CONDITION_TYPE);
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
        let now = find_condition(&service).unwrap().last_transition_time.0;
        assert_eq!(read_former_addresses(&service, now), former);
        assert_eq!(plan_conditions(&service, &former, false, now), None);

        let reworded = parse(&stored.replace(MESSAGE_START, "had, in this order: "));
        assert_ne!(reworded, service);
        assert_eq!(read_former_addresses(&reworded, now), former);
    }
}
