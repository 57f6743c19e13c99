//! The room in the maps: on a standby, and under a memory limit.

use std::net::UdpSocket;

use naru_lab::{AgentOptions, Lab};

use super::{CLIENT, FAR, Hosts, NODES, SERVER, start_server};
use crate::support::{
    finding_queries::{find_finding, wait_for_finding},
    group::{join_group, write_file},
    scene::{
        NODE, START_TIMEOUT, VIP, assert_contains_all, naru_binary, string_field, wait_until,
        wait_with_timeout,
    },
};

/// Writes the configuration file, and returns the options of an agent with the default flow table.
fn write_config(lab: &Lab, config: &str) -> AgentOptions {
    AgentOptions::new(naru_binary())
        .arg("--config")
        .arg(write_file(lab, "naru.yaml", config))
}

#[test]
fn a_standby_grows_with_its_owners_one_off_flows() {
    let hosts = Hosts::build();
    let service = format!("{{frontend: '{VIP}:514/udp', backends: [192.168.56.103:514]}}");
    let options = write_config(&hosts.lab, &format!("{NODES}\nservices: [{service}]"));
    let options = join_group(&hosts.lab, options, &[]);
    let agents = [NODE, SERVER].map(|node| hosts.lab.start_agent(node, options.clone()).unwrap());
    let _collector = hosts
        .lab
        .netns(FAR)
        .run_inside(|| UdpSocket::bind("0.0.0.0:514").unwrap());
    wait_with_timeout(START_TIMEOUT, "both flow tables have grown", || {
        let send = || {
            for _ in 0..500 {
                let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.send_to(b"log", (VIP, 514)).unwrap();
            }
        };
        hosts.lab.netns(CLIENT).run_inside(send).unwrap();
        agents
            .iter()
            .all(|agent| agent.read_log().contains("resized the flow table"))
    });
}

#[test]
fn services_that_do_not_fit_the_memory_limit_freeze_no_other_and_fit_the_recommended_one() {
    let hosts = Hosts::build();
    let _second_server = start_server(&hosts.lab, FAR);
    let configure = |server: u8, maglev_services: u16| {
        let service = |port, algorithm| {
            format!(
                "{{frontend: '{VIP}:{port}', algorithm: {algorithm}, backends: [192.168.56.{server}:8080]}}"
            )
        };
        let added = (0..maglev_services).map(|number| service(1_000 + number, "maglev"));
        let services = Vec::from_iter(added.chain([service(80, "round-robin")]));
        write_config(&hosts.lab, &format!("services: [{}]", services.join(", ")))
    };
    let limit_to = |mib| hosts.lab.create_memory_launcher(mib).unwrap();
    let wait_for_server = |port: u16, name: &str| {
        wait_until(name, || {
            let answer = hosts.ask(CLIENT, &format!("tcp {VIP} {port} 9"));
            answer.is_some_and(|answer| answer.starts_with(name))
        });
    };
    let launcher = limit_to(128);
    let mut agent = hosts
        .lab
        .start_agent(NODE, configure(102, 0).with_launcher(launcher.clone()))
        .unwrap();
    wait_for_server(80, SERVER);
    configure(102, 5);
    let finding = wait_for_finding(&agent, "maps-full", "trouble");
    let remedy = string_field(&finding, "remedy");
    assert_contains_all(remedy, &["raise the memory limit of 128 MiB to "]);
    configure(103, 5);
    wait_for_server(80, FAR);

    // A restart needs more memory than a cold start: the pinned BPF maps and programs of the
    // stopped agent stay charged to the memory cgroup in which its successor starts.
    agent
        .restart_with(configure(102, 5).with_launcher(launcher))
        .unwrap();
    wait_for_server(80, SERVER);
    wait_for_finding(&agent, "maps-full", "trouble");

    let launcher = limit_to(remedy.split(' ').nth_back(1).unwrap().parse().unwrap());
    agent.detach().unwrap();
    agent
        .restart_with(configure(102, 0).with_launcher(launcher.clone()))
        .unwrap();
    configure(102, 5);
    wait_with_timeout(START_TIMEOUT, "the slots grow", || {
        agent.read_log().contains("resized the slot tables")
    });
    agent
        .restart_with(configure(103, 5).with_launcher(launcher))
        .unwrap();
    (1_000..1_005).for_each(|port| wait_for_server(port, FAR));
    assert_eq!(find_finding(&agent, "maps-full"), None);
}
