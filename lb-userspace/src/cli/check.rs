//! `naru check`: validates a configuration source and reports its errors (problems) and non-fatal
//! diagnostics (notes).

use std::{collections::BTreeMap, fmt};

use lb_model::{DesiredState, LoadBalancerName, NodeFacts};
use lb_node::compile::{self, CompileError, image};
use lb_source::{ConfigSource, LoadResult};

use crate::ipam::{self, AddressAllocator, AddressAssignment, AllocationLedger};

/// The result of validating a configuration source with `naru check`.
#[derive(Clone, Debug)]
pub(crate) struct CheckReport {
    /// The result of reading and validating the configuration source.
    pub load_result: LoadResult,
    /// The addresses that the pools would assign, starting without earlier allocations. `None` if
    /// the source is invalid.
    pub address_assignment: Option<AddressAssignment>,
    /// The reason why a valid source does not fit into the BPF maps, if it does not.
    pub compile_error: Option<CompileError>,
}

/// Loads `source` and compiles it as if for a node with empty maps. Does not touch the kernel.
pub(crate) fn validate_config_source(source: &ConfigSource) -> CheckReport {
    let load_result = source.load();
    let loaded = load_result.as_ref().ok();
    let assignment = loaded.map(|loaded| {
        let mut assignment = ipam::assign_pool_addresses(
            &loaded.desired,
            &AllocationLedger::default(),
            AddressAllocator::Standalone,
        );
        assignment
            .desired_with_addresses
            .default_bgp_services_to_dsr_and_maglev();
        assignment
    });
    let compile_error = assignment.as_ref().and_then(|assignment| {
        let nothing_in_use = image::LiveMapState::default();
        let node_facts = NodeFacts {
            socket_lb_enabled: true,
            ..NodeFacts::default()
        };
        compile::compile(
            &assignment.desired_with_addresses,
            &node_facts,
            &nothing_in_use,
        )
        .err()
    });
    CheckReport {
        load_result,
        address_assignment: assignment,
        compile_error,
    }
}

impl CheckReport {
    /// Returns the report as JSON, with the keys `valid`, `services`, `problems` and `notes`. The
    /// keys `addresses` and `without_address` map each Service of type LoadBalancer to its
    /// addresses or to the reason why it has none.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let (services, notes, mut problems) = match &self.load_result {
            Ok(loaded) => (
                loaded.desired.services.len(),
                loaded.warnings.iter().map(ToString::to_string).collect(),
                Vec::new(),
            ),
            Err(rejected) => (
                0,
                Vec::new(),
                rejected.problems.iter().map(ToString::to_string).collect(),
            ),
        };
        problems.extend(self.compile_error.iter().map(ToString::to_string));
        serde_json::json!({
            "valid": self.is_valid(),
            "services": services,
            "problems": problems,
            "notes": notes,
            "addresses": self.address_assignment.as_ref().map(|assignment| &assignment.addresses),
            "without_address": self.services_without_address().collect::<BTreeMap<_, _>>(),
        })
    }

    /// Returns the Services that would get no address, each with the reason.
    fn services_without_address(&self) -> impl Iterator<Item = (&LoadBalancerName, String)> {
        let refused = self
            .address_assignment
            .iter()
            .flat_map(|assignment| &assignment.errors);
        refused.map(|(name, reason)| (name, reason.to_string()))
    }

    /// Checks whether a valid configuration has non-fatal diagnostics (notes), or Services that
    /// would get no address.
    pub(crate) fn has_non_fatal_diagnostics(&self) -> bool {
        let loaded = self.load_result.as_ref();
        loaded.is_ok_and(|loaded| !loaded.warnings.is_empty())
            || self.services_without_address().next().is_some()
    }

    /// Checks whether the agent would accept the checked configuration without errors.
    pub(crate) fn is_valid(&self) -> bool {
        self.load_result.is_ok() && self.compile_error.is_none()
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.load_result {
            Ok(loaded) => {
                for note in &loaded.warnings {
                    writeln!(f, "note: {note}")?;
                }
                if let Some(compile_error) = &self.compile_error {
                    write_escaped_line(f, &format!("problem: {compile_error}"))?;
                    return writeln!(f, "refused: 1 problem");
                }
                for (name, reason) in self.services_without_address() {
                    write_escaped_line(f, &format!("note: {name} has no address: {reason}"))?;
                }
                let assigned = self
                    .address_assignment
                    .as_ref()
                    .map(|assignment| &assignment.desired_with_addresses);
                write_service_summary(f, assigned.unwrap_or(&loaded.desired))
            }
            Err(rejected) => {
                for problem in &rejected.problems {
                    writeln!(f, "problem: {problem}")?;
                }
                let n = rejected.problems.len();
                writeln!(f, "refused: {n} problem{}", plural_suffix(n))
            }
        }
    }
}

fn write_service_summary(f: &mut fmt::Formatter<'_>, desired: &DesiredState) -> fmt::Result {
    for (name, service) in desired.services.iter() {
        let frontends: Vec<_> = service
            .frontends_except_node_port()
            .map(ToString::to_string)
            .chain(
                service
                    .node_port_unless_left_to_kube_proxy()
                    .map(ToString::to_string),
            )
            .collect();
        let n = service.endpoints.len();
        let line = format!(
            "{name}: {} → {n} endpoint{}, {}",
            frontends.join(", "),
            plural_suffix(n),
            service.algorithm
        );
        write_escaped_line(f, &line)?;
    }
    let n = desired.services.len();
    writeln!(f, "valid: {n} service{}", plural_suffix(n))
}

fn write_escaped_line(f: &mut fmt::Formatter<'_>, line: &str) -> fmt::Result {
    writeln!(f, "{}", lb_model::escape_control_characters(line))
}

fn plural_suffix(n: usize) -> &'static str {
    if n == 1 { "" } else { "s" }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use super::*;

    fn golden_source(case: &str) -> ConfigSource {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
        ConfigSource::Manifests(root.join("tests/golden").join(case))
    }

    #[test]
    fn check_report_of_a_valid_configuration_lists_its_services() {
        let report = validate_config_source(&golden_source("tutorial"));
        assert!(report.is_valid());
        assert_eq!(
            report.to_string(),
            "default/nest-server:80: 192.168.56.11:80/tcp → 5 endpoints, round-robin\n\
             valid: 1 service\n"
        );
    }

    #[test]
    fn report_shows_maglev_for_a_service_advertised_by_bgp() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("naru.yaml");
        let text = "services: [{frontend: 10.1.0.1:80, backends: [10.0.0.1:80]}]\n\
                    bgp: {asn: 1, routers: [{address: 10.0.0.9, asn: 2}]}";
        fs::write(&file, text).expect("file");
        let report = validate_config_source(&ConfigSource::Config(file)).to_string();
        assert!(report.contains("maglev"), "{report}");
    }

    #[test]
    fn check_report_of_an_invalid_configuration_ends_with_the_number_of_problems() {
        let report = validate_config_source(&golden_source("refused-together"));
        assert!(!report.is_valid());
        assert!(
            report.to_string().ends_with("\nrefused: 2 problems\n"),
            "{report}"
        );
    }

    #[test]
    fn configuration_that_exceeds_the_bpf_map_capacity_is_rejected() {
        let dir = tempfile::tempdir().expect("directory");
        let file = dir.path().join("naru.yaml");
        let services = (0..33).map(|n| {
            format!(
                "- {{frontend: 10.1.0.1:{}, algorithm: maglev, backends: [10.0.0.1:80]}}\n",
                n + 1
            )
        });
        let text: String = std::iter::once("services:\n".to_owned())
            .chain(services)
            .collect();
        fs::write(&file, text).expect("write");
        let report = validate_config_source(&ConfigSource::Config(file));
        assert!(!report.is_valid());
        assert!(
            report.to_string().starts_with("problem: no room for"),
            "{report}"
        );
    }

    #[test]
    fn json_report_matches_the_golden_file() {
        let report = validate_config_source(&golden_source("pools")).to_json();
        let keys: Vec<_> = report.as_object().unwrap().keys().collect();
        let expected = include_str!("../../../tests/formats/check-keys.txt");
        assert_eq!(keys, expected.lines().collect::<Vec<_>>());
    }
}
