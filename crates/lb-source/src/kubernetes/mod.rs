//! Translates Services, EndpointSlices, Endpoints, Nodes and MetalLB resources into the
//! [`DesiredState`].
//!
//! The objects can come from manifests or from API watches. Where Kubernetes leaves behaviour
//! unspecified, the translation matches kube-proxy.

mod address_request;
mod addresses;
mod annotations;
mod cache;
mod endpoints;
mod exclusive_frontends;
mod external_ips;
mod gateways;
mod incremental;
mod input;
mod nodes;
mod policies;
mod port_ranges;
mod service;
mod slice;

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Endpoints, Namespace, Node, Service};
use lb_model::{DesiredState, LoadBalancerName};

pub use self::address_request::load_balancer_ingress;
use self::input::CachedServiceTranslation;
pub(super) use self::{
    address_request::is_annotation_value_validated,
    incremental::{ChangedObjects, Changes, list_affected_services},
    input::GatewayObjects,
    nodes::are_node_versions_equivalent,
    policies::has_valid_source_ranges,
};
pub use self::{annotations::ANNOTATIONS, cache::TranslationCache, slice::CompactEndpointSlice};
use super::{
    Diagnostics, LoadResult,
    gateway::types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
    metallb::{
        self,
        bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
        legacy::LegacyMetalLbConfig,
        password_secret::PasswordSecret,
        types::{IpAddressPool, L2Advertisement},
    },
    object::{KubeObject, ObjectFilter, ObjectKey, StoredObject, is_valid_kubernetes_name},
};
pub use crate::object::WithOrigin;

/// The default `spec.loadBalancerClass` that selects Naru.
pub const LOAD_BALANCER_CLASS: &str = "naru.dev/naru";

/// Options that control how Services are translated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TranslateOptions {
    /// The `loadBalancerClass` of the Services to handle. `None` selects [`LOAD_BALANCER_CLASS`]
    /// and Services without a class.
    pub load_balancer_class: Option<String>,
    /// Whether load balancer IPs come only from IPAddressPools. If `false` and no pool exists, a
    /// Service simply gets the IPs that it requests.
    pub allocate_only_from_pools: bool,
    /// Whether kube-proxy, and not Naru, serves cluster IPs and node ports.
    pub coexists_with_kube_proxy: bool,
}

impl TranslateOptions {
    /// Returns these options, with addresses only from pools if any pool exists.
    fn adapt_to_pools(&self, metallb_config: &metallb::MetalLbConfig) -> Self {
        Self {
            allocate_only_from_pools: self.allocate_only_from_pools
                || !metallb_config.pools.is_empty(),
            ..self.clone()
        }
    }
}

/// The Kubernetes objects to translate, grouped by kind. Changes are detected by pointer
/// comparison, so a modified object must be in a new `Arc`.
#[derive(Clone, Debug, Default)]
pub struct KubernetesObjects {
    /// The `v1` Service objects.
    pub services: Vec<Arc<WithOrigin<Service>>>,
    /// The `v1` Endpoints objects. Used only for Services without an EndpointSlice.
    pub endpoints: Vec<Arc<WithOrigin<Endpoints>>>,
    /// The `discovery.k8s.io/v1` EndpointSlice objects.
    pub slices: Vec<Arc<WithOrigin<CompactEndpointSlice>>>,
    /// The `v1` Node objects.
    pub nodes: Vec<Arc<WithOrigin<Node>>>,
    /// The `v1` Namespace objects, needed for their labels.
    pub namespaces: Vec<Arc<WithOrigin<Namespace>>>,
    /// The `metallb.io/v1beta1` IPAddressPool objects. If any exists, LoadBalancer Services get
    /// their addresses only from pools.
    pub pools: Vec<Arc<WithOrigin<IpAddressPool>>>,
    /// The `metallb.io/v1beta1` L2Advertisement objects.
    pub l2_advertisements: Vec<Arc<WithOrigin<L2Advertisement>>>,
    /// The `metallb.io/v1beta2` BGPPeer objects.
    pub bgp_peers: Vec<Arc<WithOrigin<BgpPeer>>>,
    /// The `metallb.io/v1beta1` BGPAdvertisement objects.
    pub bgp_advertisements: Vec<Arc<WithOrigin<BgpAdvertisement>>>,
    /// The `metallb.io/v1beta1` Community objects.
    pub communities: Vec<Arc<WithOrigin<Community>>>,
    /// The `metallb.io/v1beta1` BFDProfile objects.
    pub bfd_profiles: Vec<Arc<WithOrigin<BfdProfile>>>,
    /// The `v1` Secrets of type `kubernetes.io/basic-auth`, which hold BGP passwords.
    pub bgp_password_secrets: Vec<Arc<WithOrigin<PasswordSecret>>>,
    /// MetalLB's legacy ConfigMap, which its CRDs replaced.
    pub legacy_metallb_configs: Vec<Arc<WithOrigin<LegacyMetalLbConfig>>>,
    /// The Gateway API's GatewayClass objects.
    pub gateway_classes: Vec<Arc<WithOrigin<GatewayClass>>>,
    /// The Gateway API's Gateway objects.
    pub gateways: Vec<Arc<WithOrigin<Gateway>>>,
    /// The Gateway API's TCPRoute objects.
    pub tcp_routes: Vec<Arc<WithOrigin<TcpRoute>>>,
    /// The Gateway API's UDPRoute objects.
    pub udp_routes: Vec<Arc<WithOrigin<UdpRoute>>>,
    /// The Gateway API's ReferenceGrant objects.
    pub reference_grants: Vec<Arc<WithOrigin<ReferenceGrant>>>,
}

impl KubernetesObjects {
    /// Concatenates several sets of objects, such as those of the files in a directory.
    pub fn concat<'a>(sources: impl Iterator<Item = &'a Self>) -> Self {
        let mut all = Self::default();
        for source in sources {
            all.add_selected(source, &|_| true);
        }
        all
    }

    /// Returns the objects of all kinds.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn StoredObject> {
        fn as_dyn_stored_objects<T: KubeObject>(
            objects: &[Arc<WithOrigin<T>>],
        ) -> impl Iterator<Item = &dyn StoredObject> {
            objects.iter().map(|object| &**object as &dyn StoredObject)
        }
        as_dyn_stored_objects(&self.services)
            .chain(as_dyn_stored_objects(&self.endpoints))
            .chain(as_dyn_stored_objects(&self.slices))
            .chain(as_dyn_stored_objects(&self.nodes))
            .chain(as_dyn_stored_objects(&self.namespaces))
            .chain(as_dyn_stored_objects(&self.pools))
            .chain(as_dyn_stored_objects(&self.l2_advertisements))
            .chain(as_dyn_stored_objects(&self.bgp_peers))
            .chain(as_dyn_stored_objects(&self.bgp_advertisements))
            .chain(as_dyn_stored_objects(&self.communities))
            .chain(as_dyn_stored_objects(&self.bfd_profiles))
            .chain(as_dyn_stored_objects(&self.bgp_password_secrets))
            .chain(as_dyn_stored_objects(&self.legacy_metallb_configs))
            .chain(as_dyn_stored_objects(&self.gateway_classes))
            .chain(as_dyn_stored_objects(&self.gateways))
            .chain(as_dyn_stored_objects(&self.tcp_routes))
            .chain(as_dyn_stored_objects(&self.udp_routes))
            .chain(as_dyn_stored_objects(&self.reference_grants))
    }

    /// Adds the objects of `other` that `is_selected` accepts.
    pub(crate) fn add_selected(&mut self, other: &Self, is_selected: ObjectFilter<'_>) {
        macro_rules! add_kinds {
            ($($kind:ident)*) => {
                let Self { $($kind,)* } = other;
                $(self.$kind.extend($kind.iter().filter(|object| is_selected(&***object)).cloned());)*
            };
        }
        add_kinds!(
            services endpoints slices nodes namespaces pools l2_advertisements bgp_peers bgp_advertisements communities
            bfd_profiles bgp_password_secrets legacy_metallb_configs gateway_classes gateways tcp_routes udp_routes reference_grants
        );
    }

    /// Returns whether any object of `previous` is missing from `self`.
    pub(crate) fn is_missing_any_object_of(&self, previous: &Self) -> bool {
        let names: HashSet<_> = self.iter().map(StoredObject::name_in_diagnostics).collect();
        let mut objects = previous.iter();
        objects.any(|object| !names.contains(&object.name_in_diagnostics()))
    }
}

/// Translates the objects into the desired state. `cache` holds the previous results, so that
/// unchanged Services are not translated again. It must have been built with the same `options`.
pub fn translate(
    objects: &KubernetesObjects,
    options: &TranslateOptions,
    cache: &mut TranslationCache,
) -> LoadResult {
    let mut diagnostics = Diagnostics::default();
    let services = index_by_key(&objects.services, &mut diagnostics);
    let slices = index_by_key(&objects.slices, &mut diagnostics);
    let endpoints = index_by_key(&objects.endpoints, &mut diagnostics);
    let endpoints = endpoints::EndpointIndex::new(slices, endpoints, &services, &mut diagnostics);

    let legacy = || {
        objects
            .legacy_metallb_configs
            .iter()
            .map(|config| &config.object)
    };
    for config in legacy() {
        diagnostics.extend_from(&config.diagnostics);
    }
    let pools = objects.pools.iter().map(|pool| &**pool);
    let advertisements = objects.l2_advertisements.iter().map(|object| &**object);
    let metallb_config = metallb::translate(
        metallb::MetalLbInputObjects {
            pools: pools
                .chain(legacy().flat_map(|config| &config.pools))
                .collect(),
            l2_advertisements: advertisements
                .chain(legacy().flat_map(|config| &config.l2_advertisements))
                .collect(),
            peers: (objects.bgp_peers.iter().map(|peer| &**peer))
                .chain(legacy().flat_map(|config| &config.peers))
                .collect(),
            bgp_advertisements: (objects.bgp_advertisements.iter().map(|object| &**object))
                .chain(legacy().flat_map(|config| &config.bgp_advertisements))
                .collect(),
            communities: (objects.communities.iter().map(|object| &**object))
                .chain(legacy().flat_map(|config| &config.communities))
                .collect(),
            bfd_profiles: (objects.bfd_profiles.iter().map(|profile| &**profile))
                .chain(legacy().flat_map(|config| &config.bfd_profiles))
                .collect(),
            password_secrets: objects
                .bgp_password_secrets
                .iter()
                .map(|secret| &**secret)
                .collect(),
            namespaces: objects.namespaces.iter().map(|object| &**object).collect(),
        },
        &mut diagnostics,
    );
    let mut desired = DesiredState {
        coexists_with_kube_proxy: options.coexists_with_kube_proxy,
        ..DesiredState::default()
    };
    // Entries that are still valid are moved back from the old cache one by one.
    let mut old_cache = std::mem::take(cache);
    cache.external_ip_owners = std::mem::take(&mut old_cache.external_ip_owners);
    cache.translate_nodes(&objects.nodes, &mut desired, &mut diagnostics);
    let options = &options.adapt_to_pools(&metallb_config);
    cache.slices_without_service = endpoints.list_slices_without_service(&services);
    cache.legacy_endpoints_keys = objects
        .endpoints
        .iter()
        .map(|endpoints| endpoints.object.key())
        .collect();
    for (key, service) in services {
        let input = endpoints.translation_inputs_for_service(
            &key,
            service,
            options.allocate_only_from_pools,
        );
        let cached = old_cache.translations_by_service.remove(&key);
        let mut entry = cached
            .filter(|cached| cached.input == input)
            .unwrap_or_else(|| CachedServiceTranslation::new(&key, input, options));
        entry.report_diagnostics(&key, &metallb_config, &mut diagnostics);
        entry.add_request_and_refusal(&key, &metallb_config, &mut desired);
        cache
            .exclusive_frontend_owners
            .claim_frontends(&entry, &mut diagnostics);
        cache.translations_by_service.insert(key, entry);
    }
    let external_ip_owners = add_service_ports(cache, &mut desired, &mut diagnostics);
    cache.gateway_objects = GatewayObjects::select_from(objects);
    cache.translate_gateways(
        (&metallb_config, options.allocate_only_from_pools),
        &mut desired,
        &mut diagnostics,
    );
    let loaded = diagnostics.into_result(DesiredState {
        pools: metallb_config.pools.clone(),
        l2_advertisements: metallb_config.l2_advertisements.clone(),
        bgp_peers: metallb_config.bgp_peers.clone(),
        bgp_advertisements: metallb_config.bgp_advertisements.clone(),
        ..desired
    })?;
    cache.external_ip_owners = external_ip_owners;
    cache.metallb_config = metallb_config;
    cache.last_output = Some(loaded.clone());
    Ok(loaded)
}

/// Adds the ports of all translated Services to `desired`. If several Services use the same port of an
/// external IP, only one of them keeps that frontend. Returns the Service selected for each such frontend.
fn add_service_ports(
    cache: &TranslationCache,
    desired: &mut DesiredState,
    diagnostics: &mut Diagnostics,
) -> external_ips::ExternalIpOwners {
    let owners = cache
        .external_ip_owners
        .select_new_owners(&cache.translations_by_service, &desired.nodes);
    for (key, entry) in &cache.translations_by_service {
        let translated = &entry.translated;
        let service_name = || LoadBalancerName(key.to_string());
        let foreign_load_balancer_ips = translated.ips_from_other_load_balancer.iter();
        desired
            .unmanaged_service_addresses
            .extend(foreign_load_balancer_ips.map(|&ip| (ip, service_name())));
        owners.add_service_ports((key, entry), desired, diagnostics);
    }
    owners
}

/// Indexes the objects of one kind by namespace and name, which gives a deterministic order.
/// Reports missing, invalid and duplicate names.
fn index_by_key<'a, T: KubeObject>(
    objects: &'a [Arc<WithOrigin<T>>],
    diagnostics: &mut Diagnostics,
) -> BTreeMap<ObjectKey, &'a Arc<WithOrigin<T>>> {
    let mut index: BTreeMap<ObjectKey, &Arc<WithOrigin<T>>> = BTreeMap::new();
    for sourced in objects {
        let mut key = sourced.object.key();
        let namespace = key.namespace.as_str();
        let (message, remedy) = if key.name.is_empty() {
            key.name = "?".to_owned();
            let message = "metadata.name is missing";
            (message.to_owned(), "give the object a name")
        } else if !(namespace.is_empty()
            || is_valid_kubernetes_name(namespace) && is_valid_kubernetes_name(&key.name))
        {
            let message = "Kubernetes does not accept its name or namespace";
            (
                message.to_owned(),
                "use lower-case letters, digits, `-` and `.`",
            )
        } else if let Some(first) = index.get(&key) {
            let message = format!("it is already defined at {}", first.origin);
            (message, "remove one of the two, or rename it")
        } else {
            index.insert(key, sourced);
            continue;
        };
        let object = format!("{} {key}", T::kind_name());
        diagnostics.add_problem(&sourced.origin, &object, message, remedy);
    }
    index
}
