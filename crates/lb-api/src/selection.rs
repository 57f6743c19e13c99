//! Selects the services of a listing, so that a small answer is cheap among many services.

use serde::{Deserialize, Serialize};

/// The services that a listing covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Selection {
    /// All services.
    All,
    /// The services that match a name typed on the command line. See [`matches_service_port`].
    Named(String),
    /// The services that have a frontend besides their cluster IPs, or that wait for an address.
    Exposed,
    /// The services with these full names. The list must be sorted.
    Exactly(Vec<String>),
}

/// Returns whether `typed` is the name of a service port, with or without its namespace and its port.
pub fn matches_service_port(typed: &str, port_name: &str) -> bool {
    let starts = port_name.match_indices('/').map(|(index, _)| index + 1);
    starts
        .chain([0])
        .filter_map(|start| port_name[start..].strip_prefix(typed))
        .any(|rest| rest.is_empty() || rest.starts_with(':'))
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
