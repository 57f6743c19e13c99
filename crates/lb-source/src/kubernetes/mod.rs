//! Services, EndpointSlices, Endpoints, Nodes and MetalLB's kinds → [`Desired`], whoever read
//! the objects.
//!
//! Manifests and a cluster's watches hand in the same kinds. Follows kube-proxy where Kubernetes leaves a choice.

mod address_request;
mod addresses;
mod annotations;
mod cache;
mod endpoints;
mod gateways;
mod incremental;
mod input;
mod nodes;
mod policies;
mod service;
mod slice;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet, btree_map::Entry},
    fmt,
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Endpoints, Namespace, Node, Service};
use lb_common::Protocol;
use lb_model::{BalancerName, Desired, Frontend, Labels};

pub use self::address_request::ingress;
pub(super) use self::{address_request::is_wish, incremental::same, policies::is_guarded};
pub use self::{annotations::ANNOTATIONS, cache::Known, slice::Slice};
use super::{
    Findings, Origin, Outcome,
    gateway::{
        self,
        types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
    },
    metallb::{
        self,
        bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
        legacy::Legacy,
        password_secret::Credential,
        types::{IpAddressPool, L2Advertisement},
    },
    object::{Key, Object, is_name},
};
pub use crate::object::Sourced;

/// The [`Service::spec`]'s `loadBalancerClass` that names naru.
pub const LOAD_BALANCER_CLASS: &str = "naru.dev/naru";

/// How Services are read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Terms {
    /// The `loadBalancerClass` of those that are ours; none: [`LOAD_BALANCER_CLASS`], and those
    /// without one.
    pub class: Option<String>,
    /// Whether addresses are from pools alone, also where there is no pool.
    pub pooled: bool,
    /// Whether cluster IPs and node ports are left to kube-proxy.
    pub beside_kube_proxy: bool,
}

/// Objects that count. Those that Services depend on are told apart by where they are: one
/// that has changed is another one.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// `v1` Service.
    pub services: Vec<Arc<Sourced<Service>>>,
    /// `v1` Endpoints; consulted where a Service has no EndpointSlice.
    pub endpoints: Vec<Arc<Sourced<Endpoints>>>,
    /// `discovery.k8s.io/v1` EndpointSlice.
    pub slices: Vec<Arc<Sourced<Slice>>>,
    /// `v1` Node.
    pub nodes: Vec<Arc<Sourced<Node>>>,
    /// `v1` Namespace, for its labels.
    pub namespaces: Vec<Arc<Sourced<Namespace>>>,
    /// `metallb.io/v1beta1` IPAddressPool. Where there is any, Services of type LoadBalancer
    /// have their addresses from pools alone.
    pub pools: Vec<Arc<Sourced<IpAddressPool>>>,
    /// `metallb.io/v1beta1` L2Advertisement.
    pub advertisements: Vec<Arc<Sourced<L2Advertisement>>>,
    /// `metallb.io/v1beta2` BGPPeer.
    pub peers: Vec<Arc<Sourced<BgpPeer>>>,
    /// `metallb.io/v1beta1` BGPAdvertisement.
    pub routes: Vec<Arc<Sourced<BgpAdvertisement>>>,
    /// `metallb.io/v1beta1` Community.
    pub communities: Vec<Arc<Sourced<Community>>>,
    /// `metallb.io/v1beta1` BFDProfile.
    pub profiles: Vec<Arc<Sourced<BfdProfile>>>,
    /// `v1` Secret of type `kubernetes.io/basic-auth`.
    pub credentials: Vec<Arc<Sourced<Credential>>>,
    /// The ConfigMap that MetalLB's kinds replaced.
    pub legacy: Vec<Arc<Sourced<Legacy>>>,
    /// GatewayClass of the Gateway API.
    pub classes: Vec<Arc<Sourced<GatewayClass>>>,
    /// Gateway of the Gateway API.
    pub gateways: Vec<Arc<Sourced<Gateway>>>,
    /// TCPRoute of the Gateway API.
    pub tcp_routes: Vec<Arc<Sourced<TcpRoute>>>,
    /// UDPRoute of the Gateway API.
    pub udp_routes: Vec<Arc<Sourced<UdpRoute>>>,
    /// ReferenceGrant of the Gateway API.
    pub grants: Vec<Arc<Sourced<ReferenceGrant>>>,
}

impl Objects {
    /// Those of several sources together.
    pub fn gathered<'a>(sources: impl Iterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for of in sources {
            all.services.extend_from_slice(&of.services);
            all.endpoints.extend_from_slice(&of.endpoints);
            all.slices.extend_from_slice(&of.slices);
            all.nodes.extend_from_slice(&of.nodes);
            all.namespaces.extend_from_slice(&of.namespaces);
            all.pools.extend_from_slice(&of.pools);
            all.advertisements.extend_from_slice(&of.advertisements);
            all.peers.extend_from_slice(&of.peers);
            all.routes.extend_from_slice(&of.routes);
            all.communities.extend_from_slice(&of.communities);
            all.profiles.extend_from_slice(&of.profiles);
            all.credentials.extend_from_slice(&of.credentials);
            all.legacy.extend_from_slice(&of.legacy);
            all.classes.extend_from_slice(&of.classes);
            all.gateways.extend_from_slice(&of.gateways);
            all.tcp_routes.extend_from_slice(&of.tcp_routes);
            all.udp_routes.extend_from_slice(&of.udp_routes);
            all.grants.extend_from_slice(&of.grants);
        }
        all
    }

    /// Adds those of `former` that are missing here, where `stays` says so of their place and of what
    /// messages about their files call them. Says whether there were any.
    pub(crate) fn keep(&mut self, former: &Self, stays: &dyn Fn(&Origin, &str) -> bool) -> bool {
        fn kind<T: Object>(
            now: &mut Vec<Arc<Sourced<T>>>,
            former: &[Arc<Sourced<T>>],
            stays: &dyn Fn(&Origin, &str) -> bool,
        ) -> bool {
            let there: HashSet<Key> = now.iter().map(|it| it.object.key()).collect();
            let before = now.len();
            now.extend(former.iter().filter_map(|it| {
                let mut key = it.object.key();
                let missing = !there.contains(&key);
                if key.namespace.is_empty() {
                    key.namespace = "default".to_owned();
                }
                let stays = missing && stays(&it.origin, &format!("{} {key}", T::kind_name()));
                stays.then(|| Arc::clone(it))
            }));
            now.len() > before
        }
        kind(&mut self.services, &former.services, stays)
            | kind(&mut self.endpoints, &former.endpoints, stays)
            | kind(&mut self.slices, &former.slices, stays)
            | kind(&mut self.nodes, &former.nodes, stays)
            | kind(&mut self.namespaces, &former.namespaces, stays)
            | kind(&mut self.pools, &former.pools, stays)
            | kind(&mut self.advertisements, &former.advertisements, stays)
            | kind(&mut self.peers, &former.peers, stays)
            | kind(&mut self.routes, &former.routes, stays)
            | kind(&mut self.communities, &former.communities, stays)
            | kind(&mut self.profiles, &former.profiles, stays)
            | kind(&mut self.credentials, &former.credentials, stays)
            | kind(&mut self.legacy, &former.legacy, stays)
            | kind(&mut self.classes, &former.classes, stays)
            | kind(&mut self.gateways, &former.gateways, stays)
            | kind(&mut self.tcp_routes, &former.tcp_routes, stays)
            | kind(&mut self.udp_routes, &former.udp_routes, stays)
            | kind(&mut self.grants, &former.grants, stays)
    }

    /// Whether some of `former` are missing here.
    pub(crate) fn lack_some(&self, former: &Self) -> bool {
        self.clone().keep(former, &|_, _| true)
    }
}

/// Works out what the objects of one moment ask for. `known` is what this found the last
/// time, so that the same Services are not worked out again: of
/// the same terms.
pub fn translate(objects: Objects, terms: &Terms, known: &mut Known) -> Outcome {
    if let Some(loaded) = known.again(&objects, terms) {
        return Ok(loaded);
    }
    let loaded = translate_all(&objects, terms, known)?;
    known.last = Some((objects, loaded.clone()));
    Ok(loaded)
}

fn translate_all(objects: &Objects, terms: &Terms, known: &mut Known) -> Outcome {
    let mut findings = Findings::default();
    let services = index(&objects.services, &mut findings);
    let slices = index(&objects.slices, &mut findings);
    let endpoints = index(&objects.endpoints, &mut findings);
    let endpoints = endpoints::Index::new(slices, endpoints, &services, &mut findings);

    let legacy = || objects.legacy.iter().map(|it| &it.object);
    for it in legacy() {
        findings.add(&it.findings);
    }
    let pools = objects.pools.iter().map(|it| &**it);
    let advertisements = objects.advertisements.iter().map(|it| &**it);
    let lan = metallb::read(
        metallb::Written {
            pools: pools.chain(legacy().flat_map(|it| &it.pools)).collect(),
            advertisements: advertisements
                .chain(legacy().flat_map(|it| &it.advertisements))
                .collect(),
            peers: (objects.peers.iter().map(|it| &**it))
                .chain(legacy().flat_map(|it| &it.peers))
                .collect(),
            routes: (objects.routes.iter().map(|it| &**it))
                .chain(legacy().flat_map(|it| &it.routes))
                .collect(),
            communities: (objects.communities.iter().map(|it| &**it))
                .chain(legacy().flat_map(|it| &it.communities))
                .collect(),
            profiles: (objects.profiles.iter().map(|it| &**it))
                .chain(legacy().flat_map(|it| &it.profiles))
                .collect(),
            credentials: objects.credentials.iter().map(|it| &**it).collect(),
            namespaces: objects.namespaces.iter().map(|it| &**it).collect(),
        },
        &mut findings,
    );
    let nodes = nodes::read(index(&objects.nodes, &mut findings), &mut findings);
    let plan = plan(objects, &services, &lan, &mut findings);
    let mut labels: BTreeMap<String, Labels> = BTreeMap::new();
    let mut owners: BTreeMap<Taken, (Key, &Origin)> = BTreeMap::new();
    let (mut ports, mut balancers) = (Vec::new(), Vec::new());
    // To be handed over one by one.
    let mut before = std::mem::take(known);
    let terms = &Terms {
        pooled: terms.pooled || !lan.pools.is_empty(),
        ..terms.clone()
    };
    for (key, service) in services {
        let input = endpoints.input(&key, service, terms.pooled);
        let entry = known.renew(&mut before, key.clone(), input, |key, input, findings| {
            service::ports(key, input, terms, findings)
        });
        findings.add(&entry.findings);
        if let Some(balancer) = &mut entry.found.balancer {
            let of = |namespace: &String| lan.namespace_labels(namespace);
            let labels = labels.entry(key.namespace.clone()).or_insert_with_key(of);
            if balancer.namespace_labels != *labels {
                Arc::make_mut(balancer).namespace_labels = labels.clone();
            }
            balancers.push((BalancerName(key.to_string()), Arc::clone(balancer)));
        }
        for (name, port) in &entry.found.ports {
            // An external IP may be the cluster IP of the same Service.
            let frontends: BTreeSet<_> = port.named().map(|it| Taken::Frontend(*it)).collect();
            let on_node = port.served_node_port();
            let on_node = on_node.map(|it| Taken::NodePort(it.port, it.protocol));
            let checked = port.health_check_port.map(Taken::HealthCheck);
            for frontend in frontends.into_iter().chain(on_node).chain(checked) {
                match owners.entry(frontend) {
                    Entry::Vacant(entry) => {
                        entry.insert((key.clone(), &service.origin));
                    }
                    // All ports of a Service have the same.
                    Entry::Occupied(entry)
                        if entry.get().0 == key && matches!(entry.key(), Taken::HealthCheck(_)) => {
                    }
                    Entry::Occupied(entry) => {
                        let (other, origin) = entry.get();
                        findings.conflict(
                            &service.origin,
                            &format!("Service {key}"),
                            &format!("Service {other}"),
                            format!(
                                "{} is already taken by Service {other} ({origin})",
                                entry.key()
                            ),
                            "give one of the two another address or port",
                        );
                    }
                }
            }
            ports.push((name.clone(), Arc::clone(port)));
        }
    }
    let (gateways, listeners) = known.serve(plan, &lan, terms.pooled, &mut findings);
    findings.outcome(Desired {
        services: ports.into_iter().chain(listeners).collect(),
        nodes,
        balancers: balancers.into_iter().chain(gateways).collect(),
        pools: lan.pools,
        advertisements: lan.advertisements,
        routers: lan.routers,
        routes: lan.routes,
        ..Desired::default()
    })
}

fn plan(
    objects: &Objects,
    services: &BTreeMap<Key, &Arc<Sourced<Service>>>,
    lan: &metallb::Lan,
    findings: &mut Findings,
) -> gateway::Plan {
    let written = gateway::Written {
        classes: index(&objects.classes, findings),
        gateways: index(&objects.gateways, findings),
        tcp_routes: index(&objects.tcp_routes, findings),
        udp_routes: index(&objects.udp_routes, findings),
        grants: index(&objects.grants, findings),
        services,
        lan,
    };
    gateway::read(&written, findings)
}

/// What only one Service can have.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Taken {
    Frontend(Frontend),
    NodePort(u16, Protocol),
    HealthCheck(u16),
}

impl fmt::Display for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frontend(frontend) => write!(f, "frontend {frontend}"),
            Self::NodePort(port, protocol) => write!(f, "node port {port}/{protocol}"),
            Self::HealthCheck(port) => write!(f, "health check node port {port}"),
        }
    }
}

/// The objects of one kind by name, so that equal input gives equal order.
fn index<'a, T: Object>(
    objects: &'a [Arc<Sourced<T>>],
    findings: &mut Findings,
) -> BTreeMap<Key, &'a Arc<Sourced<T>>> {
    let mut index: BTreeMap<Key, &Arc<Sourced<T>>> = BTreeMap::new();
    for sourced in objects {
        let mut key = sourced.object.key();
        let namespace = key.namespace.as_str();
        let (what, remedy) = if key.name.is_empty() {
            key.name = "?".to_owned();
            let what = "metadata.name is missing";
            (what.to_owned(), "give the object a name")
        } else if !(namespace.is_empty() || is_name(namespace) && is_name(&key.name)) {
            let what = "Kubernetes does not accept its name or namespace";
            (
                what.to_owned(),
                "use lower-case letters, digits, `-` and `.`",
            )
        } else if let Some(other) = index.get(&key) {
            let what = format!("it is already defined at {}", other.origin);
            (what, "remove one of the two, or rename it")
        } else {
            index.insert(key, sourced);
            continue;
        };
        let object = format!("{} {key}", T::kind_name());
        findings.problem(&sourced.origin, &object, what, remedy);
    }
    index
}
