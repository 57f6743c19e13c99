//! The choice of a backend for each new flow: round robin, weights and backups.

use naru_simulation::Host;

use super::support::{
    Service, ask, ask_once, assert_connections_alive, hold_connections, identify, is_served_by,
    query_backends, start_single_node, start_with_options, wait_until_owned_by,
    wait_until_served_by,
};
use crate::group::{Group, PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    round_robin_sends_ten_requests_to_five_servers_twice_each_over_tcp_and_udp: 1,
    the_weights_annotation_distributes_requests_in_exact_proportion: 1,
    a_backup_backend_serves_only_while_all_others_are_down_and_keeps_its_connections: 1,
}

/// Returns the servers that answer `count` new TCP connections in turn, and those of as many new UDP flows.
fn list_responders(group: &Group, count: usize) -> [Vec<u8>; 2] {
    let by_tcp = (0..count).map(|_| ask_once(group, WEB).unwrap());
    let by_udp = (0..count).map(|_| ask(&group.client.connect_udp(WEB)).unwrap());
    [by_tcp.collect(), by_udp.collect()]
}

fn round_robin_sends_ten_requests_to_five_servers_twice_each_over_tcp_and_udp() {
    let (group, _, service) = start_single_node(|group| {
        let further = [23, 24].map(|number| Host::add(&format!("server{number}"), number));
        let endpoints = [&group.servers[..], &further, &group.nodes].concat();
        Service::new("web", 11, &endpoints)
    });
    let servers = Vec::from_iter(service.endpoints.into_iter().map(identify));
    for mut order in list_responders(&group, 10) {
        let (first_cycle, second_cycle) = order.split_at_mut(5);
        assert_eq!(first_cycle, second_cycle);
        first_cycle.sort_unstable();
        assert_eq!(first_cycle, servers);
    }
}

fn the_weights_annotation_distributes_requests_in_exact_proportion() {
    let (group, _, service) = start_single_node(|group| Service {
        annotations: "naru.dev/weights: 'web-nuc1=3,web-server21=1,web-server22=0'",
        ..Service::new("web", 11, &[&group.nodes[..], &group.servers].concat())
    });
    for order in list_responders(&group, 8) {
        // Every cycle of four requests matches the weights, so the server with the low weight is not starved.
        for cycle in order.chunks(4) {
            let count = |host: &Host| cycle.iter().filter(|id| **id == identify(*host)).count();
            let counts = Vec::from_iter(service.endpoints.iter().map(count));
            assert_eq!(counts, [3, 1, 0], "{order:?}");
        }
    }
}

fn a_backup_backend_serves_only_while_all_others_are_down_and_keeps_its_connections() {
    let group = Group::new(1);
    let (node, [second, backup]) = (group.nodes[0], group.servers);
    let addresses = [node, second, backup].map(|host| {
        host.set_serving(PORT_ON_NODES, true);
        format!("'{}:{PORT_ON_NODES}'", host.ip())
    });
    let config = format!(
        "services:
- frontend: {WEB}
  health_check: {{check: tcp, interval: 100ms, timeout: 100ms, rise: 1, fall: 2}}
  backends: [{}, {}, {{address: {}, backup: true}}]",
        addresses[0], addresses[1], addresses[2]
    );
    node.write_file("config/naru.yaml", &config);
    start_with_options(node, &[]);
    wait_until_owned_by(&group, VIP, node);
    let query_condition = || {
        let mut backends = query_backends(node).into_iter();
        let backend = backends.find(|backend| backend.address.ip() == backup.ip());
        backend.unwrap().condition
    };
    assert!(is_served_by(&group, WEB, &[node, second]));
    assert_eq!(query_condition(), "backup");

    node.set_serving(PORT_ON_NODES, false);
    wait_until_served_by(&group, WEB, &[second]);
    second.set_serving(PORT_ON_NODES, false);
    wait_until_served_by(&group, WEB, &[backup]);
    assert_eq!(query_condition(), "ready");
    let connections = hold_connections(&group, WEB, 1);

    node.set_serving(PORT_ON_NODES, true);
    wait_until_served_by(&group, WEB, &[node]);
    assert_eq!(query_condition(), "backup");
    assert_connections_alive(&connections);
}
