//! Translates IPAddressPools into [`Pool`]s, and checks that no address belongs to two pools.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

use lb_model::{
    AddressRange, Pool, PoolServiceRestrictions, is_ipv6_with_zero_prefix, with_ipv6_prefix,
};

use super::{
    ObjectWithNameAndOrigin,
    default_pool::APPLIED_ADDRESSES_ANNOTATION,
    parse_selectors, range,
    types::{IpAddressPool, ServiceAllocationSpec},
};
use crate::{Diagnostics, ObjectDiagnostics};

/// The IPAddressPool annotation that names the interface from which the pool takes its network
/// prefix. It is an annotation because MetalLB's schema has no such field.
const PREFIX_FROM_ANNOTATION: &str = "naru.dev/prefix-from";
const DHCP_ANNOTATION: &str = "naru.dev/dhcp";

impl IpAddressPool {
    /// Returns the valid ones of the pool's ranges.
    pub fn list_ranges(&self) -> impl Iterator<Item = AddressRange> {
        let texts = self.spec.addresses.iter();
        texts.filter_map(|text| range::find_range(text))
    }

    /// Returns whether a valid range has `ip`. If the pool follows a prefix, any prefix counts.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let mut annotations = self.metadata.annotations.iter();
        let follows_prefix = annotations.any(|map| map.contains_key(PREFIX_FROM_ANNOTATION));
        let suffix = with_ipv6_prefix(ip, Ipv6Addr::UNSPECIFIED);
        self.list_ranges()
            .any(|range| range.contains(ip) || follows_prefix && range.contains(suffix))
    }

    /// Returns whether the pool has an address in common with `range`.
    pub fn overlaps(&self, range: &AddressRange) -> bool {
        self.list_ranges().any(|own| own.overlaps(range))
    }
}

/// Validates and translates the IPAddressPools. The result includes invalid pools, so that
/// references to them still resolve.
pub(super) fn translate_pools(
    objects: &BTreeMap<String, ObjectWithNameAndOrigin<'_, IpAddressPool>>,
    namespaces_known: bool,
    diagnostics: &mut Diagnostics,
) -> BTreeMap<String, Pool> {
    let pools = objects.iter().map(|(name, object)| {
        let reporter = &mut object.reporter(diagnostics);
        let spec = &object.object.spec;
        let allocation = spec.service_allocation.as_ref();
        let pool = Pool {
            ranges: parse_ranges(&spec.addresses, reporter),
            auto_assign: spec.auto_assign.unwrap_or(true),
            avoid_buggy_ips: spec.avoid_buggy_ips.unwrap_or(false),
            service_restrictions: allocation
                .map(|allocation| parse_service_allocation(allocation, namespaces_known, reporter)),
            labels: object.object.metadata.labels.clone().unwrap_or_default(),
            ipv6_prefix_interface: parse_interface_annotation(
                object.object,
                PREFIX_FROM_ANNOTATION,
                reporter,
            ),
            dhcp_interface: parse_interface_annotation(object.object, DHCP_ANNOTATION, reporter),
            ..Pool::default()
        };
        validate_pool_annotations(object.object, &pool, reporter);
        (name.clone(), pool)
    });
    let pools = pools.collect();
    report_overlapping_ranges(objects, &pools, diagnostics);
    pools
}

fn parse_interface_annotation(
    object: &IpAddressPool,
    key: &str,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Option<String> {
    let name = object.metadata.annotations.as_ref()?.get(key)?.trim();
    let is_forbidden =
        |character: char| character.is_whitespace() || character == '/' || character == ':';
    if !(1..16).contains(&name.len()) || name.contains(is_forbidden) || name.parse::<bool>().is_ok()
    {
        reporter.add_problem(
            format!("annotation {key}: `{name}` is not the name of an interface"),
            "name the nodes' interface, such as eth0",
        );
    }
    Some(name.to_owned())
}

/// Checks that a pool's `naru.dev/` annotations are known and consistent with its address ranges.
fn validate_pool_annotations(
    object: &IpAddressPool,
    pool: &Pool,
    reporter: &mut ObjectDiagnostics<'_>,
) {
    for (key, _) in object.metadata.annotations.iter().flatten() {
        if key.starts_with("naru.dev/")
            && ![
                PREFIX_FROM_ANNOTATION,
                DHCP_ANNOTATION,
                APPLIED_ADDRESSES_ANNOTATION,
            ]
            .contains(&key.as_str())
        {
            reporter.warn(format!(
                "annotation {key} is ignored: a pool has {PREFIX_FROM_ANNOTATION} and {DHCP_ANNOTATION}"
            ));
        }
    }
    let suffixes: Vec<_> = pool
        .ranges
        .iter()
        .filter(|range| is_ipv6_with_zero_prefix(range.first))
        .collect();
    let has_valid_suffixes = !suffixes.is_empty()
        && suffixes
            .iter()
            .all(|range| is_ipv6_with_zero_prefix(range.last));
    match (&pool.ipv6_prefix_interface, suffixes.first()) {
        (Some(_), _) if !has_valid_suffixes => reporter.add_problem(
            format!("annotation {PREFIX_FROM_ANNOTATION} needs a range within the last 64 bits of an address"),
            "write one such as ::100-::1ff into spec.addresses",
        ),
        (None, Some(range)) => reporter.warn(format!(
            "{range} has no prefix: name the interface that has it in the annotation {PREFIX_FROM_ANNOTATION}"
        )),
        _ => {}
    }
    if pool.dhcp_interface.is_some() && !pool.ranges.iter().any(|range| range.first.is_ipv4()) {
        reporter.add_problem(
            format!("it has the annotation {DHCP_ANNOTATION}, but no IPv4 range"),
            "write the range of the DHCP server, or its network, into spec.addresses",
        );
    }
}

fn parse_ranges(addresses: &[String], reporter: &mut ObjectDiagnostics<'_>) -> Vec<AddressRange> {
    if addresses.is_empty() {
        reporter.add_problem(
            "spec.addresses is empty",
            "name at least one range, such as 192.168.56.11-192.168.56.13",
        );
    }
    let ranges = addresses.iter().filter_map(|text| {
        let (range, truncated) =
            reporter.ok_or_report_field("spec.addresses", range::parse_range(text))?;
        if let Some(network) = truncated {
            let message = format!("`{text}` has host bits set: the pool is all of {network}");
            reporter.warn(message);
        }
        Some(range)
    });
    ranges.collect()
}

fn parse_service_allocation(
    spec: &ServiceAllocationSpec,
    namespaces_known: bool,
    reporter: &mut ObjectDiagnostics<'_>,
) -> PoolServiceRestrictions {
    let mut parse_field = |field: &str, label_selectors: &Option<_>| {
        parse_selectors(
            &format!("serviceAllocation.{field}"),
            label_selectors.as_ref(),
            reporter,
        )
    };
    let namespace_selectors = parse_field("namespaceSelectors", &spec.namespace_selectors);
    let service_selectors = parse_field("serviceSelectors", &spec.service_selectors);
    if !namespace_selectors.is_empty() && !namespaces_known {
        reporter.warn(
            "serviceAllocation.namespaceSelectors: there is no Namespace object, so only the names \
             of namespaces are known, and no other labels",
        );
    }
    let priority = spec.priority.unwrap_or(0);
    let priority = u32::try_from(priority).unwrap_or_else(|_| {
        reporter.add_problem(
            format!("serviceAllocation.priority {priority} is out of range"),
            "write 1 for the first pool, a larger number for a later one, or 0 for the last",
        );
        0
    });
    PoolServiceRestrictions {
        priority,
        namespaces: spec.namespaces.iter().flatten().cloned().collect(),
        namespace_selectors,
        service_selectors,
    }
}

/// Reports each address range that overlaps an earlier range, whether in the same pool or in
/// another.
fn report_overlapping_ranges(
    objects: &BTreeMap<String, ObjectWithNameAndOrigin<'_, IpAddressPool>>,
    pools: &BTreeMap<String, Pool>,
    diagnostics: &mut Diagnostics,
) {
    let mut sorted_ranges: Vec<(AddressRange, &String)> = pools
        .iter()
        .flat_map(|(name, pool)| pool.ranges.iter().map(move |range| (*range, name)))
        .collect();
    sorted_ranges.sort();
    // Track the range with the highest end so far, because a long range may contain several later
    // ones.
    let mut furthest: Option<(AddressRange, &String)> = None;
    for (range, name) in sorted_ranges {
        if let Some((earlier_range, earlier_pool)) = furthest
            && range.overlaps(&earlier_range)
            && let Some(object) = objects.get(name)
        {
            let other_pool = objects.get(earlier_pool).filter(|_| earlier_pool != name);
            let (owner, conflicting_object) = match other_pool {
                Some(ObjectWithNameAndOrigin {
                    kind_and_name,
                    origin,
                    ..
                }) => (
                    format!("of {kind_and_name} ({origin})"),
                    kind_and_name.as_str(),
                ),
                None => ("of the same pool".to_owned(), ""),
            };
            let message = format!("its addresses {range} overlap {earlier_range} {owner}");
            let remedy = "put each address into one pool only";
            diagnostics.add_conflict(
                object.origin,
                &object.kind_and_name,
                conflicting_object,
                message,
                remedy,
            );
        }
        if furthest.is_none_or(|(earlier_range, _)| range.last > earlier_range.last) {
            furthest = Some((range, name));
        }
    }
}
