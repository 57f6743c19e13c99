//! Tests `--gone-flows leave`, which lets connections continue after their backend is removed.

use std::time::Duration;

use lb_model::Service;

use crate::{icmp_errors::icmp_error_about_reply, prelude::*};

fn web_service(pods: &[&str]) -> [Service; 1] {
    [rr_service(&[WEB_VIP], pods)]
}

pub(crate) fn register_tests() {
    case("gone-flows leave: a connection keeps its removed pod, which gets no new flows").register(
        || {
            let [pod, other_pod, _] = V4.local_pods;
            let (syn, segment) = (V4.tcp_to_vip(0, SYN), V4.tcp_to_vip(0, ACK));
            let mut node = TestNode::with_gone_flows_leave(&web_service(&[pod, other_pod]));
            node.assert_dnat_to_pod(&syn, pod);
            for pods in [&[other_pod][..], &[]] {
                node.set_services(&web_service(pods));
                assert_eq!(node.set_services(&web_service(pods)).total(), 0);
                node.assert_dnat_to_pod(&segment, pod);
                node.assert_reverse_nat(&tcp(pod, CLIENT, ACK), WEB_VIP);
                // An ICMP error about that reply reaches the removed pod too.
                let error = icmp_error_about_reply(&V4, 0, WEB_VIP);
                node.assert_output(
                    first_hook(),
                    &error,
                    ErrorLocal,
                    &icmp_error_about_reply(&V4, 0, pod),
                );
                let backend = node
                    .datapath
                    .flows()
                    .open_flow_reader()
                    .list_flows(9)
                    .unwrap()
                    .0[0]
                    .backend
                    .unwrap();
                assert_eq!(backend.liveness, 0);
            }
            // Without a backend, a SYN is reset. With a new one, a SYN on the old tuple goes there.
            node.assert_verdict(first_hook(), &V4.tcp_to_vip(1, SYN), RefusedReset);
            node.set_services(&web_service(&[other_pod]));
            node.assert_dnat_to_pod(&syn, other_pod);
            node.assert_dnat_to_pod(&segment, other_pod);
        },
    );
    case("gone-flows leave: a NAT flow to a removed backend works in both directions").register(
        || {
            let mut node = TestNode::with_gone_flows_leave(&web_service(&[REMOTE]));
            let source = node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, SYN), REMOTE);
            node.set_services(&web_service(&[POD]));
            let again = node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, ACK), REMOTE);
            assert_eq!(again, source);
            node.assert_nat_reply(tcp(REMOTE, &source, ACK), WEB_VIP, CLIENT);
        },
    );
    case("a UDP flow leaves a removed backend at once, in either gone-flows mode").register(|| {
        let [pod, other_pod, _] = V4.local_pods;
        let services = |pods: &[&str]| [rr_service(&[&format!("{WEB_VIP}/udp")], pods)];
        for new_node in [TestNode::new, TestNode::with_gone_flows_leave] {
            let mut node = new_node(&services(&[pod, other_pod]));
            let query = udp(CLIENT, WEB_VIP, b"query");
            node.assert_dnat_to_pod(&query, pod);
            node.set_services(&services(&[other_pod]));
            node.assert_dnat_to_pod(&query, other_pod);
        }
    });
    case("a sweep removes flows of removed backends unless gone-flows is leave").register(|| {
        for (remaining, new_node) in [TestNode::new, TestNode::with_gone_flows_leave]
            .into_iter()
            .enumerate()
        {
            let mut node = new_node(&web_service(&[POD]));
            node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), POD);
            node.set_services(&web_service(&[]));
            assert_eq!(node.sweep_flows().expired_flows, 1 - remaining);
            assert_eq!(node.flow_and_reply_counts().0, remaining);
        }
    });
    case("gone-flows leave: new backends do not reuse a removed backend's index").register(|| {
        let after = web_service(&[PODS[1], POD]);
        let mut node = TestNode::with_gone_flows_leave(&web_service(&[POD]));
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, SYN), POD);
        node.set_services(&web_service(&[]));
        // Wait longer than the quarantine of freed indices.
        node.wait(Duration::from_secs(3));
        node.set_services(&after);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, ACK), POD);
        // The flow also keeps its backend after an agent restart.
        let mut node = node.restart_agent();
        assert_eq!(node.set_services(&after).total(), 0);
        node.assert_dnat_to_pod(&V4.tcp_to_vip(0, ACK), POD);
    });
}
