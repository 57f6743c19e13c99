//! IPAddressPools → [`Pool`]s, no two of which share an address.

use std::collections::BTreeMap;

use lb_model::{AddressRange, Pool, ServiceAllocation, is_suffix};

use super::{
    Named, range, selectors,
    types::{IpAddressPool, ServiceAllocationSpec},
};
use crate::{About, Findings};

/// Annotations, because MetalLB's schema has no fields for them. Each names an interface.
const PREFIX_FROM: &str = "naru.dev/prefix-from";
const DHCP: &str = "naru.dev/dhcp";

/// Reads them; those with problems are there too, so that what names them finds them.
pub(super) fn read(
    objects: &BTreeMap<String, Named<'_, IpAddressPool>>,
    namespaces_known: bool,
    findings: &mut Findings,
) -> BTreeMap<String, Pool> {
    let pools = objects.iter().map(|(name, object)| {
        let about = &mut object.about(findings);
        let spec = &object.object.spec;
        let allocation = spec.service_allocation.as_ref();
        let pool = Pool {
            ranges: ranges(&spec.addresses, about),
            auto_assign: spec.auto_assign.unwrap_or(true),
            avoid_buggy_ips: spec.avoid_buggy_ips.unwrap_or(false),
            allocation: allocation.map(|it| self::allocation(it, namespaces_known, about)),
            labels: object.object.metadata.labels.clone().unwrap_or_default(),
            prefix_from: interface(object.object, PREFIX_FROM, about),
            dhcp: interface(object.object, DHCP, about),
            ..Pool::default()
        };
        check_annotations(object.object, &pool, about);
        (name.clone(), pool)
    });
    let pools = pools.collect();
    overlaps(objects, &pools, findings);
    pools
}

fn interface(object: &IpAddressPool, key: &str, about: &mut About<'_>) -> Option<String> {
    let name = object.metadata.annotations.as_ref()?.get(key)?.trim();
    let forbidden = |it: char| it.is_whitespace() || it == '/' || it == ':';
    if !(1..16).contains(&name.len()) || name.contains(forbidden) || name.parse::<bool>().is_ok() {
        about.problem(
            format!("annotation {key}: `{name}` is not the name of an interface"),
            "name the nodes' interface, such as eth0",
        );
    }
    Some(name.to_owned())
}

/// Checks that annotations and ranges fit each other.
fn check_annotations(object: &IpAddressPool, pool: &Pool, about: &mut About<'_>) {
    for (key, _) in object.metadata.annotations.iter().flatten() {
        if key.starts_with("naru.dev/") && ![PREFIX_FROM, DHCP].contains(&key.as_str()) {
            about.note(format!(
                "annotation {key} is ignored: a pool has {PREFIX_FROM} and {DHCP}"
            ));
        }
    }
    let suffixes: Vec<_> = pool
        .ranges
        .iter()
        .filter(|it| is_suffix(it.first))
        .collect();
    let whole = !suffixes.is_empty() && suffixes.iter().all(|it| is_suffix(it.last));
    match (&pool.prefix_from, suffixes.first()) {
        (Some(_), _) if !whole => about.problem(
            format!("annotation {PREFIX_FROM} needs a range within the last 64 bits of an address"),
            "write one such as ::100-::1ff into spec.addresses",
        ),
        (None, Some(range)) => about.note(format!(
            "{range} has no prefix: name the interface that has it in the annotation {PREFIX_FROM}"
        )),
        _ => {}
    }
    if pool.dhcp.is_some() && !pool.ranges.iter().any(|it| it.first.is_ipv4()) {
        about.problem(
            format!("it has the annotation {DHCP}, but no IPv4 range"),
            "write the range of the DHCP server, or its network, into spec.addresses",
        );
    }
}

fn ranges(addresses: &[String], about: &mut About<'_>) -> Vec<AddressRange> {
    if addresses.is_empty() {
        about.problem(
            "spec.addresses is empty",
            "name at least one range, such as 192.168.56.11-192.168.56.13",
        );
    }
    let ranges = addresses.iter().filter_map(|text| {
        let (range, truncated) = about.read_in("spec.addresses", range::parse(text))?;
        if let Some(network) = truncated {
            let what = format!("`{text}` has host bits set: the pool is all of {network}");
            about.note(what);
        }
        Some(range)
    });
    ranges.collect()
}

fn allocation(
    spec: &ServiceAllocationSpec,
    namespaces_known: bool,
    about: &mut About<'_>,
) -> ServiceAllocation {
    let mut of = |field: &str, written: &Option<_>| {
        selectors(
            &format!("serviceAllocation.{field}"),
            written.as_ref(),
            about,
        )
    };
    let namespace_selectors = of("namespaceSelectors", &spec.namespace_selectors);
    let service_selectors = of("serviceSelectors", &spec.service_selectors);
    if !namespace_selectors.is_empty() && !namespaces_known {
        about.note(
            "serviceAllocation.namespaceSelectors: there is no Namespace object, so only the names \
             of namespaces are known, and no other labels",
        );
    }
    let priority = spec.priority.unwrap_or(0);
    let priority = u32::try_from(priority).unwrap_or_else(|_| {
        about.problem(
            format!("serviceAllocation.priority {priority} is out of range"),
            "write 1 for the first pool, a larger number for a later one, or 0 for the last",
        );
        0
    });
    ServiceAllocation {
        priority,
        namespaces: spec.namespaces.iter().flatten().cloned().collect(),
        namespace_selectors,
        service_selectors,
    }
}

/// Tells of every two neighbouring ranges that have addresses in common.
fn overlaps(
    objects: &BTreeMap<String, Named<'_, IpAddressPool>>,
    pools: &BTreeMap<String, Pool>,
    findings: &mut Findings,
) {
    let mut all: Vec<(AddressRange, &String)> = pools
        .iter()
        .flat_map(|(name, pool)| pool.ranges.iter().map(move |range| (*range, name)))
        .collect();
    all.sort();
    // The one that reaches furthest so far: a long one may hold several later ones.
    let mut furthest: Option<(AddressRange, &String)> = None;
    for (range, name) in all {
        if let Some((other, of)) = furthest
            && range.overlaps(&other)
            && let Some(object) = objects.get(name)
        {
            let another = objects.get(of).filter(|_| of != name);
            let (whose, against) = match another {
                Some(Named { label, origin, .. }) => {
                    (format!("of {label} ({origin})"), label.as_str())
                }
                None => ("of the same pool".to_owned(), ""),
            };
            let what = format!("its addresses {range} overlap {other} {whose}");
            let remedy = "put each address into one pool only";
            findings.conflict(object.origin, &object.label, against, what, remedy);
        }
        if furthest.is_none_or(|(other, _)| range.last > other.last) {
            furthest = Some((range, name));
        }
    }
}
