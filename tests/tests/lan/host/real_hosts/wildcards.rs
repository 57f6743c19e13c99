//! Frontends that share an address or a port with the programs of the host.

use std::net::IpAddr;

use naru_lab::IpFamilies;

use super::{CLIENT, FAR, Hosts, SERVER, start_server};
use crate::support::{
    finding_queries::{wait_for_finding, wait_until_cleared},
    group::write_config,
    scene::{NODE, VIP, string_field, wait_until},
};

#[test]
fn a_wildcard_serves_present_later_and_floating_addresses_in_both_families() {
    let hosts = Hosts::build();
    let [own, server] =
        [101, 102].map(|host| IpFamilies::DualStack.map_address([192, 168, 56, host].into()));
    let config = format!(
        "services: [{{name: web, frontends: [':80', '[::]:80', '*:80/udp', '[::]:80/udp'], backends: ['{}:8080', '[{}]:8080']}}]",
        server[0], server[1]
    );
    let _agent = hosts.start_agent(&config, &[]);
    let wait_until_served_at = |ips: &[IpAddr]| {
        for ip in ips {
            for protocol in ["tcp", "udp"] {
                hosts.wait_until_served(CLIENT, &format!("{protocol} {ip} 80 9"));
            }
        }
    };
    wait_until_served_at(&own);
    hosts.run(NODE, "ip address add 192.168.56.111/24 dev eth0");
    write_config(
        &hosts.lab,
        &format!("{config}\nfloating_addresses: [{{addresses: {VIP}}}]"),
    );
    wait_until_served_at(&[VIP.into(), [192, 168, 56, 111].into()]);
}

#[test]
fn a_listener_keeps_its_port_from_a_wildcard_even_without_the_agent_and_outside_the_source_ranges()
{
    let hosts = Hosts::build();
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let config = "services: [{frontends: [':8080', ':8080/udp'], backends: [192.168.56.102], source_ranges: [192.168.56.103/32]}]";
    let agent = hosts.start_agent(config, &["--cgroup", cgroup.path().to_str().unwrap()]);
    let assert_server = |expected: &str| {
        for protocol in ["tcp", "udp"] {
            let ask_at = |ip| hosts.ask_in_cgroup(&cgroup, &format!("{protocol} {ip} 8080 9"));
            let answers = [
                hosts
                    .ask(FAR, &format!("{protocol} 192.168.56.101 8080 9"))
                    .unwrap(),
                ask_at("127.0.0.1").unwrap(),
                // The host's own name leads here. The listener's UDP replies would come from 127.0.0.1.
                ask_at(if protocol == "udp" && expected == NODE {
                    "127.0.0.1"
                } else {
                    "127.0.1.1"
                })
                .unwrap(),
            ];
            assert!(
                answers.iter().all(|answer| answer.starts_with(expected)),
                "{protocol}: {answers:?}"
            );
        }
    };
    assert_server(SERVER);
    assert_eq!(hosts.ask(CLIENT, "tcp 192.168.56.101 8080 9"), None);
    agent.stop().unwrap();
    let listener = start_server(&hosts.lab, NODE);
    assert_server(NODE);
    assert!(hosts.ask(CLIENT, "tcp 192.168.56.101 8080 9").is_some());
    agent.restart().unwrap();
    wait_for_finding(&agent, "port-in-use", "warning");
    listener.kill().unwrap();
    assert_server(SERVER);
    wait_until_cleared(&agent, "port-in-use");
}

#[test]
fn the_status_names_a_port_of_the_host_that_clients_ask_a_virtual_ip_for() {
    let hosts = Hosts::build();
    let _listener = start_server(&hosts.lab, NODE);
    let config = format!("services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}]");
    let agent = hosts.start_agent(&config, &[]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    assert_eq!(hosts.ask(CLIENT, &format!("tcp {VIP} 8080 9")), None);
    let finding = wait_for_finding(&agent, "host-port-dropped", "hint");
    assert!(
        string_field(&finding, "cause").contains(":8080/tcp"),
        "{finding}"
    );
    write_config(
        &hosts.lab,
        &format!("{config}\nfloating_addresses: [{{addresses: {VIP}}}]"),
    );
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 8080 9"));
    wait_until_cleared(&agent, "host-port-dropped");
}

#[test]
fn a_listener_of_a_persons_account_takes_no_clients_from_a_wildcard() {
    let hosts = Hosts::build();
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let config = "services: [{frontends: [':8080', ':8080/udp'], backends: [192.168.56.102]}]";
    let agent = hosts.start_agent(config, &["--cgroup", cgroup.path().to_str().unwrap()]);
    let program = include_str!("../../real_hosts.py");
    let arguments = [
        "--reuid=1000",
        "/usr/bin/python3",
        "-Sc",
        program,
        "serve",
        NODE,
    ];
    let log = hosts.lab.dir().join("listener.log");
    let listener = hosts
        .lab
        .netns(NODE)
        .spawn_process("setpriv", &arguments, &log)
        .unwrap();
    let finding = wait_for_finding(&agent, "port-in-use", "warning");
    assert!(
        string_field(&finding, "cause").contains("user 1000"),
        "{finding}"
    );
    for protocol in ["tcp", "udp"] {
        let answers = [
            hosts.ask(CLIENT, &format!("{protocol} 192.168.56.101 8080 9")),
            hosts.ask_in_cgroup(&cgroup, &format!("{protocol} 127.0.0.1 8080 9")),
        ];
        for answer in answers {
            assert!(answer.unwrap().starts_with(SERVER), "{protocol}");
        }
    }
    listener.kill().unwrap();
    let _of_root = start_server(&hosts.lab, NODE);
    wait_until("root's listener has the port", || {
        let answer = hosts.ask(CLIENT, "tcp 192.168.56.101 8080 9");
        answer.is_some_and(|answer| answer.starts_with(NODE))
    });
}
