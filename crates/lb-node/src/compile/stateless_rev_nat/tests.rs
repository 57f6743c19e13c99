//! Tests for the choice of stateless reverse-NAT targets, and for which frontends then need flow
//! entries.

use std::collections::BTreeMap;

use lb_common::{Algorithm, Family, maglev};
use lb_model::{Endpoint, NodePort, Service, TrafficPolicy};
use proptest::prelude::*;

use super::*;
use crate::compile::{
    compile,
    tests::{desired_from_list, tcp_frontend},
};

/// Returns a Maglev service in `nat` mode with these frontends and pods. Pods in 10.0.0.0/24 are
/// local.
fn maglev_service(frontends: &[&str], pods: &[&str]) -> Service {
    let endpoint = |addr: &&str| (addr.parse().expect("address"), Endpoint::default());
    Service {
        frontends: frontends.iter().map(|addr| tcp_frontend(addr)).collect(),
        algorithm: Algorithm::Maglev,
        maglev_slots: maglev::TABLE_SIZES[0],
        endpoints: pods.iter().map(endpoint).collect(),
        ..Service::default()
    }
}

fn test_node_facts() -> NodeFacts {
    NodeFacts {
        node_name: "nuc01".into(),
        local_endpoint_ips: (0..10).map(|n| [10, 0, 0, n].into()).collect(),
        node_port_addresses: BTreeSet::from([[192, 0, 2, 1].into()]),
        on_link_peer_addresses: BTreeMap::from([("nuc02".into(), [192, 168, 56, 102].into())]),
        socket_lb_enabled: true,
        ..NodeFacts::default()
    }
}

fn compile_and_check_stable(
    services: &[Service],
    node_facts: &NodeFacts,
    live_state: &LiveMapState,
) -> MapImage {
    let desired = desired_from_list(services);
    let image = compile(&desired, node_facts, live_state).expect("fits");
    let recompiled =
        compile(&desired, node_facts, &LiveMapState::from_image(&image)).expect("fits");
    assert_eq!(
        recompiled, image,
        "recompiling the applied state changed the image"
    );
    image
}

fn compile_from_scratch(services: &[Service]) -> MapImage {
    compile_and_check_stable(services, &test_node_facts(), &LiveMapState::default())
}

/// Returns the pod's stateless reverse-NAT target, or `None` if its replies need flow entries.
fn rev_nat_target(image: &MapImage, pod: &str) -> Option<String> {
    let entry = image
        .stateless_rev_nat
        .get(&frontend_key(&tcp_frontend(pod)))?;
    let target = SocketAddr::new(entry.addr.to_ip(), entry.port.get());
    let backend = &image.backends[&entry.backend.index()];
    assert_eq!(backend.id, entry.backend);
    assert_eq!(
        backend.stateless_rev_nat_enabled,
        u32::from(!entry.has_no_frontend())
    );
    if entry.has_no_frontend() {
        return None;
    }
    let mut services = image.frontends.values().map(|value| value.service_index());
    assert!(
        services.any(|index| index == entry.service_index),
        "the entry refers to a service without frontends"
    );
    Some(target.to_string())
}

fn needs_flow_entries(image: &MapImage, frontend: &str) -> bool {
    image.frontends[&frontend_key(&tcp_frontend(frontend))].needs_flow_entries()
}

/// Returns whether the slots require flow entries, or `None` if the slots disagree or there are
/// none.
fn all_slots_need_flow_entries(image: &MapImage) -> Option<bool> {
    let slots = image
        .lookup_slots_by_table_offset
        .values()
        .flat_map(|slots| slots.iter());
    let mut slots = slots.map(|slot| slot.creates_flow_entries());
    let first = slots.next()?;
    slots
        .all(|is_stateful| is_stateful == first)
        .then_some(first)
}

const POD_A: &str = "10.0.0.2:8080";
const POD_B: &str = "10.0.0.3:8080";
const REMOTE_POD: &str = "10.0.1.2:8080";
const VIP: &str = "192.0.2.80:80";
const SECOND_VIP: &str = "192.0.2.81:80";
const THIRD_VIP: &str = "192.0.2.82:80";

#[test]
fn stateless_reverse_nat_prefers_load_balancer_ip_then_external_ip_then_node_port() {
    let mut with_all_frontends = maglev_service(&[SECOND_VIP, THIRD_VIP], &[POD_A, REMOTE_POD]);
    with_all_frontends.external_ip_frontends = BTreeSet::from([tcp_frontend(VIP)]);
    with_all_frontends.node_port = Some(NodePort {
        port: 30_000,
        protocol: Protocol::Tcp,
        families: BTreeSet::from([Family::V4]),
        left_to_kube_proxy: false,
    });
    // The node port has the lowest address, and must still be chosen last.
    let node_port = "192.0.2.1:30000";
    let mut expected = Vec::new();
    for removed in [SECOND_VIP, THIRD_VIP, VIP] {
        let image = compile_from_scratch(std::slice::from_ref(&with_all_frontends));
        let first = rev_nat_target(&image, POD_A).expect("one");
        for frontend in image.frontends.keys() {
            let frontend = SocketAddr::new(frontend.addr.to_ip(), frontend.port.get());
            let frontend = frontend.to_string();
            assert_eq!(needs_flow_entries(&image, &frontend), frontend != first);
        }
        assert_eq!(
            rev_nat_target(&image, REMOTE_POD),
            None,
            "a remote pod has no target"
        );
        expected.push(first);
        with_all_frontends.frontends.remove(&tcp_frontend(removed));
        with_all_frontends
            .external_ip_frontends
            .remove(&tcp_frontend(removed));
    }
    expected.extend(rev_nat_target(
        &compile_from_scratch(&[with_all_frontends]),
        POD_A,
    ));
    assert_eq!(expected, [SECOND_VIP, THIRD_VIP, VIP, node_port]);
}

#[test]
fn stateless_reverse_nat_of_a_pod_keeps_its_frontend_until_that_frontend_is_removed() {
    let node_facts = test_node_facts();
    let first = compile_from_scratch(&[maglev_service(&[SECOND_VIP], &[POD_A])]);
    assert_eq!(rev_nat_target(&first, POD_A).as_deref(), Some(SECOND_VIP));
    let joined = [maglev_service(&[VIP, SECOND_VIP], &[POD_A, POD_B])];
    let joined = compile_and_check_stable(&joined, &node_facts, &LiveMapState::from_image(&first));
    assert_eq!(
        rev_nat_target(&joined, POD_A).as_deref(),
        Some(SECOND_VIP),
        "kept"
    );
    assert_eq!(rev_nat_target(&joined, POD_B).as_deref(), Some(VIP), "new");
    assert!(needs_flow_entries(&joined, VIP) && needs_flow_entries(&joined, SECOND_VIP));
    // The frontend moves to another service, whose counters must then get the replies.
    let moved = [
        maglev_service(&[VIP], &[POD_B]),
        maglev_service(&[SECOND_VIP], &[POD_A]),
    ];
    let moved = compile_and_check_stable(&moved, &node_facts, &LiveMapState::from_image(&joined));
    assert_eq!(rev_nat_target(&moved, POD_A).as_deref(), Some(SECOND_VIP));
    let counted = moved.stateless_rev_nat[&frontend_key(&tcp_frontend(POD_A))].service_index;
    let served = moved.frontends[&frontend_key(&tcp_frontend(SECOND_VIP))].service_index();
    assert_eq!(
        counted, served,
        "replies count for the frontend's new service"
    );
    assert!(!needs_flow_entries(&moved, VIP) && !needs_flow_entries(&moved, SECOND_VIP));
    let without = compile_and_check_stable(
        &[maglev_service(&[VIP], &[POD_A, POD_B])],
        &node_facts,
        &LiveMapState::from_image(&joined),
    );
    assert_eq!(rev_nat_target(&without, POD_A).as_deref(), Some(VIP));
    assert!(
        !needs_flow_entries(&without, VIP),
        "the frontend is the target of all its pods"
    );
}

#[test]
fn replies_of_a_pod_are_still_reverse_translated_after_it_leaves_the_service() {
    let second_service = maglev_service(&[SECOND_VIP], &[POD_A]);
    let before = compile_from_scratch(&[maglev_service(&[VIP], &[POD_A]), second_service.clone()]);
    assert_eq!(rev_nat_target(&before, POD_A).as_deref(), Some(VIP));
    let pod_left = [maglev_service(&[VIP], &[POD_B]), second_service.clone()];
    let pod_left = compile_and_check_stable(
        &pod_left,
        &test_node_facts(),
        &LiveMapState::from_image(&before),
    );
    assert_eq!(rev_nat_target(&pod_left, POD_A).as_deref(), Some(VIP));
    assert!(needs_flow_entries(&pod_left, SECOND_VIP) && !needs_flow_entries(&pod_left, VIP));
    let service_removed = compile_and_check_stable(
        &[second_service],
        &test_node_facts(),
        &LiveMapState::from_image(&pod_left),
    );
    assert_eq!(
        rev_nat_target(&service_removed, POD_A).as_deref(),
        Some(SECOND_VIP)
    );
    assert!(!needs_flow_entries(&service_removed, SECOND_VIP));
}

#[test]
fn if_two_services_share_a_pod_the_second_needs_flow_entries_for_reverse_nat() {
    let image = compile_from_scratch(&[
        maglev_service(&[VIP], &[POD_A]),
        maglev_service(&[SECOND_VIP], &[POD_A, POD_B]),
    ]);
    assert_eq!(rev_nat_target(&image, POD_A).as_deref(), Some(VIP));
    assert_eq!(rev_nat_target(&image, POD_B).as_deref(), Some(SECOND_VIP));
    assert!(!needs_flow_entries(&image, VIP));
    assert!(needs_flow_entries(&image, SECOND_VIP));
    assert_eq!(
        all_slots_need_flow_entries(&image),
        Some(false),
        "the frontend flag decides, not the slots"
    );
}

#[test]
fn round_robin_and_affinity_services_leave_stateless_reverse_nat_of_a_pod_to_other_services() {
    let round_robin = Service {
        algorithm: Algorithm::RoundRobin,
        ..maglev_service(&[VIP], &[POD_A, POD_B])
    };
    let with_affinity = Service {
        affinity_timeout: Some(std::time::Duration::from_secs(60)),
        ..maglev_service(&[VIP], &[POD_A, POD_B])
    };
    for stateful_service in [round_robin, with_affinity] {
        let image = compile_from_scratch(std::slice::from_ref(&stateful_service));
        assert_eq!(rev_nat_target(&image, POD_A), None);
        assert!(
            image
                .stateless_rev_nat
                .contains_key(&frontend_key(&tcp_frontend(POD_A))),
            "the pod still has an entry"
        );
        assert!(
            !needs_flow_entries(&image, VIP),
            "the slots and the algorithm decide, not the frontend flag"
        );
        let image =
            compile_from_scratch(&[stateful_service, maglev_service(&[SECOND_VIP], &[POD_A])]);
        assert_eq!(rev_nat_target(&image, POD_A).as_deref(), Some(SECOND_VIP));
        assert_eq!(rev_nat_target(&image, POD_B), None);
        assert!(needs_flow_entries(&image, VIP));
        assert!(!needs_flow_entries(&image, SECOND_VIP));
    }
}

#[test]
fn local_udp_backends_need_flow_entries_and_get_no_stateless_reverse_nat() {
    let udp = |addr: &str| lb_model::Frontend {
        protocol: Protocol::Udp,
        ..tcp_frontend(addr)
    };
    let mut udp_service = maglev_service(&[], &[POD_A]);
    udp_service.frontends = BTreeSet::from([udp(VIP)]);
    let image = compile_from_scratch(std::slice::from_ref(&udp_service));
    let udp_backend = udp(POD_A);
    assert!(image.stateless_rev_nat[&frontend_key(&udp_backend)].has_no_frontend());
    assert_eq!(all_slots_need_flow_entries(&image), Some(true));
    // A UDP backend does not inherit the target of the TCP backend at the same address.
    let image = compile_from_scratch(&[udp_service, maglev_service(&[SECOND_VIP], &[POD_A])]);
    assert!(image.stateless_rev_nat[&frontend_key(&udp_backend)].has_no_frontend());
    assert_eq!(rev_nat_target(&image, POD_A).as_deref(), Some(SECOND_VIP));
    assert!(!image.frontends[&frontend_key(&udp(VIP))].needs_flow_entries());
}

#[test]
fn all_flows_need_entries_if_nodes_sharing_a_vip_may_forward_differently() {
    let nat = maglev_service(&[VIP], &[POD_A]);
    let local_policy = Service {
        remote_forwarding_mode: ForwardingMode::Dsr,
        external_policy: TrafficPolicy::Local,
        ..nat.clone()
    };
    let sharing_vips = NodeFacts {
        vips_can_move_between_nodes: true,
        ..test_node_facts()
    };
    let dsr = [Service {
        remote_forwarding_mode: ForwardingMode::Dsr,
        ..nat.clone()
    }];
    let image = compile_and_check_stable(&dsr, &sharing_vips, &LiveMapState::default());
    assert_eq!(rev_nat_target(&image, POD_A).as_deref(), Some(VIP));
    for service in [nat, local_policy] {
        let services = [service];
        let image = compile_and_check_stable(&services, &sharing_vips, &LiveMapState::default());
        assert_eq!(rev_nat_target(&image, POD_A), None);
        let packet_tables = image.frontends.values().map(|value| value.service_index());
        let packet_tables =
            packet_tables.map(|index| image.lookup_table_by_service[&index].first_slot_index());
        let mut slots =
            packet_tables.flat_map(|offset| image.lookup_slots_by_table_offset[&offset].iter());
        assert!(slots.all(|slot| slot.creates_flow_entries()));
        // An existing target is kept, because older flows rely on it.
        let before = compile_from_scratch(&services);
        assert!(rev_nat_target(&before, POD_A).is_some());
        let image =
            compile_and_check_stable(&services, &sharing_vips, &LiveMapState::from_image(&before));
        assert_eq!(rev_nat_target(&image, POD_A).as_deref(), Some(VIP));
    }
}

#[test]
fn removed_backend_keeps_its_reverse_nat_entry_only_if_its_connections_are_kept() {
    let before =
        LiveMapState::from_image(&compile_from_scratch(&[maglev_service(&[VIP], &[POD_A])]));
    let after = [maglev_service(&[VIP], &[POD_B])];
    for leaves_gone in [false, true] {
        let live_state = LiveMapState {
            keeps_removed_backend_flows: leaves_gone,
            ..before.clone()
        };
        let image =
            compile(&desired_from_list(&after), &test_node_facts(), &live_state).expect("fits");
        let kept = image
            .stateless_rev_nat
            .get(&frontend_key(&tcp_frontend(POD_A)));
        assert_eq!(
            kept.is_some_and(|entry| !entry.has_no_frontend()),
            leaves_gone
        );
    }
}

/// The parameters of a generated service: its frontend numbers, its pod numbers, its backend
/// selection (0: round robin, 1: Maglev with affinity, otherwise Maglev), and whether it uses DSR.
type ServiceParams = (BTreeSet<u8>, BTreeSet<u8>, u8, bool);

fn arbitrary_service_params() -> impl Strategy<Value = Vec<ServiceParams>> {
    let numbers = || prop::collection::btree_set(0_u8..6, 1..4);
    let params = (numbers(), numbers(), 0_u8..4, any::<bool>());
    prop::collection::vec(params, 1..4)
}

fn build_services(service_params: &[ServiceParams]) -> Vec<Service> {
    let mut used = BTreeSet::new();
    let service = |(frontends, pods, selection, dsr): &ServiceParams| {
        let unique_frontends: Vec<_> = frontends
            .iter()
            .filter(|number| used.insert(**number))
            .collect();
        let unique_frontends: Vec<_> = unique_frontends
            .iter()
            .map(|n| format!("192.0.2.{n}:80"))
            .collect();
        let unique_frontends: Vec<_> = unique_frontends.iter().map(|addr| &addr[..]).collect();
        // Half of the pods are local.
        let pods = pods.iter().map(|n| format!("10.0.{}.{n}:8080", n % 2));
        let pods: Vec<_> = pods.collect();
        let pods: Vec<_> = pods.iter().map(|addr| &addr[..]).collect();
        let mut service = maglev_service(&unique_frontends, &pods);
        match selection {
            0 => service.algorithm = Algorithm::RoundRobin,
            1 => service.affinity_timeout = Some(std::time::Duration::from_secs(60)),
            _ => {}
        }
        if *dsr {
            service.remote_forwarding_mode = ForwardingMode::Dsr;
        }
        service
    };
    service_params.iter().map(service).collect()
}

proptest! {
    #[test]
    fn replies_are_never_reverse_translated_to_the_wrong_frontend(
        history in prop::collection::vec(arbitrary_service_params(), 1..4),
        shared in any::<bool>(),
    ) {
        let node_facts = NodeFacts { vips_can_move_between_nodes: shared, ..test_node_facts() };
        let mut live_state = LiveMapState::default();
        for service_params in history {
            let services = build_services(&service_params);
            let image = compile_and_check_stable(&services, &node_facts, &live_state);
            for service in &services {
                let can_be_stateless = service.algorithm == Algorithm::Maglev
                    && service.affinity_timeout.is_none()
                    && (service.remote_forwarding_mode == ForwardingMode::Dsr || !shared);
                let local_pods = service.endpoints.keys();
                let local_pods = local_pods.filter(|addr| node_facts.local_endpoint_ips.contains(&addr.ip()));
                for pod in local_pods {
                    let target = rev_nat_target(&image, &pod.to_string());
                    prop_assert!(
                        target.is_some() || !can_be_stateless || service.frontends.is_empty(),
                        "{pod} belongs to a stateless service but has no reverse-NAT target"
                    );
                    for frontend in &service.frontends {
                        let frontend = frontend.addr.to_string();
                        let has_other_target = target.as_ref().is_some_and(|target_addr| *target_addr != frontend);
                        prop_assert!(
                            !has_other_target || needs_flow_entries(&image, &frontend),
                            "{pod} would answer for {target:?} in place of {frontend}"
                        );
                    }
                }
            }
            live_state = LiveMapState::from_image(&image);
        }
    }
}
