//! Several hosts answer for one address, and find that out without gossip.

use std::net::Ipv4Addr;

use naru_simulation::{Host, StopReason, Switch, sleep_ms};

use super::support::{
    assert_holds_for_ms, format_key_option, has_finding, query_election, query_member_state,
    query_status, start_with_options, wait_for, wait_until_owned_by, wait_until_served_by,
};
use crate::group::{
    FLOATING_IP, GOSSIP_PORT, Group, Mode, NodeFields, VIP, WEB, describe_floating_address,
    list_complaints,
};

crate::list_tests! {
    a_restarted_owner_finds_the_foreign_host_that_has_its_floating_address_too: 1,
    an_owner_finds_the_foreign_host_that_has_taken_its_address_beyond_a_split: 1,
    three_owners_that_cannot_gossip_do_not_keep_each_other_from_yielding: 1,
    two_members_with_different_files_do_not_take_turns_beside_a_node_that_cannot_gossip: 1,
    a_node_that_answered_before_its_agent_returned_is_not_reported_as_a_foreign_host: 1,
}

/// The time by which the nodes must have settled or reported a conflict.
const DEADLINE_MS: u64 = 10_000;
/// The index of the node of a pair that comes first in the election for [`VIP`].
const ELECTED: usize = 1;

fn is_reported(group: &Group, ip: Ipv4Addr) -> bool {
    group
        .nodes
        .iter()
        .any(|node| !list_complaints(*node, ip).is_empty())
}

#[track_caller]
fn assert_each_address_keeps_one_owner(group: &Group, addresses: &[Ipv4Addr]) {
    let list_owners = || Vec::from_iter(addresses.iter().map(|ip| group.list_owners(*ip)));
    let owners = list_owners();
    assert!(owners.iter().all(|owners| owners.len() == 1), "{owners:?}");
    assert_holds_for_ms("no address moves", 5000, || list_owners() == owners);
}

fn a_restarted_owner_finds_the_foreign_host_that_has_its_floating_address_too() {
    let group = Group::new(2);
    group.configure(&describe_floating_address(Some(group.nodes[0])));
    let owner = group.start(FLOATING_IP);
    Host::add("foreign", 99).set_extra_address(FLOATING_IP, true);
    sleep_ms(1000);
    group.start_agent(owner);
    sleep_ms(DEADLINE_MS);
    assert_eq!(group.list_owners(FLOATING_IP), [owner]);
    assert!(is_reported(&group, FLOATING_IP));
}

fn an_owner_finds_the_foreign_host_that_has_taken_its_address_beyond_a_split() {
    let (group, foreign_host) = (Group::new(3), Host::add("foreign", 99));
    group.configure(&format!(
        "services: [{{frontend: '{WEB}', backends: ['{}:80']}}]",
        group.servers[0].ip()
    ));
    // This node stays with the foreign host, and does not compete for the address.
    group.configure_node(group.nodes[2], "services: []");
    group.start(VIP);
    sleep_ms(6000);
    group.nodes[..2].iter().for_each(|node| node.set_side(1));
    foreign_host.set_extra_address(VIP, true);
    sleep_ms(DEADLINE_MS);
    group.nodes[..2].iter().for_each(|node| node.set_side(0));
    sleep_ms(DEADLINE_MS);
    let mut findings = group.nodes[..2]
        .iter()
        .map(|node| has_finding(*node, "address-in-use"));
    assert!(findings.any(|has_finding| has_finding) && is_reported(&group, VIP));
}

fn three_owners_that_cannot_gossip_do_not_keep_each_other_from_yielding() {
    let group = Group::new(3);
    let addresses = [VIP, FLOATING_IP];
    group.configure(&(group.describe_services(Mode::Nat, "") + &describe_floating_address(None)));
    group.start(VIP);
    Switch::LAN.set_down(true);
    for ip in addresses {
        wait_for("each node has the address", || {
            group.list_owners(ip).len() == 3
        });
    }
    group.nodes[1..]
        .iter()
        .for_each(|node| node.set_port_blocked(GOSSIP_PORT, true));
    Switch::LAN.set_down(false);
    sleep_ms(DEADLINE_MS);
    assert_each_address_keeps_one_owner(&group, &addresses);
}

fn two_members_with_different_files_do_not_take_turns_beside_a_node_that_cannot_gossip() {
    let group = Group::new(3);
    // The nodes rank in different orders for these addresses.
    let addresses = Vec::from_iter((31..=40).map(|number| Switch::LAN.address(number)));
    for &reader in &group.nodes {
        group.write_manifests(reader, &addresses, |node| NodeFields {
            is_network_unavailable: node != reader
                && node != group.nodes[2]
                && reader != group.nodes[2],
            ..NodeFields::default()
        });
    }
    group.start(addresses[0]);
    group.nodes[2].set_port_blocked(GOSSIP_PORT, true);
    Switch::LAN.set_down(true);
    for &ip in &addresses {
        wait_for("each node has the address", || {
            group.list_owners(ip).len() == 3
        });
    }
    Switch::LAN.set_down(false);
    sleep_ms(DEADLINE_MS);
    assert_each_address_keeps_one_owner(&group, &addresses);
}

fn a_node_that_answered_before_its_agent_returned_is_not_reported_as_a_foreign_host() {
    let group = Group::new(2);
    let config = format!(
        "services: [{{frontend: '{WEB}', backends: ['{}:80']}}]",
        group.servers[0].ip()
    );
    group
        .nodes
        .iter()
        .for_each(|node| node.write_file("config/naru.yaml", &config));
    let [elected, late] = [group.nodes[ELECTED], group.nodes[1 - ELECTED]];
    let join = |node, peer: Host| {
        start_with_options(
            node,
            &[format_key_option(node), format!("--join={}", peer.ip())],
        );
    };
    // The program of a node without a group answers for a minute after its agent has stopped.
    start_with_options(late, &[]);
    wait_until_served_by(&group, WEB, &group.servers[..1]);
    late.stop_agent(StopReason::Shutdown);

    join(elected, late);
    wait_for("the conflict is reported", || {
        assert!(!has_finding(elected, "address-in-use"));
        has_finding(elected, "address-held-by-node")
    });
    join(late, elected);
    wait_for("the late agent is a member", || {
        assert!(!has_finding(elected, "address-in-use"));
        query_member_state(elected, late) == "ready"
    });
    wait_until_owned_by(&group, VIP, elected);
    for &node in &group.nodes {
        wait_for("the node knows the owner", || {
            query_election(node, VIP).owner_node == Some(elected.name())
        });
        assert_eq!(query_status(node).announced_vips.is_empty(), node == late);
        assert_eq!(query_status(node).findings.warnings, [""; 0]);
    }
}
