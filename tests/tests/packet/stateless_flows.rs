//! Tests which backend stateless Maglev flows reach: in steady state, during the drain window after
//! a backend change, and after that window.

use std::{collections::BTreeSet, time::Duration};

use lb_common::{Algorithm, ForwardingMode};
use lb_model::Service;

use crate::prelude::*;

pub(crate) fn register_tests() {
    case("stateless: all packets of a connection reach one backend without an entry").register(
        || {
            for family in FAMILIES {
                let backends = family.remote_pods;
                let mut node =
                    TestNode::new(&family.maglev_services(&backends)).after_drain_window();
                let initial_backends = send_on_all_flows(&mut node, &family, SYN);
                assert_eq!(initial_backends.iter().collect::<BTreeSet<_>>().len(), 3);
                assert_eq!(send_on_all_flows(&mut node, &family, ACK), initial_backends);
                assert_eq!(
                    send_on_all_flows(&mut node, &family, FIN | ACK),
                    initial_backends
                );
                assert_eq!(node.flow_and_reply_counts(), (0, 0));
                let stats = node.datapath.stats().service_stats(0).unwrap();
                let (flows, packets) = (u64::from(FLOW_COUNT), 3 * u64::from(FLOW_COUNT));
                assert_eq!(
                    (stats.flows_started, stats.packets_from_clients),
                    (flows, packets)
                );
            }
        },
    );
    case("stateless: UDP flows get an entry only if their backend is local").register(|| {
        let service = maglev_service(&[&format!("{WEB_VIP}/udp")], &[POD, V4.remote_pods[0]]);
        let mut node = TestNode::new(&[service]).after_drain_window();
        let mut send_queries = || -> Vec<_> {
            let queries = (0..FLOW_COUNT).map(|n| udp(&V4.client_addr(n), WEB_VIP, b"query"));
            queries
                .map(|query| node.send_and_get_backend(&query))
                .collect()
        };
        let initial_backends = send_queries();
        assert_eq!(send_queries(), initial_backends);
        let local_flows = initial_backends
            .iter()
            .filter(|backend| *backend == POD)
            .count();
        assert!(local_flows > 0 && local_flows < initial_backends.len());
        assert_eq!(node.flow_and_reply_counts(), (local_flows, local_flows));
    });
    case("NAT flows and flows with session affinity always get a flow entry").register(|| {
        let nat = Service {
            remote_forwarding_mode: ForwardingMode::Nat,
            ..maglev_service(&[WEB_VIP], &[REMOTE])
        };
        let with_affinity = Service {
            affinity_timeout: Some(Duration::from_secs(600)),
            ..maglev_service(&[V4.second_frontend], &[POD])
        };
        let mut node = TestNode::new(&[nat, with_affinity]).after_drain_window();
        assert_eq!(
            node.datapath.services.count_stateless_slots(),
            (0, 2 * 1021)
        );
        let first = node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, SYN), REMOTE);
        assert_eq!(
            node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, ACK), REMOTE),
            first
        );
        assert_eq!(node.flow_and_reply_counts(), (1, 1));
        node.send_and_get_backend(&V4.tcp_to_vip(1, SYN).with_dst(V4.second_frontend));
        assert_eq!(node.flow_and_reply_counts(), (2, 2));
    });
    case("backend change: connections active in the drain window keep their backend").register(
        || {
            FAMILIES
                .iter()
                .for_each(assert_active_flows_survive_backend_change);
        },
    );
    case("two backend changes in one drain window: connections keep their backend").register(
        || {
            let [a, b, c] = V4.remote_pods;
            let [draining_a, draining_b] = &[a, b].map(|pod| format!("{pod}!"));
            // The second change either builds on the first one or reverts it.
            for (after, third) in [(&[draining_a, draining_b, c][..], c), (&[a, draining_b], a)] {
                let mut node = TestNode::new(&V4.maglev_services(&[a])).after_drain_window();
                node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
                node.set_services(&V4.maglev_services(&[draining_a, b]));
                node.assert_backend(&V4.tcp_to_vip(1, SYN), b);
                node.set_services(&V4.maglev_services(after));
                node.assert_backend(&V4.tcp_to_vip(2, SYN), third);
                for _ in 0..2 {
                    for (n, pod) in (0..).zip([a, b, third]) {
                        node.assert_backend(&V4.tcp_to_vip(n, ACK), pod);
                    }
                    node.end_drain_window();
                }
            }
        },
    );
    case("backend change: a SYN on a closed flow's tuple goes to the new backend").register(|| {
        let [a, b, _] = V4.remote_pods;
        let mut node = TestNode::new(&V4.maglev_services(&[a])).after_drain_window();
        node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
        node.set_services(&V4.maglev_services(&[&format!("{a}!"), b]));
        node.assert_backend(&V4.tcp_to_vip(0, FIN | ACK), a);
        node.end_drain_window();
        node.assert_backend(&V4.tcp_to_vip(0, SYN), b);
        node.assert_backend(&V4.tcp_to_vip(0, ACK), b);
    });
    case("gone-flows leave: an unknown ACK is reset if the service has no Maglev slots").register(
        || {
            let round_robin = Service {
                algorithm: Algorithm::RoundRobin,
                ..maglev_service(&[WEB_VIP], &V4.local_pods)
            };
            for service in [round_robin, maglev_service(&[WEB_VIP], &[])] {
                let mut node = TestNode::with_gone_flows_leave(&[
                    maglev_service(&[V4.second_frontend], &[POD]),
                    service,
                ]);
                node.assert_verdict(first_hook(), &V4.tcp_to_vip(0, ACK), RefusedReset);
                assert_eq!(node.flow_and_reply_counts(), (0, 0));
            }
        },
    );
    case("backend removed: a stateless flow goes to the new pod, a tracked flow is reset")
        .register(|| {
            let [a, b, c] = V4.remote_pods;
            let mut node = TestNode::new(&V4.maglev_services(&[a])).after_drain_window();
            node.assert_backend(&V4.tcp_to_vip(0, SYN), a);
            node.set_services(&V4.maglev_services(&[b]));
            node.assert_backend(&V4.tcp_to_vip(0, ACK), b);
            // The flow now has an entry, which shows that its pod was removed.
            node.set_services(&V4.maglev_services(&[c]));
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(0, ACK), RefusedReset);
        });
    case("gone-flows leave: a stateless flow keeps its removed pod and gets an entry").register(
        || {
            for family in FAMILIES {
                let [a, b, _] = family.remote_pods;
                let mut node = TestNode::with_gone_flows_leave(&family.maglev_services(&[a]))
                    .after_drain_window();
                node.assert_backend(&family.tcp_to_vip(0, SYN), a);
                node.set_services(&family.maglev_services(&[b]));
                for _ in 0..2 {
                    node.assert_backend(&family.tcp_to_vip(0, ACK), a);
                    assert_eq!(node.flow_and_reply_counts().0, 1);
                    node.end_drain_window();
                }
                node.assert_backend(&family.tcp_to_vip(1, ACK), b);
            }
        },
    );
    case("backend change: a UDP flow keeps its backend only if that backend is ready").register(
        || {
            let [a, b, _] = V4.remote_pods;
            let services =
                |backends: &[&str]| [maglev_service(&[&format!("{WEB_VIP}/udp")], backends)];
            let query = |n| udp(&V4.client_addr(n), WEB_VIP, b"query");
            for after in [&format!("{a}!"), &format!("{a}?"), b] {
                let mut node = TestNode::new(&services(&[a])).after_drain_window();
                node.set_services(&services(&[after, b]));
                node.assert_backend(&query(0), b);
            }
            let mut node = TestNode::new(&services(&[a])).after_drain_window();
            node.set_services(&services(&[a, b]));
            for n in 0..FLOW_COUNT / 2 {
                node.assert_backend(&query(n), a);
            }
            assert!(
                node.flow_and_reply_counts().0 > 0,
                "no flow hashed to a changed slot"
            );
            node.end_drain_window();
            let mut has_moved = |n| node.dry_run_backend(&query(n)) == b;
            assert!(
                !(0..FLOW_COUNT / 2).any(&mut has_moved),
                "flows with an entry must not move"
            );
            assert!((FLOW_COUNT / 2..FLOW_COUNT).any(has_moved));
        },
    );
}

fn assert_active_flows_survive_backend_change(family: &FamilyAddrs) {
    let [a, b, c] = family.remote_pods;
    let mut node = TestNode::new(&family.maglev_services(&[a, b])).after_drain_window();
    let initial_backends = send_on_all_flows(&mut node, family, SYN);
    assert_eq!(node.flow_and_reply_counts(), (0, 0));
    node.set_services(&family.maglev_services(&[&format!("{a}!"), b, c]));
    let flows: Vec<_> = (0..).zip(initial_backends).collect();
    let flows = flows.into_iter().map(|(n, original)| {
        let current = node.dry_run_backend(&family.tcp_to_vip(n, SYN));
        assert_ne!(current, a, "a draining pod gets no new flows");
        (n, original, current)
    });
    let flows: Vec<_> = flows.collect();
    let moved = |group| {
        let moved = flows
            .iter()
            .filter(|(_, original, current)| original != current);
        moved.filter(|(n, ..)| n % 3 == group).count()
    };
    assert!((0..3).all(|group| moved(group) > 0), "choose other ports");
    // A third of the flows stay active, a third reconnect, and a third stay idle.
    for round in 0..3 {
        for (n, original, current) in &flows {
            match n % 3 {
                0 => node.assert_backend(&family.tcp_to_vip(*n, ACK), original),
                1 if round == 0 => node.assert_backend(&family.tcp_to_vip(*n, SYN), current),
                1 => node.assert_backend(&family.tcp_to_vip(*n, ACK), current),
                _ => {}
            }
        }
        assert_eq!(node.flow_and_reply_counts().0, moved(0) + moved(1));
        if round > 0 {
            node.end_drain_window();
        }
    }
    for (n, _, current) in flows.iter().skip(2).step_by(3) {
        node.assert_backend(&family.tcp_to_vip(*n, ACK), current);
    }
    let recorded = node.flow_and_reply_counts().0;
    assert_eq!(
        recorded,
        moved(0) + moved(1),
        "flows on stateless slots get no entry"
    );
}
