//! Tests source ranges and session affinity.

use std::{collections::BTreeSet, time::Duration};

use lb_common::Algorithm::{self, Maglev, RoundRobin};
use lb_model::Service;

use crate::prelude::*;

fn with_source_ranges(service: Service, networks: &[&str]) -> Service {
    Service {
        source_ranges: networks.iter().map(|net| net.parse().unwrap()).collect(),
        ..service
    }
}

fn affinity_service(pods: &[&str], algorithm: Algorithm, timeout_secs: u64) -> Service {
    Service {
        affinity_timeout: Some(Duration::from_secs(timeout_secs)),
        algorithm,
        maglev_slots: 1021,
        ..rr_service(&[WEB_VIP], pods)
    }
}

/// Sends a SYN from 192.168.57.`client` and `port`, and returns the pod that receives it.
#[track_caller]
fn connect_from(node: &mut TestNode, client: u8, port: u16) -> String {
    node.send_and_get_pod(&tcp(&format!("192.168.57.{client}:{port}"), WEB_VIP, SYN))
}

pub(crate) fn register_tests() {
    case("source ranges: clients outside the ranges are dropped, in IPv4 and IPv6").register(
        || {
            let mut node = TestNode::new(&[
                with_source_ranges(
                    rr_service(&[WEB_VIP], &[POD]),
                    &["192.168.56.0/28", "10.1.2.3/32"],
                ),
                with_source_ranges(rr_service(&[V6.vip], &V6.local_pods), &["fd00::/124"]),
                rr_service(&[V4.second_frontend], &[POD]),
                // IPv4 ranges do not restrict IPv6 clients.
                with_source_ranges(
                    rr_service(&[V6.second_frontend], &V6.local_pods),
                    &["10.0.0.0/8"],
                ),
            ]);
            for (client, vip, verdict) in [
                ("192.168.56.1", WEB_VIP, ForwardLocal),
                ("192.168.56.15", WEB_VIP, ForwardLocal),
                ("192.168.56.16", WEB_VIP, SourceDenied),
                ("10.1.2.3", WEB_VIP, ForwardLocal),
                ("10.1.2.4", WEB_VIP, SourceDenied),
                ("192.168.56.16", V4.second_frontend, ForwardLocal),
                ("fd00::f", V6.vip, ForwardLocal),
                ("fd00::10", V6.vip, SourceDenied),
                ("fd00::10", V6.second_frontend, ForwardLocal),
            ] {
                node.assert_verdict(first_hook(), &tcp(client, vip, SYN), verdict);
            }
        },
    );
    case("source ranges: a change takes effect for existing flows").register(|| {
        let unrestricted = rr_service(&[WEB_VIP], &[POD]);
        let syn = V4.tcp_to_vip(0, SYN);
        let mut node = TestNode::new(std::slice::from_ref(&unrestricted));
        node.assert_dnat_to_pod(&syn, POD);
        node.set_services(&[with_source_ranges(unrestricted.clone(), &["10.0.0.0/8"])]);
        node.assert_unchanged(first_hook(), &syn, SourceDenied);
        let allow_all = [with_source_ranges(unrestricted, &["0.0.0.0/0"])];
        node.set_services(&allow_all);
        node.assert_dnat_to_pod(&syn, POD);
        assert_eq!(node.set_services(&allow_all).total(), 0);
    });
    case("session affinity: a client IP gets the same pod from any source port").register(|| {
        for algorithm in [RoundRobin, Maglev] {
            let mut node = TestNode::new(&[affinity_service(&V4.local_pods, algorithm, 600)]);
            let mut pods = BTreeSet::new();
            for client in 1..=60 {
                let first = connect_from(&mut node, client, 1000);
                for port in 1001..1005 {
                    assert_eq!(connect_from(&mut node, client, port), first, "{algorithm}");
                }
                pods.insert(first);
            }
            assert_eq!(pods.len(), 3, "every pod is used");
        }
    });
    case("session affinity: a client keeps its pod until that pod is draining").register(|| {
        let [a, b, c] = V4.local_pods;
        let web = |pods: &[&str]| affinity_service(pods, RoundRobin, 600);
        let mut node = TestNode::new(&[web(&[a, b, c])]);
        let connect_clients =
            |node: &mut TestNode, port| [1, 2, 3].map(|client| connect_from(node, client, port));
        assert_eq!(
            connect_clients(&mut node, 1000),
            [a, b, c],
            "round-robin order"
        );
        // Adding other pods moves no client.
        node.set_services(&[web(&PODS)]);
        assert_eq!(connect_clients(&mut node, 1001), [a, b, c]);
        // The second client's pod starts draining, while another service still uses it.
        let other_service = rr_service(&[V4.second_frontend], &V4.local_pods);
        node.set_services(&[web(&[a, &format!("{b}!"), c]), other_service.clone()]);
        let [first, moved, third] = connect_clients(&mut node, 1002);
        assert_eq!([&first[..], &third], [a, c]);
        assert_ne!(moved, b);
        // The client's existing flow stays on the draining pod. Its new flows stay on the new pod,
        // even after the drain ends.
        assert_eq!(connect_from(&mut node, 2, 1001), b);
        node.set_services(&[web(&[a, b, c]), other_service]);
        assert_eq!(connect_from(&mut node, 2, 1003), moved);
    });
    case("session affinity: a client is rebalanced after the affinity timeout").register(|| {
        let mut node = TestNode::new(&[affinity_service(&V4.local_pods, RoundRobin, 1)]);
        assert_eq!(connect_from(&mut node, 1, 1000), PODS[0]);
        assert_eq!(connect_from(&mut node, 1, 1001), PODS[0]);
        node.wait(2 * TICK);
        assert_eq!(
            connect_from(&mut node, 1, 1002),
            PODS[1],
            "the next pod in round-robin order"
        );
    });
    case("session affinity: a service that reuses an index inherits no affinity").register(|| {
        let web = affinity_service(&V4.local_pods, RoundRobin, 600);
        let mut node = TestNode::new(std::slice::from_ref(&web));
        assert_eq!(
            [1, 2].map(|client| connect_from(&mut node, client, 1000)),
            PODS[..2]
        );
        // Another service keeps the backends in the maps.
        let other_service = rr_service(&[V4.second_frontend], &V4.local_pods);
        node.set_services(std::slice::from_ref(&other_service));
        // A freed service index is quarantined for two seconds.
        node.wait(Duration::from_millis(2_100));
        node.set_services(&[web, other_service]);
        let first = connect_from(&mut node, 2, 1001);
        assert_eq!(
            first, PODS[0],
            "the first pod in round-robin order, not the client's previous pod"
        );
    });
    case("session affinity: is forgotten when a service temporarily has no pods").register(|| {
        // The slot table at offset 0 belongs to another service with the same pod.
        let other_service = rr_service(&["192.168.56.11:70"], &[POD]);
        let web = |pods: &[&str]| affinity_service(pods, RoundRobin, 600);
        let mut node = TestNode::new(std::slice::from_ref(&other_service));
        node.set_services(&[other_service.clone(), web(&[POD])]);
        assert_eq!(
            [1, 2].map(|client| connect_from(&mut node, client, 1000)),
            [POD; 2]
        );
        node.set_services(&[other_service.clone(), web(&[])]);
        node.set_services(&[other_service, web(&V4.local_pods)]);
        let again = [1, 2].map(|client| connect_from(&mut node, client, 1001));
        assert_ne!(
            again[0], again[1],
            "the clients are balanced round robin again"
        );
    });
    case("session affinity: UDP flows are pinned to a pod per client IP").register(|| {
        let mut dns = affinity_service(&V4.local_pods, RoundRobin, 600);
        dns.frontends = [parse_frontend(&format!("{WEB_VIP}/udp"))].into();
        let mut node = TestNode::new(&[dns]);
        for (client, pod) in [
            ("192.168.56.1:1000", PODS[0]),
            ("192.168.56.1:1001", PODS[0]),
            ("192.168.56.2:1000", PODS[1]),
            ("192.168.56.1:1002", PODS[0]),
        ] {
            node.assert_dnat_to_pod(&udp(client, WEB_VIP, b"query"), pod);
        }
    });
}
