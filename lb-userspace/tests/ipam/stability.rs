//! Tests of when a Service keeps its addresses and when they are reallocated.

use std::collections::BTreeSet;

use lb_ipam::{
    AddressAssignment, AllocationError, AllocationLedger, AllocatorIdentity, GossipedAllocations,
    MAX_RELEASED_ENTRIES, PeerAllocations,
};

use super::{
    Manifests, addresses_or_error, default_namespace_name, sharing_key_annotation,
    tutorial_manifests,
};

#[test]
fn addresses_are_allocated_in_order_until_exhausted_and_freed_on_deletion() {
    let manifests = tutorial_manifests()
        .with_service("a")
        .with_service("b")
        .with_service("c")
        .with_service("d");
    let all = manifests.assign(&AllocationLedger::default());
    for (service, address) in [("a", 11), ("b", 12), ("c", 13)] {
        assert_eq!(
            addresses_or_error(&all, service),
            format!("192.168.56.{address}")
        );
    }
    assert_eq!(
        addresses_or_error(&all, "d"),
        "no IPv4 or IPv6 address is left in pool first; \
         add addresses, or remove Services that use them"
    );
    let frontends = |assignment: &AddressAssignment| {
        let services = assignment.desired_state_with_addresses.services.iter();
        let services = services.map(|(name, service)| {
            let frontends: Vec<_> = service.frontends.iter().map(ToString::to_string).collect();
            format!("{name} {}", frontends.join(" "))
        });
        services.collect::<Vec<_>>()
    };
    assert_eq!(
        frontends(&all),
        [
            "default/a:80 192.168.56.11:80/tcp",
            "default/b:80 192.168.56.12:80/tcp",
            "default/c:80 192.168.56.13:80/tcp"
        ],
        "a service without frontends is omitted"
    );
    let after = manifests.without_object("b").assign(&all.ledger);
    assert_eq!(addresses_or_error(&after, "d"), "192.168.56.12");
    assert_eq!(addresses_or_error(&after, "c"), "192.168.56.13");
}

#[test]
fn addresses_are_stable_and_a_recreated_service_gets_its_old_address() {
    let manifests = tutorial_manifests().with_service("m").with_service("n");
    let first = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&first, "n"), "192.168.56.12");
    // Remove one Service, and add another that sorts first by name.
    let second = manifests
        .clone()
        .without_object("m")
        .with_service("a")
        .assign(&first.ledger);
    assert_eq!(addresses_or_error(&second, "n"), "192.168.56.12");
    assert_eq!(addresses_or_error(&second, "a"), "192.168.56.11");
    let third = manifests.clone().without_object("m").assign(&second.ledger);
    // Both Services return. Each has held the same address before, and only one can get it back.
    let both = manifests.with_service("a").assign(&third.ledger);
    assert_eq!(addresses_or_error(&both, "a"), "192.168.56.11");
    assert_eq!(
        addresses_or_error(&both, "m"),
        "192.168.56.13",
        "its old address is in use"
    );
    assert_eq!(addresses_or_error(&both, "n"), "192.168.56.12");
}

#[test]
fn recreated_service_has_priority_over_a_new_service_for_its_old_address() {
    let manifests = tutorial_manifests().with_service("z");
    let initial = manifests.assign(&AllocationLedger::default());
    let gone = tutorial_manifests().with_custom_service("y", "", ", loadBalancerIP: 192.168.56.12");
    let gone = gone.assign(&initial.ledger);
    let back = manifests.with_service("a").assign(&gone.ledger);
    assert_eq!(addresses_or_error(&back, "z"), "192.168.56.11");
    assert_eq!(addresses_or_error(&back, "a"), "192.168.56.12");
}

#[test]
fn changing_load_balancer_ip_moves_a_service_to_that_ip_unless_it_is_impossible() {
    let requesting = |ip: &str| {
        tutorial_manifests().with_custom_service("a", "", &format!(", loadBalancerIP: {ip}"))
    };
    let first = requesting("192.168.56.12").assign(&AllocationLedger::default());
    let second = requesting("192.168.56.13").assign(&first.ledger);
    assert_eq!(addresses_or_error(&second, "a"), "192.168.56.13");
    let messages: Vec<_> = second.changes.iter().map(ToString::to_string).collect();
    assert_eq!(
        messages,
        [
            "default/a loses 192.168.56.12: it requests other addresses",
            "default/a gets 192.168.56.13"
        ]
    );
    let third = requesting("192.168.56.99").assign(&second.ledger);
    assert_eq!(
        third.unmet_requests[&default_namespace_name("a")],
        AllocationError::NotInPool([192, 168, 56, 99].into())
    );
    assert_eq!(third.addresses, second.addresses);
    // After the request is removed, the Service keeps its current address.
    let fourth = tutorial_manifests()
        .with_service("a")
        .assign(&second.ledger);
    assert_eq!(addresses_or_error(&fourth, "a"), "192.168.56.13");
}

#[test]
fn prefer_dual_stack_service_gets_its_second_family_later_from_the_same_pool() {
    let pool = |addresses: &str| {
        Manifests::default().with_pool("first", &format!("addresses: [{addresses}]"))
    };
    let prefers = ", ipFamilyPolicy: PreferDualStack";
    let single_family = pool("10.0.0.0/31").with_custom_service("a", "", prefers);
    let single_family = single_family.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&single_family, "a"), "10.0.0.0");
    let stamp = single_family
        .ledger
        .get(&default_namespace_name("a"))
        .expect("a ledger entry")
        .lamport_timestamp;
    let manifests =
        pool("10.0.0.0/31, 'fd00::/127'").with_pool("second", "addresses: ['fd01::/64']");
    let both = manifests
        .with_custom_service("a", "", prefers)
        .assign(&single_family.ledger);
    assert_eq!(addresses_or_error(&both, "a"), "10.0.0.0 fd00::");
    assert_eq!(
        both.ledger
            .get(&default_namespace_name("a"))
            .expect("a ledger entry")
            .lamport_timestamp,
        stamp,
        "the allocation keeps its timestamp"
    );
    // The Service changes to single-stack.
    let single =
        pool("10.0.0.0/31, 'fd00::/127'").with_custom_service("a", "", ", ipFamilies: [IPv4]");
    assert_eq!(
        addresses_or_error(&single.assign(&both.ledger), "a"),
        "10.0.0.0"
    );
}

#[test]
fn service_keeps_the_address_in_its_status() {
    let status = |ip: &str| format!("status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}\n");
    let mut manifests = tutorial_manifests().with_service("a").with_service("b");
    manifests.0[2].push_str(&status("192.168.56.11"));
    let assigned = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "a"), "192.168.56.12");
    assert_eq!(addresses_or_error(&assigned, "b"), "192.168.56.11");
    // The ledger takes precedence over the status, and a status address outside the pools is
    // ignored.
    manifests.0[2] = manifests.0[2].replace("56.11", "56.99");
    assert_eq!(
        addresses_or_error(&manifests.assign(&assigned.ledger), "b"),
        "192.168.56.11"
    );
    assert_eq!(
        addresses_or_error(&manifests.assign(&AllocationLedger::default()), "b"),
        "192.168.56.12"
    );
}

#[test]
fn node_that_does_not_allocate_uses_recorded_allocations_and_waits_for_new_ones() {
    let manifests = tutorial_manifests().with_service("a").with_service("b");
    let leader = manifests.assign(&AllocationLedger::default());
    let follower = AllocatorIdentity::OtherNode("nuc02");
    let before = manifests.assign_with_allocator(&AllocationLedger::default(), follower);
    assert_eq!(
        addresses_or_error(&before, "a"),
        "waiting for nuc02 to assign an address"
    );
    assert_eq!(before.ledger, AllocationLedger::default());
    let after = manifests
        .clone()
        .with_service("c")
        .assign_with_allocator(&leader.ledger, follower);
    assert_eq!(addresses_or_error(&after, "a"), "192.168.56.11");
    assert_eq!(
        addresses_or_error(&after, "c"),
        "waiting for nuc02 to assign an address"
    );
    // A node that is not the allocator does not release addresses either.
    let less = manifests
        .without_object("a")
        .assign_with_allocator(&leader.ledger, follower);
    assert_eq!(less.ledger, leader.ledger);
}

#[test]
fn older_allocation_wins_when_two_services_got_the_same_address() {
    let (a, b) = (
        tutorial_manifests().with_service("a"),
        tutorial_manifests().with_service("b"),
    );
    // During a network partition, `b` gets the same address as `a`, at a later logical time.
    let left = a.assign(&AllocationLedger::default());
    let right = tutorial_manifests()
        .with_service("z")
        .assign(&AllocationLedger::default());
    let right = b
        .clone()
        .with_service("z")
        .without_object("z")
        .assign(&right.ledger);
    assert_eq!(
        addresses_or_error(&left, "a"),
        addresses_or_error(&right, "b")
    );
    let mut merged = right.ledger.clone();
    assert!(merged.merge(&left.ledger));
    let manifests = tutorial_manifests().with_service("a").with_service("b");
    let healed = manifests.assign(&merged);
    assert_eq!(addresses_or_error(&healed, "a"), "192.168.56.11");
    assert_eq!(addresses_or_error(&healed, "b"), "192.168.56.12");
    let follower = manifests.assign_with_allocator(&merged, AllocatorIdentity::OtherNode("nuc02"));
    assert_eq!(addresses_or_error(&follower, "a"), "192.168.56.11");
    assert!(addresses_or_error(&follower, "b").starts_with("waiting"));
}

#[test]
fn pool_changes_reallocate_only_invalid_addresses_and_report_the_reason() {
    let all = tutorial_manifests().with_service("a").with_service("b");
    let first = all.assign(&AllocationLedger::default());
    let shrunk = Manifests::default()
        .with_pool("first", "addresses: [192.168.56.12-192.168.56.13]")
        .with_service("a")
        .with_service("b")
        .assign(&first.ledger);
    assert_eq!(addresses_or_error(&shrunk, "b"), "192.168.56.12");
    assert_eq!(addresses_or_error(&shrunk, "a"), "192.168.56.13");
    let message = shrunk.changes[0].to_string();
    assert_eq!(
        message,
        "default/a loses 192.168.56.11: it requests 192.168.56.11, which is in no pool; \
         request an address of a pool, or add this one to a pool"
    );
    // Renaming the pool moves no address.
    let renamed = Manifests::default()
        .with_pool("second", "addresses: [192.168.56.11-192.168.56.13]")
        .with_service("a")
        .with_service("b")
        .assign(&first.ledger);
    assert_eq!(addresses_or_error(&renamed, "a"), "192.168.56.11");
    assert_eq!(renamed.changes, []);
    // All pools disappear temporarily, as happens while files are being replaced.
    let none = Manifests::default()
        .with_service("a")
        .with_service("b")
        .assign(&first.ledger);
    assert!(none.addresses.is_empty() && none.errors.is_empty());
    let back = tutorial_manifests()
        .with_service("b")
        .with_service("a")
        .assign(&none.ledger);
    assert_eq!(back.addresses, first.addresses);
}

#[test]
fn ledger_retains_a_bounded_number_of_released_allocations() {
    let mut manifests = Manifests::default().with_pool("first", "addresses: [10.0.0.0/16]");
    for n in 0..600 {
        manifests = manifests.with_service(&format!("s{n:04}"));
    }
    let all = manifests.assign(&AllocationLedger::default());
    let held: BTreeSet<_> = all.addresses.values().flatten().collect();
    assert_eq!(held.len(), 600);
    let none = Manifests::default().with_pool("first", "addresses: [10.0.0.0/16]");
    let none = none.assign(&all.ledger);
    assert_eq!(none.ledger.entries().count(), MAX_RELEASED_ENTRIES);
    let (forgotten, known) = (
        addresses_or_error(&all, "s0000"),
        addresses_or_error(&all, "s0599"),
    );
    let back = Manifests::default()
        .with_pool("first", "addresses: [10.0.0.0/16]")
        .with_service("s0599")
        .with_service("s0000")
        .assign(&none.ledger);
    assert_eq!(addresses_or_error(&back, "s0599"), known);
    assert_eq!(
        addresses_or_error(&back, "s0000"),
        forgotten,
        "the entry was pruned, but this is the first free address"
    );
}

#[test]
fn released_address_stays_released_after_merging_outdated_allocations() {
    let before = tutorial_manifests()
        .with_service("a")
        .assign(&AllocationLedger::default())
        .ledger;
    let after = tutorial_manifests().assign(&before).ledger;
    let (mut late, mut early) = (before.clone(), after.clone());
    assert!(late.merge(&after));
    assert!(!early.merge(&before));
    assert_eq!(late, early);
    assert!(
        late.get(&default_namespace_name("a"))
            .expect("the released entry is retained")
            .released
    );
}

#[test]
fn reallocation_of_a_released_address_reaches_other_nodes_by_gossip() {
    let requesting = |name: &str, ip: &str| {
        tutorial_manifests().with_custom_service(name, "", &format!(", loadBalancerIP: {ip}"))
    };
    let before = requesting("red", "192.168.56.12")
        .assign(&AllocationLedger::default())
        .ledger;
    // `red` requests another address, and then `blue` requests the old address of
    // `red`.
    let left = requesting("red", "192.168.56.13").assign(&before).ledger;
    let both = requesting("red", "192.168.56.13").with_custom_service(
        "blue",
        "",
        ", loadBalancerIP: 192.168.56.12",
    );
    let after = both.assign(&left);
    assert_eq!(addresses_or_error(&after, "blue"), "192.168.56.12");
    let gossip = GossipedAllocations::new(&after.ledger, |_| true);
    let (from_peers, errors) = PeerAllocations::new([("nuc01", &gossip)].into_iter());
    assert!(errors.is_empty(), "{errors:?}");
    let mut known = before;
    known.merge(from_peers.ledger());
    let follower = both.assign_with_allocator(&known, AllocatorIdentity::OtherNode("nuc01"));
    assert_eq!(follower.addresses, after.addresses);
}

#[test]
fn edited_service_loses_a_shared_address_when_the_edit_makes_sharing_impossible() {
    let dns = |name: &str, protocol: &str, policy: &str| {
        let spec = format!(
            ", loadBalancerIP: 192.168.56.12, ports: [{{port: 53, protocol: {protocol}}}], \
             selector: {{app: {name}}}, externalTrafficPolicy: {policy}"
        );
        (name.to_owned(), sharing_key_annotation("dns"), spec)
    };
    let manifests = |services: [(String, String, String); 2]| {
        let add = |manifests: Manifests, (name, metadata, spec): &(String, String, String)| {
            manifests.with_custom_service(name, metadata, spec)
        };
        services.iter().fold(tutorial_manifests(), add)
    };
    let second = dns("second", "TCP", "Cluster");
    let first =
        manifests([dns("first", "UDP", "Cluster"), second.clone()]).without_object("second");
    let before = first.assign(&AllocationLedger::default()).ledger;
    let both = manifests([dns("first", "UDP", "Cluster"), second.clone()]).assign(&before);
    assert_eq!(addresses_or_error(&both, "second"), "192.168.56.12");
    let edited = manifests([dns("first", "UDP", "Local"), second]);
    let after = edited.assign(&both.ledger);
    assert_eq!(addresses_or_error(&after, "second"), "192.168.56.12");
    assert!(addresses_or_error(&after, "first").contains("in use by default/second"));
    // A node that is not the allocator reaches the same result without waiting for the new ledger.
    let follower =
        edited.assign_with_allocator(&both.ledger, AllocatorIdentity::OtherNode("nuc01"));
    assert_eq!(follower.addresses, after.addresses);
}

#[test]
fn a_service_keeps_a_shared_address_while_only_peers_still_have_the_other_service() {
    let key = sharing_key_annotation("dns");
    let first = tutorial_manifests().with_custom_service("older", &key, "");
    let ledger = first.assign(&AllocationLedger::default()).ledger;
    let both = first.with_custom_service("newer", &key, ", ports: [{port: 53}]");
    let ledger = both.assign(&ledger).ledger;
    let leader = AllocatorIdentity::GossipLeader {
        configured_on_peers: &["older", "newer"].map(default_namespace_name).into(),
        has_quorum: true,
    };
    let assignment = both
        .without_object("older")
        .assign_with_allocator(&ledger, leader);
    assert_eq!(addresses_or_error(&assignment, "newer"), "192.168.56.11");
    assert_eq!(assignment.changes, []);
}

#[test]
fn two_services_swap_their_addresses_in_two_edits_and_always_have_one() {
    let mut ledger = AllocationLedger::default();
    for (requested, expected) in [
        ([11, 12], [11, 12]),
        ([12, 12], [11, 12]),
        ([12, 99], [11, 12]),
        ([12, 11], [12, 11]),
    ] {
        let [a, b] = requested.map(|host| format!(", loadBalancerIP: 192.168.56.{host}"));
        let manifests = tutorial_manifests()
            .with_custom_service("a", "", &a)
            .with_custom_service("b", "", &b);
        let assigned = manifests.assign(&ledger);
        assert_eq!(
            ["a", "b"].map(|name| addresses_or_error(&assigned, name)),
            expected.map(|host| format!("192.168.56.{host}"))
        );
        assert_eq!(assigned.unmet_requests.is_empty(), requested == expected);
        ledger = assigned.ledger;
    }
}

#[test]
fn a_restarted_controller_and_the_agents_keep_and_explain_the_status_of_a_service_with_an_unknown_pool()
 {
    let mut manifests =
        tutorial_manifests().with_custom_service("a", &super::pool_annotation("typo"), "");
    manifests.0[1].push_str("status: {loadBalancer: {ingress: [{ip: 192.168.56.12}]}}\n");
    for allocator in [
        AllocatorIdentity::Standalone,
        AllocatorIdentity::ServiceStatus,
    ] {
        let assigned = manifests.assign_with_allocator(&AllocationLedger::default(), allocator);
        assert_eq!(addresses_or_error(&assigned, "a"), "192.168.56.12");
        assert_eq!(
            assigned.unmet_requests[&default_namespace_name("a")],
            AllocationError::UnknownPool("typo".to_owned())
        );
    }
}

#[test]
fn a_request_for_an_ipv4_address_leaves_the_ipv6_address_alone() {
    for policy in ["PreferDualStack", "RequireDualStack"] {
        let mut ledger = AllocationLedger::default();
        for (requested, expected) in [
            ("''", "10.0.0.0"),
            ("10.0.0.0", "10.0.0.0"),
            ("10.0.0.1", "10.0.0.1"),
            ("10.9.9.9", "10.0.0.1"),
        ] {
            let spec = format!(
                ", ipFamilies: [IPv4, IPv6], ipFamilyPolicy: {policy}, loadBalancerIP: {requested}"
            );
            let pool =
                Manifests::default().with_pool("first", "addresses: [10.0.0.0/31, 'fd00::/127']");
            let assigned = pool.with_custom_service("a", "", &spec).assign(&ledger);
            assert_eq!(
                addresses_or_error(&assigned, "a"),
                format!("{expected} fd00::")
            );
            ledger = assigned.ledger;
        }
    }
}
