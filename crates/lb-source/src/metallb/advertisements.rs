//! L2Advertisements → [`Advertisement`]s, with their pools by name.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube_core::{Selector, SelectorExt};
use lb_model::{Advertisement, Pool};

use super::{
    Named, selector, selectors,
    types::{L2Advertisement, L2AdvertisementSpec},
};
use crate::{About, Findings, rules::Objection};

/// Reads them.
pub(super) fn read(
    objects: &BTreeMap<String, Named<'_, L2Advertisement>>,
    pools: &BTreeMap<String, Pool>,
    findings: &mut Findings,
) -> BTreeMap<String, Advertisement> {
    let advertisements = objects.iter().map(|(name, object)| {
        let about = &mut object.about(findings);
        let spec = &object.object.spec;
        let advertisement = Advertisement {
            pools: chosen(
                spec.ip_address_pools.as_ref(),
                spec.ip_address_pool_selectors.as_ref(),
                pools,
                about,
            ),
            node_selectors: selectors("nodeSelectors", spec.node_selectors.as_ref(), about),
            interfaces: spec.interfaces.iter().flatten().cloned().collect(),
            service_selectors: selectors(
                "serviceSelectors",
                spec.service_selectors.as_ref(),
                about,
            ),
            preferences: preferences(spec, about),
        };
        (name.clone(), advertisement)
    });
    advertisements.collect()
}

/// The pools of these names, or that have labels which are asked for; all where there are neither.
pub(super) fn chosen(
    names: Option<&Vec<String>>,
    written: Option<&Vec<LabelSelector>>,
    pools: &BTreeMap<String, Pool>,
    about: &mut About<'_>,
) -> BTreeSet<String> {
    let named: Vec<&String> = names.into_iter().flatten().collect();
    let of_labels = selectors("ipAddressPoolSelectors", written, about);
    if named.is_empty() && written.is_none_or(Vec::is_empty) {
        return pools.keys().cloned().collect();
    }
    for name in named.iter().filter(|it| !pools.contains_key(**it)) {
        // Pools may be added later, and MetalLB takes it meanwhile.
        let what = format!("spec.ipAddressPools names {name}, which does not exist");
        about.note(what);
    }
    let chosen = pools.iter().filter(|(name, pool)| {
        named.contains(name) || of_labels.iter().any(|it| it.matches(&pool.labels))
    });
    chosen.map(|(name, _)| name.clone()).collect()
}

fn preferences(spec: &L2AdvertisementSpec, about: &mut About<'_>) -> Vec<(u32, Selector)> {
    let written = spec.preferred_node_selectors.iter().flatten().enumerate();
    let preferences = written.filter_map(|(i, written)| {
        let field = format!("spec.preferredNodeSelectors[{i}]");
        let weight = u32::try_from(written.weight).ok();
        let weight = weight.filter(|weight| (1..=100).contains(weight));
        let weight = weight.ok_or_else(|| {
            let what = format!("weight {} is out of range", written.weight);
            Objection::new(what, "use a number from 1 to 100")
        });
        let weight = about.read_in(&field, weight)?;
        let preference = selector(&written.preference);
        Some((
            weight,
            about.read_in(&format!("{field}.preference"), preference)?,
        ))
    });
    preferences.collect()
}
