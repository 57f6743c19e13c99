//! Parses a Service's traffic policies, session affinity and source ranges.

use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use lb_model::TrafficPolicy;

use super::WithOrigin;
use crate::{Diagnostics, ObjectDiagnostics, rules};

/// The legacy annotation for `spec.loadBalancerSourceRanges`. The field takes precedence over it.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// Kubernetes' default of `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY_SECS: i32 = 10_800;

/// Parses the Service's policies into `template`, which holds the settings shared by all of its
/// ports.
pub(super) fn apply_service_traffic_settings(
    service: &Service,
    spec: &ServiceSpec,
    template: &mut lb_model::Service,
    reporter: &mut ObjectDiagnostics<'_>,
) {
    let mut policy = |field: &str, text: &Option<String>| match text.as_deref() {
        None | Some("" | "Cluster") => TrafficPolicy::Cluster,
        Some("Local") => TrafficPolicy::Local,
        Some(other) => {
            let message = format!("spec.{field} `{other}` does not exist");
            reporter.add_problem(message, "write Cluster or Local");
            TrafficPolicy::Cluster
        }
    };
    template.external_policy = policy("externalTrafficPolicy", &spec.external_traffic_policy);
    template.internal_policy = policy("internalTrafficPolicy", &spec.internal_traffic_policy);
    template.affinity_timeout = parse_affinity(spec, reporter);
    reporter.ok_or_report_field("annotation naru.dev/retry", rules::validate_retry(template));
    template.source_ranges = parse_source_ranges(service, spec, reporter);
    template.health_check_node_port =
        parse_health_check_port(spec, template.external_policy, reporter);
}

/// Parses `spec.healthCheckNodePort`, which applies only to LoadBalancer Services with
/// `externalTrafficPolicy: Local`.
fn parse_health_check_port(
    spec: &ServiceSpec,
    external: TrafficPolicy,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Option<u16> {
    let applies = spec.type_.as_deref() == Some("LoadBalancer") && external == TrafficPolicy::Local;
    let port = spec.health_check_node_port;
    let port = port.filter(|&number| applies && number != 0)?;
    reporter.ok_or_report_field("spec.healthCheckNodePort", rules::validate_port(port))
}

fn parse_affinity(spec: &ServiceSpec, reporter: &mut ObjectDiagnostics<'_>) -> Option<Duration> {
    match spec.session_affinity.as_deref() {
        None | Some("" | "None") => return None,
        Some("ClientIP") => {}
        Some(other) => {
            let message = format!("spec.sessionAffinity `{other}` does not exist");
            reporter.add_problem(message, "write None or ClientIP");
            return None;
        }
    }
    let config = spec.session_affinity_config.as_ref();
    let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let affinity =
        rules::validate_affinity_timeout(seconds.unwrap_or(DEFAULT_AFFINITY_SECS).into());
    reporter.ok_or_report_field("sessionAffinityConfig", affinity)
}

/// Returns whether the Service's source ranges are valid or absent.
pub(crate) fn has_valid_source_ranges(service: &WithOrigin<Service>) -> bool {
    let mut diagnostics = Diagnostics::default();
    if let Some(spec) = &service.object.spec {
        let mut reporter = diagnostics.reporter_for(&service.origin, "");
        parse_source_ranges(&service.object, spec, &mut reporter);
    }
    diagnostics.problems.is_empty()
}

/// Parses the client networks that may use the load balancer IPs. An empty list allows all clients.
fn parse_source_ranges(
    service: &Service,
    spec: &ServiceSpec,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Vec<IpNet> {
    let field = spec.load_balancer_source_ranges.as_deref();
    let annotations = service.metadata.annotations.as_ref();
    let annotated = annotations.and_then(|all| all.get(SOURCE_RANGES_ANNOTATION));
    let (field_name, texts): (&str, Vec<&str>) = match (field.unwrap_or_default(), annotated) {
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
        let message = format!(
            "{field_name} has no effect: it applies only to Services of type \
                            LoadBalancer"
        );
        reporter.warn(message);
        return Vec::new();
    }
    let networks = texts.into_iter().map(rules::parse_cidr);
    let networks = networks.filter_map(|result| reporter.ok_or_report_field(field_name, result));
    rules::normalize_cidrs(networks.collect())
}
