//! A suspicion may move a VIP, but it breaks no connection and removes no Service's last backend.

use std::time::Duration;

use naru_simulation::{Host, Switch, now, sleep_ms};

use super::support::{
    Service, ask, assert_connections_alive, assert_holds_for_ms, create_cluster, has_failed_with,
    hold_connections, identify, is_served_by, list_other_nodes, open_answered_connection,
    query_gossip, start_members, wait_for, wait_for_own_finding, wait_for_stable_owner,
    wait_until_cleared, wait_until_ready,
};
use crate::group::{GOSSIP_PORT, Group, VIP, WEB};

crate::list_tests! {
    a_request_waits_for_the_last_backend_of_a_service_while_its_node_is_unreachable: 1,
    one_of_two_nodes_that_hears_no_gossip_takes_no_vip_and_breaks_no_connection: 1,
    one_of_three_nodes_that_hears_no_gossip_takes_no_vip_and_breaks_no_connection: 1,
    two_owners_that_cannot_gossip_settle_on_one_when_their_link_returns: 1,
    connections_are_reset_after_a_power_loss_and_never_after_the_death_of_an_agent: 1,
}

/// Returns whether `observer` lists `node` as lost, and whether as unreachable.
fn query_verdict(observer: Host, node: Host) -> [bool; 2] {
    let gossip = query_gossip(observer);
    [gossip.lost_members, gossip.unreachable_nodes].map(|names| names.contains(&node.name()))
}

/// Starts nodes that each have an endpoint of [`WEB`]. Returns them, and its owner.
fn start_cluster(node_count: usize) -> (Group, Host) {
    let group = create_cluster(node_count);
    Service::new("web", 11, &group.nodes).write(&group.nodes);
    start_members(&group);
    let owner = wait_for_stable_owner(&group, VIP);
    (group, owner)
}

fn set_incoming_gossip_blocked(group: &Group, node: Host, is_blocked: bool) {
    for peer in list_other_nodes(group, node) {
        node.set_source_blocked(peer.ip(), GOSSIP_PORT, is_blocked);
    }
}

fn a_request_waits_for_the_last_backend_of_a_service_while_its_node_is_unreachable() {
    let group = create_cluster(3);
    let backend = group.nodes[naru_simulation::seed() as usize % 3];
    Service::new("web", 11, &[backend]).write(&group.nodes);
    start_members(&group);
    wait_for_stable_owner(&group, VIP);
    backend.set_unplugged(Switch::LAN, true);
    for node in list_other_nodes(&group, backend) {
        wait_for("the backend's node is unreachable", || {
            query_verdict(node, backend)[1]
        });
    }
    wait_for_stable_owner(&group, VIP);
    let connection = group.client.open_connection(WEB, Duration::from_secs(1));
    sleep_ms(300);
    backend.set_unplugged(Switch::LAN, false);
    assert_connections_alive(std::slice::from_ref(&connection));
    assert!(now() < connection.record().started_at + Duration::from_secs(12));
}

/// Drops the incoming gossip of a standby, and then of the owner.
fn assert_a_node_that_hears_no_gossip_does_no_harm(node_count: usize) {
    let (group, owner) = start_cluster(node_count);
    let standby = list_other_nodes(&group, owner)[0];
    let connections = hold_connections(&group, WEB, 12);
    for (deaf, witness) in [(standby, owner), (owner, standby)] {
        set_incoming_gossip_blocked(&group, deaf, true);
        for (observer, suspect) in [(deaf, witness), (witness, deaf)] {
            wait_for("the agent is lost", || {
                query_verdict(observer, suspect) == [true, false]
            });
            wait_for_own_finding(observer, "node-lost", "warning", suspect.name());
        }
        assert_holds_for_ms("the owner keeps the VIP", 1500, || {
            group.list_owners(VIP) == [owner]
        });
        if deaf == standby {
            wait_for_own_finding(standby, "owner-unheard", "warning", owner.name());
        }
        assert!(is_served_by(&group, WEB, &group.nodes));
        set_incoming_gossip_blocked(&group, deaf, false);
        wait_until_ready(&group.nodes);
        assert_eq!(wait_for_stable_owner(&group, VIP), owner);
        wait_until_cleared(standby, "node-lost");
        wait_until_cleared(standby, "owner-unheard");
    }
    assert_connections_alive(&connections);
}

fn one_of_two_nodes_that_hears_no_gossip_takes_no_vip_and_breaks_no_connection() {
    assert_a_node_that_hears_no_gossip_does_no_harm(2);
}

fn one_of_three_nodes_that_hears_no_gossip_takes_no_vip_and_breaks_no_connection() {
    assert_a_node_that_hears_no_gossip_does_no_harm(3);
}

fn two_owners_that_cannot_gossip_settle_on_one_when_their_link_returns() {
    let (group, owner) = start_cluster(2);
    owner.set_side(1);
    wait_for("the other node takes over", || {
        list_other_nodes(&group, owner)[0].answers_for(VIP)
    });
    set_incoming_gossip_blocked(&group, owner, true);
    owner.set_side(0);
    wait_for("only the first owner answers, for a second", || {
        wait_for_stable_owner(&group, VIP) == owner
    });
}

fn connections_are_reset_after_a_power_loss_and_never_after_the_death_of_an_agent() {
    let (group, dead) = start_cluster(3);
    let [survivor, without_agent] = list_other_nodes(&group, dead)[..] else {
        panic!("not three nodes");
    };
    // This VIP gives the node whose agent dies connections of its own.
    let candidates = ["b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "m"]
        .into_iter()
        .zip(30..);
    let services =
        Vec::from_iter(candidates.map(|(name, number)| Service::new(name, number, &group.nodes)));
    services
        .iter()
        .for_each(|service| service.write(&group.nodes));
    sleep_ms(3000);
    let other = services
        .iter()
        .find(|service| without_agent.answers_for(service.ip()))
        .unwrap();
    let open = |frontend| [(); 3].map(|()| open_answered_connection(&group, frontend));
    let (through_dead, mut through_live) = (open(WEB), Vec::from(open(other.frontend)));
    through_live.retain(|connection| connection.record().servers() != [identify(dead)].into());
    // Packets keep arriving, which shows the survivor that its own link works.
    let _flow = group.client.open_udp_flow(WEB, Duration::from_millis(100));
    sleep_ms(3000);

    without_agent.kill_agent();
    dead.power_off();
    sleep_ms(6000);
    assert!(
        through_dead
            .iter()
            .all(|connection| connection.record().failure.is_none())
    );
    sleep_ms(6000);
    assert!(
        through_dead
            .iter()
            .all(|connection| has_failed_with(connection, "ECONNRESET"))
    );
    // The reset is not repeated for later connections.
    let later = [(); 2].map(|()| open_answered_connection(&group, WEB));
    sleep_ms(24_000);
    assert_eq!(group.list_owners(other.ip()), [survivor]);
    for connection in through_live.iter().chain(&later) {
        assert!(ask(connection).is_some(), "{}", connection.record());
    }
}
