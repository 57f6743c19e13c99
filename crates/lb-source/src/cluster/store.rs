//! Stores the current and the last valid version of each Kubernetes object, and selects a fallback
//! for invalid objects. The watches of a cluster feed it, or else manifests.

use std::{
    borrow::Cow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use itertools::Itertools;
use k8s_openapi::{
    api::core::v1::{Endpoints, Namespace, Node, Service},
    apimachinery::pkg::apis::meta::v1::Time,
};
use lb_model::CauseAndRemedy;

use super::{
    ConfigProblem, LoadResult, LoadedSource, RejectedSource, kubernetes, sanitize,
    table::{
        FORBIDDEN, FallbacksByObjectName, InvalidObjectFallback, NOT_FOUND, ObjectTable,
        ObjectsByName, format_kind_and_name,
    },
};
use crate::{
    ConfigWarning, SourceLocation,
    gateway::types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
    holders::AddressHolder,
    kubernetes::{
        CompactEndpointSlice, KubernetesObjects, TranslateOptions, TranslationCache, WithOrigin,
    },
    metallb::{
        self,
        bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
        legacy::{self, LegacyMetalLbConfig},
        password_secret::PasswordSecret,
        types::{IpAddressPool, L2Advertisement},
    },
    object::{KubeObject, ObjectFilter, StoredObject},
};

mod vanished;

/// A cache of all Kubernetes objects, with one table per kind.
#[derive(Debug, Default)]
pub(crate) struct ObjectStore {
    pub(super) services: ObjectTable<Service>,
    /// Endpoints objects, read only from manifests. A cluster mirrors them into EndpointSlices.
    endpoints: ObjectTable<Endpoints>,
    pub(super) endpoint_slices: ObjectTable<CompactEndpointSlice>,
    pub(super) nodes: ObjectTable<Node>,
    pub(super) namespaces: ObjectTable<Namespace>,
    pub(super) pools: ObjectTable<IpAddressPool>,
    pub(super) l2_advertisements: ObjectTable<L2Advertisement>,
    pub(super) bgp_peers: ObjectTable<BgpPeer>,
    pub(super) bgp_advertisements: ObjectTable<BgpAdvertisement>,
    pub(super) communities: ObjectTable<Community>,
    pub(super) bfd_profiles: ObjectTable<BfdProfile>,
    pub(super) bgp_password_secrets: ObjectTable<PasswordSecret>,
    pub(super) legacy_metallb_configs: ObjectTable<LegacyMetalLbConfig>,
    pub(super) gateway_classes: ObjectTable<GatewayClass>,
    pub(super) gateways: ObjectTable<Gateway>,
    pub(super) tcp_routes: ObjectTable<TcpRoute>,
    pub(super) udp_routes: ObjectTable<UdpRoute>,
    pub(super) reference_grants: ObjectTable<ReferenceGrant>,
    options: TranslateOptions,
    last_validation: Option<ObjectValidationResult>,
    /// The names (`Kind namespace/name`) of the objects that the last validation rejected.
    rejected_object_names: BTreeSet<String>,
}

/// The priority of an object in a conflict with another object. The lower priority loses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ConflictPriority {
    /// The object is new, or no version of it was accepted by the last validation.
    New,
    /// The last validation rejected the object and used an earlier version of it.
    Rejected,
    /// The object has changed since it was last accepted.
    Changed,
    /// This version of the object was accepted by the last validation.
    Accepted,
}

/// The outcome of validating all stored objects: the replacement selected for each invalid object, and the
/// warnings about those objects.
#[derive(Debug)]
struct ObjectValidationResult {
    invalid_object_fallbacks: FallbacksByObjectName,
    /// The warnings about the rejected objects.
    warnings: Vec<ConfigWarning>,
    /// Whether an object was rejected because of another one.
    has_conflicts: bool,
}

/// Evaluates `$work` once for each Kubernetes kind, with `$table` bound to the store's table of that kind.
macro_rules! for_each_table {
    ($store:expr, $table:ident => $work:expr) => {
        for_each_table!(
            $store, $table => $work,
            services endpoints endpoint_slices nodes namespaces pools l2_advertisements bgp_peers bgp_advertisements
            communities bfd_profiles bgp_password_secrets legacy_metallb_configs gateway_classes gateways tcp_routes udp_routes reference_grants
        )
    };
    ($store:expr, $table:ident => $work:expr, $($kind:ident)*) => {{
        let ObjectStore { $($kind,)* options: _, last_validation: _, rejected_object_names: _ } = $store;
        $({
            let $table = $kind;
            $work;
        })*
    }};
}

/// Evaluates `$work` for each kind whose objects people write, and whose last valid versions are saved.
macro_rules! for_each_saved_table {
    ($store:expr, $table:ident => $work:expr) => {
        for_each_saved_table!(
            $store, $table => $work,
            services pools l2_advertisements bgp_peers bgp_advertisements communities bfd_profiles
        )
    };
    ($store:expr, $table:ident => $work:expr, $($kind:ident)*) => {{
        let ObjectStore { $($kind,)* .. } = $store;
        $({
            let $table = $kind;
            $work;
        })*
    }};
}

impl ObjectStore {
    /// Creates an empty store whose objects will be translated with `options`.
    pub(crate) fn new(options: TranslateOptions) -> Self {
        let mut store = Self {
            options,
            ..Self::default()
        };
        store.endpoints.synced = true;
        store.nodes.are_versions_equivalent = kubernetes::are_node_versions_equivalent;
        store.pools.http_codes_meaning_kind_unavailable = &[NOT_FOUND];
        store.l2_advertisements.http_codes_meaning_kind_unavailable = &[NOT_FOUND];
        // RBAC roles created before Naru supported BGP or the Gateway API do not allow these kinds.
        let absent_codes = &[NOT_FOUND, FORBIDDEN];
        store.bgp_peers.http_codes_meaning_kind_unavailable = absent_codes;
        store.bgp_advertisements.http_codes_meaning_kind_unavailable = absent_codes;
        store.communities.http_codes_meaning_kind_unavailable = absent_codes;
        store.bfd_profiles.http_codes_meaning_kind_unavailable = absent_codes;
        store
            .bgp_password_secrets
            .http_codes_meaning_kind_unavailable = absent_codes;
        store.gateway_classes.http_codes_meaning_kind_unavailable = absent_codes;
        store.gateways.http_codes_meaning_kind_unavailable = absent_codes;
        store.tcp_routes.http_codes_meaning_kind_unavailable = absent_codes;
        store.udp_routes.http_codes_meaning_kind_unavailable = absent_codes;
        store.reference_grants.http_codes_meaning_kind_unavailable = absent_codes;
        store.let_metallb_objects_outlive_definitions();
        store
    }

    /// Sets whether cluster IPs and node ports are left to kube-proxy. The caller must discard its
    /// [`TranslationCache`], which was built with the previous options.
    pub(super) fn set_coexists_with_kube_proxy(&mut self, beside: bool) {
        self.options.coexists_with_kube_proxy = beside;
        self.last_validation = None;
    }

    /// Replaces the stored objects by those of manifests, and returns warnings about duplicate names. A missing
    /// object keeps its last valid version if `should_keep` accepts that.
    pub(crate) fn replace_all(
        &mut self,
        objects: &KubernetesObjects,
        should_keep: ObjectFilter<'_>,
    ) -> Vec<ConfigWarning> {
        // The manifests of several applications may repeat these kinds. As in `naru check`, that is no mistake,
        // and the last Namespace and the first Secret count.
        let namespaces = remove_repeated_names(objects.namespaces.iter().rev());
        let secrets = remove_repeated_names(objects.bgp_password_secrets.iter());
        let mut warnings = Vec::new();
        macro_rules! replace_tables {
            ($($table:ident: $objects:expr,)*) => {
                $(self.$table.replace_all($objects, should_keep, &mut warnings);)*
            };
        }
        replace_tables! {
            services: &objects.services,
            endpoints: &objects.endpoints,
            endpoint_slices: &objects.slices,
            nodes: &objects.nodes,
            namespaces: &namespaces,
            pools: &objects.pools,
            l2_advertisements: &objects.l2_advertisements,
            bgp_peers: &objects.bgp_peers,
            bgp_advertisements: &objects.bgp_advertisements,
            communities: &objects.communities,
            bfd_profiles: &objects.bfd_profiles,
            bgp_password_secrets: &secrets,
            legacy_metallb_configs: &objects.legacy_metallb_configs,
            gateway_classes: &objects.gateway_classes,
            gateways: &objects.gateways,
            tcp_routes: &objects.tcp_routes,
            udp_routes: &objects.udp_routes,
            reference_grants: &objects.reference_grants,
        }
        warnings
    }

    /// Returns whether the store has no object of any kind.
    pub(crate) fn is_empty(&self) -> bool {
        let mut is_empty = true;
        for_each_table!(self, table => is_empty &= table.current_objects().next().is_none());
        is_empty
    }

    /// Returns the [`StoredObject::address`] of the last valid version of each object that has one.
    pub(crate) fn list_last_valid_addresses(&self) -> Vec<usize> {
        let mut addresses = Vec::new();
        for_each_table!(self, table => addresses.extend(table.list_last_valid_versions().map(|version| version.address())));
        addresses
    }

    /// Returns the vanished objects, and the versions that the last translation has used in place of invalid ones.
    pub(super) fn export_last_valid_versions(&self) -> ObjectsByName {
        let mut objects = ObjectsByName::new();
        for_each_saved_table!(self, table => table.export_last_valid_versions(&mut objects));
        objects
    }

    /// Adds the vanished objects of `saved`, and makes the others the last valid versions of the stored objects.
    pub(super) fn restore_last_valid_versions(&mut self, saved: &ObjectsByName) {
        for_each_saved_table!(self, table => table.restore_last_valid_versions(saved));
    }

    /// Records the current version of every object as valid.
    pub(crate) fn mark_all_valid(&mut self) {
        self.record_valid_versions(&FallbacksByObjectName::new());
    }

    /// Returns whether the initial list of every kind has completed.
    pub(super) fn is_synced(&self) -> bool {
        self.watch_states().all(|(_, listed, _)| listed)
    }

    /// Returns an error that names the kinds whose initial list has not completed, and why.
    pub(super) fn incomplete_initial_list_error(&self) -> RejectedSource {
        let waiting = self.watch_states().filter(|(_, listed, _)| !listed);
        let problems = group_kinds_by_error(waiting).map(|(error, kinds)| match error {
            Some(error) => format!("{kinds} objects cannot be listed: {error}"),
            None => format!("{kinds} objects have not been listed yet"),
        });
        RejectedSource::from_api_errors(
            problems,
            "see that `kubectl get` lists them with the same --kubeconfig, or the same service \
             account",
        )
    }

    /// Translates the Kubernetes objects into the desired state. Retries until it succeeds,
    /// replacing each invalid object with its last valid version or a copy without the invalid
    /// fields, or omitting it.
    pub(crate) fn translate(&mut self, cache: &mut TranslationCache) -> LoadResult {
        self.forget_replaced_objects();
        if let Some((loaded, last)) = self.translate_incrementally(cache) {
            return self.record_validation(loaded, last);
        }
        let mut fallbacks = FallbacksByObjectName::new();
        let mut warnings: BTreeMap<String, Vec<ConfigWarning>> = BTreeMap::new();
        let mut has_conflicts = false;
        loop {
            let effective = self.objects_with_fallbacks(&fallbacks);
            let rejected = match kubernetes::translate(&effective, &self.options, cache) {
                Ok(loaded) => {
                    let validation = ObjectValidationResult {
                        invalid_object_fallbacks: fallbacks,
                        warnings: warnings.into_values().flatten().collect(),
                        has_conflicts,
                    };
                    return self.record_validation(loaded, validation);
                }
                Err(rejected) => rejected,
            };
            let mut problems = rejected.problems.iter();
            has_conflicts |= problems.any(|problem| !problem.conflicting_object_name.is_empty());
            let new_warnings =
                self.try_next_fallback_for_invalid_objects(&rejected, &mut fallbacks);
            if new_warnings.is_empty() {
                return Err(rejected);
            }
            // Replace the warnings about an object's previous fallback, which no longer applies.
            warnings.extend(new_warnings);
        }
    }

    /// Retranslates only the Services whose objects have changed. Returns the new desired state, and the
    /// result of the previous validation, which still holds. Returns `None` if a full translation is
    /// needed, for example because other objects changed or an invalid object is affected.
    fn translate_incrementally(
        &mut self,
        cache: &mut TranslationCache,
    ) -> Option<(LoadedSource, ObjectValidationResult)> {
        let last = self.last_validation.take()?;
        let fallbacks = &last.invalid_object_fallbacks;
        let mut changed_kinds = 0;
        for_each_table!(&*self, table => changed_kinds += usize::from(table.has_changed()));
        let has_changed_service = self.services.has_changed();
        let changed_gateway_kinds = [
            self.gateway_classes.has_changed(),
            self.gateways.has_changed(),
            self.tcp_routes.has_changed(),
            self.udp_routes.has_changed(),
            self.reference_grants.has_changed(),
        ];
        let has_changed_gateway = changed_gateway_kinds.contains(&true);
        let has_changed_node = self.nodes.has_changed();
        let incremental_kinds = [
            has_changed_service,
            self.endpoint_slices.has_changed(),
            has_changed_node,
        ];
        let incremental_kinds = incremental_kinds.into_iter().chain(changed_gateway_kinds);
        if changed_kinds > incremental_kinds.map(usize::from).sum() {
            return None;
        }
        // A change may end a conflict, and the replacement of a pool is derived from the Services.
        let may_depend_on_change = |label: &String| match label.split(' ').next() {
            Some("EndpointSlice") => true,
            Some("Service") => has_changed_service && last.has_conflicts,
            _ => has_changed_service || has_changed_node || has_changed_gateway,
        };
        let services = self.services.list_changes(fallbacks)?;
        let slices = self.endpoint_slices.list_changes(fallbacks)?;
        let is_rejected = |key| fallbacks.contains_key(&format_kind_and_name::<Service>(key));
        let affected = kubernetes::list_affected_services(&services, &slices)?;
        if fallbacks.keys().any(may_depend_on_change) || affected.iter().any(is_rejected) {
            return None;
        }
        let changes = kubernetes::Changes {
            services,
            slices,
            nodes: has_changed_node.then(|| self.nodes.valid_objects_and_fallbacks(fallbacks)),
            gateway_objects: has_changed_gateway.then(|| kubernetes::GatewayObjects {
                classes: self.gateway_classes.valid_objects_and_fallbacks(fallbacks),
                gateways: self.gateways.valid_objects_and_fallbacks(fallbacks),
                tcp_routes: self.tcp_routes.valid_objects_and_fallbacks(fallbacks),
                udp_routes: self.udp_routes.valid_objects_and_fallbacks(fallbacks),
                grants: self.reference_grants.valid_objects_and_fallbacks(fallbacks),
            }),
        };
        Some((cache.translate_changes(changes, &self.options)?, last))
    }

    fn record_validation(
        &mut self,
        loaded: LoadedSource,
        validation: ObjectValidationResult,
    ) -> LoadResult {
        let fallbacks = &validation.invalid_object_fallbacks;
        self.record_valid_versions(fallbacks);
        self.rejected_object_names = fallbacks.keys().cloned().collect();
        let warnings = validation
            .warnings
            .iter()
            .cloned()
            .chain(self.watch_warnings())
            .chain(self.warn_of_vanished_objects())
            .chain(self.decode_warnings());
        let result = super::with_warnings(loaded, warnings);
        self.last_validation = Some(validation);
        result
    }

    /// Selects the next replacement to try for each invalid object: first its last valid version,
    /// then a copy without the invalid fields, then none. Returns the warnings by object.
    ///
    /// Objects that are invalid on their own are handled before conflicts between objects, because
    /// that may also resolve the conflicts.
    fn try_next_fallback_for_invalid_objects(
        &mut self,
        rejected: &RejectedSource,
        fallbacks: &mut FallbacksByObjectName,
    ) -> BTreeMap<String, Vec<ConfigWarning>> {
        let before = fallbacks.clone();
        let has_invalid_object = rejected
            .problems
            .iter()
            .any(|problem| problem.conflicting_object_name.is_empty());
        let mut warnings: BTreeMap<String, Vec<ConfigWarning>> = BTreeMap::new();
        for problem in &rejected.problems {
            if has_invalid_object && !problem.conflicting_object_name.is_empty() {
                continue;
            }
            let label = self.select_object_to_reject(problem, &before);
            let fallback = match before.get(&label) {
                None if self.is_unchanged_since_last_valid(&label) == Some(false) => {
                    InvalidObjectFallback::LastValid
                }
                None | Some(InvalidObjectFallback::LastValid)
                    if self.store_copy_without_invalid_fields(&label, fallbacks) =>
                {
                    InvalidObjectFallback::Sanitized
                }
                None
                | Some(InvalidObjectFallback::LastValid | InvalidObjectFallback::Sanitized) => {
                    InvalidObjectFallback::Ignored
                }
                Some(InvalidObjectFallback::Ignored) => continue,
            };
            fallbacks.insert(label.clone(), fallback);
            let message = match label == problem.object_name {
                true => problem.message.clone(),
                // The problem is in an object generated from the legacy ConfigMap.
                false if problem.conflicting_object_name.is_empty() => {
                    format!("{}: {}", problem.object_name, problem.message)
                }
                false => format!(
                    "conflicts with {}: {}",
                    problem.object_name, problem.message
                ),
            };
            let consequence = match fallback {
                InvalidObjectFallback::LastValid => "Naru keeps using its last valid version",
                InvalidObjectFallback::Sanitized
                    if !label.starts_with(&*self.services.kind_name()) =>
                {
                    "until then its addresses are not given to other Services"
                }
                InvalidObjectFallback::Sanitized => {
                    "until then it is served at its cluster IP, its node ports and the addresses \
                     that it already has"
                }
                InvalidObjectFallback::Ignored => "until then it is ignored",
            };
            let diagnosis =
                CauseAndRemedy::new(message, format!("{}; {consequence}", problem.remedy));
            let warning = ConfigWarning {
                withholds_address: self.is_address_withheld(&label, fallbacks),
                ..ConfigWarning::new_rejection(problem.origin.clone(), &label, diagnosis)
            };
            warnings.entry(label).or_default().push(warning);
        }
        warnings
    }

    /// Returns whether `label` names a Service that asks Naru for an address, while its replacement does not.
    fn is_address_withheld(&self, label: &str, fallbacks: &FallbacksByObjectName) -> bool {
        let asks_for_address = |service: &Arc<WithOrigin<Service>>| {
            service.object.spec.as_ref().is_some_and(|spec| {
                spec.type_.as_deref() == Some("LoadBalancer")
                    && self.options.matches_load_balancer_class(spec)
            })
        };
        self.services
            .find_by_display_name(label)
            .is_some_and(|(key, current)| {
                let replacement = self
                    .services
                    .current_or_fallback_version(key, current, fallbacks);
                asks_for_address(current) && !replacement.is_some_and(asks_for_address)
            })
    }

    /// Returns the name (`Kind namespace/name`) of the object to reject for a validation error. Of
    /// two conflicting objects, the one with the lower [`ConflictPriority`] loses, or else the more
    /// recently modified one.
    ///
    /// An object generated from MetalLB's legacy ConfigMap is not stored itself, so the ConfigMap
    /// is rejected in its place.
    fn select_object_to_reject(
        &self,
        problem: &ConfigProblem,
        fallbacks: &FallbacksByObjectName,
    ) -> String {
        let config = format!(
            "ConfigMap {}/{}",
            metallb::NAMESPACE,
            legacy::CONFIG_MAP_NAME
        );
        let defining_object = |label: &String| match label.is_empty()
            || self.contains(label)
            || !self.contains(&config)
        {
            true => label.clone(),
            false => config.clone(),
        };
        let (object, mut rival) = (
            defining_object(&problem.object_name),
            defining_object(&problem.conflicting_object_name),
        );
        if object == rival && self.contains(&config) {
            // Two objects have the same name, and one of them comes from the ConfigMap.
            rival = config;
        }
        if rival.is_empty() || object == rival {
            return object;
        }
        let age_order = match (
            self.last_spec_change_time(&object),
            self.last_spec_change_time(&rival),
        ) {
            (Some(object), Some(rival)) => rival.cmp(object),
            _ => Ordering::Equal,
        };
        let priority = |label| self.conflict_priority(label, fallbacks);
        match priority(&object).cmp(&priority(&rival)).then(age_order) {
            Ordering::Greater => rival,
            Ordering::Less | Ordering::Equal => object,
        }
    }

    fn conflict_priority(
        &self,
        label: &str,
        fallbacks: &FallbacksByObjectName,
    ) -> ConflictPriority {
        match self.is_unchanged_since_last_valid(label) {
            Some(true) => ConflictPriority::Accepted,
            // The conflict involves the last valid version, which was already accepted.
            Some(false) if fallbacks.get(label) == Some(&InvalidObjectFallback::LastValid) => {
                ConflictPriority::Accepted
            }
            Some(false) if self.rejected_object_names.contains(label) => ConflictPriority::Rejected,
            Some(false) => ConflictPriority::Changed,
            None => ConflictPriority::New,
        }
    }

    /// Stores a copy of an invalid object without its possibly invalid fields. Returns `false` if
    /// there is no field to remove or nothing usable remains.
    fn store_copy_without_invalid_fields(
        &mut self,
        label: &str,
        fallbacks: &FallbacksByObjectName,
    ) -> bool {
        if self.services.contains(label) {
            return (self.services).store_copy_without_invalid_fields(label, |service| {
                sanitize::strip_possibly_invalid_service_fields(service, &self.options)
            });
        } else if !self.pools.contains(label) && !self.legacy_metallb_configs.contains(label) {
            return false;
        }
        let mut unclaimed = self.list_gateway_addresses_outside_other_pools(label, fallbacks);
        let mut reduce = |pool: &IpAddressPool| {
            let services = self.services.current_objects();
            sanitize::pool_reduced_to_allocated_addresses(pool, services, &mut unclaimed)
        };
        (self.pools).store_copy_without_invalid_fields(label, |pool| reduce(&pool.object))
            || (self.legacy_metallb_configs).store_copy_without_invalid_fields(label, |config| {
                config.object.filter_map_pools(reduce)
            })
    }

    /// Returns the Gateways' addresses that no pool in use contains, apart from those of the object `label`.
    fn list_gateway_addresses_outside_other_pools(
        &self,
        label: &str,
        fallbacks: &FallbacksByObjectName,
    ) -> BTreeSet<IpAddr> {
        let mut fallbacks = fallbacks.clone();
        fallbacks.insert(label.to_owned(), InvalidObjectFallback::Ignored);
        let pools = self.pools.valid_objects_and_fallbacks(&fallbacks);
        let configs = (self.legacy_metallb_configs).valid_objects_and_fallbacks(&fallbacks);
        let others = (pools.iter().map(|pool| &pool.object))
            .chain(configs.iter().flat_map(|config| config.object.list_pools()));
        let others: Vec<&IpAddressPool> = others.collect();
        self.list_gateways_with_addresses()
            .flat_map(|gateway| gateway.addresses)
            .filter(|ip| !others.iter().any(|pool| pool.contains(*ip)))
            .collect()
    }

    fn list_gateways_with_addresses(&self) -> impl Iterator<Item = AddressHolder> {
        self.gateways.current_objects().filter_map(|gateway| {
            let classes = self.gateway_classes.current_objects();
            AddressHolder::from_gateway(&gateway.object, classes.map(|class| &class.object))
        })
    }

    /// Returns warnings about the watches that are failing.
    fn watch_warnings(&self) -> Vec<ConfigWarning> {
        let failing = self.watch_states().filter(|(_, _, error)| error.is_some());
        let warnings = group_kinds_by_error(failing).map(|(error, kinds)| {
            let cause = format!(
                "{kinds} objects cannot be watched: {}; the last answer of the API server stays in \
                 effect",
                error.unwrap_or_default()
            );
            let remedy = "check that the API server runs, and that it admits Naru";
            ConfigWarning::new(
                SourceLocation::Cluster,
                "",
                CauseAndRemedy::new(cause, remedy),
            )
        });
        warnings.collect()
    }
}

fn remove_repeated_names<'a, T: KubeObject + 'a>(
    objects: impl Iterator<Item = &'a Arc<WithOrigin<T>>>,
) -> Vec<Arc<WithOrigin<T>>> {
    let unique = objects.unique_by(|object| object.object.key());
    unique.cloned().collect()
}

/// Groups kinds by their watch error, and joins the names in each group with commas.
fn group_kinds_by_error<'a>(
    watches: impl Iterator<Item = (Cow<'static, str>, bool, Option<&'a str>)>,
) -> impl Iterator<Item = (Option<&'a str>, String)> {
    let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (kind, _, error) in watches {
        kinds.entry(error).or_default().push(kind);
    }
    let kinds = kinds.into_iter();
    kinds.map(|(error, kinds)| (error, kinds.join(", ")))
}

impl ObjectStore {
    /// Returns, for each kind, its name, whether its initial list has completed, and its watch
    /// error.
    fn watch_states(&self) -> impl Iterator<Item = (Cow<'static, str>, bool, Option<&str>)> {
        let mut watches = Vec::new();
        for_each_table!(self, table => watches.push((table.kind_name(), table.synced, table.watch_error.as_deref())));
        watches.into_iter()
    }

    fn decode_warnings(&self) -> Vec<ConfigWarning> {
        let mut warnings = Vec::new();
        for_each_table!(self, table => warnings.extend(table.decode_warnings()));
        warnings
    }

    fn objects_with_fallbacks(&self, fallbacks: &FallbacksByObjectName) -> KubernetesObjects {
        KubernetesObjects {
            services: self.services.valid_objects_and_fallbacks(fallbacks),
            endpoints: self.endpoints.valid_objects_and_fallbacks(fallbacks),
            slices: self.endpoint_slices.valid_objects_and_fallbacks(fallbacks),
            nodes: self.nodes.valid_objects_and_fallbacks(fallbacks),
            namespaces: self.namespaces.valid_objects_and_fallbacks(fallbacks),
            pools: self.pools.valid_objects_and_fallbacks(fallbacks),
            l2_advertisements: self
                .l2_advertisements
                .valid_objects_and_fallbacks(fallbacks),
            bgp_peers: self.bgp_peers.valid_objects_and_fallbacks(fallbacks),
            bgp_advertisements: self
                .bgp_advertisements
                .valid_objects_and_fallbacks(fallbacks),
            communities: self.communities.valid_objects_and_fallbacks(fallbacks),
            bfd_profiles: self.bfd_profiles.valid_objects_and_fallbacks(fallbacks),
            bgp_password_secrets: self
                .bgp_password_secrets
                .valid_objects_and_fallbacks(fallbacks),
            legacy_metallb_configs: self
                .legacy_metallb_configs
                .valid_objects_and_fallbacks(fallbacks),
            gateway_classes: self.gateway_classes.valid_objects_and_fallbacks(fallbacks),
            gateways: self.gateways.valid_objects_and_fallbacks(fallbacks),
            tcp_routes: self.tcp_routes.valid_objects_and_fallbacks(fallbacks),
            udp_routes: self.udp_routes.valid_objects_and_fallbacks(fallbacks),
            reference_grants: self.reference_grants.valid_objects_and_fallbacks(fallbacks),
        }
    }

    fn record_valid_versions(&mut self, fallbacks: &FallbacksByObjectName) {
        for_each_table!(self, table => table.record_valid_versions(fallbacks));
    }

    fn contains(&self, label: &str) -> bool {
        let mut found = false;
        for_each_table!(self, table => found |= table.contains(label));
        found
    }

    /// Returns whether the object named by `label` (`Kind namespace/name`) is unchanged since it
    /// last passed validation, or `None` if it never passed.
    fn is_unchanged_since_last_valid(&self, label: &str) -> Option<bool> {
        let mut result = None;
        for_each_table!(self, table => result = result.or(table.is_unchanged_since_last_valid(label)));
        result
    }

    fn last_spec_change_time(&self, label: &str) -> Option<&Time> {
        let mut time = None;
        for_each_table!(self, table => time = time.or(table.last_spec_change_time(label)));
        time
    }
}

#[cfg(test)]
mod tests;
