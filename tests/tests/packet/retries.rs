//! Tests that a flow whose backend refuses it or does not answer gets another.

use std::time::Duration;

use lb_model::Service;

use crate::{port_ranges::other_client, prelude::*};

pub(crate) fn build_refusal(backend: &str, client: &str) -> Packet {
    tcp(backend, client, 0).with_tcp_header(RST | ACK, 0, SEQ + 1)
}

impl TestNode {
    /// Asserts that a local pod's refusal of the first client does not reach it, and sends the client's answer.
    #[track_caller]
    fn assert_refusal_is_intercepted(&mut self, family: &FamilyAddrs, pod: &str) {
        let refusal = build_refusal(pod, &family.client_addr(0));
        let ack = refusal.clone().with_src(family.vip).into_unacceptable_ack();
        self.assert_output(TcEgress, &refusal, ReplyLocal, &ack);
        self.assert_dnat_to_pod(&family.tcp_to_vip(0, RST), pod);
    }

    /// Asserts that the first client's SYN goes to `backend` when it is repeated a second later.
    #[track_caller]
    fn assert_repeated_syn_reaches(&mut self, family: &FamilyAddrs, backend: &str) {
        self.wait(TICK);
        self.assert_backend(&family.tcp_to_vip(0, SYN), backend);
    }
}

pub(crate) fn register_tests() {
    case("retry: a refused SYN gets one other backend, and the round robin stays")
        .register(|| FAMILIES.iter().for_each(check_refusal));
    case("retry: the refusal of a nat backend is intercepted too")
        .register(|| FAMILIES.iter().for_each(check_remote_refusal));
    case("retry: an unanswered SYN tries another backend, and then stays with the first")
        .register(|| FAMILIES.iter().for_each(check_silence));
    case("retry: a slow backend gets its client back if the other refuses")
        .register(|| FAMILIES.iter().for_each(check_slow_backend));
    case("retry: a lost SYN-ACK, a SYN with data and a later reset change no backend")
        .register(|| FAMILIES.iter().for_each(check_answered_flows));
    case("retry: settings that determine the backend keep their meaning")
        .register(|| FAMILIES.iter().for_each(check_exclusions));
    case("retry: with dsr, the client's reset moves the SYN, and silence does not")
        .register(|| FAMILIES.iter().for_each(check_dsr_owner));
    case("retry: the node of a dsr backend intercepts one refusal")
        .register(|| FAMILIES.iter().for_each(check_dsr_peer));
    case("retry: the node of a dsr backend tells a repeated SYN from another with its sequence number")
        .register(|| FAMILIES.iter().for_each(check_equal_sequence_numbers));
    case("retry: port unreachable moves a UDP flow, and no other error does")
        .register(|| FAMILIES.iter().for_each(check_udp));
}

fn check_refusal(family: &FamilyAddrs) {
    let [first, second, _] = family.local_pods;
    let mut node = family.round_robin_node(&[first, second]);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), first);
    node.assert_dnat_to_pod(&family.tcp_to_vip(1, SYN), second);
    node.assert_refusal_is_intercepted(family, first);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), second);
    node.assert_reverse_nat(&build_refusal(second, &family.client_addr(0)), family.vip);
    let next_client = other_client(family, 9);
    node.assert_dnat_to_pod(&tcp(&next_client, family.vip, SYN), first);
    assert_eq!(node.flow_and_reply_counts(), (3, 3));
    assert_eq!(node.datapath.stats().count_retries().unwrap(), 1);
    let attempts = node
        .datapath
        .stats()
        .read_sampled_connection_attempts()
        .unwrap();
    let retried = attempts
        .iter()
        .filter(|attempt| attempt.sample.was_retried());
    assert_eq!(
        Vec::from_iter(retried.map(|attempt| attempt.state.unwrap().name(true))),
        ["reset"]
    );
}

fn check_remote_refusal(family: &FamilyAddrs) {
    let (remote, pod, client) = (
        family.remote_backend,
        family.local_pods[0],
        &family.client_addr(0),
    );
    let mut node = family.round_robin_node(&[remote]);
    let source = node.assert_nat_forward(first_hook(), &family.tcp_to_vip(0, SYN), remote);
    node.set_services(&family.tcp_and_udp_services(&[remote, pod]));
    let refusal = build_refusal(remote, &source).with_macs(REMOTE_MAC, NODE_MAC);
    let ack = build_refusal(family.vip, client).into_unacceptable_ack();
    node.assert_output(
        first_hook(),
        &refusal,
        ReplyNat,
        &ack.forwarded_to(CLIENT_MAC),
    );
    // This client ignores the ACK.
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
}

fn check_silence(family: &FamilyAddrs) {
    let [first, second, _] = family.local_pods;
    let mut node = family.round_robin_node(&[first, second]);
    let syn_ack = |pod| tcp(pod, &family.client_addr(0), SYN | ACK);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), first);
    node.assert_repeated_syn_reaches(family, second);
    node.assert_unchanged(TcEgress, &syn_ack(first), NotOurs);
    for _ in 0..3 {
        node.assert_repeated_syn_reaches(family, first);
    }
    node.assert_unchanged(TcEgress, &syn_ack(second), NotOurs);
    node.assert_reverse_nat(&syn_ack(first), family.vip);
}

fn check_slow_backend(family: &FamilyAddrs) {
    let [slow, refusing, _] = family.local_pods;
    let mut node = family.round_robin_node(&[slow, refusing]);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), slow);
    node.assert_repeated_syn_reaches(family, refusing);
    node.assert_refusal_is_intercepted(family, refusing);
    node.assert_repeated_syn_reaches(family, slow);
}

fn check_answered_flows(family: &FamilyAddrs) {
    let ([pod, other, _], client) = (family.local_pods, &family.client_addr(0));
    let mut node = family.round_robin_node(&[pod, other]);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
    node.assert_reverse_nat(&tcp(pod, client, SYN | ACK), family.vip);
    node.assert_repeated_syn_reaches(family, pod);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, ACK), pod);
    node.assert_reverse_nat(&build_refusal(pod, client), family.vip);
    drop(node);

    let mut node = family.round_robin_node(&[pod, other]);
    node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN).with_payload(b"buy"), pod);
    node.assert_repeated_syn_reaches(family, pod);
    node.assert_reverse_nat(&build_refusal(pod, client), family.vip);
}

fn check_exclusions(family: &FamilyAddrs) {
    let [pod, other, _] = family.local_pods;
    let build = |second: &str| rr_service(&[family.vip], &[pod, second]);
    let mut drained = build(other);
    drained
        .endpoints
        .get_mut(&parse_addr(other))
        .unwrap()
        .weight = 0;
    for service in [
        Service {
            retries_failed_flows: Some(false),
            ..build(other)
        },
        Service {
            affinity_timeout: Some(Duration::from_secs(60)),
            ..build(other)
        },
        Service {
            external_policy: lb_model::TrafficPolicy::Local,
            ..with_dsr(build(family.remote_pods[0]))
        },
        maglev_service(&[family.vip], &[pod, other]),
        drained,
        build(&format!("{other}!")),
        build(&format!("{other}?")),
    ] {
        let mut node = TestNode::new(&[service]);
        let backend = &node.send_and_get_backend(&family.tcp_to_vip(0, SYN));
        node.assert_repeated_syn_reaches(family, backend);
        node.assert_reverse_nat(&build_refusal(backend, &family.client_addr(0)), family.vip);
    }
}

fn check_dsr_owner(family: &FamilyAddrs) {
    let [first, second, _] = family.remote_pods;
    let mut node = TestNode::new(&[with_dsr(rr_service(&[family.vip], &[first, second]))]);
    node.assert_backend(&family.tcp_to_vip(0, SYN), first);
    node.assert_backend(&family.tcp_to_vip(1, SYN), second);
    node.assert_repeated_syn_reaches(family, first);
    node.assert_backend(&family.tcp_to_vip(0, RST), first);
    node.assert_backend(&family.tcp_to_vip(0, SYN), second);
}

/// Returns a node with one of the two backends of a service in mode `dsr`, and that backend.
fn create_dsr_peer(family: &FamilyAddrs) -> (TestNode, &'static str) {
    let pod = family.local_pods[0];
    let service = rr_service(&[family.vip], &[pod, family.remote_pods[0]]);
    (TestNode::new(&[with_dsr(service)]), pod)
}

fn check_equal_sequence_numbers(family: &FamilyAddrs) {
    let (mut node, pod) = create_dsr_peer(family);
    let is_refusal_intercepted = |node: &mut TestNode, port| {
        node.assert_dnat_to_pod(&from_dsr_peer(family.tcp_to_vip(port, SYN)), pod);
        let refusal = build_refusal(pod, &family.client_addr(port));
        node.assert_verdict(TcEgress, &refusal, ReplyLocal)
            != refusal.with_src(family.vip).to_bytes()
    };
    assert!((0..3).all(|port| is_refusal_intercepted(&mut node, port)));
    // After the client's reset, the owner sends that number here only as a last resort. A NAT has changed the port.
    node.assert_dnat_to_pod(&from_dsr_peer(family.tcp_to_vip(0, RST)), pod);
    assert!(!is_refusal_intercepted(&mut node, 3));
}

fn check_dsr_peer(family: &FamilyAddrs) {
    let (mut node, pod) = create_dsr_peer(family);
    let syn = from_dsr_peer(family.tcp_to_vip(0, SYN));
    node.assert_dnat_to_pod(&syn, pod);
    // This client ignores the ACK.
    let refusal = build_refusal(pod, &family.client_addr(0));
    let ack = refusal.clone().with_src(family.vip).into_unacceptable_ack();
    node.assert_output(TcEgress, &refusal, ReplyLocal, &ack);
    // The owner sends the repeat elsewhere, so the next SYN here is usually of another connection.
    let next = family.tcp_to_vip(1, SYN).with_tcp_header(SYN, 7, 0);
    node.assert_dnat_to_pod(&from_dsr_peer(next), pod);
    let refusal = tcp(pod, &family.client_addr(1), 0).with_tcp_header(RST | ACK, 0, 8);
    let output = node.assert_verdict(TcEgress, &refusal, ReplyLocal);
    assert_ne!(output, refusal.with_src(family.vip).to_bytes());
    node.assert_dnat_to_pod(&syn, pod);
    node.assert_reverse_nat(&build_refusal(pod, &family.client_addr(0)), family.vip);
}

fn check_udp(family: &FamilyAddrs) {
    let ([first, second, _], client) = (family.local_pods, &family.client_addr(0));
    let mut node = family.round_robin_node(&[first, second]);
    let datagram = udp(client, family.vip, b"log");
    node.assert_dnat_to_pod(&datagram, first);
    for (error, pod) in [
        (IcmpError::TooBig(1280), first),
        (IcmpError::PortUnreachable, second),
    ] {
        let quote = datagram.clone().with_dst(first).ip_bytes();
        node.assert_verdict(
            TcEgress,
            &icmp_error(first, client, error, &quote),
            ErrorReply,
        );
        node.assert_dnat_to_pod(&datagram, pod);
        node.assert_dnat_to_pod(&datagram, pod);
    }
}
