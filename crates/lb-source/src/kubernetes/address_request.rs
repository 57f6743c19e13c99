//! What a Service of type LoadBalancer asks of a load balancer: addresses, a pool, company.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServiceSpec};
use lb_common::Family;
use lb_model::{Balancer, Labels, TrafficPolicy};

use super::Key;
use crate::{About, rules};

/// MetalLB's annotations; the deprecated prefix is still read, and the other one wins.
const PREFIXES: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];
const ADDRESSES: &str = "loadBalancerIPs";
const POOL: &str = "address-pool";
const SHARING: &str = "allow-shared-ip";

/// Whether an annotation says what its author wants of Naru, and may say it wrongly: of a pool, and
/// of company, any text is one.
pub(crate) fn is_wish(annotation: &str) -> bool {
    let mut prefixes = PREFIXES.iter();
    annotation.starts_with(super::annotations::PREFIX)
        || prefixes.any(|it| annotation.strip_prefix(it) == Some(ADDRESSES))
}

/// Reads it. Where there are pools, addresses of its status that cannot be are passed over:
/// they are no wish of its author. What follows from its ports is not known yet.
pub(super) fn wish(
    service: &Service,
    spec: &ServiceSpec,
    pooled: bool,
    about: &mut About<'_>,
) -> Balancer {
    let annotations = service.metadata.annotations.as_ref();
    let annotated = |name: &str| {
        PREFIXES.iter().find_map(|prefix| {
            let key = format!("{prefix}{name}");
            let value = annotations?.get(&key)?.trim();
            Some((key, value)).filter(|(_, value)| !value.is_empty())
        })
    };
    let value = |name: &str| annotated(name).map(|(_, value)| value.to_owned());
    let field = spec.load_balancer_ip.as_deref().filter(|ip| !ip.is_empty());
    let asked: Vec<&str> = match (field, annotated(ADDRESSES)) {
        (Some(_), Some((key, _))) => {
            let what = format!(
                "both spec.loadBalancerIP and the annotation {key} request an \
                                address"
            );
            about.problem(what, "keep one of them");
            Vec::new()
        }
        (Some(ip), None) => vec![ip],
        (None, Some((_, list))) => list.split(',').map(str::trim).collect(),
        (None, None) => Vec::new(),
    };
    let mut requested = Vec::new();
    for text in &asked {
        let ip = about.read(rules::vip(text));
        requested.extend(ip.filter(|ip| !requested.contains(ip)));
    }
    let mut given = Vec::new();
    for text in ingress(service).iter().filter_map(|it| it.ip.as_deref()) {
        let ip = rules::vip(text);
        given.extend(match !pooled && asked.is_empty() {
            true => about.read(ip),
            false => ip.ok(),
        });
    }
    let pool = value(POOL);
    if let Some(pool) = pool.as_ref().filter(|_| !pooled) {
        about.note(format!("it requests pool {pool}, but no pool is defined"));
    }
    Balancer {
        namespace: Key::of(&service.metadata).namespace,
        namespace_labels: Labels::new(),
        labels: service.metadata.labels.clone().unwrap_or_default(),
        requested,
        pool,
        given,
        families: Vec::new(),
        one_family_will_do: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
        sharing_key: value(SHARING),
        backend_key: String::new(),
        external_policy: TrafficPolicy::default(),
        ports: BTreeMap::new(),
    }
}

/// What a Service says that it was given.
pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref();
    let ingress = status.and_then(|it| it.load_balancer.as_ref()?.ingress.as_deref());
    ingress.unwrap_or_default()
}

/// The addresses that another load balancer gave, as far as whoever proxies serves them: as
/// kube-proxy has it, all but those of `ipMode: Proxy`.
pub(super) fn served_elsewhere(service: &Service) -> BTreeSet<IpAddr> {
    let all = ingress(service).iter();
    let served = all.filter(|it| it.ip_mode.as_deref() != Some("Proxy"));
    served
        .filter_map(|it| rules::vip(it.ip.as_deref()?).ok())
        .collect()
}

/// The families of the cluster IPs that a Service was given.
pub(super) fn cluster_families(spec: &ServiceSpec) -> impl Iterator<Item = Family> {
    let cluster = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let cluster = cluster.filter_map(|ip| ip.parse::<IpAddr>().ok());
    cluster.map(Family::of)
}

/// The families that it needs addresses of, that of `ipFamilies[0]` first: those that it declares,
/// less those that the cluster gave it no cluster IP of where it merely prefers both.
pub(super) fn families(
    declared: &BTreeSet<Family>,
    spec: &ServiceSpec,
    wish: &Balancer,
) -> Vec<Family> {
    let cluster: BTreeSet<_> = cluster_families(spec).collect();
    let prefers = spec.ip_family_policy.as_deref() == Some("PreferDualStack");
    let families = match (declared.is_empty(), cluster.is_empty()) {
        (false, false) if prefers => cluster,
        (false, _) => declared.clone(),
        (true, _) if !wish.requested.is_empty() => {
            wish.requested.iter().copied().map(Family::of).collect()
        }
        (true, _) => cluster,
    };
    let first = spec.ip_families.as_ref().and_then(|it| it.first());
    let mut families: Vec<_> = families.into_iter().collect();
    families.sort_by_key(|family| first.is_some_and(|it| it != family.name()));
    families
}
