//! Finds services by the names that people type.

use std::path::Path;

use anyhow::{bail, ensure};
use lb_api::{Reply, Request, Service, client};
use lb_observe::dashboard::UNEXPECTED_REPLY;

/// Returns whether `typed` is the name of a service port, with or without its namespace and its port.
pub(super) fn matches_service_port(typed: &str, port_name: &str) -> bool {
    let starts = port_name.match_indices('/').map(|(index, _)| index + 1);
    starts
        .chain([0])
        .filter_map(|start| port_name[start..].strip_prefix(typed))
        .any(|rest| rest.is_empty() || rest.starts_with(':'))
}

pub(super) fn fetch_services(run_dir: &Path) -> anyhow::Result<Vec<Service>> {
    match client::send_request(run_dir, &Request::Services)? {
        Reply::Services(services) => Ok(services),
        _ => bail!(UNEXPECTED_REPLY),
    }
}

/// Asks the agent for the ports of the services that `typed` names. Fails if there is none.
pub(super) fn fetch_named_services(run_dir: &Path, typed: &str) -> anyhow::Result<Vec<Service>> {
    let mut services = fetch_services(run_dir)?;
    services.retain(|service| matches_service_port(typed, &service.name));
    ensure!(
        !services.is_empty(),
        "there is no service {typed}; `naru services` lists them"
    );
    Ok(services)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_namespace_and_the_port_are_optional_but_no_part_of_a_name_is() {
        for typed in ["shop/web:http", "shop/web", "web", "web:http"] {
            assert!(matches_service_port(typed, "shop/web:http"), "{typed}");
        }
        for typed in ["shop", "we", "eb", "other/web", "web:h", ""] {
            assert!(!matches_service_port(typed, "shop/web:http"), "{typed}");
        }
    }
}
