//! Hosts that have a second network.

use std::net::SocketAddr;

use naru_simulation::{Host, StopReason, Switch, sleep_ms, wait_until};

use super::support::{
    ask, ask_once, format_key_option, has_failed_with, identify, is_served_from, list_other_nodes,
    open_answered_connection, query_backends, start_with_options, wait_for, wait_for_own_finding,
};
use crate::group::{Group, PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    an_address_leaves_a_host_without_a_carrier_to_its_servers_and_its_connections_are_reset: 1,
    backends_at_the_addresses_of_a_dead_node_get_no_new_connections: 1,
    a_restart_with_fewer_interfaces_leaves_the_others_and_keeps_its_connections: 1,
}

/// Creates a pair of hosts that have a second card, and gossip on the first.
fn create_pair() -> (Group, Switch) {
    let (mut group, inner) = (Group::new(2), Switch::add());
    group
        .nodes
        .iter()
        .for_each(|node| node.add_card(inner, identify(*node)));
    group.options.push("--interface=eth*".to_owned());
    (group, inner)
}

fn an_address_leaves_a_host_without_a_carrier_to_its_servers_and_its_connections_are_reset() {
    let (group, inner) = create_pair();
    let server = group.servers[0];
    server.add_card(inner, 21);
    group.configure(&format!(
        "services: [{{frontend: '{WEB}', backends: ['{}:80']}}]",
        inner.address(21)
    ));
    let owner = group.start(VIP);
    let wait_for_source = |node: Host| {
        wait_for("the server sees the host", || {
            is_served_from(&group, server, inner.address(identify(node)))
        });
    };
    wait_for_source(owner);
    let connection = open_answered_connection(&group, WEB);

    owner.set_unplugged(inner, true);
    wait_for_source(list_other_nodes(&group, owner)[0]);
    wait_for_own_finding(owner, "link-down", "warning", VIP);
    wait_until("the idle connection is reset", 20_000, || {
        has_failed_with(&connection, "ECONNRESET")
    });
    owner.set_unplugged(inner, false);
    wait_for_source(owner);
}

fn backends_at_the_addresses_of_a_dead_node_get_no_new_connections() {
    let (group, inner) = create_pair();
    let [survivor, dead] = [group.nodes[0], group.nodes[1]];
    // Gossip runs over the first network, so only the node itself can tell its second address.
    let backends = [survivor.ip(), dead.ip(), inner.address(identify(dead))]
        .map(|ip| SocketAddr::from((ip, PORT_ON_NODES)));
    let config = format!(
        "services: [{{frontend: '{WEB}', backends: {:?}}}]",
        backends.map(|backend| backend.to_string())
    );
    for (node, peer) in [(survivor, dead), (dead, survivor)] {
        node.write_file("config/naru.yaml", &config);
        let options = [
            format_key_option(node),
            format!("--join={}", peer.ip()),
            "--interface=eth*".to_owned(),
        ];
        start_with_options(node, &options);
    }
    let wait_for_condition = |condition: &str| {
        wait_for(&format!("the backends on nuc2 are {condition}"), || {
            let rows = query_backends(survivor);
            backends[1..].iter().all(|address| {
                let row = rows.iter().find(|row| row.address == *address).unwrap();
                assert_eq!(row.forwarding_mode, "nat");
                row.node == Some(dead.name()) && row.condition == condition
            })
        });
    };
    wait_for_condition("ready");
    wait_for("nuc2 serves", || {
        ask_once(&group, WEB) == Some(identify(dead))
    });

    dead.power_off();
    wait_for_condition("lost");
    wait_for("nuc1 serves", || ask_once(&group, WEB).is_some());
    for _ in 0..9 {
        assert_eq!(ask_once(&group, WEB), Some(identify(survivor)));
        sleep_ms(10);
    }
}

fn a_restart_with_fewer_interfaces_leaves_the_others_and_keeps_its_connections() {
    let group = Group::new(1);
    let (node, server) = (group.nodes[0], group.servers[0]);
    node.add_card(Switch::add(), identify(node));
    let config = format!(
        "services: [{{frontend: '{WEB}', backends: ['{}:80']}}]",
        server.ip()
    );
    node.write_file("config/naru.yaml", &config);
    let list_attached = || {
        let attachments = node.status().unwrap().attached_interfaces.into_iter();
        Vec::from_iter(attachments.map(|attachment| attachment.interface))
    };
    start_with_options(node, &["--interface=eth*".to_owned()]);
    wait_for("the node serves", || ask_once(&group, WEB).is_some());
    assert_eq!(list_attached(), ["eth0", "eth1"]);
    let connection = open_answered_connection(&group, WEB);

    node.stop_agent(StopReason::Restart);
    start_with_options(node, &["--interface=eth0".to_owned()]);
    assert_eq!(list_attached(), ["eth0"]);
    assert_eq!(ask(&connection), Some(identify(server)));
}
