//! An operator or a cloned host changes the group. Clients notice nothing, and the agents tell of it.

use std::net::SocketAddr;

use naru_simulation::{StopReason, sleep_ms};

use super::support::{
    Service, assert_connections_alive, count_log_lines, create_cluster, format_key_option,
    hold_connections, is_served_by, list_other_nodes, query_backends, query_gossip, restart_agent,
    start_with_options, wait_for, wait_for_own_finding, wait_for_stable_owner, wait_until_cleared,
    wait_until_ready,
};
use crate::group::{GOSSIP_PORT, Group, VIP, WEB};

crate::list_tests! {
    mode_dsr_falls_back_to_nat_while_a_node_has_no_programs: 1,
    a_node_without_the_default_mode_of_its_peer_is_named_until_it_has_the_flag: 1,
    a_clone_of_the_owner_announces_nothing_and_is_reported: 1,
    gossip_follows_a_new_host_address_and_a_new_key_without_a_restart: 1,
}

fn create_pair() -> Group {
    let group = create_cluster(2);
    Service::new("web", 11, &group.nodes).write(&group.nodes);
    group
}

fn mode_dsr_falls_back_to_nat_while_a_node_has_no_programs() {
    let mut group = create_pair();
    group.options.push("--default-mode=dsr".to_owned());
    let owner = group.start(VIP);
    let other = list_other_nodes(&group, owner)[0];
    let uses_mode = |mode: &str| {
        let mut backends = query_backends(owner);
        backends.retain(|backend| backend.node == Some(other.name()));
        !backends.is_empty()
            && backends
                .iter()
                .all(|backend| backend.forwarding_mode == mode)
    };
    wait_for("the other node is reached by dsr", || uses_mode("dsr"));
    other.stop_agent(StopReason::Shutdown);
    sleep_ms(6000);
    assert!(uses_mode("dsr"), "the programs of a stopped agent answer");
    other.remove_programs();
    wait_for("the other node is reached by nat", || uses_mode("nat"));
    assert!(is_served_by(&group, WEB, &group.nodes));
    let cause = wait_for_own_finding(owner, "dsr-unavailable", "warning", other.name());
    assert!(cause.contains("probes"), "{cause}");
    group.start_agent(other);
    wait_for("dsr is used again", || uses_mode("dsr"));
    wait_until_cleared(owner, "dsr-unavailable");
}

fn a_node_without_the_default_mode_of_its_peer_is_named_until_it_has_the_flag() {
    let mut group = Group::new(2);
    let [first, second] = [group.nodes[0], group.nodes[1]];
    group.configure("services: []");
    group.start_agent(second);
    group.options.push("--default-mode=dsr".to_owned());
    group.start_agent(first);
    wait_for_own_finding(first, "default-mode-differs", "warning", second.name());
    restart_agent(&group, second);
    wait_until_ready(&group.nodes);
    wait_until_cleared(first, "default-mode-differs");
}

fn a_clone_of_the_owner_announces_nothing_and_is_reported() {
    let group = create_pair();
    let owner = group.start(VIP);
    let clone = list_other_nodes(&group, owner)[0];
    let (connections, own_name) = (hold_connections(&group, WEB, 12), clone.name());
    clone.stop_agent(StopReason::Shutdown);
    clone.rename(&owner.name());
    group.start_agent(clone);
    for node in [owner, clone] {
        wait_for_own_finding(node, "duplicate-node-name", "warning", owner.name());
    }
    sleep_ms(2000);
    assert_eq!(group.list_owners(VIP), [owner]);
    assert_connections_alive(&connections);
    clone.rename(&own_name);
    restart_agent(&group, clone);
    wait_until_cleared(owner, "duplicate-node-name");
}

fn gossip_follows_a_new_host_address_and_a_new_key_without_a_restart() {
    const NEW_KEY: &str = "a new key that is long enough";
    let group = create_pair();
    let [observer, moved] = [group.nodes[0], group.nodes[1]];
    for &node in &group.nodes {
        start_with_options(node, &[format_key_option(node)]);
    }
    wait_until_ready(&group.nodes);
    let replace_key = |file: &str, text: &str, change_count: usize| {
        group
            .nodes
            .iter()
            .for_each(|node| node.write_file(file, text));
        for &node in &group.nodes {
            wait_for("the agent has read the keys", || {
                count_log_lines(node, "keys have changed") == change_count
            });
        }
    };
    replace_key("key.second", NEW_KEY, 1);
    replace_key("key", "too short", 1);
    wait_for_own_finding(observer, "gossip-key-invalid", "warning", observer.name());
    replace_key("key", NEW_KEY, 2);
    wait_until_cleared(observer, "gossip-key-invalid");
    group
        .nodes
        .iter()
        .for_each(|node| node.remove_file("key.second"));
    replace_key("key", NEW_KEY, 3);
    wait_until_ready(&group.nodes);

    moved.renumber(112);
    wait_for("the peer is known at its new address", || {
        let member = query_gossip(observer).members.remove(&moved.name());
        member.is_some_and(|member| member.address == SocketAddr::from((moved.ip(), GOSSIP_PORT)))
    });
    wait_until_ready(&group.nodes);
    wait_for_stable_owner(&group, VIP);
}
