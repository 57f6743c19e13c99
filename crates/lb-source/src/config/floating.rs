//! Parses the floating addresses of the configuration file.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use ipnet::IpNet;
use lb_model::{
    FloatingAddressConfig, FloatingAddressGroup, FloatingPriority, HealthCheck, HealthProbe, Node,
};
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
    #[serde(deserialize_with = "super::list::deserialize_spanned")]
    addresses: Spanned<Vec<Spanned<String>>>,
    interface: Option<String>,
    #[serde(default)]
    priority: FloatingPriority,
    #[serde(default, deserialize_with = "super::health_check::deserialize_checks")]
    health_checks: Vec<Spanned<HealthCheckEntry>>,
    #[serde(default)]
    keep_if_all_hosts_fail: bool,
    #[serde(default)]
    standby_fails_checks: bool,
}

/// Parses the entries of `floating_addresses`, and reports their errors.
pub(super) fn parse_floating_groups(
    file: &Arc<str>,
    entries: Vec<FloatingEntry>,
    nodes: &BTreeMap<String, Node>,
    diagnostics: &mut Diagnostics,
) -> Vec<FloatingAddressGroup> {
    let mut line_by_ip = BTreeMap::new();
    let reporter = &mut ConfigEntryDiagnostics {
        file,
        object_name: "floating_addresses",
        diagnostics,
    };
    let mut groups = Vec::new();
    for entry in entries {
        if entry.addresses.value.is_empty() {
            let error = ValidationError::new(
                "`addresses` is empty",
                "write `addresses: [192.168.56.11]`, or remove the entry",
            );
            reporter.ok_or_report(&entry.addresses, Err::<(), _>(error));
        }
        if entry.standby_fails_checks && entry.health_checks.is_empty() {
            let error = ValidationError::new(
                "the entry has `standby_fails_checks`, but no `health_checks`",
                "add the check that only the owner passes, or remove `standby_fails_checks`",
            );
            reporter.ok_or_report(&entry.addresses, Err::<(), _>(error));
        }
        let addresses = entry.addresses.value.iter().filter_map(|text| {
            let address = parse_address(&text.value, entry.interface.is_some());
            let address = address.and_then(|address| {
                reporter.warn_if_no_host_can_use(text, address);
                let interface = entry.interface.clone();
                let address = FloatingAddressConfig { address, interface };
                let ip = address.address.addr();
                let scope = address
                    .interface
                    .clone()
                    .filter(|_| address.is_link_local());
                let earlier_line = line_by_ip.insert((ip, scope), text.referenced.line());
                reject_duplicate_or_node_address(ip, earlier_line, nodes).map(|()| address)
            });
            reporter.ok_or_report(text, address)
        });
        let addresses: Vec<_> = addresses.collect();
        let health_checks = entry.health_checks.iter().filter_map(|field| {
            let check = reject_close_connections_option(field.value.translate("", reporter)?)
                .and_then(require_health_check_port)
                .and_then(|check| reject_check_targeting_floating_address(check, &addresses));
            reporter.ok_or_report(field, check)
        });
        let group = FloatingAddressGroup {
            health_checks: health_checks.collect(),
            addresses,
            priority: entry.priority,
            hold_addresses_if_all_hosts_unhealthy: entry.keep_if_all_hosts_fail,
            standby_fails_checks: entry.standby_fails_checks,
        };
        reporter.ok_or_report(
            &entry.addresses,
            add_or_merge_floating_group(&mut groups, group),
        );
    }
    groups
}

/// Adds a group of floating addresses to `groups`. If an earlier group has the same link-local address
/// on another interface, the two are merged: only one node holds an address at a time, so they can only
/// fail over together. Fails if the settings of two such groups differ.
fn add_or_merge_floating_group(
    groups: &mut Vec<FloatingAddressGroup>,
    mut group: FloatingAddressGroup,
) -> Result<(), ValidationError> {
    let link_local = group.addresses.iter().filter(|entry| entry.is_link_local());
    let link_local: Vec<IpAddr> = link_local.map(|entry| entry.address.addr()).collect();
    for ip in link_local {
        let Some(index) = groups
            .iter()
            .position(|earlier| earlier.ips().any(|other| other == ip))
        else {
            continue;
        };
        let mut earlier = groups.remove(index);
        if earlier.priority != group.priority
            || earlier.hold_addresses_if_all_hosts_unhealthy
                != group.hold_addresses_if_all_hosts_unhealthy
        {
            return Err(ValidationError::new(
                format!(
                    "an earlier entry has {ip} too, so both move together, but their settings differ"
                ),
                "give both the same `priority` and `keep_if_all_hosts_fail`, or use another link-local address",
            ));
        }
        group
            .health_checks
            .retain(|check| !earlier.health_checks.contains(check));
        earlier.health_checks.append(&mut group.health_checks);
        earlier.standby_fails_checks |= group.standby_fails_checks;
        earlier.addresses.append(&mut group.addresses);
        group = earlier;
    }
    groups.push(group);
    Ok(())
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
fn reject_duplicate_or_node_address(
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

/// Rejects a floating address's health check that has no port, unless it runs a command. There is no
/// backend whose port the check could use.
fn require_health_check_port(check: HealthCheck) -> Result<HealthCheck, ValidationError> {
    match check.port.is_some() || matches!(check.probe, HealthProbe::Command(_)) {
        true => Ok(check),
        false => Err(ValidationError::new(
            "a check in `health_checks` has no `port`",
            "add the port of the server on this host, as in `port: 5432`",
        )),
    }
}

/// Rejects a health check whose target is one of the floating `addresses` that it guards. It would test
/// whichever node holds that address, and not this host.
fn reject_check_targeting_floating_address(
    check: HealthCheck,
    addresses: &[FloatingAddressConfig],
) -> Result<HealthCheck, ValidationError> {
    let mut ips = addresses.iter().map(|entry| entry.address.addr());
    match ips.find(|ip| check.address == Some(*ip)) {
        None => Ok(check),
        Some(ip) => Err(ValidationError::new(
            format!(
                "a check goes to the floating address {ip}, so it could never pass before a host has that address"
            ),
            "set `address` to one that this host always reaches, or remove it for 127.0.0.1",
        )),
    }
}

/// Rejects `close_connections: true` in a floating address's health check. That option closes the
/// connections to an unhealthy backend, and a floating address has no backends.
fn reject_close_connections_option(check: HealthCheck) -> Result<HealthCheck, ValidationError> {
    match check.close_connections_when_unhealthy {
        Some(true) => Err(ValidationError::new(
            "`close_connections` applies only to the backends of a service",
            "remove it from `health_checks`",
        )),
        _ => Ok(check),
    }
}
