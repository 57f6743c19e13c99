//! The words of the commands about a plain host's services.

use super::{CLIENT, Hosts, NODES, SERVER};
use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{join_group, write_config},
    probe::keep_requesting,
    scene::{NODE, URL, VIP, assert_contains_all, cli_json, find_row, string_field, wait_until},
};

#[test]
fn a_refusing_backend_is_a_trouble_only_while_no_other_takes_its_clients() {
    let hosts = Hosts::build();
    let configure = |other_port: u16| {
        let backends = format!("['192.168.56.102:8081', '192.168.56.102:{other_port}']");
        format!("services: [{{name: web, frontend: '{VIP}:80', backends: {backends}}}]")
    };
    let agent = hosts.start_agent(&configure(8082), &[]);
    let _traffic = keep_requesting(&hosts.lab, URL);
    let finding = wait_for_own_finding(&agent, "backend-refuses", "trouble", "-/web:80");
    assert_contains_all(string_field(&finding, "cause"), &["clients of web:80 fail"]);

    write_config(&hosts.lab, &configure(8080));
    wait_until("the check passes and names the backend", || {
        let status = agent.run_cli(&["status", "--check"]).unwrap_or_default();
        status.contains(
            "WARNING: backend 192.168.56.102:8081 of web:80 refuses connections, so its clients go",
        )
    });
}

#[test]
fn a_closed_udp_port_is_called_a_refusal() {
    let hosts = Hosts::build();
    let service =
        format!("{{name: log, frontend: '{VIP}:514/udp', backends: '192.168.56.102:514'}}");
    let agent = hosts.start_agent(&format!("services: [{service}]"), &[]);
    wait_until("the status names the ICMP error", || {
        hosts.ask(CLIENT, &format!("udp {VIP} 514 9"));
        let status = agent.run_cli(&["status"]).unwrap();
        assert!(!status.contains("does not answer"), "{status}");
        status.contains("backend 192.168.56.102:514 answers with \"port unreachable\"")
    });
}

#[test]
fn a_service_whose_only_backend_is_on_a_dead_node_names_that_node_before_a_client_tries() {
    let hosts = Hosts::build();
    let service = format!("{{name: web, frontend: '{VIP}:80', backends: '192.168.56.102:8080'}}");
    let [agent, _peer] = hosts.start_pair(&service);
    wait_until("the hosts know each other", || {
        cli_json(&agent, "status")["gossip"]["members"][SERVER]["state"] == "ready"
    });
    hosts.lab.block_traffic(SERVER).unwrap();
    let finding = wait_for_own_finding(&agent, "no-backend", "trouble", "-/web:80");
    assert_contains_all(
        string_field(&finding, "cause"),
        &["on node nuc02, which does not answer"],
    );
    assert_contains_all(string_field(&finding, "remedy"), &["bring node nuc02 back"]);
    hosts.lab.unblock_traffic(SERVER).unwrap();
    wait_until_cleared(&agent, "no-backend");
}

#[test]
fn explain_and_owner_say_how_clients_find_each_kind_of_frontend() {
    let hosts = Hosts::build();
    let frontends = [
        ("virtual", "192.168.56.11:80"),
        ("floating", "192.168.56.12:80"),
        ("own", "192.168.56.101:81"),
        ("wildcard", "0.0.0.0:82"),
    ];
    let services = frontends.map(|(name, frontend)| {
        format!("{{name: {name}, frontend: '{frontend}', backends: '192.168.56.102:8080'}}")
    });
    let config = format!(
        "floating_addresses: [{{addresses: [192.168.56.12]}}]\nservices: [{}]",
        services.join(", ")
    );
    let agent = hosts.start_agent(&config, &[]);
    let run = |line: &str| agent.run_cli(&Vec::from_iter(line.split(' '))).unwrap();
    for (ip, port, service, announcer) in [
        ("192.168.56.11", 80, "virtual:80", "by nuc01"),
        ("192.168.56.12", 80, "floating:80", "by nuc01"),
        ("192.168.56.101", 81, "own:81", "by the kernel"),
        ("192.168.56.101", 82, "wildcard:82", "by the kernel"),
    ] {
        hosts.wait_until_served(CLIENT, &format!("tcp {ip} {port} 9"));
        let (explained, owner) = (
            run(&format!("explain 192.168.56.1 {ip}:{port}")),
            run(&format!("owner {ip}")),
        );
        assert_contains_all(
            &explained,
            &[
                &format!("service:   {service}"),
                &format!("announced: {announcer}"),
            ],
        );
        assert!(
            owner.contains(service) && !owner.contains("no node") && !owner.contains("no known"),
            "{owner}"
        );
    }
    for command in [
        "status",
        "services",
        "backends",
        "top --once",
        "owner 192.168.56.11",
    ] {
        let text = run(command);
        assert!(
            text.contains("virtual:80") && !text.contains("-/"),
            "{text}"
        );
    }
    find_row(&cli_json(&agent, "services"), "name", "-/virtual:80");
}

#[test]
fn a_node_that_announces_nothing_is_not_elected_and_names_the_node_that_counts_the_clients() {
    let hosts = Hosts::build();
    let service = format!("{{name: web, frontend: '{VIP}:80', backends: '192.168.56.102:8080'}}");
    let options = write_config(&hosts.lab, &format!("{NODES}\nservices: [{service}]"));
    let options = join_group(&hosts.lab, options, &[]);
    // The election prefers nuc02.
    let standby = hosts
        .lab
        .start_agent(SERVER, options.clone().arg("--no-announce"))
        .unwrap();
    let owner = hosts.lab.start_agent(NODE, options).unwrap();
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    let note = "the clients of web:80 arrive at nuc01, and are counted there";
    for command in ["services", "backends"] {
        wait_until(note, || standby.run_cli(&[command]).unwrap().contains(note));
        assert!(!owner.run_cli(&[command]).unwrap().contains("note:"));
    }
}
