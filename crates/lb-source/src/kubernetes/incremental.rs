//! Incremental translation, for Services, EndpointSlices, Nodes and Gateways that are added, changed or deleted.
//!
//! Each affected Service is taken out of the previous result, and its new translation is put in. So are all
//! Nodes or all Gateways. A change that affects another Service, or that has a problem, requires a full translation.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{Node, Service};
use lb_model::{DesiredState, LoadBalancerName};

use super::{
    CompactEndpointSlice, ObjectKey, TranslateOptions, TranslationCache, WithOrigin,
    endpoints::warn_of_slice_without_service,
    index_by_key,
    input::{CachedServiceTranslation, GatewayObjects, ServiceTranslationInputs},
};
use crate::{Diagnostics, LoadedSource, object::KubeObject};

/// The changes among the objects of one kind. A modified object is in both lists.
pub(crate) struct ChangedObjects<T> {
    pub(crate) removed: Vec<Arc<WithOrigin<T>>>,
    pub(crate) added: Vec<Arc<WithOrigin<T>>>,
}

/// The changes since the last translation.
pub(crate) struct Changes {
    pub(crate) services: ChangedObjects<Service>,
    pub(crate) slices: ChangedObjects<CompactEndpointSlice>,
    /// All Nodes, if one has changed.
    pub(crate) nodes: Option<Vec<Arc<WithOrigin<Node>>>>,
    /// All objects of the Gateway API, if one has changed.
    pub(crate) gateway_objects: Option<GatewayObjects>,
}

/// The parts of the translation that depend on several Services, and that a change has outdated.
struct OutdatedParts {
    external_ip_owners: bool,
    gateways: bool,
}

/// A Service that a change affects, with its objects after that change.
struct AffectedService {
    previous: Option<CachedServiceTranslation>,
    service: Option<Arc<WithOrigin<Service>>>,
    slices: Vec<Arc<WithOrigin<CompactEndpointSlice>>>,
}

impl TranslationCache {
    /// Applies changes to the cached result, and returns it. Returns `None` if a full translation is
    /// required.
    pub(crate) fn translate_changes(
        &mut self,
        changes: Changes,
        options: &TranslateOptions,
    ) -> Option<LoadedSource> {
        let (services, slices) = (&changes.services, &changes.slices);
        let LoadedSource {
            mut desired,
            mut warnings,
            ..
        } = self.last_output.take()?;
        let keys = list_affected_services(services, slices)?;
        if !keys.is_disjoint(&self.legacy_endpoints_keys) {
            return None;
        }
        let (mut obsolete, mut diagnostics) = (Diagnostics::default(), Diagnostics::default());
        let removed_slices: HashSet<_> = slices.removed.iter().map(Arc::as_ptr).collect();
        // All are removed first, because one may take a frontend that another gives up.
        let mut affected = BTreeMap::new();
        for key in &keys {
            let mut service = self.remove_service(key, &mut desired, &mut obsolete);
            service
                .slices
                .retain(|slice| !removed_slices.contains(&Arc::as_ptr(slice)));
            affected.insert(key, service);
        }
        for service in &services.removed {
            affected.get_mut(&service.object.key())?.service = None;
        }
        for (key, service) in index_by_key(&services.added, &mut diagnostics) {
            affected.get_mut(&key)?.service = Some(Arc::clone(service));
        }
        for slice in index_by_key(&slices.added, &mut diagnostics).into_values() {
            let service = affected.get_mut(slice.object.service.as_ref()?)?;
            service.slices.push(Arc::clone(slice));
        }
        let options = options.adapt_to_pools(&self.metallb_config);
        let mut outdated = OutdatedParts {
            external_ip_owners: false,
            gateways: changes.gateway_objects.is_some(),
        };
        if let Some(nodes) = &changes.nodes {
            obsolete.extend_from(&self.node_diagnostics);
            let contested = self.external_ip_owners.list_node_addresses(&desired.nodes);
            self.translate_nodes(nodes, &mut desired, &mut diagnostics);
            outdated.external_ip_owners =
                contested != self.external_ip_owners.list_node_addresses(&desired.nodes);
        }
        for (key, service) in affected {
            let results = (&mut desired, &mut diagnostics);
            self.insert_service((key, service), &options, results, &mut outdated)?;
        }
        let mut owners = None;
        if outdated.external_ip_owners {
            let previous = &self.external_ip_owners;
            let selected =
                previous.select_new_owners(&self.translations_by_service, &desired.nodes);
            owners = Some(previous.agrees_with(&selected).then_some(selected)?);
        }
        let current_owners = owners.as_ref().unwrap_or(&self.external_ip_owners);
        for (key, entry) in keys
            .iter()
            .filter_map(|key| self.translations_by_service.get_key_value(key))
        {
            current_owners.add_service_ports((key, entry), &mut desired, &mut diagnostics);
        }
        let is_changed = |key: &ObjectKey| keys.contains(key);
        if outdated.gateways
            || self
                .update_listener_endpoints(is_changed, &mut desired)
                .is_none()
        {
            self.remove_gateways(&mut desired, &mut obsolete);
            if let Some(objects) = changes.gateway_objects {
                self.gateway_objects = objects;
            }
            let metallb_config = std::mem::take(&mut self.metallb_config);
            let settings = (&metallb_config, options.allocate_only_from_pools);
            self.translate_gateways(settings, &mut desired, &mut diagnostics);
            self.metallb_config = metallb_config;
        }
        let obsolete = BTreeSet::from_iter(obsolete.warnings);
        warnings.retain(|warning| !obsolete.contains(warning));
        diagnostics.warnings.append(&mut warnings);
        self.last_output = Some(diagnostics.into_result(desired).ok()?);
        // The owners of an invalid state must have no advantage in the next selection.
        if let Some(owners) = owners {
            self.external_ip_owners = owners;
        }
        self.last_output.clone()
    }

    /// Takes a Service and its EndpointSlices out of the cache and of `desired`, and adds their warnings to
    /// `obsolete`.
    fn remove_service(
        &mut self,
        key: &ObjectKey,
        desired: &mut DesiredState,
        obsolete: &mut Diagnostics,
    ) -> AffectedService {
        let Some(entry) = self.translations_by_service.remove(key) else {
            let slices = self.slices_without_service.remove(key).unwrap_or_default();
            for slice in &slices {
                warn_of_slice_without_service(slice, obsolete);
            }
            return AffectedService {
                previous: None,
                service: None,
                slices,
            };
        };
        entry.report_diagnostics(key, &self.metallb_config, obsolete);
        self.external_ip_owners
            .report_frontends_of_other_services((key, &entry), obsolete);
        self.exclusive_frontend_owners.release_frontends(&entry);
        let name = LoadBalancerName(key.to_string());
        desired.address_requests.remove(&name);
        desired.refused_services.remove(&name);
        for (port, _) in &entry.translated.ports {
            desired.services.remove(port);
        }
        AffectedService {
            service: Some(Arc::clone(&entry.input.service)),
            slices: entry.input.slices.clone(),
            previous: Some(entry),
        }
    }

    /// Translates a Service into the cache and, except for its ports, into `desired`. Returns `None` if it gains or
    /// loses an address of another load balancer, which other Services may have too.
    fn insert_service(
        &mut self,
        (key, mut affected): (&ObjectKey, AffectedService),
        options: &TranslateOptions,
        (desired, diagnostics): (&mut DesiredState, &mut Diagnostics),
        outdated: &mut OutdatedParts,
    ) -> Option<()> {
        affected
            .slices
            .sort_by(|left, right| left.object.key.cmp(&right.object.key));
        let current = affected.service.map(|service| {
            let input = ServiceTranslationInputs {
                service,
                slices: std::mem::take(&mut affected.slices),
                legacy_endpoints: None,
                legacy_slices: Vec::new(),
                allocate_only_from_pools: options.allocate_only_from_pools,
            };
            CachedServiceTranslation::new(key, input, options)
        });
        let versions = [affected.previous.as_ref(), current.as_ref()];
        let [old_foreign_ips, new_foreign_ips] = versions.map(|version| {
            let foreign_ips = version.map(|entry| &entry.translated.ips_from_other_load_balancer);
            foreign_ips.filter(|ips| !ips.is_empty())
        });
        if old_foreign_ips != new_foreign_ips {
            return None;
        }
        if !differ_only_in_endpoints(versions) {
            let owners = &self.external_ip_owners;
            outdated.gateways |= self.gateway_evaluation.referenced_services.contains(key);
            outdated.external_ip_owners |= (versions.into_iter().flatten())
                .any(|version| owners.may_depend_on_service(version, &desired.nodes));
        }
        if let Some(mut entry) = current {
            entry.report_diagnostics(key, &self.metallb_config, diagnostics);
            entry.add_request_and_refusal(key, &self.metallb_config, desired);
            self.exclusive_frontend_owners
                .claim_frontends(&entry, diagnostics);
            self.translations_by_service.insert(key.clone(), entry);
        } else if !affected.slices.is_empty() {
            for slice in &affected.slices {
                warn_of_slice_without_service(slice, diagnostics);
            }
            self.slices_without_service
                .insert(key.clone(), affected.slices);
        }
        Some(())
    }
}

/// Returns the keys of the changed Services, and of those that own changed EndpointSlices. Returns `None` if
/// such a slice names no Service.
pub(crate) fn list_affected_services(
    services: &ChangedObjects<Service>,
    slices: &ChangedObjects<CompactEndpointSlice>,
) -> Option<BTreeSet<ObjectKey>> {
    let owners = slices.iter().map(|slice| slice.service.clone());
    let changed = services.iter().map(|service| Some(service.key()));
    owners.chain(changed).collect()
}

fn differ_only_in_endpoints(versions: [Option<&CachedServiceTranslation>; 2]) -> bool {
    let [Some(old), Some(new)] = versions else {
        return false;
    };
    let mut ports = old.translated.ports.iter().zip(&new.translated.ports);
    Arc::ptr_eq(&old.input.service, &new.input.service)
        && old.diagnostics == new.diagnostics
        && old.translated.ports.len() == new.translated.ports.len()
        && ports.all(|(old, new)| old.0 == new.0 && old.1.eq_ignoring_endpoints(&new.1))
}

// === impl ChangedObjects ===

impl<T> ChangedObjects<T> {
    fn iter(&self) -> impl Iterator<Item = &T> {
        let versions = self.removed.iter().chain(&self.added);
        versions.map(|version| &version.object)
    }
}
