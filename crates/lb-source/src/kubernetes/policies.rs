//! Who may use a Service, and which endpoints serve whom.

use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use lb_model::TrafficPolicy;

use super::Sourced;
use crate::{About, Findings, rules};

/// The older form of `spec.loadBalancerSourceRanges`; the field wins over it.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// Kubernetes' default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY: i32 = 10_800;

/// Reads them, for each port of a Service alike.
pub(super) fn read(
    service: &Service,
    spec: &ServiceSpec,
    read: &mut lb_model::Service,
    about: &mut About<'_>,
) {
    let mut policy = |field: &str, text: &Option<String>| match text.as_deref() {
        None | Some("" | "Cluster") => TrafficPolicy::Cluster,
        Some("Local") => TrafficPolicy::Local,
        Some(other) => {
            let what = format!("spec.{field} `{other}` does not exist");
            about.problem(what, "write Cluster or Local");
            TrafficPolicy::Cluster
        }
    };
    read.external_policy = policy("externalTrafficPolicy", &spec.external_traffic_policy);
    read.internal_policy = policy("internalTrafficPolicy", &spec.internal_traffic_policy);
    read.affinity = affinity(spec, about);
    read.source_ranges = source_ranges(service, spec, about);
    read.health_check_port = health_check_port(spec, read.external_policy, about);
}

/// It has a meaning for load balancers' Services whose nodes keep to their own endpoints.
fn health_check_port(
    spec: &ServiceSpec,
    external: TrafficPolicy,
    about: &mut About<'_>,
) -> Option<u16> {
    let is_meant =
        spec.type_.as_deref() == Some("LoadBalancer") && external == TrafficPolicy::Local;
    let port = spec.health_check_node_port;
    let port = port.filter(|&it| is_meant && it != 0)?;
    about.read_in("spec.healthCheckNodePort", rules::port(port))
}

fn affinity(spec: &ServiceSpec, about: &mut About<'_>) -> Option<Duration> {
    match spec.session_affinity.as_deref() {
        None | Some("" | "None") => return None,
        Some("ClientIP") => {}
        Some(other) => {
            let what = format!("spec.sessionAffinity `{other}` does not exist");
            about.problem(what, "write None or ClientIP");
            return None;
        }
    }
    let config = spec.session_affinity_config.as_ref();
    let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let affinity = rules::affinity(seconds.unwrap_or(DEFAULT_AFFINITY).into());
    about.read_in("sessionAffinityConfig", affinity)
}

/// Whether it says, if at all, in a way that is understood who may use its addresses.
pub(crate) fn is_guarded(service: &Sourced<Service>) -> bool {
    let mut findings = Findings::default();
    if let Some(spec) = &service.object.spec {
        let mut about = findings.about(&service.origin, "");
        source_ranges(&service.object, spec, &mut about);
    }
    findings.problems.is_empty()
}

/// Whether only some may use its load balancer's addresses.
pub(super) fn has_ranges(service: &Service, spec: &ServiceSpec) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    let annotated = annotations.is_some_and(|all| all.contains_key(SOURCE_RANGES_ANNOTATION));
    let ranges = spec.load_balancer_source_ranges.as_deref();
    annotated || !ranges.unwrap_or_default().is_empty()
}

/// The networks that may use the load balancer's addresses; all where none is named.
fn source_ranges(service: &Service, spec: &ServiceSpec, about: &mut About<'_>) -> Vec<IpNet> {
    let field = spec.load_balancer_source_ranges.as_deref();
    let annotations = service.metadata.annotations.as_ref();
    let annotated = annotations.and_then(|all| all.get(SOURCE_RANGES_ANNOTATION));
    let (place, texts): (&str, Vec<&str>) = match (field.unwrap_or_default(), annotated) {
        ([], None) => return Vec::new(),
        ([], Some(list)) => {
            let texts = list.split(',').filter(|text| !text.trim().is_empty());
            (SOURCE_RANGES_ANNOTATION, texts.collect())
        }
        (ranges, _) => (
            "spec.loadBalancerSourceRanges",
            ranges.iter().map(String::as_str).collect(),
        ),
    };
    if spec.type_.as_deref() != Some("LoadBalancer") {
        let what = format!(
            "{place} has no effect: it applies only to Services of type \
                            LoadBalancer"
        );
        about.note(what);
        return Vec::new();
    }
    let networks = texts.into_iter().map(rules::network);
    let networks = networks.filter_map(|it| about.read_in(place, it));
    rules::networks(networks.collect())
}
