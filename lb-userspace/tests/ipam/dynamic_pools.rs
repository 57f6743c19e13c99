//! Tests of pools that use an interface's IPv6 prefix or lease their addresses by DHCP.

use lb_group::election::{self, AnnounceScope};
use lb_ipam::{pool_usage, required_dhcp_clients};
use serde_json::{Value, json};

use super::*;

fn annotated_pool_manifests(annotation: &str, addresses: &str) -> Manifests {
    let name = format!("home, annotations: {{naru.dev/{annotation}: eth0}}");
    Manifests::default().with_pool(&name, &format!("addresses: ['{addresses}']"))
}

fn with_service_status(manifests: Manifests, ip: &str) -> Manifests {
    let status = format!("}}\nstatus: {{loadBalancer: {{ingress: [{{ip: '{ip}'}}]}}");
    manifests.with_custom_service("web", "", &status)
}

fn assign_with_dynamic_addresses(
    manifests: &Manifests,
    dynamic_addresses: Value,
    ledger: &AllocationLedger,
    allocator: AllocatorIdentity<'_>,
) -> AddressAssignment {
    let mut desired = manifests.to_desired();
    desired.dynamic_addresses = serde_json::from_value(dynamic_addresses).unwrap();
    assign_pool_addresses(&desired, ledger, allocator)
}

fn assign_from_empty_ledger(manifests: &Manifests, dynamic_addresses: Value) -> AddressAssignment {
    assign_with_dynamic_addresses(
        manifests,
        dynamic_addresses,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    )
}

fn prefixes_json(prefixes: &[&str]) -> Value {
    json!({"prefixes": {"eth0": prefixes}})
}

#[test]
fn services_keep_their_host_part_in_a_new_ipv6_prefix_and_are_still_served_in_the_old_one() {
    let manifests = annotated_pool_manifests("prefix-from", "::100-::1ff").with_service("web");
    let without_prefix = assign_from_empty_ledger(&manifests, prefixes_json(&[]));
    assert!(addresses_or_error(&without_prefix, "web").contains("eth0"));
    let manifests =
        manifests
            .with_service("aaa")
            .with_custom_service("dns", "", ", loadBalancerIP: '::153'");
    let both = prefixes_json(&["3fff:2::", "3fff:1::"]);
    let assigned = assign_with_dynamic_addresses(
        &manifests,
        both,
        &without_prefix.ledger,
        AllocatorIdentity::Standalone,
    );
    let all = ["web", "aaa", "dns"].map(|service| addresses_or_error(&assigned, service));
    assert_eq!(all, ["3fff:2::100", "3fff:2::101", "3fff:2::153"]);
    let vip_groups = election::vip_groups(&assigned.desired_state_with_addresses);
    let old = &vip_groups[&"3fff:1::100".parse().unwrap()];
    assert_eq!(
        (old.addresses.len(), &old.announce_scope),
        (2, &AnnounceScope::SelectedBy(vec![]))
    );
    assert_eq!(
        old.ip_hashed_for_election.to_string(),
        "::100",
        "the same node is elected"
    );
    let pool = &pool_usage(&assigned)[0];
    assert_eq!(
        (
            pool.size.v6,
            pool.in_use.v6,
            pool.addresses_in_old_ipv6_prefixes.len()
        ),
        (256, 3, 3)
    );
}

#[test]
fn restarted_controller_recovers_the_ipv6_host_part_from_the_service_status() {
    let manifests = with_service_status(
        annotated_pool_manifests("prefix-from", "::100-::1ff"),
        "3fff:1::142",
    );
    for allocator in [
        AllocatorIdentity::Standalone,
        AllocatorIdentity::ServiceStatus,
    ] {
        for (known_prefixes, expected) in [(&[][..], "3fff:1::142"), (&["3fff:2::"], "3fff:2::142")]
        {
            let assigned = assign_with_dynamic_addresses(
                &manifests,
                prefixes_json(known_prefixes),
                &AllocationLedger::default(),
                allocator,
            );
            assert_eq!(addresses_or_error(&assigned, "web"), expected);
        }
    }
}

#[test]
fn pool_with_a_dynamic_ipv6_prefix_avoids_host_addresses_and_static_pools() {
    let manifests = annotated_pool_manifests("prefix-from", "::100-::1ff").with_service("web");
    let mut desired = manifests.to_desired();
    desired.dynamic_addresses = serde_json::from_value(prefixes_json(&["3fff:1::"])).unwrap();
    desired
        .host_addresses
        .insert("3fff:1::100".parse().unwrap());
    desired
        .unallocatable_addresses
        .insert("3fff:1::101".parse().unwrap(), String::new());
    let assigned = assign_pool_addresses(
        &desired,
        &AllocationLedger::default(),
        AllocatorIdentity::Standalone,
    );
    assert_eq!(addresses_or_error(&assigned, "web"), "3fff:1::102");
    let manifests = manifests.with_pool("other", "addresses: ['3fff:1::/112']");
    assert!(
        addresses_or_error(
            &assign_from_empty_ledger(&manifests, prefixes_json(&["3fff:1::"])),
            "web"
        )
        .contains("overlap")
    );
}

#[test]
fn service_in_a_dhcp_pool_gets_only_its_leased_address() {
    let manifests =
        with_service_status(annotated_pool_manifests("dhcp", "10.0.0.0/24"), "10.0.0.7");
    let lease = |outcome: Value| json!({"leases": {"home/default/web": outcome}});
    let first = assign_from_empty_ledger(&manifests, json!({}));
    assert_eq!(
        addresses_or_error(&first, "web"),
        "10.0.0.7",
        "the status address stays while the lease is unknown"
    );
    assert_eq!(
        required_dhcp_clients(&first)["home/default/web"].requested_ip,
        Some([10, 0, 0, 7].into())
    );
    for (outcome, allocator, expected) in [
        (
            json!({"Err": "now"}),
            AllocatorIdentity::OtherNode("nuc01"),
            "it has no lease now",
        ),
        (
            json!({"Ok": "10.0.0.9"}),
            AllocatorIdentity::Standalone,
            "10.0.0.9",
        ),
        (
            json!({"Ok": "10.0.0.9"}),
            AllocatorIdentity::ServiceStatus,
            "the DHCP server gives",
        ),
        (
            json!({"Err": "now"}),
            AllocatorIdentity::Standalone,
            "it has no lease now",
        ),
        (
            json!({"Err": "now"}),
            AllocatorIdentity::ServiceStatus,
            "it has no lease now",
        ),
    ] {
        let assigned =
            assign_with_dynamic_addresses(&manifests, lease(outcome), &first.ledger, allocator);
        assert!(
            addresses_or_error(&assigned, "web").starts_with(expected),
            "{}",
            addresses_or_error(&assigned, "web")
        );
        assert_eq!(required_dhcp_clients(&assigned).len(), 1);
    }
}

#[test]
fn dhcp_clients_exist_only_where_needed_and_services_that_share_an_ip_use_the_same_one() {
    let manifests = annotated_pool_manifests("dhcp", "10.0.0.0/24")
        .with_pool("later", "addresses: [10.1.0.0/24, 'fd00::/120']")
        .with_service("web")
        .with_custom_service("fixed", &pool_annotation("later"), "")
        .with_custom_service("six", "", ", ipFamilies: [IPv6]")
        .with_custom_service("tcp", &sharing_key_annotation("dns"), "")
        .with_custom_service(
            "udp",
            &sharing_key_annotation("dns"),
            ", ports: [{port: 53}]",
        );
    let assigned = assign_from_empty_ledger(
        &manifests,
        json!({"leases": {"home:dns": {"Ok": "10.0.0.9"}}}),
    );
    let clients: Vec<_> = required_dhcp_clients(&assigned).into_keys().collect();
    assert_eq!(clients, ["home/default/web", "home:dns"]);
    let all = ["fixed", "six", "tcp", "udp"].map(|service| addresses_or_error(&assigned, service));
    assert_eq!(all, ["10.1.0.0", "fd00::", "10.0.0.9", "10.0.0.9"]);
    assert!(addresses_or_error(&assigned, "web").starts_with("waiting"));
}

#[test]
fn pool_with_an_invalid_prefix_or_dhcp_annotation_is_rejected() {
    for (annotation, addresses, expected) in [
        ("prefix-from", "fd00::/120", "::100-::1ff"),
        ("prefix-from", "::1:0:0:0-1::", "64 bits"),
        ("dhcp", "fd00::/120", "no IPv4 range"),
        (
            "dhcp: 'eth 0', a",
            "10.0.0.0/24",
            "not the name of an interface",
        ),
    ] {
        let error = manifest::parse(
            "a.yaml",
            &annotated_pool_manifests(annotation, addresses).0[0],
        )
        .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_service_stays_with_its_dhcp_client_when_its_sharing_key_changes() {
    let (granted, lost) = (json!({"Ok": "10.0.0.9"}), json!({"Err": "expired"}));
    let mut ledger = AllocationLedger::default();
    for (keys, lease, expected_clients, served_count) in [
        (&["''"][..], &granted, "home/default/s0", 1),
        (&["dns"], &granted, "home/default/s0", 1),
        (&["web"], &granted, "home/default/s0", 1),
        (&["web", "web"], &granted, "home/default/s0", 2),
        (&["web", "web"], &lost, "home/default/s0", 0),
        (&["web", "web"], &granted, "home/default/s0", 2),
        (
            &["''", "web"],
            &granted,
            "home/default/s0 home/default/s0+2",
            1,
        ),
    ] {
        let mut manifests = annotated_pool_manifests("dhcp", "10.0.0.0/24");
        for (number, key) in keys.iter().enumerate() {
            let ports = format!(", ports: [{{port: 8{number}}}]");
            manifests = manifests.with_custom_service(
                &format!("s{number}"),
                &sharing_key_annotation(key),
                &ports,
            );
        }
        let leases = json!({"leases": {"home/default/s0": lease}});
        let assigned = assign_with_dynamic_addresses(
            &manifests,
            leases,
            &ledger,
            AllocatorIdentity::Standalone,
        );
        let clients = Vec::from_iter(required_dhcp_clients(&assigned).into_keys());
        assert_eq!(clients.join(" "), expected_clients, "{keys:?}");
        assert_eq!(assigned.addresses.len(), served_count, "{keys:?}");
        ledger = assigned.ledger;
    }
}

#[test]
fn a_service_that_moves_to_a_dhcp_pool_keeps_its_address_until_it_has_a_lease() {
    let pools = annotated_pool_manifests("dhcp", "10.0.0.0/24")
        .with_pool("fixed", "addresses: [10.1.0.1/32]");
    let ledger = pools
        .clone()
        .with_service("web")
        .assign(&AllocationLedger::default())
        .ledger;
    let moved = pools.with_custom_service("web", &pool_annotation("home"), "");
    for (leases, expected) in [
        (json!({}), "10.1.0.1"),
        (json!({"home/default/web": {"Ok": "10.0.0.9"}}), "10.0.0.9"),
    ] {
        let assigned = assign_with_dynamic_addresses(
            &moved,
            json!({"leases": leases}),
            &ledger,
            AllocatorIdentity::Standalone,
        );
        assert_eq!(addresses_or_error(&assigned, "web"), expected);
        assert!(required_dhcp_clients(&assigned).contains_key("home/default/web"));
    }
}
