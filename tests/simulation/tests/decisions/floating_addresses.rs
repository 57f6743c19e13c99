//! A pair of hosts shares floating addresses through failed checks, freezes and outages of the switch.

use std::net::{Ipv4Addr, SocketAddrV4};

use lb_api::FloatingAddressStatus;
use naru_simulation::{Host, StopReason, Switch, sleep_ms};

use super::support::{
    ask_once, assert_holds_for_ms, count_log_lines, identify, is_served_from, query_backends,
    query_status, start_members, wait_for, wait_for_own_finding, wait_until_cleared,
    wait_until_served_by,
};
use crate::group::{CHECKED_PORT, FLOATING_IP, Group, PORT_ON_NODES, WEB};

crate::list_tests! {
    with_a_heartbeat_cable_addresses_leave_a_cut_off_owner_and_stay_if_the_switch_fails: 1,
    a_standby_that_has_never_talked_to_a_neighbour_takes_no_address_if_the_switch_fails: 1,
    a_host_that_was_cut_off_takes_the_address_back_only_with_a_healthy_backend: 1,
    an_address_stays_on_its_owner_if_the_checks_fail_on_all_hosts: 1,
    with_a_long_heartbeat_interval_a_frozen_owner_keeps_its_address: 1,
    an_owner_that_is_stopped_as_the_switch_returns_hands_its_address_over: 1,
}

/// Two addresses that move together.
const ADDRESSES: [Ipv4Addr; 2] = [FLOATING_IP, Switch::LAN.address(2)];

/// Returns the part of a configuration with [`ADDRESSES`], which prefer the first node.
fn describe_addresses() -> String {
    format!("floating_addresses: [{{addresses: {ADDRESSES:?}, priority: {{nuc1: 150}}}}]\n")
}

fn list_holders(group: &Group, ip: Ipv4Addr) -> Vec<Host> {
    Vec::from_iter(
        group
            .nodes
            .iter()
            .copied()
            .filter(|node| node.has_address(ip)),
    )
}

/// Waits until `node` alone has both addresses, and its server answers there.
#[track_caller]
fn wait_until_held_by(group: &Group, node: Host) {
    for ip in ADDRESSES {
        let server = SocketAddrV4::new(ip, PORT_ON_NODES);
        wait_for("the host serves the address", || {
            ask_once(group, server) == Some(identify(node))
        });
    }
    for ip in ADDRESSES {
        assert_eq!(list_holders(group, ip), [node]);
    }
}

#[track_caller]
fn assert_stays_on(group: &Group, node: Host, milliseconds: u64) {
    assert_holds_for_ms("the address stays", milliseconds, || {
        list_holders(group, FLOATING_IP) == [node]
    });
}

fn query_address(node: Host) -> FloatingAddressStatus {
    let mut addresses = query_status(node).floating_addresses.into_iter();
    addresses
        .find(|entry| entry.address == FLOATING_IP)
        .unwrap()
}

/// Returns how often each node has gained and lost [`FLOATING_IP`].
fn count_moves(group: &Group) -> Vec<Option<(u64, u64)>> {
    let count = |node: &Host| {
        let moves = query_status(*node)
            .address_moves
            .remove(&FLOATING_IP.into());
        moves.map(|moves| (moves.gains, moves.losses))
    };
    let counts = Vec::from_iter(group.nodes.iter().map(count));
    assert!(counts[0].is_some());
    counts
}

fn a_host_that_was_cut_off_takes_the_address_back_only_with_a_healthy_backend() {
    let group = Group::new(2);
    let [first, second] = [group.nodes[0], group.nodes[1]];
    group.configure(&format!(
        "floating_addresses: [{{addresses: [{FLOATING_IP}], priority: {{nuc1: 150, nuc2: 100}}}}]
services:
- frontend: '{FLOATING_IP}:80'
  backends: ['{}:80']
  health_check: {{check: tcp, interval: 200ms, timeout: 200ms, rise: 15, fall: 2}}",
        group.servers[0].ip()
    ));
    start_members(&group);
    let has_healthy_backend = || query_backends(first)[0].condition == "ready";
    wait_for("the first host serves the address", || {
        list_holders(&group, FLOATING_IP) == [first] && has_healthy_backend()
    });

    first.set_side(1);
    wait_for("the second host has taken over", || {
        second.has_address(FLOATING_IP) && !has_healthy_backend()
    });
    // An owner that has not noticed the cut just keeps its address.
    wait_for("the first host has noticed the cut", || {
        count_log_lines(first, "node nuc2 has disappeared") > 0
    });
    first.set_side(0);
    wait_for("the second host has released the address", || {
        !second.has_address(FLOATING_IP)
    });
    assert!(has_healthy_backend());
    wait_for("the first host has the address", || {
        first.has_address(FLOATING_IP)
    });
}

fn an_address_stays_on_its_owner_if_the_checks_fail_on_all_hosts() {
    let group = Group::new(2);
    let [first, second, upstream] = [group.nodes[0], group.nodes[1], group.servers[0]];
    let config = format!(
        "floating_addresses:
- addresses: [{FLOATING_IP}]
  priority: {{nuc1.example.org: 2, nuc2: 1}}
  keep_if_all_hosts_fail: true
  health_checks: [{{check: tcp, address: {}, port: {CHECKED_PORT}, interval: 300ms, timeout: 300ms}}]",
        upstream.ip()
    );
    group.configure(&config);
    start_members(&group);
    let wait_for_holder = |node| {
        wait_for("one host has the address", || {
            list_holders(&group, FLOATING_IP) == [node]
        });
    };
    wait_for_holder(first);
    upstream.set_source_blocked(first.ip(), CHECKED_PORT, true);
    wait_for_holder(second);
    upstream.set_source_blocked(second.ip(), CHECKED_PORT, true);
    assert_stays_on(&group, second, 2000);
    let address = query_address(first);
    assert_eq!(address.ineligible_reason, None);
    assert!(address.failing_check.unwrap().starts_with("health check 1"));
    wait_for_own_finding(second, "floating-check-fails", "trouble", FLOATING_IP);
    upstream.set_source_blocked(first.ip(), CHECKED_PORT, false);
    wait_for_holder(first);
    wait_until_cleared(second, "floating-check-fails");
}

fn with_a_long_heartbeat_interval_a_frozen_owner_keeps_its_address() {
    let mut group = Group::new(2);
    let [owner, standby] = [group.nodes[0], group.nodes[1]];
    group.options.push("--heartbeat-interval=1s".to_owned());
    group.configure(&describe_addresses());
    start_members(&group);
    wait_until_held_by(&group, owner);
    sleep_ms(1000);
    let moves = count_moves(&group);
    owner.set_frozen(true);
    assert_stays_on(&group, owner, 1500);
    owner.set_frozen(false);
    assert_stays_on(&group, owner, 4000);
    assert_eq!(count_moves(&group), moves);

    owner.set_frozen(true);
    wait_for("the other host takes over", || {
        standby.has_address(FLOATING_IP)
    });
}

fn an_owner_that_is_stopped_as_the_switch_returns_hands_its_address_over() {
    let group = Group::new(2);
    let [owner, standby] = [group.nodes[0], group.nodes[1]];
    group.configure(&describe_addresses());
    start_members(&group);
    // The signal meets the hosts before, while and after they find each other again.
    for delay_ms in [-200_i64, 0, 100, 200, 300, 500] {
        wait_for("the standby knows the owner, and is eligible", || {
            let address = query_address(standby);
            address.owner == Some(owner.name()) && address.ineligible_reason.is_none()
        });
        wait_until_held_by(&group, owner);
        Switch::LAN.set_down(true);
        wait_for("each host has the address", || {
            standby.has_address(FLOATING_IP)
        });
        sleep_ms(1000);
        let end_outage: &dyn Fn() = &|| Switch::LAN.set_down(false);
        let stop_owner: &dyn Fn() = &|| owner.signal_agent(StopReason::Shutdown);
        let (first, second) = match delay_ms < 0 {
            true => (stop_owner, end_outage),
            false => (end_outage, stop_owner),
        };
        first();
        sleep_ms(delay_ms.unsigned_abs());
        second();
        wait_for("the agent exits", || !owner.has_agent());
        assert_eq!(
            list_holders(&group, FLOATING_IP),
            [standby],
            "{delay_ms} ms"
        );
        wait_until_held_by(&group, standby);
        group.start_agent(owner);
    }
}

fn with_a_heartbeat_cable_addresses_leave_a_cut_off_owner_and_stay_if_the_switch_fails() {
    let mut group = Group::new(2);
    let [first, second, server] = [group.nodes[0], group.nodes[1], group.servers[0]];
    group.add_heartbeat_cable();
    let services = format!(
        "services: [{{frontend: '{WEB}', backends: ['{}:80']}}]",
        server.ip()
    );
    group.configure(&(describe_addresses() + &services));
    start_members(&group);
    wait_until_held_by(&group, first);
    wait_until_served_by(&group, WEB, &[server]);

    let moves = count_moves(&group);
    Switch::LAN.set_down(true);
    sleep_ms(7000);
    wait_for_own_finding(first, "link-silent", "trouble", "eth0");
    Switch::LAN.set_down(false);
    sleep_ms(5000);
    wait_until_cleared(first, "link-silent");
    assert_eq!(count_moves(&group), moves);

    for (cut_off, other) in [(first, second), (second, first)] {
        cut_off.set_side(1);
        wait_until_held_by(&group, other);
        wait_for("the service answers through the other host", || {
            is_served_from(&group, server, other.ip())
        });
        cut_off.set_side(0);
        wait_until_held_by(&group, first);
    }
}

fn a_standby_that_has_never_talked_to_a_neighbour_takes_no_address_if_the_switch_fails() {
    let mut group = Group::new(2);
    group.add_heartbeat_cable();
    group.configure(&describe_addresses());
    start_members(&group);
    wait_until_held_by(&group, group.nodes[0]);
    group.nodes[1].flush_neighbours();
    sleep_ms(5000);

    let moves = count_moves(&group);
    Switch::LAN.set_down(true);
    sleep_ms(9000);
    Switch::LAN.set_down(false);
    sleep_ms(5000);
    assert_eq!(count_moves(&group), moves);
}
