//! Formats the settings of services, floating addresses and BGP peers for the output of `naru check`.

use std::{
    collections::BTreeSet,
    fmt::Display,
    net::{IpAddr, SocketAddr},
};

use lb_common::{Addr, Family, ForwardingMode, internal::snat_addr_for_loopback_backends};
use lb_model::{
    BgpCommunity, BgpPeerConfig, Endpoint, EndpointCondition, FloatingAddressConfig,
    FloatingAddressGroup, FloatingPriority, FloatingRoute, HealthCheck, HealthProbe, PeerAsn,
    Service, SnatSourceKind, TrafficPolicy,
};

/// Returns the lines that `naru check` prints for a service: its forwarding mode, session affinity, any
/// optional settings, and its backends.
pub(super) fn describe_service(service: &Service) -> Vec<String> {
    let mut lines = vec![format!("mode: {}", describe_mode(service))];
    lines.extend(service.snat_source.map(|source| match source {
        SnatSourceKind::Node => "SNAT source: node".to_owned(),
        SnatSourceKind::Vip => "SNAT source: vip".to_owned(),
    }));
    if service.has_loopback_endpoint() {
        lines.extend(list_sources_on_localhost(service).map(describe_source_on_localhost));
    }
    lines.push(match (service.affinity_timeout, &service.affinity_group) {
        (None, _) => "session affinity: none".to_owned(),
        (Some(timeout), None) => format!("session affinity: {timeout:?}"),
        (Some(timeout), Some(_)) => {
            format!("session affinity: {timeout:?}, across the service's ports")
        }
    });
    if service.algorithm.is_hash_based() {
        lines.push(format!("Maglev slots: {}", service.maglev_slots));
    }
    lines.extend(
        service
            .slow_start
            .map(|time| format!("slow start: {time:?}")),
    );
    lines.extend(service.lets_removed_endpoints_finish.map(|may_finish| {
        let fate = if may_finish {
            "may finish"
        } else {
            "are reset"
        };
        format!("the connections of a removed backend {fate}")
    }));
    if service.retries_failed_flows == Some(false) {
        lines.push("a failed connection gets no other backend".to_owned());
    }
    let policies = [
        ("external", service.external_policy),
        ("internal", service.internal_policy),
    ];
    let local = policies
        .iter()
        .filter(|(_, policy)| *policy == TrafficPolicy::Local);
    lines.extend(local.map(|(kind, _)| format!("{kind} traffic policy: Local")));
    if !service.source_ranges.is_empty() {
        lines.push(format!(
            "source ranges: {}",
            join_with_commas(&service.source_ranges)
        ));
    } else if service.has_source_ranges_of_file {
        lines.push("source ranges: the list is empty, so all clients are admitted".to_owned());
    }
    let unused = service.list_annotations_needing_datapath();
    if service.is_announced_only && !unused.is_empty() {
        lines.push(format!(
            "without effect in this mode: {}",
            unused.join(", ")
        ));
    }
    lines.extend(service.health_check.iter().map(describe_health_check));
    lines.extend(service.endpoints.iter().map(describe_backend));
    lines
}

/// Returns the source that the service's backends on localhost see, in each of their families.
fn list_sources_on_localhost(service: &Service) -> impl Iterator<Item = IpAddr> {
    let ips = service.endpoints.keys().map(SocketAddr::ip);
    let families: BTreeSet<Family> = ips.filter(IpAddr::is_loopback).map(Family::of).collect();
    let sources = families
        .into_iter()
        .map(|family| match service.uses_localhost_as_source {
            true => Addr::loopback(family),
            false => snat_addr_for_loopback_backends(family),
        });
    sources.map(|source| source.to_ip())
}

/// Says that a server on localhost sees its clients as `source`, and names the setting that decides it.
pub(super) fn describe_source_on_localhost(source: IpAddr) -> String {
    let fact = format!("a server on localhost sees the clients as {source}");
    match source.is_loopback() {
        true => format!("{fact}, because of `snat_source: localhost`"),
        false => format!(
            "{fact}; if it admits only {}, give the service `snat_source: localhost` in the file",
            Addr::loopback(Family::of(source))
        ),
    }
}

fn describe_mode(service: &Service) -> &'static str {
    match (
        service.remote_forwarding_mode,
        service.has_external_servers_without_snat,
    ) {
        _ if service.is_announced_only => "announce",
        (ForwardingMode::Dsr, true) => "direct",
        (ForwardingMode::Dsr, false) => "dsr",
        (_, true) => "dnat",
        _ if service.set_by_user.forwarding_mode_is_set || service.frontends.is_empty() => "nat",
        _ => "nat, or the agent's --default-mode",
    }
}

fn describe_backend((address, endpoint): (&SocketAddr, &Endpoint)) -> String {
    let address = match address.port() {
        0 => format!("{} at the client's port", address.ip()),
        _ => address.to_string(),
    };
    let node = endpoint.node.as_ref().map(|node| format!(", node {node}"));
    let condition = match endpoint.condition {
        EndpointCondition::Ready => "",
        EndpointCondition::Backup(1) => ", backup",
        EndpointCondition::Backup(order) => &format!(", backup in place {order}"),
        EndpointCondition::Draining => ", terminating",
        EndpointCondition::Unhealthy => ", not ready",
    };
    format!(
        "backend: {address}, weight {}{}{condition}",
        endpoint.weight,
        node.unwrap_or_default()
    )
}

/// Describes a health check in one line. The arguments of a command are only counted, because they may
/// hold a password.
fn describe_health_check(check: &HealthCheck) -> String {
    match &check.probe {
        HealthProbe::Command(command) => format!(
            "health check: {check} arguments={}",
            command.arguments.len()
        ),
        _ => format!("health check: {check}"),
    }
}

/// Describes the addresses, the interface, the priorities and the checks of floating addresses.
pub(super) fn describe_floating_group(group: &FloatingAddressGroup) -> Vec<String> {
    let priority = match &group.priority {
        FloatingPriority::ThisNode(priority) => format!("{priority} on this host"),
        FloatingPriority::ByNode(priorities) => {
            let named = priorities
                .iter()
                .map(|(node, priority)| format!("{priority} on {node}"));
            join_with_commas(named.chain(["0 on other hosts".to_owned()]))
        }
    };
    let mut lines: Vec<String> = group.addresses.iter().map(describe_address).collect();
    lines.push(format!("priority: {priority}"));
    lines.extend(group.health_checks.iter().map(describe_health_check));
    if group.hold_addresses_if_all_hosts_unhealthy {
        lines.push("kept if the checks fail on all hosts".to_owned());
    }
    if group.standby_fails_checks {
        lines.push("a standby is meant to fail the checks".to_owned());
    }
    lines
}

fn describe_address(entry: &FloatingAddressConfig) -> String {
    let interface = match &entry.interface {
        Some(name) if entry.is_link_local() => name.clone(),
        Some(name) => format!("the interface in its subnet, or else on {name}"),
        None => "the interface in its subnet".to_owned(),
    };
    format!("address: {} on {interface}", entry.address)
}

/// Says whether BGP advertises a floating address, and why.
pub(super) fn describe_floating_route(
    entry: &FloatingAddressConfig,
    route: FloatingRoute,
) -> String {
    let verdict = match route {
        FloatingRoute::Advertised if entry.interface.is_none() => {
            "is in no subnet of this host, so add `interface` to its entry, and its owner advertises it"
        }
        FloatingRoute::Advertised => {
            "is advertised by its owner, because it is in no subnet of this host"
        }
        FloatingRoute::OnLink(subnet) => {
            &format!("is not advertised, because it is in the subnet {subnet}")
        }
        FloatingRoute::LinkLocal => "is not advertised, because it is link-local",
    };
    format!("BGP: {} {verdict}", entry.address.addr())
}

/// Describes a BGP peer in one line, without its password.
pub(super) fn describe_bgp_peer(peer: &BgpPeerConfig) -> String {
    let asn = match peer.asn {
        PeerAsn::Number(number) => format!("AS {number}"),
        PeerAsn::Internal => "internal".to_owned(),
        PeerAsn::External => "external".to_owned(),
    };
    let mut parts = vec![
        peer.display_address(),
        asn,
        format!("local AS {}", peer.local_asn),
    ];
    parts.extend(peer.vrf.as_ref().map(|vrf| format!("VRF {vrf}")));
    let options = [
        (peer.password.is_some(), "password"),
        (peer.bfd.is_some(), "BFD"),
        (peer.multihop, "multihop"),
    ];
    parts.extend(
        options
            .iter()
            .filter(|(is_set, _)| *is_set)
            .map(|(_, name)| (*name).to_owned()),
    );
    parts.join(", ")
}

/// Formats a BGP community in the syntax of the configuration: `ASN:VALUE`, or `large:A:B:C`.
pub(super) fn format_community(community: &BgpCommunity) -> String {
    match community {
        BgpCommunity::Standard(value) => format!("{}:{}", value >> 16, value & 0xffff),
        BgpCommunity::Large([global, first, second]) => format!("large:{global}:{first}:{second}"),
    }
}

/// Joins the texts of `items` with commas.
pub(super) fn join_with_commas(items: impl IntoIterator<Item = impl Display>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(", ")
}
