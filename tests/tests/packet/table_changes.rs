//! Tests stateless flows when a service's slot table is replaced, when flow entries are swept, and
//! when the agent restarts.

use std::time::Duration;

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

/// Returns a Maglev service with a local and three remote pods.
fn base_service(family: &FamilyAddrs) -> Service {
    let backends = [&family.local_pods[..1], &family.remote_pods].concat();
    maglev_service(&[family.vip], &backends)
}

fn service_with_larger_table(family: &FamilyAddrs) -> Service {
    Service {
        maglev_slots: 4093,
        ..base_service(family)
    }
}

fn service_with_round_robin(family: &FamilyAddrs) -> Service {
    Service {
        algorithm: Algorithm::RoundRobin,
        ..base_service(family)
    }
}

fn service_with_affinity(family: &FamilyAddrs) -> Service {
    Service {
        affinity_timeout: Some(Duration::from_secs(600)),
        ..base_service(family)
    }
}

/// Returns the base service with all backends unhealthy.
fn service_with_unhealthy_pods(family: &FamilyAddrs) -> Service {
    let mut service = base_service(family);
    for endpoint in service.endpoints.values_mut() {
        endpoint.condition = lb_model::EndpointCondition::Unhealthy;
    }
    service
}

/// Asserts that active connections keep their backends when the service changes to `variant` and
/// back, both within one drain window and across two.
fn assert_flows_survive_table_change(variant: fn(&FamilyAddrs) -> Service) {
    for (family, wait_for_window) in [(V4, false), (V6, false), (V4, true)] {
        let mut node = TestNode::new(&[base_service(&family)]).after_drain_window();
        let initial_backends = send_on_all_flows(&mut node, &family, SYN);
        let is_local = |backend: &&String| *backend == family.local_pods[0];
        let local_flows = initial_backends.iter().filter(is_local).count();
        assert_eq!(node.flow_and_reply_counts(), (local_flows, local_flows));
        for build_service in [variant, base_service] {
            node.set_services(&[build_service(&family)]);
            assert_eq!(send_on_all_flows(&mut node, &family, ACK), initial_backends);
            if wait_for_window {
                node.end_drain_window();
            }
            assert_eq!(
                send_on_all_flows(&mut node, &family, ACK),
                initial_backends,
                "again"
            );
        }
        node.end_drain_window();
        assert_eq!(
            send_on_all_flows(&mut node, &family, ACK),
            initial_backends,
            "after the window"
        );
    }
}

pub(crate) fn register_tests() {
    case("slot table resized: active connections keep their backend")
        .register(|| assert_flows_survive_table_change(service_with_larger_table));
    case("switch from Maglev to round robin: active connections keep their backend")
        .register(|| assert_flows_survive_table_change(service_with_round_robin));
    case("all pods become unhealthy: active connections keep their backend")
        .register(|| assert_flows_survive_table_change(service_with_unhealthy_pods));
    case("session affinity enabled: active connections keep their backend")
        .register(|| assert_flows_survive_table_change(service_with_affinity));
    case("slot table replaced: a connection idle for the drain window loses its backend").register(
        || {
            let [service] = V4.maglev_services(&V4.remote_pods);
            let mut node = TestNode::new(std::slice::from_ref(&service)).after_drain_window();
            send_on_all_flows(&mut node, &V4, SYN);
            node.set_services(&[Service {
                maglev_slots: 4093,
                ..service
            }]);
            node.end_drain_window();
            let new_backends =
                (0..FLOW_COUNT).map(|n| node.dry_run_backend(&V4.tcp_to_vip(n, SYN)));
            let new_backends: Vec<_> = new_backends.collect();
            assert_eq!(send_on_all_flows(&mut node, &V4, ACK), new_backends);
            node.set_services(&[service_with_round_robin(&V4)]);
            node.end_drain_window();
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(FLOW_COUNT, ACK), RefusedReset);
        },
    );
    case("sweep: a slot becomes stateless once no flow entry names another backend").register(
        || {
            let [a, b, c] = V4.remote_pods;
            let draining = &format!("{a}!");
            let mut node = TestNode::new(&V4.maglev_services(&[a])).after_drain_window();
            assert_eq!(node.datapath.services.count_stateless_slots(), (1021, 1021));
            node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
            node.set_services(&V4.maglev_services(&[draining, b]));
            assert_eq!(node.datapath.services.count_stateless_slots(), (0, 1021));
            node.assert_backend(&V4.tcp_to_vip(0, ACK), a);
            node.assert_backend(&V4.tcp_to_vip(1, SYN), b);
            // During the drain window, flow entries distinguish new connections from old ones.
            let swept = node.sweep_flows();
            assert_eq!(
                (
                    swept.unneeded_flow_entries_removed,
                    swept.drained_slots.is_empty()
                ),
                (0, true)
            );
            assert_eq!(node.flow_and_reply_counts().0, 2);
            node.end_drain_window();
            let stale = node.sweep_flows();
            assert_eq!(
                stale.unneeded_flow_entries_removed, 1,
                "the entry whose backend matches its slot"
            );
            assert_eq!(node.flow_and_reply_counts(), (1, 0));
            // The result of a sweep is invalid after a later change.
            node.set_services(&V4.maglev_services(&[draining, b, c]));
            assert_eq!(
                node.datapath
                    .services
                    .disable_flow_lookups_for_drained_slots(&stale.drained_slots),
                0
            );
            node.end_drain_window();
            let swept = node.sweep_flows();
            node.datapath
                .services
                .disable_flow_lookups_for_drained_slots(&swept.drained_slots);
            assert_eq!(node.datapath.services.count_stateless_slots(), (1020, 1021));
            node.assert_backend(&V4.tcp_to_vip(0, ACK), a);
            assert_eq!(node.flow_and_reply_counts(), (1, 0));
            // The last slot becomes stateless when the remaining flow's pod is removed.
            node.set_services(&V4.maglev_services(&[b, c]));
            let swept = node.sweep_flows();
            node.datapath
                .services
                .disable_flow_lookups_for_drained_slots(&swept.drained_slots);
            assert_eq!(node.datapath.services.count_stateless_slots(), (1021, 1021));
            assert_eq!(node.flow_and_reply_counts(), (0, 0));
        },
    );
    case("agent restart: flows from before a change keep their pod").register_expensive(|| {
        for family in FAMILIES {
            let [a, b, _] = family.remote_pods;
            let mut node = TestNode::new(&family.maglev_services(&[a])).after_drain_window();
            (0..4).for_each(|n| node.assert_backend(&family.tcp_to_vip(n, SYN), a));
            let mut node = node.restart_agent();
            node.assert_backend(&family.tcp_to_vip(0, ACK), a);
            assert_eq!(node.flow_and_reply_counts(), (0, 0));
            let after = family.maglev_services(&[&format!("{a}!"), b]);
            node.set_services(&after);
            node.assert_backend(&family.tcp_to_vip(1, ACK), a);
            let mut node = node.restart_agent();
            assert_eq!(node.set_services(&after).total(), 0);
            (0..3).for_each(|n| node.assert_backend(&family.tcp_to_vip(n, ACK), a));
            node.assert_backend(&family.tcp_to_vip(9, SYN), b);
            node.end_drain_window();
            (0..3).for_each(|n| node.assert_backend(&family.tcp_to_vip(n, ACK), a));
            // This flow was idle for the whole drain window, so it moves to the new pod.
            node.assert_backend(&family.tcp_to_vip(3, ACK), b);
            assert_eq!(node.flow_and_reply_counts().0, 4);
        }
    });
    case("agent restart: connections still use the service's previous slot table")
        .register_expensive(|| {
            for family in FAMILIES {
                let mut node = TestNode::new(&[base_service(&family)]).after_drain_window();
                let initial_backends = send_on_all_flows(&mut node, &family, SYN);
                node.set_services(&[service_with_larger_table(&family)]);
                let mut node = node.restart_agent();
                assert_eq!(
                    node.set_services(&[service_with_larger_table(&family)])
                        .total(),
                    0
                );
                // A new service must not be allocated the slots of the previous table.
                let next = maglev_service(&[family.second_frontend], &family.local_pods[2..]);
                node.set_services(&[service_with_larger_table(&family), next]);
                assert_eq!(send_on_all_flows(&mut node, &family, ACK), initial_backends);
                node.end_drain_window();
                assert_eq!(send_on_all_flows(&mut node, &family, ACK), initial_backends);
            }
        });
    case("DSR from a peer: a flow goes to a local pod, which is its slot's if possible").register(
        || {
            for family in FAMILIES {
                let pods = [&family.local_pods[..2], &family.remote_pods[..2]].concat();
                let mut node = TestNode::new(&family.maglev_services(&pods)).after_drain_window();
                let mut redirected = 0;
                for n in 0..FLOW_COUNT {
                    let slot_backend = node.dry_run_backend(&family.tcp_to_vip(n, SYN));
                    let is_local = family.local_pods.contains(&&slot_backend[..]);
                    redirected += usize::from(!is_local);
                    let pod = node.send_and_get_backend(&from_dsr_peer(family.tcp_to_vip(n, SYN)));
                    assert!(
                        family.local_pods.contains(&&pod[..]),
                        "the packet must not be forwarded again"
                    );
                    assert!(!is_local || pod == slot_backend);
                    node.assert_backend(&from_dsr_peer(family.tcp_to_vip(n, ACK)), &pod);
                    assert_replies_from_frontend(
                        &mut node,
                        &pod,
                        &family.client_addr(n),
                        family.vip,
                    );
                }
                assert!(redirected > 0 && redirected < FLOW_COUNT.into());
                assert_eq!(
                    node.flow_and_reply_counts(),
                    (FLOW_COUNT.into(), FLOW_COUNT.into())
                );
            }
        },
    );
    case("DSR from a peer: existing flows stay on a draining pod, new flows avoid it").register(
        || {
            let [a, b, _] = V4.local_pods;
            let mut node = TestNode::new(&V4.maglev_services(&[a])).after_drain_window();
            for n in 0..FLOW_COUNT {
                node.assert_backend(&from_dsr_peer(V4.tcp_to_vip(n, SYN)), a);
            }
            node.set_services(&V4.maglev_services(&[&format!("{a}!"), b, V4.remote_pods[0]]));
            for n in 0..FLOW_COUNT {
                node.assert_backend(&from_dsr_peer(V4.tcp_to_vip(n, ACK)), a);
                node.assert_backend(&from_dsr_peer(V4.tcp_to_vip(FLOW_COUNT + n, SYN)), b);
            }
        },
    );
}
