//! Translates a Kubernetes Service into one load-balanced service per port.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::{
    api::core::v1::{ServicePort, ServiceSpec},
    apimachinery::pkg::util::intstr::IntOrString,
};
use lb_common::{Family, maglev};
use lb_model::{Frontend, FrontendPorts, NodePort, ServiceName, ServiceSize};

use super::{
    ObjectKey, TranslateOptions, WithOrigin, address_request,
    addresses::{self, ServiceAddresses},
    annotations::{self, EndpointWeights},
    input::{ParsedPort, ServiceTranslationInputs, TranslatedService},
    policies, port_ranges,
};
use crate::{
    Diagnostics, ObjectDiagnostics, health,
    object::{self, is_valid_kubernetes_name},
    rules,
};

/// Translates a Service into one service per port and an optional address request.
pub(super) fn translate_service(
    key: &ObjectKey,
    input: &ServiceTranslationInputs,
    options: &TranslateOptions,
    diagnostics: &mut Diagnostics,
) -> TranslatedService {
    let WithOrigin { origin, object } = &*input.service;
    let label = format!("Service {key}");
    let reporter = &mut diagnostics.reporter_for(origin, &label);
    let Some(spec) = &object.spec else {
        reporter.add_problem("spec is missing", "write its ports and type");
        return TranslatedService::default();
    };
    // The settings shared by all ports of the Service.
    let mut template = lb_model::Service {
        created_at: object::creation_time(&object.metadata),
        has_endpoints_set_by_hand: spec.selector.iter().flatten().next().is_none()
            && key.to_string() != "default/kubernetes",
        ..lb_model::Service::default()
    };
    let weights = annotations::apply_annotations(
        object.metadata.annotations.as_ref(),
        &mut template,
        reporter,
    );
    let annotations = object.metadata.annotations.as_ref();
    let ranges = port_ranges::parse_port_ranges(annotations, reporter);
    let Some(addresses) = addresses::parse_addresses(object, spec, options, reporter) else {
        return TranslatedService::default();
    };
    policies::apply_service_traffic_settings(object, spec, &mut template, reporter);
    template.health_check_node_port = template
        .health_check_node_port
        .filter(|_| !options.coexists_with_kube_proxy);
    template.ips_of_other_load_balancers = addresses.ips_from_other_load_balancer.clone();

    let ports = spec.ports.as_deref().unwrap_or_default();
    if ports.is_empty() {
        reporter.add_problem("spec.ports is empty", "name at least one port");
    }
    if port_ranges::affinity_spans_ports(annotations, &template, (ports.len(), &ranges), reporter) {
        template.affinity_group = Some(key.to_string());
    }
    let mut ips_left_to_kube_proxy = BTreeSet::new();
    if options.coexists_with_kube_proxy && !needs_features_beyond_kube_proxy(&template, &weights) {
        // kube-proxy learns of a load balancer address only from the status.
        ips_left_to_kube_proxy = address_request::ingress_ips_with_vip_mode(object);
        ips_left_to_kube_proxy.extend(&addresses.external_ips);
    }
    let size = count_frontends_backends_and_source_ranges(
        (spec, ranges.len()),
        &addresses,
        &template,
        input,
    );
    if let Err(refusal) = size.check_limits() {
        return TranslatedService {
            size_limit_error: Some(refusal),
            ..TranslatedService::default()
        };
    }
    input.warn_of_unused_weights(&weights, reporter);
    let (mut seen_names, mut seen_numbers) = (BTreeSet::new(), BTreeSet::new());
    let mut services = Vec::new();
    for port in ports {
        let Some(port) = reporter.ok_or_report(parse_port(port)) else {
            continue;
        };
        let ParsedPort { name, number, .. } = &port;
        if !name.is_empty() && !is_valid_kubernetes_name(name) {
            let message = format!("Kubernetes does not accept `{name}` as the name of a port");
            reporter.add_problem(message, "use lower-case letters, digits and `-`");
            continue;
        }
        if !seen_names.insert(name.clone()) {
            let message = match name.as_str() {
                "" => "it has several ports, and not all have a name".to_owned(),
                _ => format!("two ports are called {name}"),
            };
            reporter.add_problem(message, "give each port a name of its own");
            continue;
        }
        if !seen_numbers.insert((*number, port.protocol)) && !addresses.external_ips.is_empty() {
            let message = format!("it has port {number}/{} twice", port.protocol);
            reporter.add_problem(message, "remove one of the two");
            continue;
        }
        if addresses.every_port_needs_node_port && port.node_port.is_none() {
            let message = format!(
                "port {number} has no nodePort, and Naru does not allocate one: \
                                write one"
            );
            reporter.warn(message);
        }
        if !addresses.has_anything_to_serve_on_port(&port) {
            continue;
        }
        let endpoints = input.collect_endpoints(key, &port, &weights, reporter);
        let frontend_port = FrontendPorts::single(port.number, port.protocol);
        let frontends_for = |ips: &BTreeSet<IpAddr>| -> BTreeSet<Frontend> {
            ips.iter()
                .map(|&ip| frontend_port.to_frontend_at(ip))
                .collect()
        };
        // A pod in the host's network may listen at an external IP itself, where packets would loop.
        let mut external_ip_frontends = frontends_for(&addresses.external_ips);
        external_ip_frontends.retain(|frontend| !endpoints.contains_key(&frontend.addr));
        let served = lb_model::Service {
            frontends: frontends_for(&addresses.load_balancer_ips),
            external_ip_frontends,
            ips_left_to_kube_proxy: ips_left_to_kube_proxy.clone(),
            cluster_ip_frontends: match can_forward_to_all_target_ports(
                port.number,
                &port,
                &endpoints,
            ) {
                true => frontends_for(&addresses.cluster_ips),
                false => BTreeSet::new(),
            },
            node_port: build_node_port(&port, &addresses, &endpoints),
            endpoints,
            ..template.clone()
        };
        if addresses.is_externally_reachable(&port)
            && let Some(error) = sctp_target_port_error(&port, &addresses)
        {
            reporter.add_problem(error.message, error.remedy);
        } else if port.node_port.is_some()
            && addresses.serves_node_ports
            && served.node_port.is_none()
        {
            reporter.warn(format!(
                "port {number} has no node port: over SCTP a node port has to equal the targetPort"
            ));
        }
        if served.cluster_ip_frontends.is_empty() && !addresses.cluster_ips.is_empty() {
            reporter.warn(format!(
                "port {number} is not served at its cluster IP: over SCTP the port has to equal the \
                 targetPort"
            ));
        }
        if !served.has_frontend() && !addresses.allocates_ips_from_pool {
            continue;
        }
        if let Some(check) = &template.health_check {
            let result = health::require_tcp_port_for_health_check(check, port.protocol);
            reporter.ok_or_report_field("annotation naru.dev/health-check", result);
        }
        validate_service(&served, reporter);
        for endpoint in &served.endpoints {
            let result = rules::reject_port_rewrite_in_direct_mode(&served, endpoint, *number);
            reporter.ok_or_report_field("annotation naru.dev/mode", result);
        }
        if addresses.allocates_ips_from_pool {
            // The frontend is not allocated yet, so only the endpoint ports can be validated.
            for &endpoint in served.endpoints.keys() {
                reporter.ok_or_report(rules::reject_sctp_port_rewrite(
                    endpoint,
                    *number,
                    port.protocol,
                ));
            }
        }
        let name = match name.as_str() {
            "" => ServiceName(format!("{key}:{number}")),
            _ => ServiceName(format!("{key}:{name}")),
        };
        services.push((name, Arc::new(served), frontend_port));
    }
    let port_count = services.len();
    if !ranges.is_empty() {
        let result = rules::require_health_check_port_for_port_range(&template);
        reporter.ok_or_report_field("annotation naru.dev/health-check", result);
    }
    for range in ranges {
        let ports = &services[..port_count];
        let served = port_ranges::build_port_range_service(range, &template, &addresses, ports);
        if served.has_frontend() || addresses.allocates_ips_from_pool {
            validate_service(&served, reporter);
            services.push((
                ServiceName(format!("{key}:{range}")),
                Arc::new(served),
                range,
            ));
        }
    }
    let balanced_ports = services
        .iter()
        .map(|(name, _, ports)| (name.clone(), *ports));
    let balanced_ports: BTreeMap<_, _> = balanced_ports.collect();
    let services = services.into_iter().map(|(name, served, _)| (name, served));
    let balancer = addresses
        .address_request
        .filter(|_| !balanced_ports.is_empty());
    let balancer = balancer.map(|mut request| {
        request.external_policy = template.external_policy;
        let selector = spec.selector.iter().flatten();
        let selector: Vec<_> = selector
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        request.pod_selector = selector.join(",");
        request.ports = balanced_ports;
        Arc::new(request)
    });
    TranslatedService {
        ports: services.collect(),
        address_request: balancer,
        ips_from_other_load_balancer: addresses.ips_from_other_load_balancer,
        size_limit_error: None,
    }
}

/// Returns whether the Service's annotations configure backend selection in a way that kube-proxy cannot
/// provide: an algorithm, a health check, slow start, weights, or session affinity across ports.
fn needs_features_beyond_kube_proxy(
    template: &lb_model::Service,
    weights: &EndpointWeights,
) -> bool {
    template.set_by_user.algorithm_is_set
        || template.health_check.is_some()
        || template.slow_start.is_some()
        || template.retries_failed_flows == Some(true)
        || template.affinity_group.is_some()
        || *weights != EndpointWeights::default()
}

/// Counts the frontends, backends and source ranges that a Service needs, for comparison with the size
/// limits. Cluster IPs count even if kube-proxy serves them, so that all nodes get the same result.
fn count_frontends_backends_and_source_ranges(
    (spec, range_count): (&ServiceSpec, usize),
    addresses: &ServiceAddresses,
    template: &lb_model::Service,
    input: &ServiceTranslationInputs,
) -> ServiceSize {
    let ports = spec.ports.as_deref().unwrap_or_default();
    let pool_ips = match &addresses.address_request {
        Some(request) if addresses.allocates_ips_from_pool => request.families.len().max(1),
        _ => 0,
    };
    let ips = pool_ips
        + addresses.load_balancer_ips.len()
        + addresses.external_ips.len()
        + addresses::cluster_ips(spec).len();
    let endpoint_counts = ports.iter().map(|port| input.count_endpoints(port));
    let endpoints_of_range = endpoint_counts.clone().max().unwrap_or_default();
    ServiceSize {
        frontend_count: (ports.len() + range_count) * ips.max(1),
        backend_count: endpoint_counts.sum::<usize>() + range_count * endpoints_of_range,
        source_range_count: (ports.len() + range_count) * template.source_ranges.len(),
    }
}

/// Returns the node port of a Service port with its IP families. Returns `None` if there is none,
/// or if it would need an SCTP port rewrite.
fn build_node_port(
    port: &ParsedPort,
    addresses: &ServiceAddresses,
    endpoints: &BTreeMap<SocketAddr, lb_model::Endpoint>,
) -> Option<NodePort> {
    let number = port
        .node_port
        .filter(|_| addresses.serves_node_ports || addresses.node_ports_left_to_kube_proxy)?;
    if !can_forward_to_all_target_ports(number, port, endpoints) {
        return None;
    }
    let mut families = addresses.families.clone();
    if families.is_empty() {
        families = endpoints.keys().map(|addr| Family::of(addr.ip())).collect();
    }
    if families.is_empty() {
        families.insert(Family::V4);
    }
    Some(NodePort {
        port: number,
        protocol: port.protocol,
        families,
        left_to_kube_proxy: addresses.node_ports_left_to_kube_proxy,
        is_wildcard: false,
    })
}

/// Returns whether packets for the port `from` can be sent to the target port of every endpoint. That is
/// false only for SCTP with a different target port, because SCTP ports cannot be rewritten.
fn can_forward_to_all_target_ports(
    from: u16,
    port: &ParsedPort,
    endpoints: &BTreeMap<SocketAddr, lb_model::Endpoint>,
) -> bool {
    let targets = endpoints.keys().map(SocketAddr::port);
    let mut targets = targets.chain(port.target_port);
    targets.all(|target| rules::can_forward_between_ports(port.protocol, from, target))
}

/// Returns an error if an SCTP port has a different `targetPort`, since SCTP ports cannot be
/// rewritten.
fn sctp_target_port_error(
    port: &ParsedPort,
    addresses: &ServiceAddresses,
) -> Option<rules::ValidationError> {
    let target = port.target_port?;
    let from = match port
        .node_port
        .filter(|_| addresses.every_port_needs_node_port)
    {
        Some(number) => number,
        None => port.number,
    };
    if rules::can_forward_between_ports(port.protocol, from, target) {
        return None;
    }
    Some(rules::ValidationError::new(
        format!(
            "port {from} has targetPort {target}: over SCTP the port cannot be changed, because \
             the checksum covers the whole packet"
        ),
        "make the two equal, or remove the port",
    ))
}

/// Checks that each endpoint of a service is usable with its frontends. Also warns if the Maglev
/// table is too small for the number of endpoints.
fn validate_service(service: &lb_model::Service, reporter: &mut ObjectDiagnostics<'_>) {
    let family = |addr: &SocketAddr| Family::of(addr.ip());
    let families: BTreeSet<Family> = service.endpoints.keys().map(family).collect();
    // All frontends have the same port and protocol, so one of them stands for all, except where an
    // endpoint equals a frontend.
    for (position, frontend) in service.frontends_except_node_port().enumerate() {
        let endpoints = match position {
            0 => service.endpoints.range(..),
            _ if frontend.is_range() => service
                .endpoints
                .range(SocketAddr::new(frontend.addr.ip(), 0)..=frontend.addr),
            _ => service.endpoints.range(frontend.addr..=frontend.addr),
        };
        for (&endpoint, _) in endpoints {
            reporter.ok_or_report(rules::validate_endpoint_for_frontend(endpoint, frontend));
        }
        let required = family(&frontend.addr);
        if !families.is_empty() && !families.contains(&required) {
            let message = format!("frontend {frontend} has no backend: no endpoint is {required}");
            reporter.warn(message);
        }
    }
    let (slots, n) = (service.maglev_slots, service.endpoints.len() as u64);
    let uneven = u64::from(slots) < n * 100 && slots < maglev::DEFAULT_SLOTS;
    if service.algorithm.is_hash_based() && uneven {
        reporter.warn(format!(
            "{slots} Maglev slots are too few to balance {n} endpoints evenly; use at least 100 \
             for each endpoint"
        ));
    }
}

pub(super) fn parse_port(port: &ServicePort) -> Result<ParsedPort, rules::ValidationError> {
    Ok(ParsedPort {
        name: port.name.clone().unwrap_or_default(),
        number: rules::validate_port(port.port)?,
        target_port: match port.target_port {
            // An unset target port reads as 0 from some tools.
            None | Some(IntOrString::String(_) | IntOrString::Int(0)) => None,
            Some(IntOrString::Int(target)) => Some(rules::validate_port(target)?),
        },
        node_port: match port.node_port {
            None | Some(0) => None,
            Some(number) => Some(rules::validate_port(number)?),
        },
        protocol: rules::parse_protocol(port.protocol.as_deref())?,
    })
}
