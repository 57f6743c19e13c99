//! Incremental translation for the case that only the contents of EndpointSlices have changed.
//!
//! This is by far the most frequent change in a cluster. It affects only the endpoints of the
//! Services that own the slices. Any change that could affect more requires a full translation.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use super::{
    CompactEndpointSlice, KubernetesObjects, ObjectKey, TranslateOptions, TranslationCache,
    WithOrigin,
    input::{ServiceTranslationInputs, TranslatedService},
    service,
};
use crate::{Diagnostics, LoadedSource};

impl TranslationCache {
    /// Retranslates only the Services whose EndpointSlices have changed. Returns `None` if a full
    /// translation is required.
    pub(crate) fn translate_incrementally(
        &mut self,
        objects: impl Into<Arc<KubernetesObjects>>,
        options: &TranslateOptions,
    ) -> Option<LoadedSource> {
        let (before, objects) = (self.last_input.take()?, objects.into());
        let changes = before.old_and_new_changed_endpoint_slices(&objects)?;
        let loaded = self.replace_endpoint_slices(changes, options)?;
        self.last_input = Some(objects);
        Some(loaded)
    }

    /// Updates the cached desired state after the EndpointSlices `previous` were replaced by their new
    /// versions `changed`, and returns it. Returns `None` if a full translation is required.
    pub(crate) fn replace_endpoint_slices(
        &mut self,
        (previous, changed): (&EndpointSlices, &EndpointSlices),
        options: &TranslateOptions,
    ) -> Option<LoadedSource> {
        self.last_input = None;
        let mut loaded = self.last_output.take()?;
        let replaced: HashSet<_> = previous.iter().map(Arc::as_ptr).collect();
        let mut affected: BTreeMap<&ObjectKey, Vec<_>> = BTreeMap::new();
        for service in owning_services(previous) {
            affected.entry(service?).or_default();
        }
        for (service, slice) in owning_services(changed).zip(changed) {
            affected.entry(service?).or_default().push(slice);
        }
        for (&key, changed) in &affected {
            let entry = self.translations_by_service.get_mut(key)?;
            let before = entry.input.slices.iter();
            let unchanged = before.filter(|slice| !replaced.contains(&Arc::as_ptr(slice)));
            let mut slices: Vec<_> = unchanged
                .chain(changed.iter().copied())
                .map(Arc::clone)
                .collect();
            slices.sort_by(|left, right| left.object.key.cmp(&right.object.key));
            // Without EndpointSlices the Service uses its Endpoints object, which needs a full
            // translation.
            if slices.is_empty() || entry.input.legacy_endpoints.is_some() {
                return None;
            }
            let pools_only = entry.input.allocate_only_from_pools;
            let input = ServiceTranslationInputs {
                service: Arc::clone(&entry.input.service),
                slices,
                legacy_endpoints: None,
                legacy_slices: Vec::new(),
                allocate_only_from_pools: pools_only,
            };
            let options = TranslateOptions {
                allocate_only_from_pools: pools_only,
                ..options.clone()
            };
            let mut diagnostics = Diagnostics::default();
            let TranslatedService {
                ports,
                size_limit_error: refusal,
                ..
            } = service::translate_service(key, &input, &options, &mut diagnostics);
            let mut pairs = entry.translated.ports.iter().zip(&ports);
            let only_endpoints_differ = entry.translated.ports.len() == ports.len()
                && pairs.all(|(before, after)| {
                    before.0 == after.0 && before.1.eq_ignoring_endpoints(&after.1)
                });
            if !only_endpoints_differ
                || diagnostics != entry.diagnostics
                || refusal != entry.translated.size_limit_error
            {
                return None;
            }
            for (name, port) in &ports {
                loaded.desired.services.insert(
                    name.clone(),
                    self.external_ip_owners
                        .remove_frontends_of_other_services(key, port),
                );
            }
            (entry.input, entry.translated.ports) = (input, ports);
        }
        self.update_listener_endpoints(|key| affected.contains_key(key), &mut loaded.desired)?;
        self.last_output = Some(loaded.clone());
        Some(loaded)
    }
}

impl KubernetesObjects {
    /// Compares the EndpointSlice lists of `self` and `newer`, and returns the old and the new version of
    /// the range in which they differ. Returns `None` if slices were added or removed, or other objects
    /// changed.
    fn old_and_new_changed_endpoint_slices<'a>(
        &'a self,
        newer: &'a Self,
    ) -> Option<(&'a EndpointSlices, &'a EndpointSlices)> {
        let (previous, changed) = trim_common_prefix_and_suffix(&self.slices, &newer.slices);
        let comparable = self.is_same_except_endpoint_slices(newer)
            && sorted_keys(previous) == sorted_keys(changed);
        comparable.then_some((previous, changed))
    }

    /// Returns whether all objects other than EndpointSlices are identical, compared by pointer.
    fn is_same_except_endpoint_slices(&self, newer: &Self) -> bool {
        let Self {
            services,
            endpoints,
            slices: _,
            nodes,
            namespaces,
            pools,
            l2_advertisements,
            bgp_peers,
            bgp_advertisements,
            communities,
            bfd_profiles,
            bgp_password_secrets: credentials,
            legacy_metallb_configs: legacy_configs,
            gateway_classes,
            gateways,
            tcp_routes,
            udp_routes,
            reference_grants,
        } = self;
        all_ptr_eq(services, &newer.services)
            && all_ptr_eq(endpoints, &newer.endpoints)
            && all_ptr_eq(nodes, &newer.nodes)
            && all_ptr_eq(namespaces, &newer.namespaces)
            && all_ptr_eq(pools, &newer.pools)
            && all_ptr_eq(l2_advertisements, &newer.l2_advertisements)
            && all_ptr_eq(bgp_peers, &newer.bgp_peers)
            && all_ptr_eq(bgp_advertisements, &newer.bgp_advertisements)
            && all_ptr_eq(communities, &newer.communities)
            && all_ptr_eq(bfd_profiles, &newer.bfd_profiles)
            && all_ptr_eq(credentials, &newer.bgp_password_secrets)
            && all_ptr_eq(legacy_configs, &newer.legacy_metallb_configs)
            && all_ptr_eq(gateway_classes, &newer.gateway_classes)
            && all_ptr_eq(gateways, &newer.gateways)
            && all_ptr_eq(tcp_routes, &newer.tcp_routes)
            && all_ptr_eq(udp_routes, &newer.udp_routes)
            && all_ptr_eq(reference_grants, &newer.reference_grants)
    }
}

type EndpointSlices = [Arc<WithOrigin<CompactEndpointSlice>>];

/// Returns the Service that owns each EndpointSlice, or `None` for a slice without the service-name
/// label.
fn owning_services(slices: &EndpointSlices) -> impl Iterator<Item = Option<&ObjectKey>> {
    slices.iter().map(|slice| slice.object.service.as_ref())
}

/// Returns whether both lists hold the same `Arc` pointers in the same order.
pub(crate) fn all_ptr_eq<T>(left: &[Arc<T>], right: &[Arc<T>]) -> bool {
    let mut pairs = left.iter().zip(right);
    left.len() == right.len() && pairs.all(|(a, b)| Arc::ptr_eq(a, b))
}

/// Removes the common prefix and suffix from both lists, comparing by pointer.
fn trim_common_prefix_and_suffix<'a, T>(
    left: &'a [Arc<T>],
    right: &'a [Arc<T>],
) -> (&'a [Arc<T>], &'a [Arc<T>]) {
    let is_same = |(a, b): &(&Arc<T>, &Arc<T>)| Arc::ptr_eq(a, b);
    let prefix = left.iter().zip(right).take_while(is_same).count();
    let (left, right) = (&left[prefix..], &right[prefix..]);
    let pairs = left.iter().rev().zip(right.iter().rev());
    let suffix = pairs.take_while(is_same).count();
    (&left[..left.len() - suffix], &right[..right.len() - suffix])
}

/// Returns the sorted keys of the EndpointSlices.
fn sorted_keys(slices: &EndpointSlices) -> Vec<&ObjectKey> {
    let mut names: Vec<_> = slices.iter().map(|slice| &slice.object.key).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests;
