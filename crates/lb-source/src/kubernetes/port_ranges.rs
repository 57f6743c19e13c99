//! Translates the annotations that concern the ports of a Service as a whole: its port ranges, and
//! the scope of its session affinity.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use lb_common::port_range::PortRanges;
use lb_model::{Endpoint, FrontendPorts, Service, ServiceName};

use super::{
    addresses::ServiceAddresses,
    annotations::{AFFINITY_SCOPE, PORT_RANGES},
};
use crate::{
    ObjectDiagnostics,
    rules::{self, ValidationError},
};

type Annotations = BTreeMap<String, String>;

/// Returns the ranges in the annotation `naru.dev/port-ranges`.
pub(super) fn parse_port_ranges(
    annotations: Option<&Annotations>,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Vec<FrontendPorts> {
    let text = annotations.and_then(|all| all.get(PORT_RANGES));
    let ranges = parse_range_list(text.map_or("", String::as_str));
    let field = format!("annotation {PORT_RANGES}");
    reporter
        .ok_or_report_field(&field, ranges)
        .unwrap_or_default()
}

fn parse_range_list(text: &str) -> Result<Vec<FrontendPorts>, ValidationError> {
    let mut ranges: Vec<FrontendPorts> = Vec::new();
    for item in text
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
    {
        for range in rules::parse_ports(item)? {
            if range.last.is_none() {
                return Err(ValidationError::new(
                    format!("`{item}` is a single port"),
                    "move it to spec.ports, or write a range as 10000-20000/udp",
                ));
            }
            if let Some(other) = ranges.iter().find(|other| other.overlaps(range)) {
                return Err(ValidationError::new(
                    format!("{range} overlaps {other}"),
                    "merge the two ranges",
                ));
            }
            if ranges.len() == PortRanges::CAPACITY {
                return Err(ValidationError::new(
                    format!("it has more than {} port ranges", PortRanges::CAPACITY),
                    "merge ranges",
                ));
            }
            ranges.push(range);
        }
    }
    Ok(ranges)
}

/// Returns whether session affinity keeps a client on one pod across all ports and port ranges of the
/// Service, and not for each port separately. Reports an invalid `naru.dev/affinity-scope`.
pub(super) fn affinity_spans_ports(
    annotations: Option<&Annotations>,
    template: &Service,
    (port_count, ranges): (usize, &[FrontendPorts]),
    reporter: &mut ObjectDiagnostics<'_>,
) -> bool {
    let has_affinity = template.affinity_timeout.is_some();
    let scope = annotations.and_then(|all| all.get(AFFINITY_SCOPE));
    let spans = match scope.map(|scope| scope.trim()) {
        None => Ok(has_affinity && !ranges.is_empty()),
        Some("port") => Ok(false),
        Some("service") if has_affinity => Ok(true),
        Some("service") => Err(ValidationError::new(
            "the Service has no session affinity",
            "set spec.sessionAffinity to ClientIP",
        )),
        Some(other) => Err(ValidationError::new(
            format!("`{other}` is not a scope"),
            "write service or port",
        )),
    };
    let checked = spans.and_then(|spans| match spans {
        true => rules::validate_count_of_ports_sharing_affinity(port_count + ranges.len())
            .map(|()| true),
        false => Ok(false),
    });
    let field = format!("annotation {AFFINITY_SCOPE}");
    reporter
        .ok_or_report_field(&field, checked)
        .unwrap_or_default()
}

/// Builds the load-balanced service for one port range in `naru.dev/port-ranges`. Its endpoints come
/// from the entries of `ports` with the range's protocol. If no entry has that protocol, they come from
/// all entries.
///
/// The range is not served on `spec.externalIPs`, because any user can write any address there.
pub(super) fn build_port_range_service(
    range: FrontendPorts,
    template: &Service,
    addresses: &ServiceAddresses,
    ports: &[(ServiceName, Arc<Service>, FrontendPorts)],
) -> Service {
    let has_protocol = |port: &FrontendPorts| port.protocol == range.protocol;
    let uses_all_ports = !ports.iter().any(|(_, _, port)| has_protocol(port));
    let sources = ports
        .iter()
        .filter(|(_, _, port)| uses_all_ports || has_protocol(port));
    let mut endpoints: BTreeMap<SocketAddr, Endpoint> = BTreeMap::new();
    for (addr, endpoint) in sources.flat_map(|(_, service, _)| &service.endpoints) {
        let any_port = SocketAddr::new(addr.ip(), 0);
        let known = endpoints.get(&any_port);
        if known.is_none_or(|known| endpoint.condition < known.condition) {
            endpoints.insert(any_port, endpoint.clone());
        }
    }
    let frontends_for =
        |ips: &BTreeSet<IpAddr>| ips.iter().map(|&ip| range.to_frontend_at(ip)).collect();
    Service {
        frontends: frontends_for(&addresses.load_balancer_ips),
        cluster_ip_frontends: frontends_for(&addresses.cluster_ips),
        endpoints,
        ..template.clone()
    }
}
