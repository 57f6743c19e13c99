//! Stores the current and the last valid version of each Kubernetes object, and selects a fallback
//! for invalid objects.

use std::{
    borrow::Cow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use k8s_openapi::{
    api::core::v1::{Endpoints, Namespace, Node, Service},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::{
    LoadResult, LoadedSource, Problem, RejectedSource, kubernetes, sanitize,
    table::{FORBIDDEN, Fallback, FallbacksByLabel, NOT_FOUND, ObjectTable, object_label},
};
use crate::{
    Origin, Warning,
    gateway::types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
    kubernetes::{CompactSlice, Objects, TranslateOptions, TranslationCache},
    metallb::{
        self,
        bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
        legacy::{self, LegacyConfig},
        password_secret::PasswordSecret,
        types::{IpAddressPool, L2Advertisement},
    },
};

/// A cache of all Kubernetes objects, with one table per kind.
#[derive(Debug, Default)]
pub(crate) struct ObjectStore {
    pub(super) services: ObjectTable<Service>,
    /// Endpoints objects, read only from manifests. A cluster mirrors them into EndpointSlices.
    endpoints: ObjectTable<Endpoints>,
    pub(super) slices: ObjectTable<CompactSlice>,
    pub(super) nodes: ObjectTable<Node>,
    pub(super) namespaces: ObjectTable<Namespace>,
    pub(super) pools: ObjectTable<IpAddressPool>,
    pub(super) l2_advertisements: ObjectTable<L2Advertisement>,
    pub(super) bgp_peers: ObjectTable<BgpPeer>,
    pub(super) bgp_advertisements: ObjectTable<BgpAdvertisement>,
    pub(super) communities: ObjectTable<Community>,
    pub(super) bfd_profiles: ObjectTable<BfdProfile>,
    pub(super) credentials: ObjectTable<PasswordSecret>,
    pub(super) legacy_configs: ObjectTable<LegacyConfig>,
    pub(super) gateway_classes: ObjectTable<GatewayClass>,
    pub(super) gateways: ObjectTable<Gateway>,
    pub(super) tcp_routes: ObjectTable<TcpRoute>,
    pub(super) udp_routes: ObjectTable<UdpRoute>,
    pub(super) reference_grants: ObjectTable<ReferenceGrant>,
    options: TranslateOptions,
    last_validation: Option<Validation>,
    /// The labels (`Kind namespace/name`) of the objects that the last validation rejected.
    rejected_labels: BTreeSet<String>,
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

/// The result of a validation pass: the objects that were checked, and those that were rejected.
#[derive(Debug)]
struct Validation {
    /// All objects as the API server reported them, including invalid ones.
    objects: Objects,
    fallbacks: FallbacksByLabel,
    /// The warnings about the rejected objects.
    warnings: Vec<Warning>,
}

impl ObjectStore {
    /// Creates an empty store whose objects will be translated with `options`.
    pub(crate) fn new(options: TranslateOptions) -> Self {
        let mut store = Self {
            options,
            ..Self::default()
        };
        store.endpoints.synced = true;
        store.pools.absent_status_codes = &[NOT_FOUND];
        store.l2_advertisements.absent_status_codes = &[NOT_FOUND];
        // RBAC roles created before Naru supported BGP or the Gateway API do not allow these kinds.
        let absent_codes = &[NOT_FOUND, FORBIDDEN];
        store.bgp_peers.absent_status_codes = absent_codes;
        store.bgp_advertisements.absent_status_codes = absent_codes;
        store.communities.absent_status_codes = absent_codes;
        store.bfd_profiles.absent_status_codes = absent_codes;
        store.credentials.absent_status_codes = absent_codes;
        store.gateway_classes.absent_status_codes = absent_codes;
        store.gateways.absent_status_codes = absent_codes;
        store.tcp_routes.absent_status_codes = absent_codes;
        store.udp_routes.absent_status_codes = absent_codes;
        store.reference_grants.absent_status_codes = absent_codes;
        store
    }

    /// Sets whether cluster IPs and node ports are left to kube-proxy. The caller must discard its
    /// [`TranslationCache`], which was built with the previous options.
    pub(super) fn set_beside_kube_proxy(&mut self, beside: bool) {
        self.options.beside_kube_proxy = beside;
        self.last_validation = None;
    }

    /// Replaces the stored objects with objects read from files, and returns warnings about
    /// duplicate names. Of two duplicates, the one that was already stored wins.
    pub(crate) fn replace_all(&mut self, objects: &Objects) -> Vec<Warning> {
        let mut warnings = Vec::new();
        self.services.replace_all(&objects.services, &mut warnings);
        self.endpoints
            .replace_all(&objects.endpoints, &mut warnings);
        self.slices.replace_all(&objects.slices, &mut warnings);
        self.nodes.replace_all(&objects.nodes, &mut warnings);
        self.namespaces
            .replace_all(&objects.namespaces, &mut warnings);
        self.pools.replace_all(&objects.pools, &mut warnings);
        self.l2_advertisements
            .replace_all(&objects.l2_advertisements, &mut warnings);
        self.bgp_peers
            .replace_all(&objects.bgp_peers, &mut warnings);
        self.bgp_advertisements
            .replace_all(&objects.bgp_advertisements, &mut warnings);
        self.communities
            .replace_all(&objects.communities, &mut warnings);
        self.bfd_profiles
            .replace_all(&objects.bfd_profiles, &mut warnings);
        self.credentials
            .replace_all(&objects.credentials, &mut warnings);
        self.legacy_configs
            .replace_all(&objects.legacy_configs, &mut warnings);
        self.gateway_classes
            .replace_all(&objects.gateway_classes, &mut warnings);
        self.gateways.replace_all(&objects.gateways, &mut warnings);
        self.tcp_routes
            .replace_all(&objects.tcp_routes, &mut warnings);
        self.udp_routes
            .replace_all(&objects.udp_routes, &mut warnings);
        self.reference_grants
            .replace_all(&objects.reference_grants, &mut warnings);
        warnings
    }

    /// Returns the object versions that the last validation selected, including fallbacks.
    pub(crate) fn effective_objects(&self) -> Objects {
        let validation = self.last_validation.as_ref();
        validation.map_or_else(Objects::default, |last| {
            self.objects_with_fallbacks(&last.fallbacks)
        })
    }

    /// Records the current version of every object as valid.
    pub(crate) fn mark_all_valid(&mut self) {
        self.record_valid_versions(&FallbacksByLabel::new());
    }

    /// Returns whether the initial list of every kind has completed.
    pub(super) fn is_synced(&self) -> bool {
        self.watch_states().all(|(_, listed, _)| listed)
    }

    /// Returns an error that names the kinds whose initial list has not completed, and why.
    pub(super) fn sync_error(&self) -> RejectedSource {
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

    /// Translates the objects into the desired state. Replaces invalid objects with fallbacks until
    /// the translation succeeds.
    pub(crate) fn translate(&mut self, cache: &mut TranslationCache) -> LoadResult {
        let objects = self.objects_with_fallbacks(&FallbacksByLabel::new());
        if let Some((
            loaded,
            Validation {
                fallbacks,
                warnings,
                ..
            },
        )) = self.translate_incrementally(&objects, cache)
        {
            return self.record_validation(loaded, objects, fallbacks, warnings);
        }
        let mut fallbacks = FallbacksByLabel::new();
        let mut warnings: BTreeMap<String, Vec<Warning>> = BTreeMap::new();
        loop {
            let effective = self.objects_with_fallbacks(&fallbacks);
            let rejected = match kubernetes::translate(effective, &self.options, cache) {
                Ok(loaded) => {
                    let warnings = warnings.into_values().flatten().collect();
                    return self.record_validation(loaded, objects, fallbacks, warnings);
                }
                Err(rejected) => rejected,
            };
            let new_warnings = self.advance_fallbacks(&rejected, &mut fallbacks);
            if new_warnings.is_empty() {
                return Err(rejected);
            }
            // Replace the warnings about an object's previous fallback, which no longer applies.
            warnings.extend(new_warnings);
        }
    }

    /// Translates incrementally if only EndpointSlices of valid Services have changed, so that the
    /// last validation still holds. Returns the result together with that validation.
    fn translate_incrementally(
        &mut self,
        objects: &Objects,
        cache: &mut TranslationCache,
    ) -> Option<(LoadedSource, Validation)> {
        let last = self.last_validation.take()?;
        let Validation { fallbacks, .. } = &last;
        for service in last.objects.services_of_changed_slices(objects)? {
            if fallbacks.contains_key(&object_label::<Service>(service?)) {
                return None;
            }
        }
        // A rejected EndpointSlice may conflict with a changed one, so validate everything again.
        if fallbacks
            .keys()
            .any(|label| label.starts_with(&*self.slices.kind_name()))
        {
            return None;
        }
        let loaded = match fallbacks.is_empty() {
            true => cache.translate_incrementally(objects, &self.options),
            false => cache
                .translate_incrementally(&self.objects_with_fallbacks(fallbacks), &self.options),
        };
        Some((loaded?, last))
    }

    fn record_validation(
        &mut self,
        loaded: LoadedSource,
        objects: Objects,
        fallbacks: FallbacksByLabel,
        warnings: Vec<Warning>,
    ) -> LoadResult {
        self.record_valid_versions(&fallbacks);
        self.rejected_labels = fallbacks.keys().cloned().collect();
        let all_warnings = warnings.clone().into_iter().chain(self.watch_warnings());
        let result = super::with_warnings(loaded, all_warnings);
        self.last_validation = Some(Validation {
            objects,
            fallbacks,
            warnings,
        });
        result
    }

    /// Moves each object with a problem to its next fallback: last valid version, sanitized, then
    /// ignored. Returns the warnings by object. Handles objects that are invalid on their own
    /// first, because that may also resolve the conflicts.
    fn advance_fallbacks(
        &mut self,
        rejected: &RejectedSource,
        fallbacks: &mut FallbacksByLabel,
    ) -> BTreeMap<String, Vec<Warning>> {
        let before = fallbacks.clone();
        let has_invalid_object = rejected
            .problems
            .iter()
            .any(|problem| problem.conflicts_with.is_empty());
        let mut warnings: BTreeMap<String, Vec<Warning>> = BTreeMap::new();
        for problem in &rejected.problems {
            if has_invalid_object && !problem.conflicts_with.is_empty() {
                continue;
            }
            let label = self.select_object_to_reject(problem, &before);
            let fallback = match before.get(&label) {
                None if self.is_last_valid_version(&label) == Some(false) => Fallback::LastValid,
                None | Some(Fallback::LastValid) if self.sanitize_object(&label) => {
                    Fallback::Sanitized
                }
                None | Some(Fallback::LastValid | Fallback::Sanitized) => Fallback::Ignored,
                Some(Fallback::Ignored) => continue,
            };
            fallbacks.insert(label.clone(), fallback);
            let message = match label == problem.object {
                true => problem.message.clone(),
                // The problem is in an object generated from the legacy ConfigMap.
                false if problem.conflicts_with.is_empty() => {
                    format!("{}: {}", problem.object, problem.message)
                }
                false => format!("conflicts with {}: {}", problem.object, problem.message),
            };
            let consequence = match fallback {
                Fallback::LastValid => "Naru keeps using its last valid version",
                Fallback::Sanitized if !label.starts_with(&*self.services.kind_name()) => {
                    "until then its addresses are not given to other Services"
                }
                Fallback::Sanitized => {
                    "until then it is served at its cluster IP, its node ports and the addresses \
                     that it already has"
                }
                Fallback::Ignored => "until then it is ignored",
            };
            warnings.entry(label.clone()).or_default().push(Warning {
                origin: problem.origin.clone(),
                object: label,
                message: format!("{message}; {}; {consequence}", problem.remedy),
                object_rejected: true,
            });
        }
        warnings
    }

    /// Returns the label of the object to reject for a problem. In a conflict, the object with the
    /// lower priority loses. With equal priority, as after a restart, the more recently modified
    /// object loses.
    ///
    /// An object that is in no table was generated from MetalLB's legacy ConfigMap, so the
    /// ConfigMap is rejected in its place.
    fn select_object_to_reject(&self, problem: &Problem, fallbacks: &FallbacksByLabel) -> String {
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
            defining_object(&problem.object),
            defining_object(&problem.conflicts_with),
        );
        if object == rival && self.contains(&config) {
            // Two objects have the same name, and one of them comes from the ConfigMap.
            rival = config;
        }
        if rival.is_empty() || object == rival {
            return object;
        }
        let age_order = match (self.last_modified(&object), self.last_modified(&rival)) {
            (Some(object), Some(rival)) => rival.cmp(object),
            _ => Ordering::Equal,
        };
        let priority = |label| self.conflict_priority(label, fallbacks);
        match priority(&object).cmp(&priority(&rival)).then(age_order) {
            Ordering::Greater => rival,
            Ordering::Less | Ordering::Equal => object,
        }
    }

    fn conflict_priority(&self, label: &str, fallbacks: &FallbacksByLabel) -> ConflictPriority {
        match self.is_last_valid_version(label) {
            Some(true) => ConflictPriority::Accepted,
            // The conflict involves the last valid version, which was already accepted.
            Some(false) if fallbacks.get(label) == Some(&Fallback::LastValid) => {
                ConflictPriority::Accepted
            }
            Some(false) if self.rejected_labels.contains(label) => ConflictPriority::Rejected,
            Some(false) => ConflictPriority::Changed,
            None => ConflictPriority::New,
        }
    }

    /// Stores a sanitized version of an invalid object. Returns `false` if there is no field to
    /// remove or nothing usable remains.
    fn sanitize_object(&mut self, label: &str) -> bool {
        let (services, pools) = (&mut self.services, &mut self.pools);
        services.store_sanitized(label, |service| {
            sanitize::sanitize_service(service, &self.options)
        }) || pools.store_sanitized(label, |pool| {
            sanitize::sanitize_pool(&pool.object, services.current_objects())
        }) || (self.legacy_configs).store_sanitized(label, |config| {
            config
                .object
                .filter_map_pools(|pool| sanitize::sanitize_pool(pool, services.current_objects()))
        })
    }

    /// Returns warnings about the watches that are failing.
    fn watch_warnings(&self) -> Vec<Warning> {
        let failing = self.watch_states().filter(|(_, _, error)| error.is_some());
        let warnings = group_kinds_by_error(failing).map(|(error, kinds)| Warning {
            origin: Origin::Cluster,
            object: String::new(),
            message: format!(
                "{kinds} objects cannot be watched: {}; the last answer of the API server stays in \
                 force",
                error.unwrap_or_default()
            ),
            object_rejected: false,
        });
        warnings.collect()
    }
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

/// Evaluates an expression once for the table of each kind.
macro_rules! each {
    ($store:expr, $table:ident => $work:expr) => {
        each!(
            $store, $table => $work,
            services endpoints slices nodes namespaces pools l2_advertisements bgp_peers bgp_advertisements
            communities bfd_profiles credentials legacy_configs gateway_classes gateways tcp_routes udp_routes reference_grants
        )
    };
    ($store:expr, $table:ident => $work:expr, $($kind:ident)*) => {{
        let ObjectStore { $($kind,)* options: _, last_validation: _, rejected_labels: _ } = $store;
        $({
            let $table = $kind;
            $work;
        })*
    }};
}

impl ObjectStore {
    /// Returns, for each kind, its name, whether its initial list has completed, and its watch
    /// error.
    fn watch_states(&self) -> impl Iterator<Item = (Cow<'static, str>, bool, Option<&str>)> {
        let mut watches = Vec::new();
        each!(self, table => watches.push((table.kind_name(), table.synced, table.watch_error.as_deref())));
        watches.into_iter()
    }

    fn objects_with_fallbacks(&self, fallbacks: &FallbacksByLabel) -> Objects {
        Objects {
            services: self.services.with_fallbacks(fallbacks),
            endpoints: self.endpoints.with_fallbacks(fallbacks),
            slices: self.slices.with_fallbacks(fallbacks),
            nodes: self.nodes.with_fallbacks(fallbacks),
            namespaces: self.namespaces.with_fallbacks(fallbacks),
            pools: self.pools.with_fallbacks(fallbacks),
            l2_advertisements: self.l2_advertisements.with_fallbacks(fallbacks),
            bgp_peers: self.bgp_peers.with_fallbacks(fallbacks),
            bgp_advertisements: self.bgp_advertisements.with_fallbacks(fallbacks),
            communities: self.communities.with_fallbacks(fallbacks),
            bfd_profiles: self.bfd_profiles.with_fallbacks(fallbacks),
            credentials: self.credentials.with_fallbacks(fallbacks),
            legacy_configs: self.legacy_configs.with_fallbacks(fallbacks),
            gateway_classes: self.gateway_classes.with_fallbacks(fallbacks),
            gateways: self.gateways.with_fallbacks(fallbacks),
            tcp_routes: self.tcp_routes.with_fallbacks(fallbacks),
            udp_routes: self.udp_routes.with_fallbacks(fallbacks),
            reference_grants: self.reference_grants.with_fallbacks(fallbacks),
        }
    }

    fn record_valid_versions(&mut self, fallbacks: &FallbacksByLabel) {
        each!(self, table => table.record_valid_versions(fallbacks));
    }

    fn contains(&self, label: &str) -> bool {
        let mut found = false;
        each!(self, table => found |= table.contains(label));
        found
    }

    /// Returns whether the labeled object is its own last valid version, or `None` if it has no
    /// valid version.
    fn is_last_valid_version(&self, label: &str) -> Option<bool> {
        let mut result = None;
        each!(self, table => result = result.or(table.is_last_valid_version(label)));
        result
    }

    fn last_modified(&self, label: &str) -> Option<&Time> {
        let mut time = None;
        each!(self, table => time = time.or(table.last_modified(label)));
        time
    }
}

#[cfg(test)]
mod tests;
