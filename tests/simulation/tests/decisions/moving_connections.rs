//! Connections that are open while their VIP moves.

use std::{net::SocketAddrV4, time::Duration};

use lb_api::{Reply, Request};
use naru_simulation::{Client, Host, ManualClient, StopReason, now, sleep_ms, wait_until};

use super::support::{
    Service, ask_once, assert_connections_alive, create_cluster, format_key_option,
    has_failed_with, hold_connections, identify, list_other_nodes, open_answered_connection,
    open_connections, query_backends, set_maintenance, start_with_options, wait_for,
    wait_for_stable_owner, wait_until_ready,
};
use crate::group::{Group, VIP, WEB};

crate::list_tests! {
    a_client_keeps_its_session_affinity_when_the_owner_loses_power: 1,
    connections_reach_a_node_that_owned_the_vip_several_moves_ago: 1,
    a_connection_is_reset_when_the_node_dies_that_owned_the_vip_two_moves_ago: 1,
    hundreds_of_connections_survive_a_power_loss_long_after_a_planned_move: 1,
    connections_that_open_while_the_owner_stops_survive_its_shutdown: 1,
    idle_and_busy_connections_that_died_with_the_owner_are_reset_within_ten_seconds: 1,
}

/// The age from which a connection survives the loss of its VIP's owner.
const REPLICATION_DELAY_MS: u64 = 1000;

fn start_agent(node: Host) {
    start_with_options(node, &[format_key_option(node)]);
}

/// Starts three nodes with the Services that `describe` returns for them. Returns them, and the owner.
fn start_cluster(describe: impl Fn(&[Host]) -> Vec<Service>) -> (Group, Host) {
    let group = create_cluster(3);
    for service in describe(&group.nodes) {
        service.write(&group.nodes);
    }
    group.nodes.iter().copied().for_each(start_agent);
    wait_until_ready(&group.nodes);
    let owner = wait_for_stable_owner(&group, VIP);
    (group, owner)
}

#[track_caller]
fn wait_for_other_owner(group: &Group, earlier_owner: Host) -> Host {
    wait_for(
        "another node owns the address",
        || matches!(group.list_owners(VIP)[..], [owner] if owner != earlier_owner),
    );
    wait_for_stable_owner(group, VIP)
}

/// Asserts two further answers on each connection, of which the second follows a request that is sent from now on.
#[track_caller]
fn assert_round_trips(connections: &[Client]) {
    for _ in 0..2 {
        assert_connections_alive(connections);
    }
}

fn a_client_keeps_its_session_affinity_when_the_owner_loses_power() {
    let describe = |endpoints: &[Host]| Service {
        protocols: &["TCP"],
        session_affinity: "ClientIP",
        ..Service::new("web", 11, endpoints)
    };
    let (group, owner) = start_cluster(|nodes| vec![describe(nodes)]);
    // Bind the client to the server that a new round robin would choose last.
    let server = *list_other_nodes(&group, owner).last().unwrap();
    let set_endpoints = |endpoints: &[Host]| {
        describe(endpoints).write(&group.nodes);
        wait_for("all nodes have the endpoints", || {
            group
                .nodes
                .iter()
                .all(|node| query_backends(*node).len() == endpoints.len())
        });
    };
    set_endpoints(&[server]);
    assert_eq!(ask_once(&group, WEB), Some(identify(server)));
    set_endpoints(&group.nodes);
    sleep_ms(REPLICATION_DELAY_MS);
    owner.power_off();
    wait_for_other_owner(&group, owner);
    assert_eq!(ask_once(&group, WEB), Some(identify(server)));
}

/// The VIP moves A → B → C → B. The last two owners then name each other as the previous one.
fn connections_reach_a_node_that_owned_the_vip_several_moves_ago() {
    let (group, first) = start_cluster(|nodes| vec![Service::new("web", 11, nodes)]);
    let mut connections = hold_connections(&group, WEB, 10);
    first.stop_agent(StopReason::Shutdown);
    let second = wait_for_other_owner(&group, first);
    connections.extend(open_connections(&group, WEB, 10));
    second.stop_agent(StopReason::Shutdown);
    let third = wait_for_other_owner(&group, second);
    connections.extend(open_connections(&group, WEB, 10));
    assert_round_trips(&connections);
    for (returning, earlier_owner) in [(second, third), (first, second)] {
        start_agent(returning);
        assert_eq!(wait_for_other_owner(&group, earlier_owner), returning);
        assert_round_trips(&connections);
    }
}

fn a_connection_is_reset_when_the_node_dies_that_owned_the_vip_two_moves_ago() {
    let (group, first) = start_cluster(|nodes| vec![Service::new("web", 11, nodes)]);
    let connections = [(); 3].map(|()| open_answered_connection(&group, WEB));
    let mut owner = first;
    for _ in 0..2 {
        sleep_ms(REPLICATION_DELAY_MS);
        set_maintenance(owner, true);
        owner = wait_for_other_owner(&group, owner);
    }
    sleep_ms(REPLICATION_DELAY_MS);
    first.power_off();
    wait_until("the idle connections are reset", 20_000, || {
        connections
            .iter()
            .all(|connection| has_failed_with(connection, "ECONNRESET"))
    });
}

fn hundreds_of_connections_survive_a_power_loss_long_after_a_planned_move() {
    let frontends = [WEB, SocketAddrV4::new(VIP, 81)];
    let (group, first) = start_cluster(|nodes| {
        let dsr = Service {
            annotations: "naru.dev/mode: dsr",
            ..Service::new("dsr", 11, nodes)
        };
        let nat = Service {
            annotations: "naru.dev/snat-source: vip",
            frontend: frontends[1],
            target_port: 3000,
            ..Service::new("nat", 11, nodes)
        };
        vec![dsr, nat]
    });
    wait_for("all nodes use dsr", || {
        let backends = group.nodes.iter().flat_map(|node| query_backends(*node));
        let mut backends = backends.filter(|backend| backend.service.starts_with("default/dsr"));
        backends.all(|backend| ["dsr", "local"].contains(&&*backend.forwarding_mode))
    });
    let mut connections = Vec::from_iter(
        frontends
            .into_iter()
            .flat_map(|frontend| open_connections(&group, frontend, 200)),
    );
    first.stop_agent(StopReason::Shutdown);
    let second = wait_for_other_owner(&group, first);
    start_agent(first);
    wait_for_other_owner(&group, second);
    wait_until("the flows are handed over", 60_000, || {
        sleep_ms(500);
        let Ok(Reply::Flows(listing)) = second.request(&Request::Flows(1000)) else {
            panic!("the agent lists no flows");
        };
        listing
            .flows
            .iter()
            .all(|flow| flow.snat_source.is_none_or(|source| source.ip() != VIP))
    });
    assert_round_trips(&connections);
    first.power_off();
    wait_for_other_owner(&group, first);
    connections.retain(|connection| !connection.record().servers().contains(&identify(first)));
    assert_round_trips(&connections);
}

/// The successor gossips its claim before the clients hear of it, so the old owner accepts further connections.
fn connections_that_open_while_the_owner_stops_survive_its_shutdown() {
    let group = create_cluster(2);
    let service = Service {
        annotations: "naru.dev/snat-source: vip",
        ..Service::new("web", 11, &group.servers)
    };
    service.write(&group.nodes);
    group.nodes.iter().copied().for_each(start_agent);
    wait_until_ready(&group.nodes);
    let owner = wait_for_stable_owner(&group, VIP);
    assert!(ask_once(&group, WEB).and(ask_once(&group, WEB)).is_some());
    // These hosts miss the successor's first announcement, and so turn to it late.
    let neighbours = [group.client, group.servers[0], group.servers[1]];
    neighbours.iter().for_each(|host| host.set_side(1));
    owner.signal_agent(StopReason::Shutdown);
    sleep_ms(50);
    neighbours.iter().for_each(|host| host.set_side(0));
    let open_connection = |_| {
        sleep_ms(20);
        group
            .client
            .open_connection(WEB, Duration::from_millis(200))
    };
    let connections = Vec::from_iter((0..10).map(open_connection));
    wait_for("the agent has stopped", || !owner.is_agent_running());
    owner.power_off();
    sleep_ms(2000);
    assert_round_trips(&connections);
}

/// A reset must not come early, because the owner may only be cut off for a few seconds.
fn idle_and_busy_connections_that_died_with_the_owner_are_reset_within_ten_seconds() {
    let (group, owner) = start_cluster(|nodes| vec![Service::new("web", 11, nodes)]);
    // Round robin gives each server a busy and an idle connection.
    let [busy, idle] = [(); 2].map(|()| [(); 3].map(|()| open_answered_connection(&group, WEB)));
    sleep_ms(REPLICATION_DELAY_MS);
    owner.power_off();
    let lost_at = now();
    wait_for_other_owner(&group, owner);
    busy.iter().for_each(ManualClient::send_request);
    for connection in busy.iter().chain(&idle) {
        wait_for("the connection is reset", || {
            has_failed_with(connection, "ECONNRESET")
        });
        let (reset_at, _) = connection.record().failure.unwrap();
        let delay = reset_at - lost_at;
        assert!((6..10).contains(&delay.as_secs()), "reset after {delay:?}");
    }
}
