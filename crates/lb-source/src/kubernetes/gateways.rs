//! Translates each Gateway into an address request and one service per listener.

use std::{collections::BTreeMap, net::SocketAddr};

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use lb_common::Family;
use lb_model::{
    AddressRequest, DesiredState, Endpoint, FrontendPorts, MAX_BACKENDS_PER_SERVICE, ServiceName,
    ServiceSize,
};
use num_integer::Integer;

use super::{
    ObjectKey, address_request, annotations, cache::TranslationCache, index_by_key,
    input::CachedServiceTranslation, policies, service::parse_port,
};
use crate::{
    Diagnostics,
    gateway::{
        self, GatewayInputs,
        plan::{Backend, ConditionResult, Gateway, GatewayEvaluation, OVER_LIMIT, fail_condition},
    },
    health,
    metallb::MetalLbConfig,
};

/// Maximum weight of an endpoint after a Gateway route's backend weights are divided among
/// endpoints. The backend selection tables cannot represent finer ratios.
const MAX_SCALED_WEIGHT: u128 = 1_000_000;
/// Upper bound on the common denominator used to divide backend weights among endpoints. It
/// prevents overflow; shares are rounded if it is reached.
const MAX_DENOMINATOR: u128 = 1 << 48;

type Endpoints = BTreeMap<SocketAddr, Endpoint>;

impl TranslationCache {
    /// Takes the Gateways out of `desired`, and adds their warnings to `obsolete`.
    pub(super) fn remove_gateways(
        &mut self,
        desired: &mut DesiredState,
        obsolete: &mut Diagnostics,
    ) {
        for gateway in &self.gateway_evaluation.gateways {
            let name = gateway.load_balancer_name();
            desired.address_requests.remove(&name);
            desired.refused_services.remove(&name);
        }
        for (listener, ..) in self.gateway_listeners.drain(..) {
            desired.services.remove(&listener);
        }
        self.backends_and_over_limit_flag_per_gateway.clear();
        obsolete.extend_from(&self.gateway_diagnostics);
    }

    fn evaluate_gateway_objects(
        &self,
        metallb_config: &MetalLbConfig,
        diagnostics: &mut Diagnostics,
    ) -> GatewayEvaluation {
        let objects = &self.gateway_objects;
        let inputs = GatewayInputs {
            classes: index_by_key(&objects.classes, diagnostics),
            gateways: index_by_key(&objects.gateways, diagnostics),
            tcp_routes: index_by_key(&objects.tcp_routes, diagnostics),
            udp_routes: index_by_key(&objects.udp_routes, diagnostics),
            grants: index_by_key(&objects.grants, diagnostics),
            find_service: &|key| Some(&*self.translations_by_service.get(key)?.input.service),
            metallb_config,
        };
        gateway::evaluate_gateway_objects(&inputs, diagnostics)
    }

    /// Adds to `desired` an address request for each accepted Gateway, and a service for each listener.
    /// The objects of the Gateway API and all Services must already be in the cache.
    pub(super) fn translate_gateways(
        &mut self,
        (metallb_config, pools_only): (&MetalLbConfig, bool),
        desired: &mut DesiredState,
        all_diagnostics: &mut Diagnostics,
    ) {
        let mut diagnostics = Diagnostics::default();
        let mut plan = self.evaluate_gateway_objects(metallb_config, &mut diagnostics);
        for gateway in &mut plan.gateways {
            let (mut balancer, template) = parse_gateway_settings(gateway);
            if gateway.accepted.is_ok() && !pools_only {
                gateway.accepted = fail_condition(
                    "Pending",
                    "a Gateway gets its address from a pool",
                    "define an IPAddressPool",
                );
            }
            if gateway.accepted.is_err() {
                continue;
            }
            let listeners = gateway.listeners.iter();
            let listeners: Vec<_> = listeners
                .filter(|listener| listener.accepted.is_ok())
                .collect();
            let backends = listeners.iter().flat_map(|listener| &listener.backends);
            let backends: Vec<Backend> = backends.cloned().collect();
            let size = ServiceSize {
                frontend_count: listeners.len() * balancer.families.len().max(1),
                backend_count: self.count_backend_endpoints(&backends),
                source_range_count: listeners.len() * template.source_ranges.len(),
            };
            let checked = size.check_limits();
            self.backends_and_over_limit_flag_per_gateway
                .push((backends, checked.is_err()));
            if let Err(refusal) = checked {
                gateway.accepted = fail_condition(OVER_LIMIT, &refusal, "");
                desired
                    .refused_services
                    .insert(gateway.load_balancer_name(), refusal);
                continue;
            }
            for listener in listeners {
                let Ok((port, protocol)) = listener.accepted else {
                    continue;
                };
                let name = ServiceName(format!(
                    "{}:{}",
                    gateway.load_balancer_name(),
                    listener.name
                ));
                let (mut service, mut endpoint_diagnostics) =
                    (template.clone(), Diagnostics::default());
                if let Some(Err(error)) = template
                    .health_check
                    .as_ref()
                    .map(|check| health::require_tcp_port_for_health_check(check, protocol))
                {
                    let message = format!(
                        "listener {} ignores naru.dev/health-check: {}",
                        listener.name, error.message
                    );
                    gateway.annotation_validation_result = gateway
                        .annotation_validation_result
                        .clone()
                        .and(fail_condition("Invalid", message, &error.remedy));
                    service.health_check = None;
                }
                service.route_fault = listener.diagnose_routes().map(Box::new);
                service.route_backends = (listener.backends.iter())
                    .map(|backend| (backend.service.to_string(), backend.service_port_index))
                    .collect();
                service.endpoints = listener_endpoints(
                    &listener.backends,
                    &self.translations_by_service,
                    &mut endpoint_diagnostics,
                );
                diagnostics.extend_from(&endpoint_diagnostics);
                self.gateway_listeners.push((
                    name.clone(),
                    listener.backends.clone(),
                    endpoint_diagnostics,
                ));
                balancer
                    .ports
                    .insert(name.clone(), FrontendPorts::single(port, protocol));
                desired.services.insert(name, service);
            }
            balancer.namespace_labels = metallb_config.namespace_labels(&balancer.namespace);
            desired
                .address_requests
                .insert(gateway.load_balancer_name(), balancer);
        }
        plan.report_failures(&mut diagnostics);
        all_diagnostics.extend_from(&diagnostics);
        (self.gateway_evaluation, self.gateway_diagnostics) = (plan.into(), diagnostics);
    }

    /// Counts the endpoints of the Service ports that a route's `backends` refer to. Does not parse them,
    /// so that an oversized Gateway is cheap to refuse.
    fn count_backend_endpoints(&self, backends: &[Backend]) -> usize {
        let counts = backends.iter().filter_map(|backend| {
            let input = &self.translations_by_service.get(&backend.service)?.input;
            let ports = input.service.object.spec.as_ref()?.ports.as_ref()?;
            Some(input.count_endpoints(ports.get(backend.service_port_index)?))
        });
        counts.sum()
    }

    /// Updates the endpoints of listeners whose backend Services changed. Returns `None` if the Gateways must be
    /// translated again.
    pub(super) fn update_listener_endpoints(
        &self,
        changed: impl Fn(&ObjectKey) -> bool,
        desired: &mut DesiredState,
    ) -> Option<()> {
        for (backends, is_refused) in &self.backends_and_over_limit_flag_per_gateway {
            if backends.iter().any(|backend| changed(&backend.service))
                && (*is_refused
                    || self.count_backend_endpoints(backends) > MAX_BACKENDS_PER_SERVICE)
            {
                return None;
            }
        }
        for (name, backends, before) in &self.gateway_listeners {
            if backends.iter().any(|backend| changed(&backend.service)) {
                let mut diagnostics = Diagnostics::default();
                desired.services.get_mut(name)?.endpoints =
                    listener_endpoints(backends, &self.translations_by_service, &mut diagnostics);
                if diagnostics != *before {
                    return None;
                }
            }
        }
        Some(())
    }
}

/// Parses a Gateway's annotations as if it were a Service, and records errors in its conditions.
/// Returns the address request and the settings shared by all listeners.
fn parse_gateway_settings(gateway: &mut Gateway) -> (AddressRequest, lb_model::Service) {
    let mut as_service = Service::default();
    as_service.metadata.namespace = Some(gateway.object.key.namespace.clone());
    as_service.metadata.labels = Some(gateway.labels.clone());
    as_service.metadata.annotations = Some(gateway.annotations.clone());
    let spec = ServiceSpec {
        type_: Some("LoadBalancer".to_owned()),
        ..ServiceSpec::default()
    };
    let mut template = lb_model::Service {
        created_at: gateway.created_at,
        is_gateway_listener: true,
        ..lb_model::Service::default()
    };
    let (mut minor, mut fatal) = (Diagnostics::default(), Diagnostics::default());

    let reporter = &mut minor.reporter_for(&gateway.object.origin, "");
    if annotations::apply_annotations(Some(&gateway.annotations), &mut template, reporter)
        != Default::default()
    {
        reporter.add_problem(
            "naru.dev/weights has no effect on a Gateway",
            "set it on the backend's Service",
        );
    }
    for key in [annotations::PORT_RANGES, annotations::AFFINITY_SCOPE] {
        if gateway.annotations.contains_key(key) {
            let message = format!("{key} has no effect on a Gateway");
            reporter.add_problem(message, "use a Service of type LoadBalancer");
        }
    }
    // Errors below are fatal: ignoring them would admit all clients or allocate an unintended
    // address.
    let reporter = &mut fatal.reporter_for(&gateway.object.origin, "");
    if template.is_announced_only {
        reporter.add_problem(
            "mode announce leaves the packets to kube-proxy, which knows no Gateway",
            "use a Service of type LoadBalancer",
        );
    }
    policies::apply_service_traffic_settings(&as_service, &spec, &mut template, reporter);
    let mut request =
        address_request::parse_load_balancer_ip_request(&as_service, &spec, true, reporter);
    if !gateway.requested_addresses.is_empty() {
        if !request.requested_addresses.is_empty() {
            let message =
                "both spec.addresses and the annotation loadBalancerIPs request an address";
            reporter.add_problem(message, "keep one of them");
        }
        request.requested_addresses = gateway
            .requested_addresses
            .iter()
            .flatten()
            .copied()
            .collect();
    }
    let declared = match gateway.requested_addresses.len() > 1
        && gateway.requested_addresses.contains(&None)
    {
        true => [Family::V4, Family::V6].into(),
        false => [].into(),
    };
    request.families =
        address_request::families_needing_load_balancer_ip(&declared, &spec, &request);
    request.status_addresses = gateway.status_addresses();

    gateway.accepted = gateway
        .accepted
        .clone()
        .and(condition_from_diagnostics("InvalidParameters", &fatal));
    gateway.annotation_validation_result = condition_from_diagnostics("Invalid", &fatal)
        .and(condition_from_diagnostics("Invalid", &minor))
        .and(
            fatal
                .warnings
                .iter()
                .find(|warning| !warning.remedy.is_empty())
                .map_or(Ok(()), |mistake| {
                    fail_condition("Invalid", &mistake.message, &mistake.remedy)
                }),
        );
    (request, template)
}

fn condition_from_diagnostics(reason: &'static str, diagnostics: &Diagnostics) -> ConditionResult {
    let first = diagnostics.problems.first();
    first.map_or(Ok(()), |problem| {
        fail_condition(reason, &problem.message, &problem.remedy)
    })
}

/// Returns the weighted endpoints of all backends of a listener.
fn listener_endpoints(
    backends: &[Backend],
    services: &BTreeMap<ObjectKey, CachedServiceTranslation>,
    diagnostics: &mut Diagnostics,
) -> Endpoints {
    let per_backend = backends.iter().filter_map(|backend| {
        let input = &services.get(&backend.service)?.input;
        let (service, label) = (
            &input.service.object,
            format!("Service {}", backend.service),
        );
        let reporter = &mut diagnostics.reporter_for(&input.service.origin, &label);
        let port = service
            .spec
            .as_ref()?
            .ports
            .as_ref()?
            .get(backend.service_port_index)?;
        let port = reporter.ok_or_report(parse_port(port))?;
        let annotations = service.metadata.annotations.as_ref();
        let weights = annotations::apply_annotations(
            annotations,
            &mut lb_model::Service::default(),
            reporter,
        );
        Some((
            backend.weight,
            input.collect_endpoints(&backend.service, &port, &weights, reporter),
        ))
    });
    split_backend_weights_over_endpoints(per_backend.collect())
}

/// Divides each backend's weight among its endpoints, so that the number of endpoints does not
/// affect the backend's share.
fn split_backend_weights_over_endpoints(mut backends: Vec<(u32, Endpoints)>) -> Endpoints {
    let endpoints = backends
        .iter_mut()
        .flat_map(|(_, endpoints)| endpoints.values_mut());
    for endpoint in endpoints.filter(|endpoint| !endpoint.is_usable()) {
        endpoint.weight = 0;
    }
    // A slot table holds endpoints of only one IP family and one condition, so sum each group
    // separately.
    let group =
        |n: usize, addr: &SocketAddr, endpoint: &Endpoint| (n, addr.is_ipv4(), endpoint.condition);
    let mut sums: BTreeMap<_, u128> = BTreeMap::new();
    for (n, (_, endpoints)) in backends.iter().enumerate() {
        for (addr, endpoint) in endpoints {
            *sums.entry(group(n, addr, endpoint)).or_default() += u128::from(endpoint.weight);
        }
    }
    // Exact ratios keep round-robin tables short.
    let denominator = sums.values().fold(1, |multiple, &sum| {
        sum.max(1).lcm(&multiple).min(MAX_DENOMINATOR)
    });
    let mut shares: BTreeMap<SocketAddr, (u128, Endpoint)> = BTreeMap::new();
    for (n, (weight, endpoints)) in backends.into_iter().enumerate() {
        for (addr, endpoint) in endpoints {
            let sum = sums[&group(n, &addr, &endpoint)].max(1);
            let share = u128::from(weight) * u128::from(endpoint.weight) * denominator / sum;
            let condition = endpoint.condition;
            let (total, merged) = shares.entry(addr).or_insert((0, endpoint));
            *total += share;
            merged.condition = merged.condition.min(condition);
        }
    }
    let share_values = || shares.values().map(|entry| entry.0);
    let min_unit = share_values()
        .max()
        .unwrap_or(0)
        .div_ceil(MAX_SCALED_WEIGHT);
    let unit = share_values()
        .fold(0, |divisor, share| share.gcd(&divisor))
        .max(min_unit)
        .max(1);
    let endpoints = shares.into_iter().map(|(addr, (share, endpoint))| {
        let weight = share.div_ceil(unit) as u32;
        // Topology hints would override the weights.
        (
            addr,
            Endpoint {
                weight,
                hints: None,
                ..endpoint
            },
        )
    });
    endpoints.collect()
}
