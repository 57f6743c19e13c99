//! Tests of the rules that determine which addresses a Service may use.

use std::net::IpAddr;

use lb_ipam::{AllocationError, AllocationLedger, AllocatorIdentity, pool_usage};
use lb_model::LoadBalancerName;

use super::{
    Manifests, addresses_or_error, default_namespace_name, pool_annotation, sharing_key_annotation,
    tutorial_manifests,
};

#[test]
fn requested_addresses_are_allocated_first_and_invalid_requests_get_an_error() {
    let ip = |ip: &str| format!(", loadBalancerIP: {ip}");
    let manifests = tutorial_manifests()
        .with_pool(
            "more",
            "addresses: [10.0.0.0/24], autoAssign: false, avoidBuggyIPs: true",
        )
        .with_service("a")
        .with_custom_service("b", "", &ip("192.168.56.11"))
        .with_custom_service("c", "", &ip("192.168.56.11"))
        .with_custom_service("d", "", &ip("192.168.57.1"))
        .with_custom_service("e", "", &ip("10.0.0.255"))
        .with_custom_service("f", &pool_annotation("first"), &ip("10.0.0.7"))
        .with_custom_service("g", &pool_annotation("more"), "")
        .with_custom_service("h", &pool_annotation("most"), "")
        .with_custom_service("i", "", &ip("10.0.0.7"));
    let assigned = manifests.assign(&AllocationLedger::default());
    for (service, expected) in [
        ("a", "192.168.56.12"),
        ("b", "192.168.56.11"),
        (
            "c",
            "192.168.56.11 is in use by default/b and cannot be shared: they do not have the same \
             annotation metallb.io/allow-shared-ip; request another address",
        ),
        (
            "d",
            "it requests 192.168.57.1, which is in no pool; request an address of a pool, or add this one to a pool",
        ),
        (
            "e",
            "pool more excludes 10.0.0.255 (avoidBuggyIPs); request another address",
        ),
        (
            "f",
            "it requests address 10.0.0.7 and pool first, but the address is in pool more; \
             request only one of the two",
        ),
        ("g", "10.0.0.1"),
        (
            "h",
            "it requests pool most, which does not exist; request another pool (metallb.io/address-pool), or define this one",
        ),
        ("i", "10.0.0.7"),
    ] {
        assert_eq!(
            addresses_or_error(&assigned, service),
            expected,
            "{service}"
        );
    }
}

#[test]
fn pools_with_service_allocation_are_used_by_priority_and_only_for_matching_services() {
    let manifests = Manifests::default()
        .with_pool("a-open", "addresses: [10.0.0.0/24]")
        .with_pool(
            "b-last",
            "addresses: [10.0.1.1/32], serviceAllocation: {namespaces: [shop]}",
        )
        .with_pool(
            "c-second",
            "addresses: [10.0.2.1/32], serviceAllocation: {priority: 20, namespaceSelectors: \
             [{matchLabels: {team: a}}]}",
        )
        .with_pool(
            "d-first",
            "addresses: [10.0.3.1/32], serviceAllocation: {priority: 10, namespaces: [shop], \
             serviceSelectors: [{matchLabels: {app: web}}]}",
        )
        .with_object(
            "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {team: a}}\n".into(),
        );
    let shop = ", namespace: shop, labels: {app: web}";
    let mut manifests = manifests
        .with_service("else")
        .with_custom_service("asks", &pool_annotation("d-first"), "")
        .with_custom_service("ip", "", ", loadBalancerIP: 10.0.3.1");
    for service in ["s1", "s2", "s3", "s4"] {
        manifests = manifests.with_custom_service(service, shop, "");
    }
    let assigned = manifests.assign(&AllocationLedger::default());
    let addresses_of = |service: &str| {
        let all = &assigned.addresses[&LoadBalancerName(format!("shop/{service}"))];
        all.iter().map(ToString::to_string).collect::<String>()
    };
    assert_eq!(
        ["s1", "s2", "s3", "s4"].map(addresses_of),
        ["10.0.3.1", "10.0.2.1", "10.0.1.1", "10.0.0.1"]
    );
    assert_eq!(addresses_or_error(&assigned, "else"), "10.0.0.0");
    let excluded = "the serviceAllocation of pool d-first excludes it; \
                      request another pool, or change the serviceAllocation";
    assert_eq!(addresses_or_error(&assigned, "asks"), excluded);
    assert_eq!(addresses_or_error(&assigned, "ip"), excluded);
}

#[test]
fn error_names_the_pool_annotation_when_no_pool_has_auto_assign() {
    let manifests =
        Manifests::default().with_pool("shy", "addresses: [10.0.0.0/24], autoAssign: false");
    let assigned = manifests
        .with_service("a")
        .assign(&AllocationLedger::default());
    assert!(addresses_or_error(&assigned, "a").contains("metallb.io/address-pool"));
}

#[test]
fn sharing_an_ip_requires_the_same_allow_shared_ip_key_distinct_ports_and_the_same_pods() {
    let port = |port: u16| format!(", ports: [{{port: {port}}}]");
    let local = |port: u16, app: &str| {
        format!(
            ", ports: [{{port: {port}}}], externalTrafficPolicy: Local, selector: {{app: {app}}}"
        )
    };
    let manifests = Manifests::default()
        .with_pool("first", "addresses: [10.0.0.1-10.0.0.9]")
        .with_custom_service("a", &sharing_key_annotation("k"), &port(80))
        .with_custom_service("b", &sharing_key_annotation("k"), &port(443))
        .with_custom_service("c", &sharing_key_annotation("k"), &port(443))
        .with_custom_service("d", &sharing_key_annotation("other"), &port(25))
        .with_service("e")
        .with_custom_service(
            "f",
            &sharing_key_annotation("k"),
            ", ports: [{port: 80, protocol: UDP}]",
        )
        .with_custom_service("g", &sharing_key_annotation("l"), &local(80, "web"))
        .with_custom_service("h", &sharing_key_annotation("l"), &local(81, "web"))
        .with_custom_service("i", &sharing_key_annotation("l"), &local(82, "api"));
    let assigned = manifests.assign(&AllocationLedger::default());
    let all = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let last = |service| {
        addresses_or_error(&assigned, service)
            .rsplit('.')
            .next()
            .map(str::to_owned)
    };
    let got = all.map(|service| last(service).expect("an address"));
    assert_eq!(got, ["1", "1", "2", "3", "4", "1", "5", "5", "6"]);

    // After its sharing key changes, the Service must move to another address.
    let changed = manifests.clone().without_object("b").with_custom_service(
        "b",
        &sharing_key_annotation("no"),
        &port(443),
    );
    let changed = changed.assign(&assigned.ledger);
    assert_eq!(addresses_or_error(&changed, "a"), "10.0.0.1");
    assert_eq!(addresses_or_error(&changed, "b"), "10.0.0.7");
}

#[test]
fn allocation_respects_ip_families_and_ip_family_policy() {
    let manifests =
        Manifests::default().with_pool("first", "addresses: [10.0.0.1-10.0.0.2, 'fd00::/64']");
    let policy = |policy: &str| format!(", ipFamilyPolicy: {policy}");
    let manifests = manifests
        .with_service("plain")
        .with_custom_service("v6", "", ", ipFamilies: [IPv6]")
        .with_custom_service("require", "", &policy("RequireDualStack"))
        .with_custom_service("prefer", "", &policy("PreferDualStack"))
        .with_custom_service("strict", "", &policy("RequireDualStack"))
        .with_custom_service(
            "one",
            "",
            &format!("{}, loadBalancerIP: fd00::5", policy("RequireDualStack")),
        );
    let assigned = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "plain"), "10.0.0.1");
    assert_eq!(
        addresses_or_error(&assigned, "prefer"),
        "10.0.0.2 fd00::",
        "the first dual-stack Service in name order"
    );
    assert_eq!(addresses_or_error(&assigned, "v6"), "fd00::1");
    let exhausted = "no IPv4 and IPv6 address is left in pool first; \
                     add addresses, or remove Services that use them";
    assert_eq!(addresses_or_error(&assigned, "require"), exhausted);
    assert_eq!(addresses_or_error(&assigned, "strict"), exhausted);
    assert_eq!(
        addresses_or_error(&assigned, "one"),
        "it also needs an IPv4 address (RequireDualStack); request one of each family"
    );
}

#[test]
fn allocation_avoids_external_and_node_ips_but_always_wins_against_an_external_ip() {
    let external_ip_service = "apiVersion: v1\nkind: Service\nmetadata: {name: other}\nspec: {ports: [{port: 80}], \
                 externalIPs: [192.168.56.11]}\n";
    let node = "apiVersion: v1\nkind: Node\nmetadata: {name: nuc01}\nstatus: {addresses: \
                [{type: InternalIP, address: 192.168.56.12}]}\n";
    let manifests = tutorial_manifests()
        .with_object(external_ip_service.to_owned())
        .with_object(node.to_owned())
        .with_service("a")
        .with_custom_service("b", "", ", loadBalancerIP: 192.168.56.11");
    let assigned = manifests.assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "a"), "192.168.56.13");
    assert_eq!(addresses_or_error(&assigned, "b"), "192.168.56.11");
    assert_eq!(assigned.conflicting_frontends.len(), 1);
    let pools = pool_usage(&assigned);
    assert_eq!(
        (pools[0].size.v4, pools[0].in_use.v4, pools[0].free.v4),
        (3, 2, 0)
    );

    // Automatic allocation takes the external IP last, and never the node's address.
    let assigned = tutorial_manifests()
        .with_object(external_ip_service.to_owned())
        .with_object(node.to_owned())
        .with_service("a")
        .with_service("b")
        .with_service("c")
        .assign(&AllocationLedger::default());
    assert_eq!(addresses_or_error(&assigned, "a"), "192.168.56.13");
    assert_eq!(addresses_or_error(&assigned, "b"), "192.168.56.11");
    assert_eq!(assigned.errors.len(), 1);

    // An external IP that is added later does not evict the existing allocation.
    let before = tutorial_manifests()
        .with_service("a")
        .assign(&AllocationLedger::default());
    let after = tutorial_manifests()
        .with_service("a")
        .with_object(external_ip_service.to_owned())
        .assign(&before.ledger);
    assert_eq!(addresses_or_error(&after, "a"), "192.168.56.11");
    // A new allocator, which knows the address of `a` only from its status, does not evict it
    // either.
    let mut manifests = tutorial_manifests()
        .with_service("a")
        .with_object(external_ip_service.to_owned());
    manifests.0[1].push_str("status: {loadBalancer: {ingress: [{ip: 192.168.56.11}]}}\n");
    assert_eq!(
        addresses_or_error(&manifests.assign(&AllocationLedger::default()), "a"),
        "192.168.56.11"
    );
    let messages: Vec<_> = after
        .conflicting_frontends
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(
        messages,
        [
            "default/other:80: its external or cluster IP 192.168.56.11:80/tcp is not served, because \
          another Service has that address from a pool; remove it, or give the other Service another \
          address"
        ]
    );
    assert!(
        !after
            .desired_state_with_addresses
            .services
            .contains_key(&lb_model::ServiceName("default/other:80".into()))
    );
}

#[test]
fn pool_usage_names_the_bgp_advertisements_that_select_a_pool() {
    let advertisement = "apiVersion: metallb.io/v1beta1\nkind: BGPAdvertisement\nmetadata: {name: routed, \
                         namespace: metallb-system}\nspec: {ipAddressPools: [second]}\n";
    let manifests = Manifests::default()
        .with_pool("first", "addresses: [10.0.0.0/30]")
        .with_pool("second", "addresses: [10.1.0.0/30]")
        .with_object(advertisement.to_owned());
    let pools = pool_usage(&manifests.assign(&AllocationLedger::default()));
    assert!(pools[0].bgp_advertisement_names.is_empty());
    assert_eq!(pools[1].bgp_advertisement_names, ["routed"]);
}

#[test]
fn pool_usage_is_counted_per_family_and_shared_addresses_count_once() {
    let port = |port: u16| format!(", ports: [{{port: {port}}}]");
    let manifests = Manifests::default()
        .with_pool(
            "first",
            "addresses: [10.0.0.254-10.0.1.1, 'fd00::/64'], avoidBuggyIPs: true",
        )
        .with_pool("second", "addresses: [10.1.0.0/30], autoAssign: false")
        .with_custom_service("a", &sharing_key_annotation("k"), &port(80))
        .with_custom_service("b", &sharing_key_annotation("k"), &port(81))
        .with_custom_service("c", "", ", ipFamilyPolicy: RequireDualStack");
    let assigned = manifests.assign(&AllocationLedger::default());
    let pools = pool_usage(&assigned);
    let first = &pools[0];
    assert_eq!((first.size.v4, first.size.v6), (2, u64::MAX));
    assert_eq!((first.in_use.v4, first.in_use.v6), (2, 1));
    assert_eq!((first.free.v4, first.free.v6), (0, u64::MAX));
    let shared: IpAddr = [10, 0, 0, 254].into();
    assert_eq!(
        first.allocations[&shared],
        [default_namespace_name("a"), default_namespace_name("b")]
    );
    assert_eq!(
        first.allocations[&IpAddr::from([10, 0, 1, 1])],
        [default_namespace_name("c")]
    );
    assert_eq!((pools[1].size.v4, pools[1].free.v4), (4, 4));
    assert!(!pools[1].auto_assign && pools[1].allocations.is_empty());
}

/// In Kubernetes, agents use the addresses that the controller has written to the Services' status.
#[test]
fn address_in_the_service_status_is_kept_only_if_it_is_in_a_pool_and_not_in_use() {
    let status = |ip: &str| format!("}}\nstatus: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}");
    let manifests = Manifests::default()
        .with_pool("lan", "addresses: [192.0.2.8-192.0.2.9]")
        .with_custom_service("a", "", &status("192.0.2.9"))
        .with_custom_service("b", "", &status("192.0.2.9"))
        .with_custom_service("of-a-node", "", &status("198.51.100.1"))
        .with_service("waits");
    let assignment = manifests.assign_with_allocator(
        &AllocationLedger::default(),
        AllocatorIdentity::ServiceStatus,
    );
    let allocated: Vec<_> = assignment
        .addresses
        .keys()
        .map(|name| name.0.as_str())
        .collect();
    assert_eq!(allocated, ["default/a"]);
    let error_of = |name: &str| &assignment.errors[&LoadBalancerName(format!("default/{name}"))];
    assert!(
        matches!(error_of("b"), AllocationError::AddressInUse { .. }),
        "{}",
        error_of("b")
    );
    assert!(matches!(
        error_of("of-a-node"),
        AllocationError::NotInPool(_)
    ));
    assert!(matches!(
        error_of("waits"),
        AllocationError::NotAssignedByController
    ));
    assert!(assignment.changes.is_empty() && assignment.ledger == AllocationLedger::default());
}
