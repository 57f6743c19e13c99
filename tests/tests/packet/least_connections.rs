//! Tests the algorithm `least-connections`.

use lb_common::Algorithm;
use lb_model::Service;

use crate::prelude::*;

fn least_connections(service: Service) -> Service {
    Service {
        algorithm: Algorithm::LeastConnections,
        ..service
    }
}

/// Opens a connection for each of `clients`. Returns how many each of `pods` has got.
fn open_connections<const N: usize>(
    node: &mut TestNode,
    family: &FamilyAddrs,
    clients: std::ops::Range<u16>,
    pods: [&str; N],
) -> [usize; N] {
    let backends: Vec<_> = clients
        .map(|n| node.send_and_get_backend(&family.tcp_to_vip(n, SYN)))
        .collect();
    pods.map(|pod| backends.iter().filter(|backend| *backend == pod).count())
}

pub(crate) fn register_tests() {
    case("least connections: a backend gets no connection while it has more than the others")
        .register(|| {
            for family in FAMILIES {
                for pods in [family.local_pods, family.remote_pods] {
                    let service = with_dsr(rr_service(&[family.vip], &pods));
                    let mut node = TestNode::new(&[least_connections(service)]);
                    let busy = node.send_and_get_backend(&family.tcp_to_vip(0, SYN));
                    for (n, end) in (1..13).zip([FIN | ACK, RST].into_iter().cycle()) {
                        assert_ne!(node.send_and_get_backend(&family.tcp_to_vip(n, SYN)), busy);
                        // A repeated FIN or RST does not close a second connection.
                        for flags in [ACK, end, end] {
                            node.send_and_get_backend(&family.tcp_to_vip(n, flags));
                        }
                    }
                    let expected = pods.map(|pod| if pod == busy { 1 } else { 2 });
                    assert_eq!(open_connections(&mut node, &family, 20..25, pods), expected);
                }
            }
        });
    case("least connections: a backend's FIN ends the count, in modes local and nat").register(
        || {
            let mut node = TestNode::new(&[least_connections(rr_service(&[WEB_VIP], &[POD]))]);
            open_connections(&mut node, &V4, 0..4, [POD]);
            for n in 0..4 {
                node.assert_reverse_nat(&tcp(POD, &V4.client_addr(n), FIN | ACK), WEB_VIP);
            }
            node.set_services(&[least_connections(rr_service(&[WEB_VIP], &[POD, PODS[1]]))]);
            assert_eq!(open_connections(&mut node, &V4, 12..16, [POD]), [2]);
            node.set_services(&[least_connections(rr_service(&[WEB_VIP], &[REMOTE]))]);
            for n in 4..8 {
                let source = node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(n, SYN), REMOTE);
                node.assert_nat_reply(tcp(REMOTE, &source, FIN | ACK), WEB_VIP, &V4.client_addr(n));
            }
            node.set_services(&[least_connections(rr_service(
                &[WEB_VIP],
                &[REMOTE, PODS[2]],
            ))]);
            assert_eq!(open_connections(&mut node, &V4, 8..12, [PODS[2]]), [2]);
        },
    );
    case("least connections: open connections follow the weights").register(|| {
        let mut service = least_connections(rr_service(&[WEB_VIP], &V4.local_pods));
        for (endpoint, weight) in service.endpoints.values_mut().zip([1, 2, 5]) {
            endpoint.weight = weight;
        }
        let mut node = TestNode::new(&[service]);
        assert_eq!(
            open_connections(&mut node, &V4, 0..24, V4.local_pods),
            [3, 6, 15]
        );
    });
    case("least connections: a sweep counts earlier connections, and a restart keeps the counts")
        .register(|| {
            let [a, b, _] = V4.local_pods;
            let mut node = TestNode::new(&[rr_service(&[WEB_VIP], &[a])]);
            open_connections(&mut node, &V4, 0..6, [a]);
            node.set_services(&[least_connections(rr_service(&[WEB_VIP], &[a, b]))]);
            node.sweep_flows();
            let mut node = node.restart_agent();
            assert_eq!(open_connections(&mut node, &V4, 6..14, [a, b]), [1, 7]);
        });
}
