//! Puts a change of the applied services into words for the log.

use std::net::SocketAddr;

use itertools::Itertools;
use lb_model::{DesiredState, Endpoint, EndpointCondition, Service};

/// Maximum number of services in a line, and of changes for each.
const MAX_LISTED: usize = 4;

/// Returns one line about the services that differ, or `None` if none does.
pub(super) fn describe_changes(before: &DesiredState, after: &DesiredState) -> Option<String> {
    let changes = after.services.diff_keys(&before.services).map(|name| {
        match (before.services.get(name), after.services.get(name)) {
            (Some(old), Some(new)) => format!("{name}: {}", describe_edit(old, new)),
            (None, Some(new)) if !new.endpoints.is_empty() => {
                format!(
                    "{name} added with {}",
                    join_first(new.endpoints.iter().map(name_backend), ", ")
                )
            }
            (None, _) => format!("{name} added"),
            (_, None) => format!("{name} removed"),
        }
    });
    Some(join_first(changes, "; ")).filter(|line| !line.is_empty())
}

fn describe_edit(old: &Service, new: &Service) -> String {
    let removed = old
        .endpoints
        .iter()
        .filter(|(address, _)| !new.endpoints.contains_key(address));
    let changed = new
        .endpoints
        .iter()
        .filter_map(|backend @ (address, endpoint)| {
            let change = match (old.endpoints.get(address), endpoint.condition) {
                (None, _) => "added",
                (Some(known), _) if known == endpoint => return None,
                (Some(known), _) if known.weight != endpoint.weight => {
                    &format!("has weight {}", endpoint.weight)
                }
                (_, EndpointCondition::Ready) => "is ready",
                (_, EndpointCondition::Backup(_)) => "is a backup",
                (_, EndpointCondition::Draining) => "is draining",
                (_, EndpointCondition::Unhealthy) => "is not ready",
            };
            Some(format!("{} {change}", name_backend(backend)))
        });
    let settings =
        (!old.eq_ignoring_endpoints(new)).then(|| "addresses or settings changed".to_owned());
    let removed = removed.map(|backend| format!("{} removed", name_backend(backend)));
    join_first(settings.into_iter().chain(changed).chain(removed), ", ")
}

fn name_backend((address, endpoint): (&SocketAddr, &Endpoint)) -> String {
    match &endpoint.name {
        Some(name) => format!("{name} ({address})"),
        None => address.to_string(),
    }
}

fn join_first(mut items: impl Iterator<Item = String>, separator: &str) -> String {
    let listed = items.by_ref().take(MAX_LISTED).join(separator);
    match items.next() {
        Some(_) => format!("{listed}{separator}and more"),
        None => listed,
    }
}

#[cfg(test)]
mod tests {
    use lb_model::ServiceName;

    use super::*;

    fn build_state(hosts: &[u8]) -> DesiredState {
        let endpoints = hosts.iter().map(|&host| {
            (
                ([10, 0, 0, host], 80).into(),
                Endpoint {
                    name: Some(format!("web-{host}")),
                    ..Endpoint::default()
                },
            )
        });
        let mut state = DesiredState::default();
        state.services.insert(
            ServiceName("shop/web:80".into()),
            Service {
                endpoints: endpoints.collect(),
                ..Service::default()
            },
        );
        state
    }

    #[test]
    fn a_line_names_the_service_and_its_first_changed_backends() {
        let describe = |after: &[u8]| describe_changes(&build_state(&[1, 2]), &build_state(after));
        assert_eq!(describe(&[1, 2]), None);
        assert_eq!(
            describe(&[2, 3]).unwrap(),
            "shop/web:80: web-3 (10.0.0.3:80) added, web-1 (10.0.0.1:80) removed"
        );
        assert!(
            describe(&[3, 4, 5, 6, 7])
                .unwrap()
                .ends_with("(10.0.0.6:80) added, and more")
        );
    }
}
