//! Parses a service of the configuration file.

use std::{fmt, sync::Arc};

use lb_common::Protocol;
use lb_model::{Frontend, Service};
use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_saphyr::Spanned;

use super::{diagnostics::ConfigEntryDiagnostics, health_check::HealthCheckEntry, list};
use crate::{
    Diagnostics, SourceLocation,
    rules::{self, ValidationError},
    standalone,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ServiceEntry {
    name: Option<String>,
    frontend: Option<Spanned<String>>,
    #[serde(default, deserialize_with = "list::deserialize")]
    frontends: Vec<Spanned<String>>,
    algorithm: Option<Spanned<String>>,
    slow_start: Option<Spanned<String>>,
    maglev_slots: Option<Spanned<u32>>,
    session_affinity: Option<Spanned<String>>,
    #[serde(default, deserialize_with = "list::deserialize_as_some")]
    source_ranges: Option<Vec<Spanned<String>>>,
    #[serde(alias = "healthCheck")]
    health_check: Option<HealthCheckEntry>,
    #[serde(rename = "mode")]
    forwarding_mode: Option<Spanned<String>>,
    snat_source: Option<Spanned<String>>,
    gone_flows: Option<Spanned<String>>,
    retry: Option<Spanned<bool>>,
    #[serde(deserialize_with = "list::deserialize")]
    backends: Vec<Spanned<BackendEntry>>,
}

/// A backend in the configuration file: either `10.0.0.11:8080`, or a YAML mapping with the address
/// and options.
#[derive(Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
struct BackendEntry {
    address: String,
    #[serde(default = "default_backend_weight")]
    weight: u32,
    node: Option<String>,
    backup: Option<bool>,
    backup_order: Option<u32>,
}

impl BackendEntry {
    /// Returns the backend's place among the backups, or `None` if it is no backup.
    fn parse_backup_order(&self) -> Result<Option<u8>, ValidationError> {
        match (self.backup, self.backup_order) {
            (backup, None) => Ok((backup == Some(true)).then_some(1)),
            (Some(false), Some(_)) => Err(ValidationError::new(
                "it has a backup_order, but also `backup: false`",
                "remove one of the two",
            )),
            (_, Some(order)) => match u8::try_from(order) {
                Ok(order @ 1..) => Ok(Some(order)),
                _ => Err(ValidationError::new(
                    format!("backup_order {order} is out of range"),
                    "write 1 for the first backup, 2 for the second, and so on up to 255",
                )),
            },
        }
    }
}

fn default_backend_weight() -> u32 {
    1
}

// An untagged enum would report every error as "matches no variant".
impl<'de> Deserialize<'de> for BackendEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BackendVisitor;

        impl<'de> Visitor<'de> for BackendVisitor {
            type Value = BackendEntry;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("10.0.0.11:8080, or a mapping with address and weight")
            }

            fn visit_str<E: de::Error>(self, address: &str) -> Result<BackendEntry, E> {
                Ok(BackendEntry {
                    address: address.to_owned(),
                    weight: 1,
                    node: None,
                    backup: None,
                    backup_order: None,
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<BackendEntry, A::Error> {
                BackendEntry::deserialize(MapAccessDeserializer::new(map))
            }
        }

        deserializer.deserialize_any(BackendVisitor)
    }
}

/// Parses one service of the file. Returns `None` if one of its frontends is invalid.
pub(super) fn parse_service(
    file: &Arc<str>,
    service: Spanned<ServiceEntry>,
    diagnostics: &mut Diagnostics,
) -> Option<standalone::ServiceDefinition> {
    let origin = SourceLocation::at_line(file, service.referenced.line());
    let service = service.value;
    let frontend_fields: Vec<_> = service.frontend.iter().chain(&service.frontends).collect();
    let Some(&first_frontend) = frontend_fields.first() else {
        let object = format!("service {}", service.name.as_deref().unwrap_or("?"));
        diagnostics.add_problem(
            &origin,
            &object,
            "missing field `frontend`",
            "write `frontend: 192.168.56.11:80`, or a list as `frontends`",
        );
        return None;
    };
    let name = service.name.as_ref().unwrap_or(&first_frontend.value);
    let reporter = &mut ConfigEntryDiagnostics {
        file,
        object_name: &format!("service {name}"),
        diagnostics,
    };
    let parsed_frontends = frontend_fields
        .iter()
        .map(|field| rules::parse_frontends(&field.value));
    let parsed_frontends: Vec<_> = parsed_frontends.collect();
    let frontends: Vec<Frontend> = parsed_frontends
        .iter()
        .flatten()
        .flatten()
        .copied()
        .collect();
    let has_range = frontends.iter().any(Frontend::is_range);
    let mut parsed = Service {
        keeps_addresses_without_endpoints: true,
        ..Service::default()
    };
    if let Some(field) = &service.algorithm {
        let algorithm = reporter.ok_or_report(field, rules::parse_algorithm(&field.value));
        parsed.algorithm = algorithm.unwrap_or_default();
        parsed.set_by_user.algorithm_is_set = true;
    }
    if let Some(field) = &service.forwarding_mode {
        reporter.ok_or_report(field, rules::set_forwarding_mode(&mut parsed, &field.value));
    }
    if let Some(field) = &service.snat_source {
        reporter.ok_or_report(field, rules::set_snat_source(&mut parsed, &field.value));
    }
    if let Some(field) = &service.gone_flows {
        parsed.lets_removed_endpoints_finish =
            reporter.ok_or_report(field, rules::parse_gone_flows(&field.value));
        let is_tcp = |frontend: &Frontend| frontend.protocol == Protocol::Tcp;
        if !frontends.is_empty() && !frontends.iter().any(is_tcp) {
            let error = ValidationError::new(
                "gone_flows concerns TCP connections, and the service has no TCP frontend",
                "remove it",
            );
            reporter.ok_or_report(field, Err::<(), _>(error));
        }
    }
    if let Some(field) = &service.slow_start {
        parsed.slow_start = reporter.ok_or_report(field, rules::parse_slow_start(&field.value));
    }
    if let Some(field) = &service.maglev_slots {
        let slots = reporter.ok_or_report(field, rules::validate_maglev_table_size(field.value));
        parsed.maglev_slots = slots.unwrap_or(parsed.maglev_slots);
    }
    if let Some(field) = &service.session_affinity {
        parsed.affinity_timeout =
            reporter.ok_or_report(field, rules::parse_affinity_timeout(&field.value));
        reporter.ok_or_report(
            field,
            rules::validate_count_of_ports_sharing_affinity(frontends.len()),
        );
    }
    if let Some(field) = &service.retry {
        parsed.retries_failed_flows = Some(field.value);
        reporter.ok_or_report(field, rules::validate_retry(&parsed));
    }
    parsed.has_source_ranges_of_file = service.source_ranges.is_some();
    let ranges = service.source_ranges.iter().flatten();
    let ranges =
        ranges.filter_map(|range| reporter.ok_or_report(range, rules::parse_cidr(&range.value)));
    parsed.source_ranges = rules::normalize_cidrs(ranges.collect());
    let check = service.health_check.as_ref();
    // A frontend of another protocol than TCP asks more of a check.
    let checked = frontends.iter().max_by_key(|frontend| frontend.protocol);
    let checked = checked.map(ToString::to_string).unwrap_or_default();
    parsed.health_check = check.and_then(|check| check.translate(&checked, reporter));
    if has_range {
        let result = rules::require_health_check_port_for_port_range(&parsed);
        reporter.ok_or_report(first_frontend, result);
    }
    // With a single frontend port, a backend without a port is more likely a mistake.
    let has_single_port = frontend_fields.len() == 1 && !has_range;
    let parse_backend = match has_single_port && !frontends.is_empty() {
        true => rules::parse_backend,
        false => rules::parse_backend_with_optional_port,
    };
    let backends = service.backends.iter().filter_map(|entry| {
        let backend = &entry.value;
        let weight = rules::parse_weight(&backend.weight.to_string());
        let addr = parse_backend(&backend.address);
        let (addr, weight) =
            reporter.ok_or_report(entry, addr.and_then(|addr| Ok((addr, weight?))))?;
        let backup_order = reporter.ok_or_report(entry, backend.parse_backup_order())?;
        let endpoint = standalone::new_endpoint(weight, backup_order, backend.node.clone());
        Some((
            SourceLocation::at_line(file, entry.referenced.line()),
            addr,
            endpoint,
        ))
    });
    let backends = backends.collect();
    if service
        .name
        .as_ref()
        .is_some_and(|name| name.trim().is_empty())
    {
        let error = ValidationError::new("its name is empty", "write one, or leave it out");
        reporter.ok_or_report(first_frontend, Err::<(), _>(error));
    }
    let results = frontend_fields.iter().zip(parsed_frontends);
    let invalid = results.filter_map(|(field, result)| {
        reporter
            .ok_or_report(field, result)
            .is_none()
            .then_some(field)
    });
    (invalid.count() == 0).then_some(standalone::ServiceDefinition {
        origin,
        frontends,
        name: service.name,
        settings: parsed,
        backends,
    })
}

#[cfg(test)]
mod tests;
