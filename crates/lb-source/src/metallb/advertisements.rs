//! Translates L2Advertisements into [`L2AdvertisementConfig`]s, and resolves their pool selectors
//! to pool names.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube_core::{Selector, SelectorExt};
use lb_model::{L2AdvertisementConfig, Pool};

use super::{
    ObjectWithNameAndOrigin, parse_selector, parse_selectors,
    types::{L2Advertisement, L2AdvertisementSpec},
};
use crate::{Diagnostics, ObjectDiagnostics, rules::ValidationError};

/// Validates and translates the L2Advertisements.
pub(super) fn translate_l2_advertisements(
    objects: &BTreeMap<String, ObjectWithNameAndOrigin<'_, L2Advertisement>>,
    pools: &BTreeMap<String, Pool>,
    diagnostics: &mut Diagnostics,
) -> BTreeMap<String, L2AdvertisementConfig> {
    let advertisements = objects.iter().map(|(name, object)| {
        let reporter = &mut object.reporter(diagnostics);
        let spec = &object.object.spec;
        let advertisement = L2AdvertisementConfig {
            pools: pools_selected_by_advertisement(
                spec.ip_address_pools.as_ref(),
                spec.ip_address_pool_selectors.as_ref(),
                pools,
                reporter,
            ),
            node_selectors: parse_selectors(
                "nodeSelectors",
                spec.node_selectors.as_ref(),
                reporter,
            ),
            interfaces: spec.interfaces.iter().flatten().cloned().collect(),
            service_selectors: parse_selectors(
                "serviceSelectors",
                spec.service_selectors.as_ref(),
                reporter,
            ),
            weighted_node_preferences: parse_node_preferences(spec, reporter),
        };
        (name.clone(), advertisement)
    });
    advertisements.collect()
}

/// Returns the names of the pools that an advertisement selects by name or by label. An
/// advertisement with neither names nor selectors selects all pools.
pub(super) fn pools_selected_by_advertisement(
    names: Option<&Vec<String>>,
    label_selectors: Option<&Vec<LabelSelector>>,
    pools: &BTreeMap<String, Pool>,
    reporter: &mut ObjectDiagnostics<'_>,
) -> BTreeSet<String> {
    let named: Vec<&String> = names.into_iter().flatten().collect();
    let pool_selectors = parse_selectors("ipAddressPoolSelectors", label_selectors, reporter);
    if named.is_empty() && label_selectors.is_none_or(Vec::is_empty) {
        return pools.keys().cloned().collect();
    }
    for name in named.iter().filter(|name| !pools.contains_key(**name)) {
        // Only a warning: the pool may be created later, and MetalLB accepts this too.
        let message = format!("spec.ipAddressPools names {name}, which does not exist");
        reporter.warn(message);
    }
    let selected = pools.iter().filter(|(name, pool)| {
        named.contains(name)
            || pool_selectors
                .iter()
                .any(|selector| selector.matches(&pool.labels))
    });
    selected.map(|(name, _)| name.clone()).collect()
}

fn parse_node_preferences(
    spec: &L2AdvertisementSpec,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Vec<(u32, Selector)> {
    let entries = spec.preferred_node_selectors.iter().flatten().enumerate();
    let preferences = entries.filter_map(|(i, entry)| {
        let field = format!("spec.preferredNodeSelectors[{i}]");
        let weight = u32::try_from(entry.weight).ok();
        let weight = weight.filter(|weight| (1..=100).contains(weight));
        let weight = weight.ok_or_else(|| {
            let message = format!("weight {} is out of range", entry.weight);
            ValidationError::new(message, "use a number from 1 to 100")
        });
        let weight = reporter.ok_or_report_field(&field, weight)?;
        let preference = parse_selector(&entry.preference);
        Some((
            weight,
            reporter.ok_or_report_field(&format!("{field}.preference"), preference)?,
        ))
    });
    preferences.collect()
}
