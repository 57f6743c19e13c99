//! Tests for the admission of services when the maps are full.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use super::*;

/// Returns Maglev services with one endpoint each. Their tables are so large that only 31 fit.
pub(super) fn large_maglev_services(numbers: impl Iterator<Item = u8>) -> DesiredState {
    let service = |n| Service {
        algorithm: Algorithm::Maglev,
        maglev_slots: maglev::DEFAULT_SLOTS,
        ..simple_service(n)
    };
    desired_from_numbered(&numbers.map(|n| (n, service(n))).collect())
}

fn degraded_names(admission: &MapCapacityAdmission) -> Vec<&str> {
    admission
        .services_over_capacity
        .keys()
        .map(|name| name.0.as_str())
        .collect()
}

#[test]
fn service_whose_maglev_table_does_not_fit_falls_back_to_round_robin_and_displaces_no_other() {
    let node_facts = NodeFacts::default();
    let cache = &mut CompileCache::default();
    let live_state = LiveMapState::default();
    let first = large_maglev_services(1..=32);
    let refused = compile(&first, &node_facts, &live_state);
    assert!(matches!(refused, Err(CompileError::SlotsExhausted { .. })));
    let (image, admission) =
        compile_within_map_capacity(None, (&first, &node_facts), &live_state, cache).unwrap();
    assert_eq!(degraded_names(&admission), ["default/s32:80"]);
    assert!(
        admission
            .services_over_capacity
            .values()
            .all(|degradation| degradation.message.contains("by round robin"))
    );
    assert_eq!(image.frontends.len(), 32);
    let mut lens: Vec<u32> = image
        .lookup_table_by_service
        .values()
        .map(|table| table.len())
        .collect();
    lens.sort_unstable();
    assert_eq!((lens[0], lens[1]), (1, maglev::DEFAULT_SLOTS));

    // A new service does not displace a live one, even if its name sorts first.
    let live_state = simulate_apply(&live_state, &image);
    let more = large_maglev_services(0..=32);
    let previous = Some(((&admission, &node_facts), &image));
    let (image, admission) =
        compile_within_map_capacity(previous, (&more, &node_facts), &live_state, cache).unwrap();
    assert_eq!(
        degraded_names(&admission),
        ["default/s00:80", "default/s32:80"]
    );
    assert_eq!(image.frontends.len(), 33);

    // Removing a service frees its slots, but only after the removal has been applied.
    let live_state = simulate_apply(&live_state, &image);
    let fewer = large_maglev_services(2..=32);
    let previous = Some(((&admission, &node_facts), &image));
    let (image, admission) =
        compile_within_map_capacity(previous, (&fewer, &node_facts), &live_state, cache).unwrap();
    assert_eq!(degraded_names(&admission), ["default/s32:80"]);
    let live_state = simulate_apply(&live_state, &image);
    let (image, admission) =
        compile_within_map_capacity(None, (&fewer, &node_facts), &live_state, cache).unwrap();
    assert_eq!(
        (degraded_names(&admission).len(), image.frontends.len()),
        (0, 31)
    );
    assert_eq!(image, compile(&fewer, &node_facts, &live_state).unwrap());
}

#[test]
fn only_the_service_with_too_many_source_ranges_loses_its_load_balancer_addresses() {
    let mut desired = large_maglev_services(1..=3);
    let many_ranges: Vec<IpNet> = (0..=MAX_SOURCE_RANGES as u32)
        .map(|n| Ipv4Net::new(Ipv4Addr::from(0x0a00_0000 + n), 32).unwrap())
        .map(IpNet::V4)
        .collect();
    desired
        .services
        .get_mut(&service_name(2))
        .unwrap()
        .source_ranges = many_ranges.clone();
    let node_facts = NodeFacts::default();
    let (live_state, cache) = (LiveMapState::default(), &mut CompileCache::default());
    let (image, admission) =
        compile_within_map_capacity(None, (&desired, &node_facts), &live_state, cache).unwrap();
    assert_eq!(degraded_names(&admission), ["default/s02:80"]);
    assert!(
        admission.services_over_capacity[&service_name(2)]
            .message
            .contains("not served at its")
    );
    assert_eq!(image.frontends.len(), 2);

    // If two services exceed the limit together, the later one is degraded, even though it has
    // fewer ranges.
    let set_source_ranges = |desired: &mut DesiredState, n: u8, ranges: usize| {
        let service = desired.services.get_mut(&service_name(n));
        service.unwrap().source_ranges = many_ranges[..ranges].to_vec();
    };
    set_source_ranges(&mut desired, 2, MAX_SOURCE_RANGES / 2 + 2);
    let (image, admission) =
        compile_within_map_capacity(None, (&desired, &node_facts), &live_state, cache).unwrap();
    assert!(admission.services_over_capacity.is_empty());
    let live_state = simulate_apply(&live_state, &image);
    set_source_ranges(&mut desired, 1, MAX_SOURCE_RANGES / 2);
    let previous = Some(((&admission, &node_facts), &image));
    let (image, admission) =
        compile_within_map_capacity(previous, (&desired, &node_facts), &live_state, cache).unwrap();
    assert_eq!(degraded_names(&admission), ["default/s01:80"]);
    // A degraded service is retried only when its resource needs change.
    let live_state = simulate_apply(&live_state, &image);
    let previous = Some(((&admission, &node_facts), &image));
    let (_, unchanged) =
        compile_within_map_capacity(previous, (&desired, &node_facts), &live_state, cache).unwrap();
    assert!(
        unchanged.reuses_previous_fallbacks
            && unchanged.services_over_capacity == admission.services_over_capacity
    );
    set_source_ranges(&mut desired, 1, 10);
    let (_, reduced) =
        compile_within_map_capacity(previous, (&desired, &node_facts), &live_state, cache).unwrap();
    assert!(!reduced.reuses_previous_fallbacks && reduced.services_over_capacity.is_empty());
}
