//! Parses a LoadBalancer Service's address request: specific IPs, a pool, and an IP sharing key.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServiceSpec};
use lb_common::Family;
use lb_model::{AddressRequest, CauseAndRemedy, Labels, TrafficPolicy};

use super::ObjectKey;
use crate::{ObjectDiagnostics, rules};

/// The prefixes of MetalLB's annotations. The current prefix takes precedence over the deprecated
/// one.
const METALLB_PREFIXES: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];
const IPS_ANNOTATION: &str = "loadBalancerIPs";
const POOL_ANNOTATION: &str = "address-pool";
const SHARING_ANNOTATION: &str = "allow-shared-ip";

/// Returns whether an invalid value of this annotation makes Naru reject the Service. That is true of
/// `naru.dev/*` and MetalLB's `loadBalancerIPs`. The annotations for pool names and IP sharing keys
/// accept any text.
pub(crate) fn is_annotation_value_validated(annotation: &str) -> bool {
    let mut prefixes = METALLB_PREFIXES.iter();
    annotation.starts_with(super::annotations::PREFIX)
        || prefixes.any(|prefix| annotation.strip_prefix(prefix) == Some(IPS_ANNOTATION))
}

/// Returns the name of MetalLB's annotation that `key` is probably meant to be, unless it is that annotation.
/// Other load balancers use the same names with their own prefixes.
fn correct_annotation_name(key: &str) -> Option<&'static str> {
    let (prefix, name) = key.split_at(key.find('/')? + 1);
    let is_similar = |text: &str, known: &str| {
        text.len() <= 2 * known.len()
            && 4 * strsim::damerau_levenshtein(&text.to_lowercase(), &known.to_lowercase())
                <= known.len()
    };
    if !is_similar(prefix.split(['.', '/']).next()?, "metallb") {
        return None;
    }
    let known = [IPS_ANNOTATION, POOL_ANNOTATION, SHARING_ANNOTATION]
        .into_iter()
        .find(|known| is_similar(name, known))?;
    (name != known || !METALLB_PREFIXES.contains(&prefix)).then_some(known)
}

/// Parses which load balancer IPs, pool and sharing key a Service requests. The caller fills in the
/// fields that depend on the ports.
///
/// If addresses are allocated from pools, invalid IPs in the status are ignored, because the user
/// did not write them.
pub(super) fn parse_load_balancer_ip_request(
    service: &Service,
    spec: &ServiceSpec,
    pools_only: bool,
    reporter: &mut ObjectDiagnostics<'_>,
) -> AddressRequest {
    let annotations = service.metadata.annotations.as_ref();
    let annotated = |name: &str| {
        METALLB_PREFIXES.iter().find_map(|prefix| {
            let key = format!("{prefix}{name}");
            let value = annotations?.get(&key)?.trim();
            Some((key, value)).filter(|(_, value)| !value.is_empty())
        })
    };
    for key in annotations.into_iter().flat_map(BTreeMap::keys) {
        if let Some(name) = correct_annotation_name(key).filter(|name| annotated(name).is_none()) {
            reporter.warn_of_mistake(CauseAndRemedy::new(
                format!("the annotation {key} is unknown, and has no effect"),
                format!("write metallb.io/{name}"),
            ));
        }
    }
    let value = |name: &str| annotated(name).map(|(_, value)| value.to_owned());
    let field = spec.load_balancer_ip.as_deref().filter(|ip| !ip.is_empty());
    let requested_ips: Vec<&str> = match (field, annotated(IPS_ANNOTATION)) {
        (Some(_), Some((key, _))) => {
            let message = format!(
                "both spec.loadBalancerIP and the annotation {key} request an \
                                address"
            );
            reporter.add_problem(message, "keep one of them");
            Vec::new()
        }
        (Some(ip), None) => vec![ip],
        (None, Some((_, list))) => list.split(',').map(str::trim).collect(),
        (None, None) => Vec::new(),
    };
    let mut requested = Vec::new();
    for text in &requested_ips {
        let ip = reporter.ok_or_report(rules::parse_vip(text));
        requested.extend(ip.filter(|ip| !requested.contains(ip)));
    }
    let mut assigned = Vec::new();
    for text in load_balancer_ingress(service)
        .iter()
        .filter_map(|entry| entry.ip.as_deref())
    {
        let ip = rules::parse_vip(text);
        assigned.extend(match !pools_only && requested_ips.is_empty() {
            true => reporter.ok_or_report(ip),
            false => ip.ok(),
        });
    }
    let pool = value(POOL_ANNOTATION);
    if let Some(pool) = pool.as_ref().filter(|_| !pools_only) {
        reporter.warn(format!("it requests pool {pool}, but no pool is defined"));
    }
    AddressRequest {
        namespace: ObjectKey::from_metadata(&service.metadata).namespace,
        namespace_labels: Labels::new(),
        labels: service.metadata.labels.clone().unwrap_or_default(),
        requested_addresses: requested,
        requested_pool: pool,
        status_addresses: assigned,
        former_addresses: Vec::new(),
        families: Vec::new(),
        prefer_dual_stack: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
        ip_sharing_key: value(SHARING_ANNOTATION),
        pod_selector: String::new(),
        external_policy: TrafficPolicy::default(),
        ports: BTreeMap::new(),
    }
}

/// Returns the Service's `status.loadBalancer.ingress` entries.
pub fn load_balancer_ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref();
    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref());
    ingress.unwrap_or_default()
}

/// Returns the ingress IPs that a service proxy must serve for another load balancer. As in
/// kube-proxy, these are all except those with `ipMode: Proxy`.
pub(super) fn ingress_ips_with_vip_mode(service: &Service) -> BTreeSet<IpAddr> {
    let all = load_balancer_ingress(service).iter();
    let served = all.filter(|entry| entry.ip_mode.as_deref() != Some("Proxy"));
    served
        .filter_map(|entry| rules::parse_vip(entry.ip.as_deref()?).ok())
        .collect()
}

/// Returns the IP families of the Service's cluster IPs.
pub(super) fn cluster_ip_families(spec: &ServiceSpec) -> impl Iterator<Item = Family> {
    let cluster = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let cluster = cluster.filter_map(|ip| ip.parse::<IpAddr>().ok());
    cluster.map(Family::of)
}

/// Returns the IP families that need a load balancer IP, with `ipFamilies[0]` first. These are the
/// declared families, but with `PreferDualStack` only those that have a cluster IP. If none are
/// declared, the requested IPs or the cluster IPs decide.
pub(super) fn families_needing_load_balancer_ip(
    declared: &BTreeSet<Family>,
    spec: &ServiceSpec,
    request: &AddressRequest,
) -> Vec<Family> {
    let cluster: BTreeSet<_> = cluster_ip_families(spec).collect();
    let prefers = spec.ip_family_policy.as_deref() == Some("PreferDualStack");
    let families = match (declared.is_empty(), cluster.is_empty()) {
        (false, false) if prefers => cluster,
        (false, _) => declared.clone(),
        (true, _) if !request.requested_addresses.is_empty() => request
            .requested_addresses
            .iter()
            .copied()
            .map(Family::of)
            .collect(),
        (true, _) => cluster,
    };
    let first = spec.ip_families.as_ref().and_then(|names| names.first());
    let mut families: Vec<_> = families.into_iter().collect();
    families.sort_by_key(|family| first.is_some_and(|name| name != family.name()));
    families
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_misses_of_metallbs_annotations_are_corrected() {
        for (key, correction) in [
            ("metallb.io/loadBalancerIP", Some(IPS_ANNOTATION)),
            ("metallb.universe.tf/loadbalancerips", Some(IPS_ANNOTATION)),
            ("metalb.io/address-pool", Some(POOL_ANNOTATION)),
            (
                "metallb.universe.io/allow-shared-ip",
                Some(SHARING_ANNOTATION),
            ),
            ("metallb.universe.tf/address-pool", None),
            ("metallb.io/ip-allocated-from-pool", None),
            ("kube-vip.io/loadbalancerIPs", None),
            ("purelb.io/allow-shared-ip", None),
        ] {
            assert_eq!(correct_annotation_name(key), correction, "{key}");
        }
    }
}
