//! A Gateway → a balancer, and a service for each of its listeners.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use lb_common::Family;
use lb_model::{Balancer, BalancerName, Desired, Endpoint, ServiceName};
use num_integer::Integer;

use super::{
    Key, address_request, annotations,
    cache::{Entry, Known},
    policies,
    service::read_port,
};
use crate::{
    Findings,
    gateway::plan::{Backend, Check, Gateway, Plan, fault},
    health,
    metallb::Lan,
};

/// The highest weight that an endpoint gets. No slot table is finer.
const HEAVIEST: u128 = 1_000_000;
/// Limits the common denominator of weights, so that nothing overflows. Shares are rounded then.
const FINEST: u128 = 1 << 48;

type Endpoints = BTreeMap<SocketAddr, Endpoint>;
type Served = (
    Vec<(BalancerName, Arc<Balancer>)>,
    Vec<(ServiceName, Arc<lb_model::Service>)>,
);

impl Known {
    /// Translates the accepted Gateways, and remembers the plan. All Services must be known.
    pub(super) fn serve(
        &mut self,
        mut plan: Plan,
        lan: &Lan,
        pooled: bool,
        findings: &mut Findings,
    ) -> Served {
        let (mut balancers, mut services) = Served::default();
        for gateway in &mut plan.gateways {
            let (mut balancer, every) = settings(gateway);
            if gateway.accepted.is_ok() && !pooled {
                let what = "a Gateway gets its address from a pool; define an IPAddressPool";
                gateway.accepted = fault("Pending", what);
            }
            if gateway.accepted.is_err() {
                continue;
            }
            for listener in &gateway.listeners {
                let Ok((port, protocol)) = listener.accepted else {
                    continue;
                };
                let name = ServiceName(format!("{}:{}", gateway.balancer(), listener.name));
                let (mut service, mut found) = (every.clone(), Findings::default());
                if let Some(Err(why)) = every
                    .health_check
                    .as_ref()
                    .map(|it| health::fits(it, protocol))
                {
                    let what = format!(
                        "listener {} ignores naru.dev/health-check: {why}",
                        listener.name
                    );
                    gateway.annotated = gateway.annotated.clone().and(fault("Invalid", what));
                    service.health_check = None;
                }
                service.endpoints = endpoints(&listener.backends, &self.entries, &mut found);
                findings.add(&found);
                self.listeners
                    .push((name.clone(), listener.backends.clone(), found));
                balancer.ports.insert(name.clone(), (port, protocol));
                services.push((name, Arc::new(service)));
            }
            balancer.namespace_labels = lan.namespace_labels(&balancer.namespace);
            balancers.push((gateway.balancer(), Arc::new(balancer)));
        }
        plan.report(findings);
        self.gateways = Arc::new(plan);
        (balancers, services)
    }

    /// Updates the listeners of Services whose slices changed; `None` if more than endpoints differs.
    pub(super) fn serve_again(
        &self,
        changed: impl Fn(&Key) -> bool,
        desired: &mut Desired,
    ) -> Option<()> {
        for (name, backends, before) in &self.listeners {
            if backends.iter().any(|it| changed(&it.service)) {
                let mut found = Findings::default();
                desired.services.get_mut(name)?.endpoints =
                    endpoints(backends, &self.entries, &mut found);
                if found != *before {
                    return None;
                }
            }
        }
        Some(())
    }
}

/// Reads a Gateway's annotations like those of a Service, and records their faults in it.
fn settings(gateway: &mut Gateway) -> (Balancer, lb_model::Service) {
    let mut like = Service::default();
    like.metadata.namespace = Some(gateway.subject.key.namespace.clone());
    like.metadata.labels = Some(gateway.labels.clone());
    like.metadata.annotations = Some(gateway.annotations.clone());
    let spec = ServiceSpec {
        type_: Some("LoadBalancer".to_owned()),
        ..ServiceSpec::default()
    };
    let mut every = lb_model::Service::default();
    let (mut minor, mut fatal) = (Findings::default(), Findings::default());

    let about = &mut minor.about(&gateway.subject.origin, "");
    if annotations::read(Some(&gateway.annotations), &mut every, about) != Default::default() {
        about.problem(
            "naru.dev/weights has no effect on a Gateway",
            "set it on the backend's Service",
        );
    }
    // To ignore these would admit all clients, or take an address that was not meant.
    let about = &mut fatal.about(&gateway.subject.origin, "");
    policies::read(&like, &spec, &mut every, about);
    let mut wish = address_request::wish(&like, &spec, true, about);
    if !gateway.addresses.is_empty() {
        if !wish.requested.is_empty() {
            let what = "both spec.addresses and the annotation loadBalancerIPs request an address";
            about.problem(what, "keep one of them");
        }
        wish.requested = gateway.addresses.iter().flatten().copied().collect();
    }
    let declared = match gateway.addresses.len() > 1 && gateway.addresses.contains(&None) {
        true => [Family::V4, Family::V6].into(),
        false => [].into(),
    };
    wish.families = address_request::families(&declared, &spec, &wish);
    wish.given = gateway.given();

    gateway.accepted = gateway
        .accepted
        .clone()
        .and(check("InvalidParameters", &fatal));
    gateway.annotated = check("Invalid", &fatal).and(check("Invalid", &minor));
    (wish, every)
}

fn check(reason: &'static str, findings: &Findings) -> Check {
    let first = findings.problems.first();
    first.map_or(Ok(()), |it| {
        fault(reason, format!("{}; {}", it.what, it.remedy))
    })
}

/// The endpoints of all backends of a listener.
fn endpoints(
    backends: &[Backend],
    services: &BTreeMap<Key, Entry>,
    findings: &mut Findings,
) -> Endpoints {
    let found = backends.iter().filter_map(|backend| {
        let input = &services.get(&backend.service)?.input;
        let (service, label) = (
            &input.service.object,
            format!("Service {}", backend.service),
        );
        let about = &mut findings.about(&input.service.origin, &label);
        let port = service.spec.as_ref()?.ports.as_ref()?.get(backend.port)?;
        let port = about.read(read_port(port))?;
        let annotations = service.metadata.annotations.as_ref();
        let weights = annotations::read(annotations, &mut lb_model::Service::default(), about);
        Some((
            backend.weight,
            input.endpoints(&backend.service, &port, &weights, about),
        ))
    });
    weighted(found.collect())
}

/// Divides each backend's weight among its endpoints, so that their number does not affect its share.
fn weighted(backends: Vec<(u32, Endpoints)>) -> Endpoints {
    // A slot table has endpoints of one family and one condition.
    let group = |n: usize, at: &SocketAddr, it: &Endpoint| (n, at.is_ipv4(), it.condition);
    let mut sums: BTreeMap<_, u128> = BTreeMap::new();
    for (n, (_, endpoints)) in backends.iter().enumerate() {
        for (at, it) in endpoints {
            *sums.entry(group(n, at, it)).or_default() += u128::from(it.weight);
        }
    }
    // Exact ratios keep round-robin tables short.
    let denominator = sums
        .values()
        .fold(1, |all, &it| it.max(1).lcm(&all).min(FINEST));
    let mut shares: BTreeMap<SocketAddr, (u128, Endpoint)> = BTreeMap::new();
    for (n, (weight, endpoints)) in backends.into_iter().enumerate() {
        for (at, it) in endpoints {
            let sum = sums[&group(n, &at, &it)].max(1);
            let share = u128::from(weight) * u128::from(it.weight) * denominator / sum;
            shares.entry(at).or_insert((0, it)).0 += share;
        }
    }
    let all = || shares.values().map(|it| it.0);
    let coarse = all().max().unwrap_or(0).div_ceil(HEAVIEST);
    let unit = all().fold(0, |all, it| it.gcd(&all)).max(coarse).max(1);
    let endpoints = shares.into_iter().map(|(at, (share, it))| {
        let weight = share.div_ceil(unit) as u32;
        // Topology hints would override the weights.
        (
            at,
            Endpoint {
                weight,
                hints: None,
                ..it
            },
        )
    });
    endpoints.collect()
}
