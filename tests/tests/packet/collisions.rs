//! Tests connections from one client port to several addresses of the same pod. The pod must see
//! distinct tuples, and each reply must come from the address that the client used.

use std::collections::BTreeSet;

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

/// Returns two services with the same single pod: one with two frontends and one with a third.
fn services_sharing_one_pod(family: &FamilyAddrs, algorithm: Algorithm) -> [Service; 2] {
    let pods = &family.local_pods[..1];
    let service = |frontends: &[&str]| Service {
        algorithm,
        ..maglev_service(frontends, pods)
    };
    [
        service(&[family.vip, family.second_frontend]),
        service(&[family.third_frontend]),
    ]
}

pub(crate) fn register_tests() {
    case("tuple collision: connections from one port to one pod via several addresses all work")
        .register(|| {
            for family in FAMILIES {
                let pod = family.local_pods[0];
                let destinations = [
                    family.vip,
                    family.second_frontend,
                    family.third_frontend,
                    pod,
                ];
                for algorithm in [Algorithm::Maglev, Algorithm::RoundRobin] {
                    let mut node = TestNode::new(&services_sharing_one_pod(&family, algorithm))
                        .after_drain_window();
                    for (n, first) in (0..).zip(destinations) {
                        // All connections use the same client port, and each stays active while the
                        // next ones are opened.
                        let mut open = Vec::new();
                        for destination in [first].into_iter().chain(destinations).chain([first]) {
                            if !open.contains(&destination) {
                                open.push(destination);
                                exchange_segments(
                                    &mut node,
                                    &family.tcp_to_vip(n, SYN).with_dst(destination),
                                );
                            }
                            let sources = open.iter().map(|destination| {
                                let packet = family.tcp_to_vip(n, ACK).with_dst(destination);
                                exchange_segments(&mut node, &packet)
                            });
                            let sources: BTreeSet<String> = sources.collect();
                            assert_eq!(
                                sources.len(),
                                open.len(),
                                "the pod sees two connections with the same tuple"
                            );
                        }
                    }
                }
            }
        });
}

/// Sends a client's segment and the pod's reply, and checks the reply's addresses. Returns the
/// source address that the pod sees.
#[track_caller]
fn exchange_segments(node: &mut TestNode, packet: &Packet) -> String {
    let (client, destination) = src_and_dst(&packet.to_bytes());
    let (source, pod) = src_and_dst(&node.send_unchecked(packet));
    let reply = tcp(&pod, &source, SYN | ACK);
    let out = node
        .datapath
        .links
        .test_run(TcEgress, &reply.to_bytes(), node.ingress_ifindex)
        .unwrap();
    assert_eq!(
        src_and_dst(&out.output_frame),
        (destination, client),
        "source and destination of the reply"
    );
    source
}
