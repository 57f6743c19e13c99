//! Tests that the SNAT port of a UDP flow stays with its client while an answer may arrive.

use std::collections::BTreeSet;

use lb_common::{Setting, eviction::ANSWER_WAIT_TICKS};
use lb_model::{Service, Snat, SnatSourceKind};

use crate::prelude::*;

const OTHER_REMOTE: &str = "192.168.56.102:3001";

fn resolver(backends: &[&str]) -> [Service; 1] {
    [rr_service(&[&format!("{WEB_VIP}/udp")], backends)]
}

fn node_with_ports(count: u16) -> TestNode {
    let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_000 + count);
    TestNode::with_snat(&resolver(&[REMOTE]), source)
}

fn build_query(n: u16) -> Packet {
    udp(&V4.client_addr(n), WEB_VIP, b"query")
}

/// Sends a query of client `n`, and returns the source that the backend sees.
#[track_caller]
fn ask(node: &mut TestNode, n: u16) -> String {
    node.assert_nat_forward(first_hook(), &build_query(n), REMOTE)
}

/// Asserts that an answer to `source` reaches client `n`.
#[track_caller]
fn answer(node: &mut TestNode, source: &str, n: u16) {
    node.assert_nat_reply(udp(REMOTE, source, b"answer"), WEB_VIP, &V4.client_addr(n));
}

#[track_caller]
fn exchange(node: &mut TestNode, n: u16) -> String {
    let source = ask(node, n);
    answer(node, &source, n);
    source
}

#[track_caller]
fn assert_no_port(node: &mut TestNode, n: u16) {
    node.assert_unchanged(first_hook(), &build_query(n), PortsExhausted);
}

/// Asserts a drop that a dry run does not predict, because it changes no flow.
#[track_caller]
fn assert_dropped(node: &mut TestNode, packet: &Packet, verdict: Verdict) {
    let count = |node: &TestNode| {
        node.datapath
            .stats()
            .count_packets_with_verdict(verdict)
            .unwrap()
    };
    let before = count(node);
    node.send_unchecked(packet);
    assert_eq!(count(node), before + 1);
}

fn check_order_of_reuse() {
    let mut node = node_with_ports(6);
    let waiting = [0, 1, 1].map(|n| ask(&mut node, n));
    answer(&mut node, &waiting[1], 1);
    let finished = [2, 3, 4, 5].map(|n| {
        // Both queries of such a client have had their answers.
        let source = [(); 2].map(|()| ask(&mut node, n));
        source
            .iter()
            .for_each(|source| answer(&mut node, source, n));
        node.wait(TICK);
        source[0].clone()
    });
    assert_eq!([6, 7, 8, 9].map(|n| ask(&mut node, n)), finished);
    node.wait(TICK * (ANSWER_WAIT_TICKS - 4));
    assert_no_port(&mut node, 10);
    answer(&mut node, &waiting[0], 0);
    node.wait(TICK);
    assert_eq!(ask(&mut node, 10), waiting[1]);
}

fn check_port_of_moved_flow() {
    let mut node = node_with_ports(1);
    exchange(&mut node, 0);
    ask(&mut node, 1);
    node.set_services(&resolver(&[&format!("{REMOTE}?"), OTHER_REMOTE]));
    node.assert_nat_forward(first_hook(), &build_query(1), OTHER_REMOTE);
    node.set_services(&resolver(&[REMOTE]));
    assert_no_port(&mut node, 2);
    node.wait(TICK * (ANSWER_WAIT_TICKS + 1));
    ask(&mut node, 2);
}

fn check_port_of_returning_backend() {
    let mut node = node_with_ports(1);
    ask(&mut node, 0);
    node.set_services(&resolver(&[OTHER_REMOTE]));
    assert_eq!(node.sweep_flows().expired_flows, 1);
    node.set_services(&resolver(&[REMOTE]));
    assert_no_port(&mut node, 1);
    // This tuple of the host has the same hold, which must not change its port.
    let own = udp(&format!("{}:61000", V4.node_ip), OTHER_REMOTE, b"?");
    node.assert_unchanged(TcEgress, &own, NotOurs);
    node.wait(TICK * (ANSWER_WAIT_TICKS + 1));
    ask(&mut node, 1);
}

fn check_ports_after_takeover() {
    let [service] = resolver(&[REMOTE]);
    let mut node = TestNode::new(&[Service {
        snat_source: Some(SnatSourceKind::Vip),
        ..service
    }]);
    let list_halves = |node: &mut TestNode, first| {
        BTreeSet::from_iter((first..first + 20).map(|n| parse_addr(&ask(node, n)).port() >> 14))
    };
    assert_eq!(list_halves(&mut node, 0), [2].into());
    node.take_over_from(None);
    node.wait(TICK * ANSWER_WAIT_TICKS);
    assert_eq!(list_halves(&mut node, 20), [3].into());
    node.wait(TICK * 2);
    assert_eq!(list_halves(&mut node, 40), [2].into());

    // Another node has had the address meanwhile, and may have used the port of this finished flow.
    let source = exchange(&mut node, 60);
    node.wait(TICK * (ANSWER_WAIT_TICKS + 1));
    node.take_over_from(None);
    assert_dropped(&mut node, &udp(REMOTE, &source, b"answer"), VipPort);
    node.wait(TICK * (ANSWER_WAIT_TICKS + 2));
    answer(&mut node, &source, 60);
}

/// Sends queries from `count` clients without an answer. Returns the number that are forwarded.
fn send_unanswered_queries(node: &mut TestNode, count: u32) -> usize {
    let queries = (0..count).map(|n| {
        udp(
            &format!("192.168.56.{}:{}", 60 + n / 50_000, 1024 + n % 50_000),
            WEB_VIP,
            b"?",
        )
    });
    queries
        .filter(|query| src_and_dst(&node.send_unchecked(query)).1 == REMOTE)
        .count()
}

fn check_host_beside_stalled_backend() {
    let mut node = TestNode::with_max_flows(&resolver(&[REMOTE]), 1 << 16);
    let source = exchange(&mut node, 0);
    assert!((62_000..65_000).contains(&send_unanswered_queries(&mut node, 70_000)));
    let first_port = parse_addr(&source).port().min(65_000);
    for port in first_port..first_port + 200 {
        let query = udp(&format!("{}:{port}", V4.node_ip), REMOTE, b"?");
        node.assert_verdict(TcEgress, &query, NotOurs);
    }
}

fn check_full_table_during_growth() {
    let [dns] = resolver(&[REMOTE]);
    let mut node = TestNode::with_max_flows(&[dns, rr_service(&[WEB_VIP], &[REMOTE])], 200);
    node.datapath.write_setting(Setting::FlowTableMayGrow, 1);
    for n in 0..1_000 {
        let (source, _) = src_and_dst(&node.send_unchecked(&build_query(n)));
        node.send_unchecked(&udp(REMOTE, &source, b"answer"));
    }
    node.wait(TICK);
    assert_dropped(&mut node, &build_query(1_000), TableFull);
    node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, SYN), REMOTE);
    node.wait(TICK);
    exchange(&mut node, 1_000);
}

pub(crate) fn register_tests() {
    case("slow answers: finished flows give up their ports, oldest first, and waiting ones keep them for 10 s")
        .register(check_order_of_reuse);
    case("slow answers: senders to a backend that answers nothing are never dropped").register(
        || {
            let mut node = node_with_ports(4);
            (0..40).for_each(|n| drop(ask(&mut node, n)));
        },
    );
    case("slow answers: a datagram that XDP leaves to TC counts once").register(|| {
        let mut node = node_with_ports(1);
        exchange(&mut node, 0);
        let send = |node: &mut TestNode, packet: Packet| {
            // XDP cannot remove a VLAN tag.
            let packet = packet.with_vlan_tags(&[10]);
            node.assert_passes_xdp(&packet, LeftToTc);
            node.send_unchecked_at(TcIngress, &packet);
        };
        let reply = udp(REMOTE, &format!("{}:61001", V4.node_ip), b"answer");
        for packet in [build_query(1), build_query(1), reply.clone()] {
            send(&mut node, packet);
        }
        assert_no_port(&mut node, 2);
        send(&mut node, reply);
        ask(&mut node, 2);
    });
    case("slow answers: a flow with more answers than queries keeps its port").register(|| {
        let mut node = node_with_ports(1);
        let source = exchange(&mut node, 0);
        for _ in 0..4 {
            answer(&mut node, &source, 0);
            node.wait(TICK * 7);
            assert_no_port(&mut node, 1);
        }
    });
    case("slow answers: the port of a flow that has moved to another backend is held")
        .register(check_port_of_moved_flow);
    case("slow answers: the ports to a backend that leaves and returns are held")
        .register(check_port_of_returning_backend);
    case("slow answers: a port that is taken during a resize is held for the other table")
        .register(|| {
            let mut node = node_with_ports(1);
            exchange(&mut node, 0);
            node.datapath
                .write_setting(Setting::InsertsPausedUntil, u32::MAX.into());
            ask(&mut node, 1);
            let tables = node.datapath.open_flow_tables();
            assert!(tables.iter().all(|stored| tables.remove(&stored)));
            assert_no_port(&mut node, 2);
        });
    case("slow answers: a new owner avoids the ports of the previous one's queries")
        .register(check_ports_after_takeover);
    case("slow answers: a client takes no port from a waiting query of the host").register(|| {
        let mut node = node_with_ports(1);
        let query = udp(&format!("{}:61001", V4.node_ip), REMOTE, b"?");
        node.assert_unchanged(TcEgress, &query, NotOurs);
        assert_no_port(&mut node, 0);
        node.wait(TICK * (ANSWER_WAIT_TICKS + 1));
        ask(&mut node, 0);
    });
    case("slow answers: the host's own queries find ports while clients wait on all others")
        .register_expensive(check_host_beside_stalled_backend);
    case("slow answers: while the table grows, an exchange gives way to TCP at once, and to UDP after a second")
        .register(check_full_table_during_growth);
}
