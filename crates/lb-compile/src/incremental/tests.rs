//! Tests that an incremental compile always gives the same image as a full compile.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use lb_common::{Algorithm, ForwardingMode, Protocol, maglev};
use lb_model::{
    Endpoint, EndpointCondition, Node, NodePort, Service, SnatSourceKind, TopologyHints,
    TrafficPolicy,
};
use proptest::{prelude::*, test_runner::RngSeed};

use super::*;
use crate::{
    compile,
    tests::{desired_from_list, simulate_apply},
    topology,
};

type Pods = BTreeMap<SocketAddr, Endpoint>;

/// Generates a pod that any service may use. Its node is unset, this node ("here"), a DSR peer
/// ("met"), or a node that is not a peer ("unmet").
fn arbitrary_pod() -> impl Strategy<Value = (SocketAddr, Endpoint)> {
    let condition = prop_oneof![
        4 => Just(EndpointCondition::Ready),
        1 => Just(EndpointCondition::Draining),
        1 => Just(EndpointCondition::Unhealthy),
    ];
    let port = prop_oneof![4 => Just(8080), 1 => Just(81), 1 => Just(0)];
    let node = prop::sample::select(vec![None, Some("here"), Some("met"), Some("unmet")]);
    let zone = prop::sample::select(vec![None, None, Some("near"), Some("far")]);
    let build_pod = |(ip, port, node, condition, (weight, zone)): (
        u8,
        u16,
        Option<&str>,
        _,
        (u32, Option<&str>),
    )| {
        let hints = |zone: &str| TopologyHints {
            zones: [zone.to_owned()].into(),
            ..TopologyHints::default()
        };
        let endpoint = Endpoint {
            weight,
            condition,
            node: node.map(str::to_owned),
            name: None,
            hints: zone.map(hints).map(Arc::new),
        };
        (SocketAddr::from(([10, 0, 0, ip], port)), endpoint)
    };
    let weight_and_zone = (0_u32..3, zone);
    (0_u8..8, port, node, condition, weight_and_zone).prop_map(build_pod)
}

fn arbitrary_pods() -> impl Strategy<Value = Pods> {
    prop::collection::vec(arbitrary_pod(), 0..6).prop_map(|pods| pods.into_iter().collect())
}

/// A change to the pods of one service.
#[derive(Clone, Debug)]
enum PodChange {
    Replaced(Pods),
    /// A pod replaces the pod at this position, or is added if there is no such position.
    AddedOrSwapped(usize, (SocketAddr, Endpoint)),
    Removed(usize),
}

fn arbitrary_pod_change() -> impl Strategy<Value = PodChange> {
    prop_oneof![
        1 => arbitrary_pods().prop_map(PodChange::Replaced),
        2 => (0_usize..6, arbitrary_pod()).prop_map(|(n, pod)| PodChange::AddedOrSwapped(n, pod)),
        1 => (0_usize..6).prop_map(PodChange::Removed),
    ]
}

fn apply_pod_change(pods: &mut Pods, change: PodChange) {
    let (n, new) = match change {
        PodChange::Replaced(replacement) => return *pods = replacement,
        PodChange::AddedOrSwapped(n, pod) => (n, Some(pod)),
        PodChange::Removed(n) => (n, None),
    };
    if let Some(addr) = pods.keys().nth(n).copied() {
        pods.remove(&addr);
    }
    pods.extend(new);
}

fn arbitrary_service(n: u8) -> impl Strategy<Value = Service> {
    use TrafficPolicy::{Cluster, Local};
    let policies = [
        (Cluster, Cluster),
        (Cluster, Cluster),
        (Cluster, Local),
        (Local, Local),
    ];
    let kind = (
        prop_oneof![3 => Just(Algorithm::RoundRobin), 2 => Just(Algorithm::Maglev)],
        prop::sample::select(vec![ForwardingMode::Nat, ForwardingMode::Dsr]),
        prop::sample::select(vec![Protocol::Tcp, Protocol::Udp]),
        prop::sample::select(policies.to_vec()),
    );
    let build_service =
        move |(kind, extra_frontends, endpoints, features): ((_, _, _, (_, _)), _, _, Vec<u8>)| {
            let (algorithm, remote_mode, protocol, policies) = kind;
            let service = Service {
                algorithm,
                remote_forwarding_mode: remote_mode,
                external_policy: policies.0,
                internal_policy: policies.1,
                endpoints,
                ..Service::default()
            };
            let mut service = with_frontends(n, protocol, extra_frontends, service);
            for feature in features {
                add_feature(&mut service, (n, protocol), feature);
            }
            service
        };
    let features = prop::collection::vec(0_u8..20, 0..3);
    (kind, any::<[bool; 3]>(), arbitrary_pods(), features).prop_map(build_service)
}

/// Gives service number `n` a setting with map entries of its own, or one that touches other services.
fn add_feature(service: &mut Service, (n, protocol): (u8, Protocol), feature: u8) {
    let frontend_at = |ip: [u8; 4], first_port: u16| {
        lb_model::Frontend::new((ip, first_port + u16::from(n)).into(), protocol)
    };
    match feature {
        0 => service.source_ranges = vec!["192.0.2.0/24".parse().unwrap()],
        1 => service.affinity_timeout = Some(Duration::from_secs(60)),
        2 => service.snat_source = Some(SnatSourceKind::Vip),
        3 => service.is_announced_only = true,
        4 => service.algorithm = Algorithm::LeastConnections,
        5 => service.keeps_addresses_without_endpoints = true,
        // These two compete with the node port of the next service.
        6 => service.external_ip_frontends = [frontend_at([192, 0, 2, 1], 30_001)].into(),
        7 => service.frontends = [frontend_at([192, 0, 2, 1], 30_001)].into(),
        8 => service.external_ip_frontends = [frontend_at([192, 0, 2, 0], 65_000)].into(),
        9 => service.frontends = [frontend_at([10, 0, 0, 1], 80)].into(),
        10 => {
            if let Some(node_port) = &mut service.node_port {
                node_port.left_to_kube_proxy = true;
            }
        }
        11 | 12 => {
            service.affinity_timeout = Some(Duration::from_secs(60));
            service.affinity_group = Some(format!("group{feature}"));
        }
        // The ranges of a pair of services contain their single ports, and the second kind overlaps.
        13..=15 => {
            let first_port = if feature == 15 { 70 } else { 80 };
            let range = lb_model::Frontend {
                last_port: (feature == 15 || n % 2 == 1)
                    .then_some(80 + u16::from(n) + u16::from(n % 2) * 9),
                ..frontend_at([192, 0, 2, n / 2], first_port)
            };
            if range.is_range() {
                (service.frontends, service.node_port) = ([range].into(), None);
            }
        }
        _ => service.frontends.clear(),
    }
}

/// Gives `service` the frontends for service number `n`. Each pair of services shares an address,
/// on different ports.
fn with_frontends(
    n: u8,
    protocol: Protocol,
    [cluster, routed, node_port]: [bool; 3],
    service: Service,
) -> Service {
    let frontend_at =
        |ip: [u8; 4]| lb_model::Frontend::new(SocketAddr::from((ip, 80 + u16::from(n))), protocol);
    Service {
        frontends: [frontend_at([192, 0, 2, n / 2])].into(),
        cluster_ip_frontends: (cluster.then(|| frontend_at([10, 96, 0, n])))
            .into_iter()
            .collect(),
        serves_cluster_ips_externally: routed,
        node_port: node_port.then(|| NodePort {
            port: 30000 + u16::from(n),
            protocol,
            families: [lb_common::Family::V4].into(),
            left_to_kube_proxy: false,
            is_wildcard: false,
        }),
        maglev_slots: maglev::TABLE_SIZES[0],
        ..service
    }
}

/// One step of a test history: the pod changes by service number, the services that are replaced or
/// deleted, the bit masks for [`test_node_facts`] and [`change_nodes`], and whether the grace period ends
/// before the next step.
type Step = (
    Vec<(usize, PodChange)>,
    Vec<(u8, Option<Service>)>,
    (u8, u8),
    bool,
);

const SERVICE_COUNT: u8 = 5;

/// Generates services and a sequence of changes.
fn arbitrary_history() -> impl Strategy<Value = (Vec<Option<Service>>, Vec<Step>)> {
    let local_pod_mask = prop_oneof![4 => Just(0b111_u8), 1 => any::<u8>()];
    let optional_service = |n| prop::option::weighted(0.7, arbitrary_service(n));
    let replacement = (0..SERVICE_COUNT).prop_flat_map(move |n| (Just(n), optional_service(n)));
    let step = (
        prop::collection::vec(
            (0..usize::from(SERVICE_COUNT), arbitrary_pod_change()),
            0..3,
        ),
        prop::collection::vec(replacement, 0..3),
        (local_pod_mask, prop_oneof![Just(0_u8), any::<u8>()]),
        any::<bool>(),
    );
    (
        (0..SERVICE_COUNT).map(optional_service).collect::<Vec<_>>(),
        prop::collection::vec(step, 1..8),
    )
}

/// Builds a desired state in which a service keeps its name when others are deleted.
fn desired_with_gaps(services: &[Option<Service>]) -> DesiredState {
    let filled: Vec<_> = services
        .iter()
        .cloned()
        .map(Option::unwrap_or_default)
        .collect();
    let mut desired = desired_with_nodes(&filled);
    desired
        .services
        .retain(|_, service| *service != Service::default());
    desired
}

fn desired_with_nodes(services: &[Service]) -> DesiredState {
    let node = |last: u8| Node {
        addresses: [IpAddr::from([192, 168, 56, last])].into(),
        ..Node::default()
    };
    let this_node = Node {
        labels: [(topology::ZONE_LABEL.to_owned(), "near".to_owned())].into(),
        ..node(101)
    };
    let nodes = [
        ("here", this_node),
        ("met", node(102)),
        ("unmet", node(103)),
    ];
    DesiredState {
        nodes: nodes.map(|(name, node)| (name.to_owned(), node)).into(),
        ..desired_from_list(services)
    }
}

/// Returns the facts of the test node. `local_pod_mask` has one bit for each pod without a node
/// name, set if the pod is local. It also selects the pods whose route has a `src`.
fn test_node_facts(local_pod_mask: u8) -> NodeFacts {
    let local_pods = (0..8).filter(|n| local_pod_mask & (1 << n) != 0);
    NodeFacts {
        node_name: "here".to_owned(),
        local_endpoint_ips: local_pods.clone().map(|n| [10, 0, 0, n].into()).collect(),
        route_source_by_backend: local_pods
            .map(|n| ([10, 0, 0, (n + 3) % 8].into(), [192, 0, 2, 1].into()))
            .collect(),
        host_addresses: [[192, 0, 2, 1].into()].into(),
        node_port_addresses: [[192, 0, 2, 1].into()].into(),
        on_link_peer_addresses: [("met".to_owned(), [192, 168, 56, 102].into())].into(),
        client_facing_addresses: [[192, 0, 2, 1].into()].into(),
        node_port_loopback_addresses: [[127, 0, 0, 1].into()].into(),
        tunnel_addresses_by_peer: [(
            "far".to_owned(),
            [([192, 168, 57, 1].into(), [192, 168, 56, 101].into())].into(),
        )]
        .into(),
        socket_lb_enabled: true,
        ..NodeFacts::default()
    }
}

/// Changes the other nodes and the paths to them, in one way for each bit of `mask`.
fn change_nodes(mask: u8, desired: &mut DesiredState, facts: &mut NodeFacts) {
    let (met, unmet) = ("met".to_owned(), "unmet".to_owned());
    let ip = |last: u8| IpAddr::from([192, 168, 56, last]);
    for bit in (0..8).filter(|bit| mask >> bit & 1 != 0) {
        match bit {
            0 => desired.nodes.get_mut(&met).unwrap().addresses = [ip(112)].into(),
            1 => drop(facts.on_link_peer_addresses.insert(met.clone(), ip(112))),
            2 => drop(facts.on_link_peer_addresses.insert(unmet.clone(), ip(103))),
            3 => drop(facts.peers_unreachable_by_dsr.insert(met.clone())),
            4 => drop(
                facts
                    .dsr_frontends_by_peer
                    .insert(met.clone(), Arc::default()),
            ),
            5 => drop(
                facts
                    .endpoints_unknown_to_their_node
                    .insert(([10, 0, 0, 2], 8080).into()),
            ),
            6 => drop(
                facts
                    .tunnel_addresses_by_peer
                    .insert(unmet.clone(), [(ip(103), ip(101))].into()),
            ),
            _ => {
                desired.nodes.get_mut(&unmet).unwrap().addresses =
                    [ip(102), [10, 0, 0, 3].into()].into();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
    #[test]
    fn incremental_compile_equals_full_compile((mut services, steps) in arbitrary_history(), keeps_removed_backend_flows: bool) {
        let mut node_facts = test_node_facts(0b111);
        let mut cache = CompileCache::default();
        let mut previous = desired_with_gaps(&services);
        let mut live_state = LiveMapState::default();
        let mut image = compile(&previous, &node_facts, &live_state).expect("fits");
        live_state = simulate_apply(&live_state, &image);
        for (changes, replacements, (local_pod_mask, node_mask), grace_period_ends) in steps {
            live_state.keeps_removed_backend_flows = keeps_removed_backend_flows;
            for (n, service) in replacements {
                services[usize::from(n)] = service;
            }
            for (n, change) in changes {
                if let Some(service) = &mut services[n] {
                    apply_pod_change(&mut service.endpoints, change);
                }
            }
            let (mut current, mut current_facts) = (desired_with_gaps(&services), test_node_facts(local_pod_mask));
            change_nodes(node_mask, &mut current, &mut current_facts);
            let full_image = compile(&current, &current_facts, &live_state).expect("fits");
            let previous_compile = ((&previous, &node_facts), &image);
            let incremental_image = compile_incremental(previous_compile, (&current, &current_facts), &live_state, &mut cache);
            prop_assert_eq!(&incremental_image.expect("fits"), &full_image);
            live_state = simulate_apply(&live_state, &full_image);
            if grace_period_ends {
                live_state.local_backends.clone_from(&full_image.local_backends);
            }
            (previous, node_facts, image) = (current, current_facts, full_image);
        }
    }
}

/// Returns a pod on the test node.
fn local_pod(ip: u8, condition: EndpointCondition) -> (SocketAddr, Endpoint) {
    let endpoint = Endpoint {
        condition,
        node: Some("here".to_owned()),
        ..Endpoint::default()
    };
    (SocketAddr::from(([10, 0, 0, ip], 8080)), endpoint)
}

fn service_with_pods(pods: impl Iterator<Item = (SocketAddr, Endpoint)>) -> Service {
    Service {
        endpoints: pods.collect(),
        ..Service::default()
    }
}

/// Compiles `current` after `previous` without a full compile, and checks the result against one. Returns the
/// names of the services that were compiled.
fn list_recompiled_services(previous: &[Service], current: &[Service]) -> Vec<String> {
    let ([previous, current], facts) = (
        [previous, current].map(desired_with_nodes),
        test_node_facts(0),
    );
    let image = compile(&previous, &facts, &LiveMapState::default()).expect("fits");
    let live_state = simulate_apply(&LiveMapState::default(), &image);
    let (before, after) = ((&previous, &facts), (&current, &facts));
    let mut cache = CompileCache::default();
    assert_eq!(
        try_compile_incremental((before, &image), after, &live_state, &mut cache),
        Some(compile(&current, &facts, &live_state).expect("fits"))
    );
    let index = &cache.service_index;
    let change = ServiceChange::between_states(before, after, index, &live_state).unwrap();
    let affected = change.select_services_to_recompile(&image, index);
    affected.services.keys().map(ToString::to_string).collect()
}

/// Builds a service with a VIP, a cluster IP and a node port for each list of pods.
fn build_services(pods_by_service: &[&[u8]]) -> Vec<Service> {
    let services = (4..).step_by(2).zip(pods_by_service).map(|(n, pods)| {
        let pods = pods
            .iter()
            .map(|&ip| local_pod(ip, EndpointCondition::Ready));
        with_frontends(
            n,
            Protocol::Tcp,
            [true, false, true],
            service_with_pods(pods),
        )
    });
    services.collect()
}

/// Guards the property test above, which would prove nothing if every change caused a full compile.
#[test]
fn endpoint_changes_recompile_only_the_services_that_share_the_changed_pods() {
    let previous = build_services(&[&[1, 2], &[1, 2, 4], &[5]]);
    let change_to = |pods| list_recompiled_services(&previous, &build_services(pods));
    assert_eq!(
        change_to(&[&[1, 2], &[1, 3, 4], &[5]]),
        ["default/s00:80", "default/s01:80"]
    );
    assert_eq!(
        change_to(&[&[1, 2], &[1, 2, 3, 4], &[5]]),
        ["default/s01:80"]
    );
}

#[test]
fn no_step_in_the_life_of_a_service_needs_a_full_compile() {
    let absent = build_services(&[&[1], &[2], &[3]]);
    let empty = build_services(&[&[1], &[2], &[3], &[]]);
    let ready = build_services(&[&[1], &[2], &[3], &[4]]);
    let mut without_vip = ready.clone();
    without_vip[3].frontends.clear();
    for pair in [
        &absent,
        &empty,
        &ready,
        &without_vip,
        &ready,
        &empty,
        &absent,
    ]
    .windows(2)
    {
        assert!(list_recompiled_services(pair[0], pair[1]).len() <= 2);
    }
}

#[test]
fn neither_a_port_range_nor_a_shared_affinity_recompiles_an_unrelated_service() {
    for (feature, expected_count) in [(15, 1), (11, 2)] {
        let build = |pod| {
            let mut services = build_services(&[&[pod], &[2], &[3]]);
            for (service, n) in services.iter_mut().zip([4, 6]) {
                add_feature(service, (n, Protocol::Tcp), feature);
            }
            services
        };
        assert_eq!(
            list_recompiled_services(&build(1), &build(4)).len(),
            expected_count
        );
    }
}

#[test]
fn a_new_node_recompiles_no_service() {
    let services = build_services(&[&[1], &[2]]);
    let (previous, previous_facts) = (desired_with_nodes(&services), test_node_facts(0));
    let (mut current, mut facts) = (previous.clone(), previous_facts.clone());
    change_nodes(0b0100_0100, &mut current, &mut facts);
    current.nodes.insert("new".to_owned(), Node::default());
    let (index, live_state) = (Default::default(), LiveMapState::default());
    let change = ServiceChange::between_states(
        (&previous, &previous_facts),
        (&current, &facts),
        &index,
        &live_state,
    );
    assert!(change.unwrap().endpoint_ips.is_empty());
}

#[test]
fn all_endpoints_of_a_service_are_recompiled_when_one_change_gives_others_new_flows() {
    let [previous, current] =
        [EndpointCondition::Ready, EndpointCondition::Draining].map(|first| {
            let pods = [
                local_pod(1, first),
                local_pod(2, EndpointCondition::Draining),
            ];
            [with_frontends(
                0,
                Protocol::Tcp,
                [false; 3],
                service_with_pods(pods.into_iter()),
            )]
        });
    assert_eq!(
        list_recompiled_services(&previous, &current),
        ["default/s00:80"]
    );
}
