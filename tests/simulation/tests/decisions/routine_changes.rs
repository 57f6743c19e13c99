//! Edits, typos and restarts on hosts that read a configuration file.

use std::net::SocketAddrV4;

use naru_simulation::{Host, StopReason, sleep_ms, wait_until};

use super::support::{
    ask, assert_holds_for_ms, format_key_option, has_failed_with, identify, is_refused,
    is_served_by, list_other_nodes, open_answered_connection, query_backends, query_member_state,
    query_status, set_maintenance, start_with_options, wait_for, wait_for_finding,
    wait_for_own_finding, wait_for_stable_owner, wait_until_cleared, wait_until_owned_by,
    wait_until_ready, wait_until_served_by,
};
use crate::group::{Group, PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    a_service_that_one_file_lacks_is_served_by_the_owner_and_reported_until_the_files_agree: 1,
    the_last_valid_file_is_served_after_a_reboot_with_a_typo: 1,
    refused_clients_do_not_make_a_server_unhealthy_before_its_checks_do: 1,
    the_connections_of_a_removed_server_finish_across_a_restart_and_then_it_is_forgotten: 1,
    a_removed_server_is_reset_with_close_connections_or_by_the_flag: 1,
    flows_leave_a_server_that_only_another_service_still_has: 1,
    an_address_that_no_other_host_can_take_outlives_its_agent_until_one_can: 1,
    the_address_goes_to_a_host_whose_file_has_backends_and_stays_on_the_lan_without_any: 1,
    a_port_that_becomes_a_range_on_one_host_keeps_its_dsr_connections: 1,
    a_session_affinity_stays_with_its_server_when_the_mode_changes: 1,
}

/// Returns a service at the `ports` of [`VIP`], with the further `fields`, and starts its servers.
fn describe_service(ports: &str, fields: &str, servers: &[Host]) -> String {
    servers
        .iter()
        .for_each(|server| server.set_serving(PORT_ON_NODES, true));
    let backends = servers
        .iter()
        .map(|server| describe_backend(*server, PORT_ON_NODES));
    format!(
        "- {{frontend: '{VIP}:{ports}', backends: [{}], {fields}}}\n",
        String::from_iter(backends)
    )
}

/// Returns an entry of `backends`, with its comma.
fn describe_backend(host: Host, port: u16) -> String {
    format!(
        "{{address: '{}:{port}', node: {}}},",
        host.ip(),
        host.name()
    )
}

fn write_services(node: Host, services: &str) {
    node.write_file("config/naru.yaml", &format!("services:\n{services}"));
}

fn start_member(group: &Group, node: Host) {
    let seed = format!("--join={}", list_other_nodes(group, node)[0].ip());
    start_with_options(node, &[format_key_option(node), seed]);
}

/// Starts the two nodes of `group`. Returns the owner of the address first.
fn start_pair(group: &Group, services: &str) -> [Host; 2] {
    for &node in &group.nodes {
        write_services(node, services);
        start_member(group, node);
    }
    wait_until_ready(&group.nodes);
    let owner = wait_for_stable_owner(group, VIP);
    [owner, list_other_nodes(group, owner)[0]]
}

/// Starts the only node of `group`, and waits until the first server serves.
fn start_single_host(group: &Group, services: &str, options: &[String]) -> Host {
    write_services(group.nodes[0], services);
    start_with_options(group.nodes[0], options);
    wait_until_served_by(group, WEB, &group.servers[..1]);
    group.nodes[0]
}

fn a_service_that_one_file_lacks_is_served_by_the_owner_and_reported_until_the_files_agree() {
    let group = Group::new(2);
    let [first, second, other] =
        ["80", "81", "82"].map(|port| describe_service(port, "mode: dsr", &group.nodes));
    let [owner, standby] = start_pair(&group, &first);
    let both = first.clone() + &second;
    write_services(owner, &both);
    wait_until_served_by(&group, SocketAddrV4::new(VIP, 81), &group.nodes);
    write_services(standby, &(first + &other));
    wait_for_own_finding(owner, "configs-differ", "warning", format!("-/{VIP}:81"));
    wait_for_own_finding(standby, "configs-differ", "trouble", format!("-/{VIP}:82"));
    write_services(standby, &both);
    wait_until_cleared(standby, "configs-differ");
    wait_for("the new port uses dsr too", || {
        query_backends(owner)
            .iter()
            .all(|backend| backend.forwarding_mode != "nat")
    });
}

fn the_last_valid_file_is_served_after_a_reboot_with_a_typo() {
    let group = Group::new(1);
    let service = describe_service("80", "", &group.servers[..1]);
    let node = start_single_host(&group, &service, &[]);
    write_services(node, &service.replace("backends", "backens"));
    sleep_ms(1000);
    node.sync_disk();
    node.power_off();
    start_with_options(node, &[]);
    wait_until_served_by(&group, WEB, &group.servers[..1]);
    wait_for_finding(node, "config-rejected", "warning");
}

fn refused_clients_do_not_make_a_server_unhealthy_before_its_checks_do() {
    let group = Group::new(1);
    let server = group.servers[0];
    let service = describe_service("80", "health_check: {check: tcp, interval: 60s}", &[server]);
    let node = start_single_host(&group, &service, &[]);
    // The first check, after up to half a second, would decide at once.
    sleep_ms(600);
    server.set_serving(PORT_ON_NODES, false);
    assert!((0..6).all(|_| is_refused(&group, WEB)));
    wait_for_finding(node, "backend-refuses", "trouble");
    server.set_serving(PORT_ON_NODES, true);
    assert!(is_served_by(&group, WEB, &[server]));
}

fn the_connections_of_a_removed_server_finish_across_a_restart_and_then_it_is_forgotten() {
    let (group, options) = (Group::new(1), ["--drain-window=1".to_owned()]);
    let [old, new] = group.servers;
    let node = start_single_host(&group, &describe_service("80", "", &[old]), &options);
    let connection = open_answered_connection(&group, WEB);
    node.stop_agent(StopReason::Shutdown);
    write_services(node, &describe_service("80", "", &[new]));
    start_with_options(node, &options);
    wait_until_served_by(&group, WEB, &[new]);
    node.stop_agent(StopReason::Restart);
    start_with_options(node, &options);
    sleep_ms(3000);
    assert_eq!(ask(&connection), Some(identify(old)));
    let backend = query_backends(node)
        .into_iter()
        .find(|backend| backend.address.ip() == old.ip());
    assert_eq!(backend.unwrap().condition, "removed");
    connection.close();
    wait_for("the old server is forgotten", || {
        query_backends(node).len() == 1
    });
}

fn a_removed_server_is_reset_with_close_connections_or_by_the_flag() {
    let group = Group::new(1);
    let [old, new] = group.servers;
    let closes = "health_check: {check: tcp, close_connections: true}";
    for (fields, options) in [(closes, &[][..]), ("", &["--gone-flows=reset".to_owned()])] {
        let node = start_single_host(&group, &describe_service("80", fields, &[old]), options);
        let connection = open_answered_connection(&group, WEB);
        write_services(node, &describe_service("80", fields, &[new]));
        wait_for("the connection fails", || ask(&connection).is_none());
        assert!(has_failed_with(&connection, "ECONNRESET"));
        node.power_off();
    }
}

fn flows_leave_a_server_that_only_another_service_still_has() {
    let group = Group::new(1);
    let [old, new] = group.servers;
    let describe_services = |server| {
        [
            ("80", "gone_flows: reset", server),
            ("80/udp", "", server),
            ("81", "", old),
            ("81/udp", "", old),
        ]
        .map(|(port, fields, server)| describe_service(port, fields, &[server]))
        .concat()
    };
    let node = start_single_host(&group, &describe_services(old), &[]);
    let (connection, flow) = (
        open_answered_connection(&group, WEB),
        group.client.connect_udp(WEB),
    );
    assert_eq!(ask(&flow), Some(identify(old)));
    write_services(node, &describe_services(new));
    wait_for("the UDP flow moves", || {
        ask(&flow).unwrap() == identify(new)
    });
    // The client only waits for data, and learns of the end all the same.
    wait_until("the connection is reset", 5000, || {
        has_failed_with(&connection, "ECONNRESET")
    });
}

fn an_address_that_no_other_host_can_take_outlives_its_agent_until_one_can() {
    let group = Group::new(2);
    group.configure(&format!(
        "services:\n{}",
        describe_service("80", "", &group.servers)
    ));
    let owner = group.start(VIP);
    let standby = list_other_nodes(&group, owner)[0];
    set_maintenance(standby, true);
    wait_for("the owner knows that it is alone", || {
        query_member_state(owner, standby) == "maintenance"
    });
    let assert_stays_for_ms = |milliseconds| {
        assert_holds_for_ms("the owner answers", milliseconds, || {
            group.list_owners(VIP) == [owner]
        });
    };
    owner.kill_agent();
    assert_stays_for_ms(1000);
    group.start_agent(owner);
    assert_stays_for_ms(3000);
    owner.signal_agent(StopReason::Shutdown);
    while owner.has_agent() {
        assert_stays_for_ms(10);
    }
    assert_stays_for_ms(1000);
    set_maintenance(standby, false);
    wait_until("the standby has the address", 1000, || {
        group.list_owners(VIP) == [standby]
    });
}

fn the_address_goes_to_a_host_whose_file_has_backends_and_stays_on_the_lan_without_any() {
    let group = Group::new(2);
    let [owner, standby] = start_pair(&group, &describe_service("80", "", &group.servers[..1]));
    write_services(owner, &describe_service("80", "", &[]));
    wait_until_owned_by(&group, VIP, standby);
    wait_until_served_by(&group, WEB, &group.servers[..1]);
    write_services(standby, &describe_service("80", "", &[]));
    wait_for("no backend is left", || {
        query_backends(standby)
            .iter()
            .all(|backend| backend.weight == 0)
    });
    sleep_ms(1000);
    wait_for_stable_owner(&group, VIP);
}

fn a_port_that_becomes_a_range_on_one_host_keeps_its_dsr_connections() {
    let group = Group::new(2);
    let [owner, standby] = start_pair(&group, &describe_service("80", "", &group.servers));
    let service = describe_service("8080", "mode: dsr", &[standby]);
    group
        .nodes
        .iter()
        .for_each(|node| write_services(*node, &service));
    wait_for("the owner uses dsr", || {
        query_backends(owner)
            .iter()
            .any(|backend| backend.forwarding_mode == "dsr")
    });
    let connection = open_answered_connection(&group, SocketAddrV4::new(VIP, PORT_ON_NODES));
    let range = format!(
        "- {{frontend: '{VIP}:8080-8090', mode: dsr, backends: [{{address: {}, node: {}}}]}}",
        standby.ip(),
        standby.name()
    );
    write_services(owner, &range);
    sleep_ms(5000);
    assert!(query_status(owner).config_source.is_latest_config_applied);
    assert_eq!(ask(&connection), Some(identify(standby)));
}

fn a_session_affinity_stays_with_its_server_when_the_mode_changes() {
    const PORTS: [u16; 3] = [3001, 3002, 3003];
    let group = Group::new(2);
    let [owner, standby] = start_pair(&group, &describe_service("81", "", &group.servers));
    // These servers are on the standby. Round robin would move on to the next one.
    PORTS
        .iter()
        .for_each(|port| standby.set_serving(*port, true));
    let backends = PORTS.map(|port| describe_backend(standby, port)).concat();
    let describe = |mode| {
        format!(
            "- {{frontend: '{WEB}', backends: [{backends}], mode: {mode}, session_affinity: 600}}"
        )
    };
    write_services(standby, &describe("dsr"));
    for mode in ["dsr", "nat", "dsr"] {
        write_services(owner, &describe(mode));
        wait_for("the mode is applied", || {
            let backends = query_backends(owner);
            backends
                .iter()
                .filter(|backend| {
                    backend.address.ip() == standby.ip() && backend.forwarding_mode == mode
                })
                .count()
                == 3
        });
        open_answered_connection(&group, WEB);
    }
    let counts = PORTS.map(|port| standby.list_connection_sources(port).len());
    assert!(counts.contains(&3), "{counts:?}");
}
