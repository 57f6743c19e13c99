//! Tests the SYNs that meet a backend's socket in TIME_WAIT, because their SNAT port was used within a minute.

use lb_model::Snat;

use crate::{nat_fast_path::establish_nat_flow, prelude::*};

pub(crate) fn register_tests() {
    case("TIME_WAIT: repeated SYNs keep their ports once one has been answered")
        .register(|| FAMILIES.iter().for_each(check_answered_trial));
    case("TIME_WAIT: if the backend ignores resets, repeated SYNs take other ports")
        .register(|| FAMILIES.iter().for_each(check_unanswered_trial));
    case("TIME_WAIT: a SYN-ACK to the next user of its port does not answer a trial")
        .register(check_successor_of_trial);
    case("TIME_WAIT: other flows leave a port to the client that has cleared it")
        .register(check_reserved_port);
    case("TIME_WAIT: a repeated SYN does not return to a drained backend")
        .register(|| FAMILIES.iter().for_each(check_drained_backend));
}

/// Sends the SYN of `client`, and returns the source and the destination that its backend sees.
fn send_syn(node: &mut TestNode, family: &FamilyAddrs, client: u16) -> (String, String) {
    node.send_and_get_addrs(&family.tcp_to_vip(client, SYN), ForwardNat)
}

fn answer(node: &mut TestNode, family: &FamilyAddrs, client: u16, flags: u8) {
    let (source, backend) = send_syn(node, family, client);
    node.assert_nat_reply(
        tcp(&backend, &source, flags),
        family.vip,
        &family.client_addr(client),
    );
}

/// Lets the first SYN of `client` meet TIME_WAIT, and returns whether its repeat keeps the port.
fn keeps_port(node: &mut TestNode, family: &FamilyAddrs, client: u16) -> bool {
    answer(node, family, client, ACK);
    let first = node.send_and_get_addrs(&family.tcp_to_vip(client, RST), ForwardNat);
    send_syn(node, family, client) == first
}

fn check_answered_trial(family: &FamilyAddrs) {
    let mut node = family.round_robin_node(&[family.remote_backend]);
    assert!(keeps_port(&mut node, family, 0) && !keeps_port(&mut node, family, 1));
    answer(&mut node, family, 0, SYN | ACK);
    assert!((2..5).all(|client| keeps_port(&mut node, family, client)));
    // One lost trial changes nothing.
    node.wait(2 * TICK);
    assert!(keeps_port(&mut node, family, 5));
    node.wait(2 * TICK);
    assert!(keeps_port(&mut node, family, 6) && keeps_port(&mut node, family, 7));
    node.wait(TICK);
    assert!(!keeps_port(&mut node, family, 8));
}

fn check_unanswered_trial(family: &FamilyAddrs) {
    let mut node = family.round_robin_node(&[family.remote_backend]);
    for trial in [0, 10] {
        assert!(keeps_port(&mut node, family, trial));
        let kept = send_syn(&mut node, family, trial);
        node.wait(TICK);
        assert_ne!(send_syn(&mut node, family, trial), kept);
        for client in trial + 1..trial + 8 {
            assert!(!keeps_port(&mut node, family, client));
            node.wait(TICK);
        }
    }
}

fn check_drained_backend(family: &FamilyAddrs) {
    let (old, new) = (
        family.remote_backend,
        &family.remote_backend.replace(":3000", ":3001"),
    );
    let mut node = family.round_robin_node(&[old]);
    answer(&mut node, family, 0, SYN | ACK);
    node.send_and_get_addrs(&family.tcp_to_vip(0, RST), ForwardNat);
    node.set_services(&family.tcp_and_udp_services(&[&format!("{old}!"), new]));
    assert_eq!(send_syn(&mut node, family, 0).1, *new);
}

fn check_reserved_port() {
    let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_032);
    let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
    for client in 100..132 {
        let source = establish_nat_flow(&mut node, client);
        node.assert_nat_reply(
            tcp(REMOTE, &source, FIN | ACK),
            WEB_VIP,
            &V4.client_addr(client),
        );
        node.send_unchecked(&V4.tcp_to_vip(client, FIN | ACK));
    }
    answer(&mut node, &V4, 0, ACK);
    let cleared = node.send_and_get_addrs(&V4.tcp_to_vip(0, RST), ForwardNat);
    assert!((1..30).all(|client| send_syn(&mut node, &V4, client) != cleared));
    assert_eq!(send_syn(&mut node, &V4, 0), cleared);
}

fn check_successor_of_trial() {
    let source = Snat::on_host_address([192, 168, 56, 101].into(), 61_001..=61_003);
    let mut node = TestNode::with_snat(&[rr_service(&[WEB_VIP], &[REMOTE])], source);
    assert!(keeps_port(&mut node, &V4, 0));
    let kept = send_syn(&mut node, &V4, 0);
    node.wait(TICK);
    assert_ne!(send_syn(&mut node, &V4, 0), kept);
    let sources = [1, 2].map(|client| establish_nat_flow(&mut node, client));
    assert!(sources.contains(&kept.0));
    node.set_snat_source(Snat::on_host_address(
        [192, 168, 56, 101].into(),
        62_001..=62_100,
    ));
    node.set_services(&[rr_service(&[WEB_VIP], &[REMOTE])]);
    assert!(!keeps_port(&mut node, &V4, 3));
}
