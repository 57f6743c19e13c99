//! A node without a group allocates addresses, and keeps them while it has no agent.

use std::{net::SocketAddrV4, time::Duration};

use lb_api::{AddressPoolReport, Reply, Request};
use naru_simulation::{Host, StopReason, now, sleep_ms, wait_until};

use super::support::{
    Service, assert_holds_for_ms, create_cluster, describe_pool, find_own_finding, is_served_by,
    query_allocation_failure, query_services, query_status, start_with_options, wait_for,
    wait_for_frontend, wait_for_own_finding, wait_until_owned_by, write_manifest,
};
use crate::{
    group::{Group, Mode, VIP},
    traffic::Traffic,
};

crate::list_tests! {
    vip_allocations_survive_agent_restarts_while_other_services_come_and_go: 1,
    a_pool_skips_network_and_broadcast_addresses_and_addresses_used_by_other_hosts: 1,
    after_the_agent_is_killed_arp_for_the_vip_is_answered_for_about_a_minute_and_then_stops: 1,
    an_agent_that_is_killed_while_it_switches_to_a_larger_flow_table_costs_no_client: 6,
    an_exhausted_pool_from_a_metallb_config_map_allocates_again_when_a_service_is_deleted: 1,
}

fn start_node(pool: &str) -> (Group, Host) {
    let group = create_cluster(1);
    let node = group.nodes[0];
    write_manifest(&[node], "pool", &describe_pool(pool, ""));
    start_with_options(node, &[]);
    (group, node)
}

fn query_pools(node: Host) -> AddressPoolReport {
    let Ok(Reply::Pools(report)) = node.request(&Request::Pools) else {
        panic!("the agent lists no pools");
    };
    report
}

fn count_allocated_addresses(node: Host) -> usize {
    let pools = query_pools(node).pools;
    pools.iter().map(|pool| pool.allocations.len()).sum()
}

fn vip_allocations_survive_agent_restarts_while_other_services_come_and_go() {
    let (group, node) = start_node("10.0.0.11-10.0.0.13");
    // `early` sorts first by name, but gets the second address because it is created second.
    let [gone, early, late] = [("gone", 11), ("early", 12), ("late", 13)]
        .map(|(name, number)| Service::from_pool(name, number, &group.servers));
    let assert_allocated_and_served = |services: &[&Service]| {
        for service in services {
            wait_for_frontend(&[node], service);
            service.assert_served(&group);
        }
    };
    for service in [&gone, &early] {
        service.write(&[node]);
        assert_allocated_and_served(&[service]);
    }
    gone.remove(&[node]);
    wait_for("the address is released", || {
        count_allocated_addresses(node) == 1
    });
    node.stop_agent(StopReason::Shutdown);
    start_with_options(node, &[]);
    assert_allocated_and_served(&[&early]);
    node.kill_agent();
    early.assert_served(&group);
    late.write(&[node]);
    gone.write(&[node]);
    start_with_options(node, &[]);
    assert_allocated_and_served(&[&early, &gone, &late]);

    // The addresses also keep working if the next agent finds an invalid manifest.
    write_manifest(&[node], "broken", "kind: Service\n");
    start_with_options(node, &[]);
    assert_allocated_and_served(&[&early, &gone, &late]);
    assert_eq!(count_allocated_addresses(node), 3);
    node.remove_file("manifests/broken.yaml");
    sleep_ms(500);
    assert_allocated_and_served(&[&early]);
}

fn a_pool_skips_network_and_broadcast_addresses_and_addresses_used_by_other_hosts() {
    let other_host = Host::add("other", 1);
    let (group, node) = start_node("10.0.0.0-10.0.0.2, 10.0.0.255/32");
    let web = Service::from_pool("web", 2, &group.servers);
    web.write(&[node]);
    web.assert_served(&group);
    for (name, number, reason) in [
        ("asks", 1, "hardware address "),
        ("edge", 255, "the broadcast address"),
    ] {
        Service::new(name, number, &group.servers).write(&[node]);
        wait_for("a finding gives the reason for the refusal", || {
            let cause = find_own_finding(node, "no-address", "trouble", &format!("default/{name}"));
            cause.is_some_and(|cause| cause.contains(reason))
        });
    }
    other_host.set_serving(80, true);
    assert!(!node.answers_for(other_host.ip()));
    assert!(is_served_by(
        &group,
        SocketAddrV4::new(other_host.ip(), 80),
        &[other_host]
    ));
}

fn after_the_agent_is_killed_arp_for_the_vip_is_answered_for_about_a_minute_and_then_stops() {
    let (group, node) = start_node("10.0.0.11/32");
    Service::new("web", 11, &group.servers).write(&[node]);
    wait_until_owned_by(&group, VIP, node);
    // A restart before the end of the lease leaves no request unanswered.
    node.start_agent(&[
        format!("--manifests={}", node.path("manifests").display()),
        "--max-flows=8192".to_owned(),
    ]);
    assert_holds_for_ms("ARP is answered during a restart", 3000, || {
        node.answers_for(VIP)
    });
    assert!(node.status().is_some());

    node.kill_agent();
    let killed_at = now();
    wait_until("ARP is no longer answered", 70_000, || {
        !node.answers_for(VIP)
    });
    assert!(
        now() > killed_at + Duration::from_secs(50),
        "the lease ends too early"
    );
    start_with_options(node, &[]);
    assert!(node.answers_for(VIP));
}

/// The server is on the node, so its requests and its replies pass different hooks.
fn an_agent_that_is_killed_while_it_switches_to_a_larger_flow_table_costs_no_client() {
    /// Each of the two links gets the new agent's program, a relay, and the program of the new table.
    const LINK_UPDATE_COUNT: u64 = 6;
    let group = Group::new(1);
    let node = group.nodes[0];
    node.write_file("config/naru.yaml", &group.describe_services(Mode::Dsr, ""));
    let start_agent = |max_flows: u32| {
        let config = format!("--config={}", node.path("config/naru.yaml").display());
        node.start_agent(&[config, format!("--max-flows={max_flows}")]);
    };
    start_agent(1024);
    wait_until_owned_by(&group, VIP, node);
    let mut traffic = Traffic::start(group.client);
    traffic.run_for_ms(500);
    let count_pins = || std::fs::read_dir(node.path("pin/v0")).unwrap().count();
    let pins_at_rest = count_pins();

    start_agent(4096);
    node.kill_agent_at_link_update((naru_simulation::seed() % LINK_UPDATE_COUNT) as u32);
    traffic.run_for_ms(6000);
    assert!(!node.has_agent());
    traffic.assert_connections_work(|_| true);

    start_agent(4096);
    traffic.run_for_ms(5000);
    traffic.assert_connections_work(|_| true);
    assert_eq!(count_pins(), pins_at_rest);
}

fn an_exhausted_pool_from_a_metallb_config_map_allocates_again_when_a_service_is_deleted() {
    const CONFIG_MAP: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {namespace: metallb-system, name: config},
        data: {config: 'address-pools: [{name: lan, protocol: layer2, addresses: [10.0.0.11-10.0.0.13]}]'}}";
    const REASON: &str = "address is left in pool lan; add addresses, or remove Services";
    let group = create_cluster(1);
    let node = group.nodes[0];
    write_manifest(&[node], "pool", CONFIG_MAP);
    start_with_options(node, &[]);
    let [first, second, third] = [("first", 11), ("second", 12), ("third", 13)]
        .map(|(name, number)| Service::from_pool(name, number, &group.servers));
    // This Service will get the address of the second, and has servers of its own.
    let fourth = Service {
        target_port: 4000,
        ..Service::from_pool("fourth", 12, &group.servers)
    };
    let assert_allocated_and_served = |services: &[&Service]| {
        for service in services {
            wait_for_frontend(&[node], service);
            let holders = &query_pools(node).pools[0].allocations[&service.ip().into()];
            let holders = Vec::from_iter(holders.iter().map(ToString::to_string));
            assert_eq!(holders, [format!("default/{}", service.name)]);
            service.assert_served(&group);
        }
    };
    let assert_refused = |service: &Service| {
        service.write(&[node]);
        let name = format!("default/{}", service.name);
        wait_for_own_finding(node, "no-address", "trouble", &name);
        let status = query_status(node);
        let mut findings = status.list_findings().iter();
        let finding = findings.find(|finding| finding.subject == name);
        let mut ports = query_services(node).into_iter();
        let port = ports.find(|port| port.name.starts_with(&name)).unwrap();
        assert!(port.frontends.is_empty());
        for text in [
            finding.map(ToString::to_string),
            port.no_address_reason,
            query_allocation_failure(node, service.name),
        ] {
            assert!(
                text.as_ref().is_some_and(|text| text.contains(REASON)),
                "{text:?}"
            );
        }
    };
    for service in [&first, &second, &third] {
        service.write(&[node]);
        assert_allocated_and_served(&[service]);
    }
    assert_refused(&fourth);
    let pool = &query_pools(node).pools[0];
    assert_eq!((pool.in_use.v4, pool.free.v4), (3, 0));
    assert_allocated_and_served(&[&first, &second, &third]);

    second.remove(&[node]);
    assert_allocated_and_served(&[&fourth, &first, &third]);
    // The deleted Service returns, but its former address now belongs to another Service.
    assert_refused(&second);
    assert_allocated_and_served(&[&fourth]);
}
