//! Property tests of address allocation, for arbitrary sequences of Services and arbitrary orders
//! of ledger merges.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::{Family, Protocol};
use lb_model::{
    AddressRange, AddressRequest, DesiredState, Endpoint, EndpointCondition, Labels,
    LoadBalancerName, Pool, Service, ServiceName, TrafficPolicy,
};
use proptest::prelude::*;

use super::{
    AddressAssignment, AllocationLedger, AllocatorIdentity, assign_pool_addresses,
    in_use::reason_services_cannot_share_ip, unmet::is_request_met,
};

const V4: Family = Family::V4;
const V6: Family = Family::V6;

fn ipv4_range(third_octet: u8, size: u8) -> AddressRange {
    AddressRange {
        first: [10, 0, third_octet, 1].into(),
        last: [10, 0, third_octet, size].into(),
    }
}

fn auto_assign_pool(ranges: Vec<AddressRange>) -> Pool {
    Pool {
        ranges,
        auto_assign: true,
        avoid_buggy_ips: false,
        service_restrictions: None,
        labels: Labels::new(),
        ..Pool::default()
    }
}

/// Generates one of eight LoadBalancer Services, with a random address request.
pub(super) fn arb_address_request() -> impl Strategy<Value = (LoadBalancerName, AddressRequest)> {
    let families = prop_oneof![
        Just(vec![]),
        Just(vec![V4]),
        Just(vec![V6]),
        Just(vec![V4, V6]),
        Just(vec![V6, V4])
    ];
    let requested = prop_oneof![
        4 => Just(None),
        1 => (1..5_u8).prop_map(Some),
    ];
    let key = prop_oneof![2 => Just(None), 1 => Just(Some("k".to_owned()))];
    let pool = prop::option::weighted(0.2, prop::sample::select(&["a", "b", "unknown"][..]));
    (
        0..8_u8,
        families,
        requested,
        pool,
        key,
        any::<bool>(),
        80..83_u16,
    )
        .prop_map(
            |(number, families, requested, pool, sharing_key, one_family_will_do, port)| {
                // The source derives the families from a requested address.
                let families = if families.is_empty() && requested.is_some() {
                    vec![V4]
                } else {
                    families
                };
                let name = format!("ns/s{number}");
                let ports = BTreeMap::from([(
                    ServiceName(format!("{name}:{port}")),
                    lb_model::FrontendPorts::single(port, Protocol::Tcp),
                )]);
                let request = AddressRequest {
                    namespace: "ns".into(),
                    namespace_labels: Labels::new(),
                    labels: Labels::new(),
                    requested_addresses: requested
                        .map(|last| [10, 0, 0, last].into())
                        .into_iter()
                        .collect(),
                    requested_pool: pool.map(str::to_owned),
                    status_addresses: Vec::new(),
                    former_addresses: Vec::new(),
                    families,
                    prefer_dual_stack: one_family_will_do,
                    ip_sharing_key: sharing_key,
                    pod_selector: String::new(),
                    external_policy: TrafficPolicy::Cluster,
                    ports,
                };
                (LoadBalancerName(name), request)
            },
        )
}

/// Generates a desired state with up to seven Services and two pools, which are small enough to run
/// out of addresses.
pub(super) fn arb_desired() -> impl Strategy<Value = DesiredState> {
    let v6 = AddressRange {
        first: [0xfd00, 0, 0, 0, 0, 0, 0, 1].into(),
        last: [0xfd00, 0, 0, 0, 0, 0, 0, 3].into(),
    };
    let requests = prop::collection::vec(arb_address_request(), 0..8);
    (requests, 1..5_u8, 1..3_u8).prop_map(move |(balancers, first, second)| {
        let balancers: BTreeMap<_, _> = balancers.into_iter().collect();
        let ports = balancers.values().flat_map(|request| request.ports.keys());
        let services = ports.map(|name| (name.clone(), Service::default()));
        DesiredState {
            services: services.collect(),
            pools: BTreeMap::from([
                (
                    "a".to_owned(),
                    auto_assign_pool(vec![ipv4_range(0, first), v6]),
                ),
                (
                    "b".to_owned(),
                    auto_assign_pool(vec![ipv4_range(1, second)]),
                ),
            ]),
            address_requests: balancers.into_iter().collect(),
            ..DesiredState::default()
        }
    })
}

fn assign_standalone(desired: &DesiredState, ledger: &AllocationLedger) -> AddressAssignment {
    assign_pool_addresses(desired, ledger, AllocatorIdentity::Standalone)
}

/// Generates a ledger by allocating for a random sequence of desired states.
fn arb_ledger() -> impl Strategy<Value = AllocationLedger> {
    prop::collection::vec(arb_desired(), 0..5).prop_map(|history| {
        history
            .iter()
            .fold(AllocationLedger::default(), |ledger, desired| {
                assign_standalone(desired, &ledger).ledger
            })
    })
}

fn merge_all(ledgers: &[&AllocationLedger]) -> AllocationLedger {
    let mut merged = AllocationLedger::default();
    for ledger in ledgers {
        merged.merge(ledger);
    }
    merged
}

/// Checks that Services have the same address only if they may share it, and that no frontend
/// occurs twice.
pub(super) fn check_no_address_conflicts(
    desired: &DesiredState,
    assignment: &AddressAssignment,
) -> Result<(), TestCaseError> {
    for (first, addresses) in &assignment.addresses {
        for (second, second_addresses) in &assignment.addresses {
            if first < second && !addresses.is_disjoint(second_addresses) {
                let (first, second) = (
                    &desired.address_requests[first],
                    &desired.address_requests[second],
                );
                prop_assert_eq!(reason_services_cannot_share_ip(first, second), None);
            }
        }
    }
    let services = assignment.desired_state_with_addresses.services.values();
    let frontends: Vec<_> = services.flat_map(|service| &service.frontends).collect();
    let distinct: BTreeSet<_> = frontends.iter().collect();
    prop_assert_eq!(frontends.len(), distinct.len());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::with_cases(512)
    })]

    #[test]
    fn merging_allocation_ledgers_is_commutative_associative_and_idempotent(
        a in arb_ledger(), b in arb_ledger(), c in arb_ledger()
    ) {
        prop_assert_eq!(merge_all(&[&a, &b]), merge_all(&[&b, &a]));
        let (mut left, mut right) = (merge_all(&[&a, &b]), a.clone());
        left.merge(&c);
        right.merge(&merge_all(&[&b, &c]));
        prop_assert_eq!(&left, &right);
        prop_assert!(!left.merge(&right), "nothing new");
        prop_assert!(!left.merge(&a) && !left.merge(&b) && !left.merge(&c));
        let mut again = a.clone();
        let new = again.merge(&b);
        prop_assert_eq!(new, again != a);
    }

    #[test]
    fn every_service_gets_valid_addresses_or_an_allocation_error(
        desired in arb_desired(), ledger in arb_ledger()
    ) {
        let assignment = assign_standalone(&desired, &ledger);
        check_no_address_conflicts(&desired, &assignment)?;
        for (name, request) in desired.address_requests.iter() {
            let Some(addresses) = assignment.addresses.get(name) else {
                prop_assert!(assignment.errors.contains_key(name));
                continue;
            };
            prop_assert!(!assignment.errors.contains_key(name));
            prop_assert!(!addresses.is_empty());
            let families: BTreeSet<_> = addresses.iter().map(|ip| Family::of(*ip)).collect();
            prop_assert_eq!(families.len(), addresses.len());
            if !request.families.is_empty() {
                let required: BTreeSet<_> = request.families.iter().copied().collect();
                prop_assert!(families.is_subset(&required));
                let may_be_incomplete = request.prefer_dual_stack
                    || assignment.dual_stack_errors.contains_key(name)
                    || assignment.unmet_requests.contains_key(name);
                prop_assert!(may_be_incomplete || families == required);
            }
            prop_assert_ne!(is_request_met(&desired, request, addresses), assignment.unmet_requests.contains_key(name));
            let mut pools = desired.pools.values();
            prop_assert!(pools.any(|pool| addresses
                .iter()
                .all(|ip| pool.ranges.iter().any(|range| range.contains(*ip)))));
        }
        let again = assign_standalone(&desired, &assignment.ledger);
        prop_assert_eq!(&again.ledger, &assignment.ledger);
        prop_assert_eq!(&again.addresses, &assignment.addresses);
        prop_assert!(again.changes.is_empty());
    }

    #[test]
    fn addresses_are_stable_when_other_services_are_added_or_removed(
        before in arb_desired(), after in arb_desired(), ledger in arb_ledger()
    ) {
        let old = assign_standalone(&before, &ledger);
        // Use the same pools, and the same definition for each Service that exists in both states.
        let mut mixed = after;
        mixed.pools = before.pools.clone();
        for (name, request) in before.address_requests.iter() {
            let ports = |request: &AddressRequest| request.ports.keys().cloned().collect::<Vec<_>>();
            if let Some(replaced) = mixed.address_requests.insert(name.clone(), request.clone()) {
                for port in ports(&replaced) {
                    mixed.services.remove(&port);
                }
                for port in ports(request) {
                    mixed.services.insert(port, Service::default());
                }
            } else {
                mixed.address_requests.remove(name);
            }
        }
        let new = assign_standalone(&mixed, &old.ledger);
        for name in mixed.address_requests.keys().filter(|name| before.address_requests.contains_key(*name)) {
            // A removal may free the address that a Service has been waiting for.
            if let Some(addresses) = old.addresses.get(name).filter(|_| !old.unmet_requests.contains_key(name)) {
                let current = new.addresses.get(name);
                prop_assert!(current.is_some_and(|current| addresses.is_subset(current)), "{name} moved");
            }
        }
        // Revert to the first state: the Services that existed throughout keep their addresses.
        let back = assign_standalone(&before, &new.ledger);
        for (name, addresses) in &new.addresses {
            if before.address_requests.contains_key(name) && !new.unmet_requests.contains_key(name) {
                let current = back.addresses.get(name);
                prop_assert!(current.is_some_and(|current| addresses.is_subset(current)), "{name} moved");
            }
        }
    }

    #[test]
    fn incremental_endpoint_update_gives_the_same_result_as_full_address_assignment(
        before in arb_desired(),
        ledger in arb_ledger(),
        allocator in prop::sample::select(vec![AllocatorIdentity::Standalone, AllocatorIdentity::ServiceStatus]),
        // Each endpoint: service index, third and last octet (inside or outside the pools), and
        // readiness.
        endpoints in prop::collection::vec((0..8_usize, 0..3_u8, 1..5_u8, any::<bool>()), 0..4),
    ) {
        let (mut before, mut now) = (before.clone(), before);
        let names: Vec<_> = now.services.keys().cloned().collect();
        for (service, third, last, ready) in endpoints {
            let Some(name) = names.get(service) else { continue };
            // An endpoint only in the old state is a removal; one only in the new state is an
            // addition.
            let state = if last % 2 == 0 { &mut before } else { &mut now };
            let service = state.services.get_mut(name).expect("the service exists");
            let addr = ([10, 0, third, last], 80).into();
            let condition = if ready { EndpointCondition::Ready } else { EndpointCondition::Draining };
            let endpoint = Endpoint { condition, weight: 1, node: None, name: None, hints: None };
            service.endpoints.insert(addr, endpoint);
        }
        let mut assignment = assign_pool_addresses(&before, &ledger, allocator);
        let recomputed = assign_pool_addresses(&now, &assignment.ledger, allocator);
        if assignment.try_update_endpoints(&before, &now) {
            prop_assert_eq!(assignment, recomputed);
        } else {
            let services = before.services.values().chain(now.services.values());
            let mut addresses = services.flat_map(|service| service.endpoints.keys());
            prop_assert!(addresses.any(|addr| addr.ip() < IpAddr::from([10, 0, 2, 0])), "no endpoint has a pool address");
        }
    }

    #[test]
    fn deleted_and_recreated_service_gets_its_old_addresses_back(desired in arb_desired(), ledger in arb_ledger()) {
        let before = assign_standalone(&desired, &ledger);
        for name in desired.address_requests.keys() {
            let mut without = desired.clone();
            without.address_requests.remove(name);
            // Skip the case where a Service is waiting, because it would take the released address.
            if !before.errors.is_empty() || !before.unmet_requests.is_empty() {
                continue;
            }
            // A new Service that requests an address gets no other.
            if (1..before.addresses[name].len()).contains(&desired.address_requests[name].requested_addresses.len()) {
                continue;
            }
            let gone = assign_standalone(&without, &before.ledger);
            let grown = desired.address_requests.keys().any(|other_name| {
                other_name != name && gone.addresses.get(other_name) != before.addresses.get(other_name)
            });
            if !grown {
                let back = assign_standalone(&desired, &gone.ledger);
                prop_assert_eq!(&back.addresses, &before.addresses);
            }
        }
    }

    #[test]
    fn nodes_agree_on_addresses_whatever_the_order_in_which_they_merge_allocations(
        desired in arb_desired(),
        ledgers in prop::collection::vec(arb_ledger(), 1..4),
        order in any::<prop::sample::Index>(),
    ) {
        let mut ordered: Vec<&AllocationLedger> = ledgers.iter().collect();
        let straight = merge_all(&ordered);
        let middle = order.index(ordered.len());
        ordered.rotate_left(middle);
        ordered.reverse();
        let reordered = merge_all(&ordered);
        prop_assert_eq!(&straight, &reordered);
        let follower = AllocatorIdentity::OtherNode("a");
        let assignment = assign_pool_addresses(&desired, &straight, follower);
        check_no_address_conflicts(&desired, &assignment)?;
        prop_assert_eq!(&assignment, &assign_pool_addresses(&desired, &reordered, follower));
        // Once the allocator's ledger has been merged, a follower computes the same assignment.
        let leader = assign_standalone(&desired, &straight);
        let mut follower_ledger = reordered;
        follower_ledger.merge(&leader.ledger);
        let follower_assignment = assign_pool_addresses(&desired, &follower_ledger, follower);
        prop_assert_eq!(&follower_assignment.addresses, &leader.addresses);
        prop_assert_eq!(&follower_assignment.desired_state_with_addresses, &leader.desired_state_with_addresses);
    }

    #[test]
    fn network_partitions_that_both_allocated_addresses_agree_after_healing(
        common in arb_ledger(), left in arb_desired(), right in arb_desired()
    ) {
        // Each partition has its own allocator. After the partition heals, both see the same
        // Services.
        let (a, b) = (assign_standalone(&left, &common), assign_standalone(&right, &common));
        let merged_ledger = merge_all(&[&a.ledger, &b.ledger]);
        let healed = assign_standalone(&right, &merged_ledger);
        check_no_address_conflicts(&right, &healed)?;
        for (name, addresses) in &healed.addresses {
            prop_assert!(!addresses.is_empty(), "{name}");
        }
        let mut spread = merge_all(&[&b.ledger, &a.ledger]);
        spread.merge(&healed.ledger);
        let follower = assign_pool_addresses(&right, &spread, AllocatorIdentity::OtherNode("a"));
        prop_assert_eq!(&follower.addresses, &healed.addresses);
    }

    #[test]
    fn allocation_ledger_round_trips_through_json(ledger in arb_ledger()) {
        let text = serde_json::to_string(&ledger).expect("JSON");
        prop_assert_eq!(serde_json::from_str::<AllocationLedger>(&text).expect("ledger"), ledger);
    }
}
