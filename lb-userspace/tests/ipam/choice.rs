//! Tests of pool and address selection, and of the addresses that a Service keeps when pools
//! change.

use std::net::IpAddr;

use lb_ipam::{AddressAssignment, AllocationLedger, AllocatorIdentity, assign_pool_addresses};

use super::{
    Manifests, addresses_or_error, default_namespace_name, pool_annotation, sharing_key_annotation,
    tutorial_manifests,
};

fn single_pool_manifests(addresses: &str) -> Manifests {
    Manifests::default().with_pool("lan", &format!("addresses: [{addresses}]"))
}

fn ip_family_policy(policy: &str) -> String {
    format!(", ipFamilyPolicy: {policy}")
}

#[test]
fn changing_a_pools_range_for_one_ip_family_keeps_the_service_address_of_the_other() {
    for dual_stack in [
        ip_family_policy("PreferDualStack"),
        ip_family_policy("RequireDualStack"),
    ] {
        let assign_with_ranges = |addresses: &str, ledger: &AllocationLedger| {
            let manifests =
                single_pool_manifests(addresses).with_custom_service("web", "", &dual_stack);
            manifests.assign(ledger)
        };
        let first = assign_with_ranges(
            "10.0.0.1-10.0.0.9, 'fd00:1::/64'",
            &AllocationLedger::default(),
        );
        assert_eq!(addresses_or_error(&first, "web"), "10.0.0.1 fd00:1::");
        let renumbered = assign_with_ranges("10.0.0.0-10.0.0.9, 'fd00:2::/64'", &first.ledger);
        assert_eq!(addresses_or_error(&renumbered, "web"), "10.0.0.1 fd00:2::");
        let lost = assign_with_ranges("10.0.0.0-10.0.0.9", &renumbered.ledger);
        assert_eq!(addresses_or_error(&lost, "web"), "10.0.0.1");
        let reverse = assign_with_ranges("10.0.1.0-10.0.1.9, 'fd00:1::/64'", &first.ledger);
        assert_eq!(addresses_or_error(&reverse, "web"), "10.0.1.0 fd00:1::");
        // A new allocator, which has an empty ledger and only the Service status, also keeps the
        // valid address.
        let mut manifests = single_pool_manifests("10.0.0.0-10.0.0.9, 'fd00:2::/64'")
            .with_custom_service("web", "", &dual_stack);
        let status = "status: {loadBalancer: {ingress: [{ip: 10.0.0.1}, {ip: 'fd00:1::'}]}}\n";
        manifests.0[1].push_str(status);
        let restarted = manifests.assign(&AllocationLedger::default());
        assert_eq!(addresses_or_error(&restarted, "web"), "10.0.0.1 fd00:2::");
        let from_status = manifests.assign_with_allocator(
            &AllocationLedger::default(),
            AllocatorIdentity::ServiceStatus,
        );
        assert_eq!(addresses_or_error(&from_status, "web"), "10.0.0.1");
    }
    let required = single_pool_manifests("10.0.0.1-10.0.0.9, 'fd00::/64'")
        .with_custom_service("web", "", &ip_family_policy("RequireDualStack"))
        .assign(&AllocationLedger::default());
    let lost = single_pool_manifests("10.0.0.1-10.0.0.9").with_custom_service(
        "web",
        "",
        &ip_family_policy("RequireDualStack"),
    );
    let lost = lost.assign(&required.ledger);
    let message = lost.dual_stack_errors[&default_namespace_name("web")].to_string();
    assert!(message.contains("also needs an IPv6 address"), "{message}");
}

#[test]
fn dual_stack_services_prefer_pools_whose_service_allocation_selects_them() {
    let manifests = Manifests::default()
        .with_pool("all", "addresses: [10.0.0.1-10.0.0.9, 'fd00::/64']")
        .with_pool(
            "own",
            "addresses: [10.0.1.1-10.0.1.9], serviceAllocation: {namespaces: [default]}",
        )
        .with_custom_service("prefer", "", &ip_family_policy("PreferDualStack"))
        .with_custom_service("require", "", &ip_family_policy("RequireDualStack"));
    let assigned = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "prefer"), "10.0.1.1");
    assert_eq!(addresses_or_error(&assigned, "require"), "10.0.0.1 fd00::");
}

#[test]
fn prefer_dual_stack_falls_back_to_the_primary_family() {
    let manifests = Manifests::default()
        .with_pool("a", "addresses: [10.0.0.1-10.0.0.9]")
        .with_pool("b", "addresses: ['fd00::/64']")
        .with_custom_service(
            "v6",
            "",
            &format!(
                ", ipFamilies: [IPv6, IPv4]{}",
                ip_family_policy("PreferDualStack")
            ),
        )
        .with_custom_service("v4", "", &ip_family_policy("PreferDualStack"));
    let assigned = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "v6"), "fd00::");
    assert_eq!(addresses_or_error(&assigned, "v4"), "10.0.0.1");
}

#[test]
fn services_with_the_same_allow_shared_ip_key_share_an_address_without_requesting_it() {
    let port = |port: u16| format!(", ports: [{{port: {port}}}]");
    let requesting_spec = format!("{}, loadBalancerIP: 192.168.56.13", port(80));
    let manifests = tutorial_manifests()
        .with_pool("later", "addresses: [192.168.57.1-192.168.57.9]")
        .with_custom_service("one", &sharing_key_annotation("web"), &requesting_spec)
        .with_custom_service("two", &sharing_key_annotation("web"), &port(443))
        .with_custom_service("zoo", &sharing_key_annotation("web"), &port(80));
    let assigned = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "two"), "192.168.56.13");
    assert_eq!(
        addresses_or_error(&assigned, "zoo"),
        "192.168.56.11",
        "the port is taken"
    );
}

#[test]
fn recreated_service_regains_its_address_in_a_non_auto_assign_pool_only_if_it_requests_the_pool() {
    let manifests = || {
        tutorial_manifests().with_pool("shy", "addresses: [10.0.0.1-10.0.0.9], autoAssign: false")
    };
    let initial = manifests().with_custom_service("a", &pool_annotation("shy"), "");
    let initial = initial.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&initial, "a"), "10.0.0.1");
    let gone = manifests().assign(&initial.ledger);
    let back = manifests().with_custom_service("a", &pool_annotation("shy"), "");
    assert_eq!(
        addresses_or_error(&back.assign(&gone.ledger), "a"),
        "10.0.0.1"
    );
    let back = manifests().with_service("a").assign(&gone.ledger);
    assert_eq!(addresses_or_error(&back, "a"), "192.168.56.11");
    // An address in use is not released merely because the Service stops requesting its pool.
    let still = manifests().with_service("a").assign(&initial.ledger);
    assert_eq!(addresses_or_error(&still, "a"), "10.0.0.1");
}

fn assign_with_conflicting_host(
    manifests: &Manifests,
    ledger: &AllocationLedger,
) -> AddressAssignment {
    let mut desired = manifests.to_desired();
    let conflicting_ip: IpAddr = [192, 168, 56, 11].into();
    let message = "station 02:00:00:00:00:01 answers for it".to_owned();
    desired
        .unallocatable_addresses
        .insert(conflicting_ip, message);
    assign_pool_addresses(&desired, ledger, AllocatorIdentity::Standalone)
}

#[test]
fn address_that_another_host_answers_for_is_never_allocated() {
    let manifests = tutorial_manifests().with_service("a").with_custom_service(
        "b",
        "",
        ", loadBalancerIP: 192.168.56.11",
    );
    let assigned = assign_with_conflicting_host(&manifests, &AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "a"), "192.168.56.12");
    assert_eq!(
        addresses_or_error(&assigned, "b"),
        "192.168.56.11 cannot be assigned: station 02:00:00:00:00:01 answers for it; \
         request another address"
    );
    // The conflict is discovered only after the address was allocated.
    let before = tutorial_manifests()
        .with_service("a")
        .assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&before, "a"), "192.168.56.11");
    let after =
        assign_with_conflicting_host(&tutorial_manifests().with_service("a"), &before.ledger);
    assert_eq!(addresses_or_error(&after, "a"), "192.168.56.12");
    let only = Manifests::default().with_pool("one", "addresses: [192.168.56.11/32]");
    let none = assign_with_conflicting_host(&only.with_service("a"), &AllocationLedger::default());
    let message = addresses_or_error(&none, "a");
    assert!(
        message.contains("add addresses") && !message.contains("remove"),
        "{message}"
    );
}
