//! Tests for splitting services into variants and for the ownership of frontends.

use std::net::IpAddr;

use super::*;
use crate::{
    compile,
    tests::{desired_from_list, tcp_frontend},
};

fn service_with_policies(
    external_policy: TrafficPolicy,
    internal_policy: TrafficPolicy,
) -> Service {
    Service {
        frontends: [tcp_frontend("192.0.2.1:80")].into(),
        cluster_ip_frontends: [tcp_frontend("10.96.0.1:80")].into(),
        external_policy,
        internal_policy,
        ..Service::default()
    }
}

fn test_node_facts(socket_lb_enabled: bool) -> NodeFacts {
    NodeFacts {
        socket_lb_enabled,
        ..NodeFacts::default()
    }
}

/// Describes each variant by its policy, its packet frontend addresses and its socket frontend
/// addresses.
fn describe_variants(service: &Service, socket_lb_enabled: bool) -> Vec<String> {
    let desired = desired_from_list(std::slice::from_ref(service));
    let variants = split_services_by_family_and_policy(
        &desired,
        &test_node_facts(socket_lb_enabled),
        &LiveMapState::default(),
    )
    .expect("no clash");
    let addresses = |frontends: &BTreeSet<Frontend>| -> Vec<IpAddr> {
        frontends
            .iter()
            .map(|frontend| frontend.addr.ip())
            .collect()
    };
    variants
        .variants
        .values()
        .map(|variant| {
            let (packets, sockets) = (
                addresses(&variant.external_frontends),
                addresses(&variant.socket_lb_frontends),
            );
            format!("{} {packets:?} {sockets:?}", variant.policy.name())
        })
        .collect()
}

#[test]
fn an_address_is_left_to_kube_proxy_unless_it_has_a_port_range() {
    let left = Service {
        frontends: ["192.0.2.1:80", "192.0.2.2:80"].map(tcp_frontend).into(),
        ips_left_to_kube_proxy: [IpAddr::from([192, 0, 2, 1])].into(),
        ..Service::default()
    };
    let count_internal_frontends = |services: &[Service]| {
        let (desired, facts) = (desired_from_list(services), test_node_facts(true));
        let image = compile(&desired, &facts, &LiveMapState::default());
        image.expect("no clash").socket_lb_frontends.len()
    };
    assert_eq!(
        describe_variants(&left, true),
        ["Cluster [192.0.2.1, 192.0.2.2] [192.0.2.2]"]
    );
    let range = Frontend {
        last_port: Some(100),
        ..tcp_frontend("192.0.2.1:1")
    };
    let with_range = Service {
        frontends: [range].into(),
        ..Service::default()
    };
    assert_eq!(count_internal_frontends(&[left, with_range]), 3);
}

#[test]
fn a_service_has_one_lookup_table_for_each_traffic_policy_in_use() {
    use TrafficPolicy::{Cluster, Local};
    let cases = [
        (
            Cluster,
            Cluster,
            &["Cluster [192.0.2.1] [10.96.0.1, 192.0.2.1]"][..],
        ),
        (
            Local,
            Cluster,
            &["Cluster [] [10.96.0.1, 192.0.2.1]", "Local [192.0.2.1] []"],
        ),
        (
            Cluster,
            Local,
            &["Cluster [192.0.2.1] [192.0.2.1]", "Local [] [10.96.0.1]"],
        ),
        (
            Local,
            Local,
            &["Cluster [] [192.0.2.1]", "Local [192.0.2.1] [10.96.0.1]"],
        ),
    ];
    for (external, internal, expected) in cases {
        let service = service_with_policies(external, internal);
        assert_eq!(describe_variants(&service, true), expected);
        let packets_only = format!("{} [192.0.2.1] []", external.name());
        assert_eq!(
            describe_variants(&service, false),
            [packets_only],
            "no sockets are served"
        );
    }
}

#[test]
fn a_routed_cluster_ip_adds_no_source_ranges_and_no_table_for_dsr() {
    let local = Endpoint {
        node: Some(NodeFacts::default().node_name),
        ..Endpoint::default()
    };
    let mut desired = desired_from_list(&[Service {
        remote_forwarding_mode: ForwardingMode::Dsr,
        source_ranges: vec!["203.0.113.0/24".parse().unwrap()],
        endpoints: [("10.0.0.1:80".parse().unwrap(), local)].into(),
        ..service_with_policies(TrafficPolicy::Local, TrafficPolicy::Cluster)
    }]);
    let count_entries = |desired: &DesiredState| {
        let image = compile(desired, &test_node_facts(true), &LiveMapState::default()).unwrap();
        let tables = image.lookup_table_by_service.len();
        (image.frontends.len(), image.source_ranges.len(), tables)
    };
    assert_eq!(count_entries(&desired), (1, 1, 3));
    desired.serve_cluster_ips_externally();
    assert_eq!(count_entries(&desired), (2, 1, 3));
}

#[test]
fn a_cluster_ip_can_be_an_external_ip_only_of_its_own_service() {
    let mut service = service_with_policies(TrafficPolicy::Local, TrafficPolicy::Local);
    service.external_ip_frontends = service.cluster_ip_frontends.clone();
    let expected = "Local [10.96.0.1, 192.0.2.1] [10.96.0.1]";
    assert_eq!(
        describe_variants(&service, true),
        ["Cluster [] [192.0.2.1]", expected]
    );
    let conflicting = Service {
        external_ip_frontends: [tcp_frontend("10.96.0.1:80")].into(),
        ..Service::default()
    };
    service.external_ip_frontends.clear();
    let desired = desired_from_list(&[service, conflicting]);
    let clash = split_services_by_family_and_policy(
        &desired,
        &test_node_facts(true),
        &LiveMapState::default(),
    )
    .err()
    .map(|error| error.to_string());
    let clash = clash.expect("refused");
    assert!(
        clash.starts_with("10.96.0.1:80/tcp is a frontend of both"),
        "{clash}"
    );
    assert!(
        split_services_by_family_and_policy(
            &desired,
            &test_node_facts(false),
            &LiveMapState::default()
        )
        .is_ok()
    );
}
