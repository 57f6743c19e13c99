//! Defines services from the command-line flags `--vip` and `--backend`.

use std::{collections::BTreeMap, str::FromStr};

use lb_common::Algorithm;
use lb_model::{Frontend, HealthCheck, Service};

pub use super::rules::BackendAddress;
use super::{Diagnostics, LoadResult, SourceLocation, health, rules, standalone};

/// The services defined by flags. Every `--vip` forwards to all of the backends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceFlags {
    /// The values of all `--vip` flags.
    pub vips: Vec<Vip>,
    /// The values of all `--backend` flags.
    pub backends: Vec<Backend>,
    /// The load-balancing algorithm selected by `--algorithm`.
    pub algorithm: Algorithm,
    /// The value of `--health-check`.
    pub health_check: Option<String>,
}

/// The value of `--vip`: `IP:PORT` or `IP:FIRST-LAST`, optionally followed by a protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vip(pub Frontend);

/// The value of `--backend`: `HOST:PORT`, `HOST:PORT=WEIGHT`, or `HOST:PORT=backup`. The port may be `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backend {
    /// The host and port that the backend listens on.
    pub addr: BackendAddress,
    /// The backend's relative share of new flows. Defaults to 1.
    pub weight: u32,
    /// Whether the backend is used only when no regular backend is available.
    pub backup: bool,
}

/// The error for an invalid value of `--vip` or `--backend`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FlagError(String);

impl FromStr for Vip {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        rules::parse_frontend(text).map(Self).map_err(to_flag_error)
    }
}

impl FromStr for Backend {
    type Err = FlagError;

    fn from_str(text: &str) -> Result<Self, FlagError> {
        let (addr, weight, backup) = match text.split_once('=') {
            Some((addr, "backup")) => (addr, 1, true),
            Some((addr, weight)) => (
                addr,
                rules::parse_weight(weight).map_err(to_flag_error)?,
                false,
            ),
            None => (text, 1, false),
        };
        let addr = rules::parse_backend(addr).map_err(to_flag_error)?;
        Ok(Self {
            addr,
            weight,
            backup,
        })
    }
}

fn to_flag_error(error: rules::ValidationError) -> FlagError {
    FlagError(error.to_string())
}

impl ServiceFlags {
    /// Validates the flags and translates them into the desired state.
    pub fn load(&self) -> LoadResult {
        let backends = self.backends.iter().map(|backend| {
            let endpoint =
                standalone::new_endpoint(backend.weight, backend.backup.then_some(1), None);
            (SourceLocation::CommandLine, backend.addr.clone(), endpoint)
        });
        let mut diagnostics = Diagnostics::default();
        let health_check = self.health_check.as_ref().and_then(|text| {
            let mut reporter =
                diagnostics.reporter_for(&SourceLocation::CommandLine, "--health-check");
            reporter.ok_or_report(self.parse_health_check(text))
        });
        let entry = |vip: &Vip| standalone::ServiceDefinition {
            origin: SourceLocation::CommandLine,
            name: None,
            frontends: vec![vip.0],
            settings: Service {
                algorithm: self.algorithm,
                health_check: health_check.clone(),
                ..Service::default()
            },
            backends: backends.clone().collect(),
        };
        let entries = self.vips.iter().map(entry).collect();
        standalone::build_desired_state(entries, BTreeMap::new(), diagnostics)
    }

    /// Parses a health check, which must suit every `--vip`.
    fn parse_health_check(&self, text: &str) -> Result<HealthCheck, rules::ValidationError> {
        let check = health::parse_health_check(text)?;
        for Vip(frontend) in &self.vips {
            health::require_tcp_port_for_health_check(&check, frontend.protocol)?;
            if frontend.is_range() {
                rules::require_health_check_port_for_port_range(&Service {
                    health_check: Some(check.clone()),
                    ..Service::default()
                })?;
            }
        }
        Ok(check)
    }
}

#[cfg(test)]
mod tests {
    use lb_model::EndpointCondition;

    use super::*;

    fn parse_flags(vips: &[&str], backends: &[&str]) -> ServiceFlags {
        ServiceFlags {
            vips: vips.iter().map(|v| v.parse().expect("vip")).collect(),
            backends: backends
                .iter()
                .map(|b| b.parse().expect("backend"))
                .collect(),
            algorithm: Algorithm::RoundRobin,
            health_check: None,
        }
    }

    #[test]
    fn every_vip_flag_gets_all_backends() {
        let flags = parse_flags(
            &["192.168.56.11:53", "192.168.56.11:53/udp"],
            &["10.0.0.11:53", "10.0.0.12:53=3"],
        );
        let desired = flags.load().expect("valid").desired;
        let names: Vec<_> = desired.services.keys().map(ToString::to_string).collect();
        assert_eq!(names, ["-/192.168.56.11:53", "-/192.168.56.11:53/udp"]);
        for service in desired.services.values() {
            let weights: Vec<_> = service.endpoints.values().map(|e| e.weight).collect();
            assert_eq!(weights, [1, 3]);
        }
    }

    #[test]
    fn a_health_check_must_be_valid_and_suit_the_vip() {
        for (ports, check, is_valid) in [
            ("80", "http:/ fall=1", true),
            ("80", "ping", false),
            ("53/udp", "tcp", false),
            ("80-90", "tcp", false),
            ("80-90", "tcp port=80", true),
        ] {
            let mut flags = parse_flags(&[&format!("192.168.56.11:{ports}")], &["10.0.0.11:*"]);
            flags.health_check = Some(check.to_owned());
            let is_checked = flags.load().ok().map(|loaded| {
                loaded
                    .desired
                    .services
                    .values()
                    .all(|service| service.health_check.is_some())
            });
            assert_eq!(is_checked, is_valid.then_some(true), "{ports} {check}");
        }
    }

    #[test]
    fn a_backend_flag_with_backup_becomes_a_backup_endpoint() {
        let flags = parse_flags(
            &["192.168.56.11:80"],
            &["10.0.0.11:80", "10.0.0.12:80=backup"],
        );
        let desired = flags.load().expect("valid").desired;
        let endpoints = desired
            .services
            .values()
            .flat_map(|service| service.endpoints.values());
        let conditions: Vec<_> = endpoints.map(|endpoint| endpoint.condition).collect();
        assert_eq!(
            conditions,
            [EndpointCondition::Ready, EndpointCondition::Backup(1)]
        );
    }

    #[test]
    fn invalid_backend_flags_are_rejected_with_a_remedy() {
        let error_for = |text: &str| text.parse::<Backend>().expect_err("refused").to_string();
        assert_eq!(
            error_for("10.0.0.11"),
            "10.0.0.11: the port is missing; write 10.0.0.11:8080"
        );
        assert_eq!(
            error_for("10.0.0.11:80=x"),
            "`x` is not a weight; use a number from 0 (takes no new flows) to 1000"
        );
        let duplicate = parse_flags(&["192.168.56.11:80"], &["10.0.0.1:80", "10.0.0.1:80"]).load();
        assert_eq!(
            duplicate.expect_err("refused").to_string(),
            "command line: service 192.168.56.11:80/tcp: backend 10.0.0.1:80 is named twice; \
             name it once, with a larger weight if it is to get more flows"
        );
    }
}
