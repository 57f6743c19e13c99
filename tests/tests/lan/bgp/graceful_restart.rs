//! The default restart time of BGP's graceful restart, against BIRD.

use std::{thread::sleep, time::Duration};

use naru_lab::{Agent, Lab};
use naru_tests::Bird;

use crate::{
    host::discovery::add_default_route,
    support::{
        group::{self, GroupBuilder},
        scene::wait_until,
    },
};

const CONFIG: &str = "\
services: [{frontend: '10.99.7.1:80', backends: ['192.168.56.103:8080']}]
bgp: {asn: 64512, routers: [{address: 192.168.56.1, asn: 64513}]}";
const ROUTER_CONFIG: &str = "\
router id 192.168.56.1; log stderr all; protocol device {}
template bgp node { local 192.168.56.1 as 64513; passive on; debug { routes }; ipv4 { import all; export none; }; }
protocol bgp nuc01 from node { neighbor 192.168.56.101 as 64512; }
protocol bgp nuc02 from node { neighbor 192.168.56.102 as 64512; }";

fn start_agent(lab: &Lab, config: &str, node: &str, seed: &str) -> Agent {
    add_default_route(lab.netns(node));
    let options = group::join_group(lab, group::write_config(lab, config), &[seed]);
    lab.start_agent(node, options).unwrap()
}

fn has_route(router: &Bird, node: &str) -> bool {
    let routes = router.run_birdc(&format!("show route protocol {node}"));
    routes.contains("10.99.7.1")
}

#[test]
fn only_the_last_advertiser_of_a_route_makes_the_router_wait_long_for_it() {
    let lab = GroupBuilder::nodes(3).build_hosts();
    let router = Bird::start(&lab, ROUTER_CONFIG);
    let wait_for_restart_time = |node: &str, seconds: u16| {
        wait_until(&format!("{node} asks for {seconds} s"), || {
            let session = router.run_birdc(&format!("show protocols all {node}"));
            session.contains(&format!("Restart time: {seconds}\n")) && has_route(&router, node)
        });
    };
    let first = start_agent(&lab, CONFIG, "nuc01", "192.168.56.102");
    wait_for_restart_time("nuc01", 30);
    let second = start_agent(&lab, CONFIG, "nuc02", "192.168.56.101");
    wait_for_restart_time("nuc01", 3);
    wait_for_restart_time("nuc02", 3);

    // The router sees the same end of the session as after a reset of the node.
    second.kill().unwrap();
    wait_until("the shared route is gone", || !has_route(&router, "nuc02"));
    first.stop().unwrap();
    sleep(Duration::from_secs(5));
    assert!(has_route(&router, "nuc01"));
    let log = std::fs::read_to_string(lab.dir().join("bird.log")).unwrap();
    let was_removed = |node: &str| log.contains(&format!("{node}.ipv4 > removed"));
    assert!(was_removed("nuc02") && !was_removed("nuc01"), "{log}");
}

#[test]
fn a_killed_agent_keeps_a_shared_route_whose_connections_need_its_node() {
    let lab = GroupBuilder::nodes(3).build_hosts();
    let router = Bird::start(&lab, ROUTER_CONFIG);
    let config = CONFIG.replace("backends:", "mode: nat, backends:");
    let [_first, second] = [("nuc01", "192.168.56.102"), ("nuc02", "192.168.56.101")]
        .map(|(node, seed)| start_agent(&lab, &config, node, seed));
    wait_until("both nodes advertise the route", || {
        has_route(&router, "nuc01") && has_route(&router, "nuc02")
    });
    second.kill().unwrap();
    sleep(Duration::from_secs(5));
    assert!(has_route(&router, "nuc02"));
}
