//! Tests the datapath's state: round-robin counters, flow entries, and backends that are added or
//! removed.

use std::{collections::BTreeMap, time::Duration};

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

fn web_service(pods: &[&str]) -> Service {
    rr_service(&[WEB_VIP], pods)
}

/// Sends a SYN for each flow in `flows`, and returns the pod that each one reaches.
#[track_caller]
fn open_connections(node: &mut TestNode, flows: std::ops::Range<u16>) -> Vec<String> {
    flows
        .map(|n| node.send_and_get_pod(&V4.tcp_to_vip(n, SYN)))
        .collect()
}

/// Returns a segment from `pod` to the client of flow 0.
fn reply_from_pod(pod: &str, flags: u8) -> Packet {
    tcp(pod, CLIENT, flags)
}

pub(crate) fn register_tests() {
    case("round robin: backends are chosen in strict order, interleaved by weight").register(
        || {
            let order = open_connections(&mut TestNode::new(&[web_service(&PODS)]), 0..10);
            assert_eq!(order, [PODS, PODS].concat());
            let [a, b, c] = V4.local_pods;
            let mut weighted = web_service(&[a, b, c]);
            for (endpoint, weight) in weighted.endpoints.values_mut().zip([5, 1, 1]) {
                endpoint.weight = weight;
            }
            // This is the order that nginx documents for the weights 5, 1, 1.
            let order = open_connections(&mut TestNode::new(&[weighted]), 0..7);
            assert_eq!(order, [a, a, b, a, c, a, a]);
        },
    );
    case("Maglev: a 5-tuple maps to the same pod on every node").register(|| {
        let hashed = Service {
            algorithm: Algorithm::Maglev,
            ..web_service(&PODS)
        };
        let mut first = TestNode::new(std::slice::from_ref(&hashed));
        // The second node has a different update history, and never sees the SYNs.
        let other_service = rr_service(&["192.168.56.12:80"], &PODS);
        let mut second = TestNode::new(std::slice::from_ref(&other_service));
        second.set_services(&[other_service, hashed]);
        let mut counts = BTreeMap::<_, u32>::new();
        for n in 0..500 {
            let pod = first.send_and_get_pod(&V4.tcp_to_vip(n, SYN));
            assert_eq!(
                pod,
                second.send_and_get_pod(&V4.tcp_to_vip(n, ACK)),
                "flow {n}"
            );
            *counts.entry(pod).or_default() += 1;
        }
        assert_eq!(counts.len(), 5, "{counts:?}");
        let is_balanced = counts.values().all(|n| (60..150).contains(n));
        assert!(is_balanced, "{counts:?}");
    });
    case("a flow keeps its pod when other pods change, and is reset when its pod is removed")
        .register(|| {
            for algorithm in [Algorithm::RoundRobin, Algorithm::Maglev] {
                let service_with = |pods| Service {
                    algorithm,
                    ..web_service(pods)
                };
                let mut node = TestNode::new(&[service_with(&PODS[..3])]);
                let before = open_connections(&mut node, 0..60);
                node.set_services(&[service_with(&PODS)]);
                for (n, pod) in (0..).zip(&before) {
                    let current = node.send_and_get_pod(&V4.tcp_to_vip(n, ACK));
                    assert_eq!(current, *pod, "after two pods were added");
                }
                node.set_services(&[service_with(&PODS[1..])]);
                for (n, pod) in (0..).zip(&before) {
                    let segment = V4.tcp_to_vip(n, ACK);
                    if pod == POD {
                        node.assert_verdict(first_hook(), &segment, RefusedReset);
                    } else {
                        assert_eq!(
                            node.send_and_get_pod(&segment),
                            *pod,
                            "after another pod was removed"
                        );
                    }
                }
            }
        });
    case("a draining pod keeps its flows and gets no new ones").register(|| {
        let [a, b, _] = V4.local_pods;
        let mut node = TestNode::new(&[web_service(&[a, b])]);
        assert_eq!(open_connections(&mut node, 0..1), [a]);
        node.set_services(&[web_service(&[&format!("{a}!"), b])]);
        assert_eq!(node.send_and_get_pod(&V4.tcp_to_vip(0, ACK)), a);
        assert_eq!(open_connections(&mut node, 1..5), [b; 4]);
    });
    case("an unhealthy pod keeps only its established TCP connections").register(|| {
        let [a, b, _] = V4.local_pods;
        let udp_web = format!("{WEB_VIP}/udp");
        let services = |first: &str| [WEB_VIP, &udp_web].map(|vip| rr_service(&[vip], &[first, b]));
        let mut node = TestNode::new(&services(a));
        assert_eq!(open_connections(&mut node, 0..3), [a, b, a]);
        let query = udp(CLIENT, WEB_VIP, b"query");
        assert_eq!(node.send_and_get_pod(&query), a);
        node.set_services(&services(&format!("{a}?")));
        assert_eq!(node.send_and_get_pod(&V4.tcp_to_vip(0, ACK)), a);
        // A retransmitted SYN moves to the healthy pod.
        assert_eq!(node.send_and_get_pod(&V4.tcp_to_vip(2, SYN)), b);
        assert_eq!(node.send_and_get_pod(&V4.tcp_to_vip(2, ACK)), b);
        assert_eq!(node.send_and_get_pod(&query), b);
        // When the pod is healthy again, the flows that moved stay on their new pod.
        node.set_services(&services(a));
        assert_eq!(node.send_and_get_pod(&V4.tcp_to_vip(0, ACK)), a);
        assert_eq!(node.send_and_get_pod(&V4.tcp_to_vip(2, ACK)), b);
    });
    case("a pod that is removed and added again does not inherit its old flows").register(|| {
        let mut node = TestNode::new(&[web_service(&[POD])]);
        open_connections(&mut node, 0..1);
        for wait_secs in [0, 3] {
            node.set_services(&[web_service(&[])]);
            // During the quarantine the pod gets a new backend index; afterwards it gets the old
            // one again.
            node.wait(Duration::from_secs(wait_secs));
            node.set_services(&[web_service(&[POD])]);
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(0, ACK), RefusedReset);
        }
    });
    case("a SYN on the tuple of a closed connection selects the next backend").register(|| {
        let [a, b, c] = V4.local_pods;
        let mut node = TestNode::new(&[web_service(&PODS)]);
        assert_eq!(open_connections(&mut node, 0..1), [a]);
        assert_eq!(
            open_connections(&mut node, 0..1),
            [a],
            "a retransmitted SYN"
        );
        node.assert_reverse_nat(&reply_from_pod(a, SYN | ACK), WEB_VIP);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, ACK), a);
        node.assert_reverse_nat(&reply_from_pod(a, FIN | ACK), WEB_VIP);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, FIN | ACK), a);
        assert_eq!(open_connections(&mut node, 0..1), [b]);
        node.assert_reverse_nat(&reply_from_pod(b, RST), WEB_VIP);
        assert_eq!(open_connections(&mut node, 0..1), [c]);
    });
    case("TCP flags drive the connection states that `naru flows` shows").register(|| {
        let [client, pod] = [true, false];
        let opened = [(client, SYN, "syn-sent"), (pod, SYN | ACK, "syn-received")];
        for (description, segments) in [
            (
                "both sides close the connection",
                vec![
                    (client, ACK, "established"),
                    (pod, FIN | ACK, "closing"),
                    (client, FIN | ACK, "closed"),
                ],
            ),
            (
                "the connection continues after a forged RST",
                vec![(client, RST, "reset"), (client, ACK, "established")],
            ),
            (
                "a SYN-ACK retransmitted after the client's FIN belongs to the flow",
                vec![
                    (client, FIN | ACK, "closing"),
                    (pod, SYN | ACK, "closing"),
                    (pod, ACK, "closing"),
                ],
            ),
        ] {
            println!("{description}");
            let mut node = TestNode::new(&[web_service(&[POD])]);
            for (is_from_client, flags, state) in opened.into_iter().chain(segments) {
                if is_from_client {
                    node.assert_dnat_to_pod(&V4.tcp_to_vip(0, flags), POD);
                } else {
                    node.assert_reverse_nat(&reply_from_pod(POD, flags), WEB_VIP);
                }
                assert_eq!(node.flow_state(CLIENT), state);
            }
        }
    });
    case("an established flow outlives a stray reset from either side, for up to a day").register(
        || {
            let [first, _, _] = V4.local_pods;
            for (is_from_client, idle_ticks) in [(true, 86_000), (false, 86_000), (true, 87_000)] {
                let mut node = TestNode::new(&[web_service(&PODS)]);
                node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), first);
                node.assert_reverse_nat(&reply_from_pod(first, SYN | ACK), WEB_VIP);
                node.assert_dnat_to_pod(&V4.tcp_to_vip(0, ACK), first);
                match is_from_client {
                    true => node.assert_dnat_to_pod(&V4.tcp_to_vip(0, RST), first),
                    false => node.assert_reverse_nat(&reply_from_pod(first, RST), WEB_VIP),
                }
                node.wait(TICK * idle_ticks);
                if idle_ticks > 86_400 {
                    assert_eq!(node.sweep_flows().expired_flows, 1);
                    continue;
                }
                assert_eq!(node.sweep_flows().expired_flows, 0);
                node.assert_dnat_to_pod(&V4.tcp_to_vip(0, ACK), first);
                node.assert_reverse_nat(&reply_from_pod(first, ACK), WEB_VIP);
                assert_eq!(node.flow_state(CLIENT), "established");
            }
        },
    );
    case("a pod IP connection that reuses a closed flow's port is not translated").register(|| {
        let mut node = TestNode::new(&[web_service(&[POD])]);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), POD);
        node.assert_reverse_nat(&reply_from_pod(POD, SYN | ACK), WEB_VIP);
        node.assert_reverse_nat(&reply_from_pod(POD, FIN | ACK), WEB_VIP);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, FIN | ACK), POD);
        for flags in [SYN | ACK, ACK, FIN | ACK] {
            node.assert_unchanged(TcEgress, &reply_from_pod(POD, flags), NotOurs);
        }
        // Reverse NAT resumes when the client connects to the VIP again.
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), POD);
        node.assert_reverse_nat(&reply_from_pod(POD, SYN | ACK), WEB_VIP);
    });
    case("service and backend counters match the packets and bytes sent").register(|| {
        let mut node = TestNode::new(&[web_service(&[POD])]);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), POD);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, ACK), POD);
        node.assert_reverse_nat(&reply_from_pod(POD, SYN | ACK), WEB_VIP);
        let stats = node.datapath.stats().service_stats(0).unwrap();
        let packets = (
            stats.flows_started,
            stats.packets_from_clients,
            stats.packets_to_clients,
        );
        assert_eq!(packets, (1, 2, 1));
        assert_eq!(
            (stats.bytes_from_clients, stats.bytes_to_clients),
            (2 * 54, 54)
        );
        assert_eq!(node.datapath.stats().backend_stats(1).unwrap(), stats);
    });
    case("a deleted service stops forwarding, and its reused index has zeroed counters").register(
        || {
            let mut node = TestNode::new(&[web_service(&PODS)]);
            open_connections(&mut node, 0..1);
            node.set_services(&[]);
            node.assert_unchanged(first_hook(), &V4.tcp_to_vip(0, ACK), NotOurs);
            node.wait(Duration::from_secs(3));
            node.set_services(&[rr_service(&["192.168.56.12:80"], &PODS)]);
            assert_eq!(
                node.datapath
                    .stats()
                    .service_stats(0)
                    .unwrap()
                    .flows_started,
                0
            );
        },
    );
}
