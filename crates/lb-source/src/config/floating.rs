//! Parses the floating addresses of the configuration file.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use ipnet::IpNet;
use lb_model::{FloatingGroup, FloatingPriority, HealthCheck, HealthProbe, Node};
use serde::Deserialize;
use serde_saphyr::Spanned;

use super::{diagnostics::ConfigEntryDiagnostics, health_check::HealthCheckEntry};
use crate::{
    Diagnostics,
    rules::{self, ValidationError},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FloatingEntry {
    addresses: Spanned<Vec<Spanned<String>>>,
    interface: Option<String>,
    #[serde(default)]
    priority: FloatingPriority,
    #[serde(default)]
    health_checks: Vec<Spanned<HealthCheckEntry>>,
}

/// Parses the entries of `floating_addresses`, and reports their errors.
pub(super) fn parse_floating_groups(
    file: &Arc<str>,
    entries: Vec<FloatingEntry>,
    nodes: &BTreeMap<String, Node>,
    diagnostics: &mut Diagnostics,
) -> Vec<FloatingGroup> {
    let mut line_by_ip = BTreeMap::new();
    let reporter = &mut ConfigEntryDiagnostics {
        file,
        object_name: "floating_addresses",
        diagnostics,
    };
    let parse_group = |entry: FloatingEntry| {
        if entry.addresses.value.is_empty() {
            let error = ValidationError::new(
                "`addresses` is empty",
                "write `addresses: [192.168.56.11]`, or remove the entry",
            );
            reporter.ok_or_report(&entry.addresses, Err::<(), _>(error));
        }
        let addresses = entry.addresses.value.iter().filter_map(|text| {
            let address = parse_address(&text.value, entry.interface.is_some());
            let address = address.and_then(|address| {
                let earlier_line = line_by_ip.insert(address.addr(), text.referenced.line());
                reject_taken_address(address.addr(), earlier_line, nodes).map(|()| address)
            });
            reporter.ok_or_report(text, address)
        });
        let addresses = addresses.collect();
        let health_checks = entry.health_checks.iter().filter_map(|field| {
            let check = field.value.translate("", reporter);
            reporter.ok_or_report(field, require_port(check))
        });
        FloatingGroup {
            addresses,
            health_checks: health_checks.collect(),
            interface: entry.interface,
            priority: entry.priority,
        }
    };
    entries.into_iter().map(parse_group).collect()
}

/// Parses `ADDRESS` or `ADDRESS/PREFIX_LENGTH`.
fn parse_address(text: &str, has_interface: bool) -> Result<IpNet, ValidationError> {
    let (ip_text, prefix_len) = match text.split_once('/') {
        Some((ip_text, prefix_len)) => (ip_text, Some(prefix_len)),
        None => (text, None),
    };
    if let Ok(IpAddr::V6(ip)) = ip_text.parse()
        && ip.is_unicast_link_local()
    {
        let error = ValidationError::new(
            format!("{ip} in `addresses` is link-local, so its interface is unknown"),
            "add `interface: eth0` to the entry",
        );
        // The prefix length is dropped, because every interface has the route to fe80::/64.
        return has_interface.then(|| IpAddr::V6(ip).into()).ok_or(error);
    }
    let ip = rules::parse_vip(ip_text).map_err(|error| {
        ValidationError::new(format!("in `addresses`, {}", error.message), error.remedy)
    })?;
    let Some(prefix_len) = prefix_len else {
        return Ok(ip.into());
    };
    let prefix_len = prefix_len.parse().ok().filter(|length| *length > 0);
    let address = prefix_len.and_then(|length| IpNet::new(ip, length).ok());
    address.ok_or_else(|| {
        let longest = IpNet::from(ip).prefix_len();
        ValidationError::new(
            format!("`{text}` in `addresses` has an invalid prefix length"),
            format!("use a number from 1 to {longest}, or write {ip} alone"),
        )
    })
}

/// Rejects an address that the file has listed at `earlier_line`, or that belongs to a node.
fn reject_taken_address(
    ip: IpAddr,
    earlier_line: Option<u64>,
    nodes: &BTreeMap<String, Node>,
) -> Result<(), ValidationError> {
    if let Some(line) = earlier_line {
        let message = format!("{ip} is already in `addresses` in line {line}");
        return Err(ValidationError::new(message, "list it once"));
    }
    match nodes.iter().find(|(_, node)| node.addresses.contains(&ip)) {
        None => Ok(()),
        Some((name, _)) => Err(ValidationError::new(
            format!("{ip} in `addresses` is the address of node {name}"),
            "use an address that no host has",
        )),
    }
}

/// Rejects a network check without a port, because there is no backend whose port it could use.
fn require_port(check: HealthCheck) -> Result<HealthCheck, ValidationError> {
    match check.port.is_some() || matches!(check.probe, HealthProbe::Command(_)) {
        true => Ok(check),
        false => Err(ValidationError::new(
            "a check in `health_checks` has no `port`",
            "add the port of the server on this host, as in `port: 5432`",
        )),
    }
}
