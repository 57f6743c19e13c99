//! Tests that an incremental compile always gives the same image as a full compile.

use std::sync::Arc;

use lb_common::{Algorithm, ForwardingMode, Protocol, maglev};
use lb_model::{Endpoint, EndpointCondition, Node, NodePort, TopologyHints, TrafficPolicy};
use proptest::prelude::*;

use super::*;
use crate::compile::{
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
    let port = prop_oneof![4 => Just(8080), 1 => Just(8081)];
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
    let build_service = move |(kind, extra_frontends, endpoints): ((_, _, _, (_, _)), _, _)| {
        let (algorithm, remote_mode, protocol, policies) = kind;
        let service = Service {
            algorithm,
            remote_forwarding_mode: remote_mode,
            external_policy: policies.0,
            internal_policy: policies.1,
            endpoints,
            ..Service::default()
        };
        with_frontends(n, protocol, extra_frontends, service)
    };
    (kind, any::<[bool; 3]>(), arbitrary_pods()).prop_map(build_service)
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
        }),
        maglev_slots: maglev::TABLE_SIZES[0],
        ..service
    }
}

/// One step of a test history: the pod changes by service number, whether the first changed service
/// also switches its remote mode, the bit mask of local pods among those without a node name, and
/// whether the grace period ends before the next step.
type Step = (Vec<(usize, PodChange)>, bool, u8, bool);

/// Generates services and a sequence of pod changes, with an occasional change to something else.
fn arbitrary_history() -> impl Strategy<Value = (Vec<Service>, Vec<Step>)> {
    let local_pod_mask = prop_oneof![4 => Just(0b111_u8), 1 => any::<u8>()];
    let step = (
        prop::collection::vec((0_usize..6, arbitrary_pod_change()), 1..3),
        prop::bool::weighted(0.1),
        local_pod_mask,
        any::<bool>(),
    );
    let services = |count| (0..count).map(arbitrary_service).collect::<Vec<_>>();
    (
        (1_u8..6).prop_flat_map(services),
        prop::collection::vec(step, 1..8),
    )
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
/// name, set if the pod is local.
fn test_node_facts(local_pod_mask: u8) -> NodeFacts {
    let local_pods = (0..8).filter(|n| local_pod_mask & (1 << n) != 0);
    NodeFacts {
        node_name: "here".to_owned(),
        local_endpoint_ips: local_pods.map(|n| [10, 0, 0, n].into()).collect(),
        host_addresses: [[192, 0, 2, 1].into()].into(),
        node_port_addresses: [[192, 0, 2, 1].into()].into(),
        on_link_peer_addresses: [("met".to_owned(), [192, 168, 56, 102].into())].into(),
        socket_lb_enabled: true,
        ..NodeFacts::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn incremental_compile_equals_full_compile((mut services, steps) in arbitrary_history()) {
        let mut node_facts = test_node_facts(0b111);
        let mut cache = CompileCache::default();
        let mut previous = desired_with_nodes(&services);
        let mut live_state = LiveMapState::default();
        let mut image = compile(&previous, &node_facts, &live_state).expect("fits");
        live_state = simulate_apply(&live_state, &image);
        for (changes, switch_mode, local_pod_mask, grace_period_ends) in steps {
            let count = services.len();
            let first = &mut services[changes[0].0 % count];
            first.remote_forwarding_mode = match (switch_mode, first.remote_forwarding_mode) {
                (true, ForwardingMode::Dsr) => ForwardingMode::Nat,
                (true, _) => ForwardingMode::Dsr,
                (false, same) => same,
            };
            for (n, change) in changes {
                apply_pod_change(&mut services[n % count].endpoints, change);
            }
            let current = desired_with_nodes(&services);
            let current_facts = test_node_facts(local_pod_mask);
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

/// Guards the property test above, which would prove nothing if every change caused a full compile.
#[test]
fn endpoint_changes_recompile_only_the_affected_services() {
    let build_service = |n, pods: &[u8]| {
        let pods = pods
            .iter()
            .map(|&ip| local_pod(ip, EndpointCondition::Ready));
        with_frontends(
            n,
            Protocol::Tcp,
            [true, false, true],
            service_with_pods(pods),
        )
    };
    let node_facts = test_node_facts(0b111);
    let previous = desired_with_nodes(&[
        build_service(0, &[1, 2]),
        build_service(1, &[1, 2, 4]),
        build_service(2, &[5]),
    ]);
    let live_state = LiveMapState::default();
    let image = compile(&previous, &node_facts, &live_state).expect("fits");
    let live_state = simulate_apply(&live_state, &image);
    let change_to = |current| {
        let change = EndpointChange::between_states(
            (&previous, &node_facts),
            (current, &node_facts),
            &live_state,
        );
        change.expect("endpoints alone")
    };
    let affected_names = |change: &EndpointChange<'_>, current: &DesiredState| -> Vec<String> {
        let mut endpoint_counts = EndpointCounts::with_filter(|_| true);
        endpoint_counts.update(&current.services);
        let affected = change.desired_state_to_recompile(current, &endpoint_counts);
        affected.services.keys().map(ToString::to_string).collect()
    };
    let mut cache = CompileCache::default();
    let mut compiled = |change: &EndpointChange<'_>, current| {
        change.recompile_changed_services_into_image(
            &image,
            (current, &node_facts),
            &live_state,
            &mut cache,
        )
    };

    let current = desired_with_nodes(&[
        build_service(0, &[1, 2]),
        build_service(1, &[1, 3, 4]),
        build_service(2, &[5]),
    ]);
    let change = change_to(&current);
    assert_eq!(
        change.endpoints.len(),
        2,
        "the removed endpoint and the added one"
    );
    assert_eq!(
        affected_names(&change, &current),
        ["default/s00:80", "default/s01:80"],
        "all services that share the changed pods"
    );
    assert!(compiled(&change, &current).is_ok());

    let current = desired_with_nodes(&[
        build_service(0, &[1, 2]),
        build_service(1, &[1, 2, 3, 4]),
        build_service(2, &[5]),
    ]);
    let change = change_to(&current);
    assert_eq!(
        affected_names(&change, &current),
        ["default/s01:80"],
        "services that share only unchanged pods are not affected"
    );
    assert!(compiled(&change, &current).is_ok());

    // A service that loses its last endpoint needs a full compile.
    let emptied = desired_with_nodes(&[
        build_service(0, &[1, 2]),
        build_service(1, &[]),
        build_service(2, &[5]),
    ]);
    let change = change_to(&emptied);
    assert_eq!(
        compiled(&change, &emptied),
        Err(WiderRecompileNeeded::NeedsFullCompile)
    );
}

/// A change to one endpoint can make other endpoints start or stop receiving new flows.
#[test]
fn all_endpoints_of_a_service_are_recompiled_when_one_change_gives_others_new_flows() {
    let build_service = |first| {
        let pods = [
            local_pod(1, first),
            local_pod(2, EndpointCondition::Draining),
        ];
        with_frontends(
            0,
            Protocol::Tcp,
            [false; 3],
            service_with_pods(pods.into_iter()),
        )
    };
    let node_facts = test_node_facts(0b111);
    let previous = desired_with_nodes(&[build_service(EndpointCondition::Ready)]);
    let current = desired_with_nodes(&[build_service(EndpointCondition::Draining)]);
    let live_state = LiveMapState::default();
    let image = compile(&previous, &node_facts, &live_state).expect("fits");
    let live_state = simulate_apply(&live_state, &image);
    let change = EndpointChange::between_states(
        (&previous, &node_facts),
        (&current, &node_facts),
        &live_state,
    );
    let change = change.expect("endpoints alone");
    let mut cache = CompileCache::default();
    let current = (&current, &node_facts);
    let narrow =
        change.recompile_changed_services_into_image(&image, current, &live_state, &mut cache);
    assert_eq!(narrow, Err(WiderRecompileNeeded::NeedsAllEndpoints));
    let wide = change.widen_to_all_service_endpoints();
    let wide = wide.recompile_changed_services_into_image(&image, current, &live_state, &mut cache);
    let full_image = compile(current.0, current.1, &live_state).expect("fits");
    assert_eq!(wide, Ok(full_image));
}
