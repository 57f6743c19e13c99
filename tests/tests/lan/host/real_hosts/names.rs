//! Backends that have host names.

use std::{fs, net::UdpSocket};

use super::{CLIENT, FAR, Hosts, SERVER, start_server};
use crate::support::{
    finding_queries::{wait_for_finding, wait_until_cleared},
    group::write_config,
    scene::{NODE, VIP, string_field, wait_until},
};

#[test]
fn a_named_backend_follows_its_address_and_keeps_it_through_a_reboot_without_a_resolver() {
    let hosts = Hosts::build();
    let _other_server = start_server(&hosts.lab, FAR);
    let write_etc_file =
        |name: &str, text: &str| fs::write(hosts.lab.dir().join(name), text).unwrap();
    write_etc_file("hosts", "192.168.56.102 web\n");
    write_etc_file("resolv.conf", "nameserver 127.0.0.1\n");
    write_etc_file("nsswitch.conf", "hosts: files dns\n");
    let dir = hosts.lab.dir().display().to_string();
    let script = format!(
        "for file in hosts resolv.conf nsswitch.conf; do mount --bind {dir}/$file /etc/$file; done; exec \"$@\""
    );
    let launcher = ["unshare", "--mount", "sh", "-ec", &script, "sh"].map(String::from);
    let configure = |backends: &str| {
        write_config(
            &hosts.lab,
            &format!("services: [{{frontend: '{VIP}:80', backends: [{backends}]}}]"),
        )
    };
    let options = configure("web:8080, typo:8080").with_launcher(launcher.into());
    let agent = hosts.lab.start_agent(NODE, options).unwrap();
    let wait_for_server = |name: &str| {
        wait_until(name, || {
            hosts
                .ask(CLIENT, &format!("tcp {VIP} 80 9"))
                .is_some_and(|answer| answer.starts_with(name))
        });
    };
    wait_for_server(SERVER);
    let finding = wait_for_finding(&agent, "name-unresolved", "warning");
    assert!(
        string_field(&finding, "cause").contains("typo gets no clients"),
        "{finding}"
    );
    assert!(agent.run_cli(&["backends"]).unwrap().contains("web"));

    configure("web:8080, {address: '192.168.56.103:8080', backup: true}");
    wait_until_cleared(&agent, "name-unresolved");
    for target in ["web", "web:8080"] {
        agent.run_cli(&["drain", target]).unwrap();
        wait_for_server(FAR);
        agent.run_cli(&["drain", target, "--undo"]).unwrap();
        wait_for_server(SERVER);
    }

    configure("web");
    wait_for_finding(&agent, "config-rejected", "warning");
    write_etc_file("hosts", "192.168.56.103 web\n");
    wait_for_server(FAR);
    wait_for_finding(&agent, "config-rejected", "warning");

    configure("web:8080");
    write_etc_file("hosts", "");
    let _silent_resolver = hosts
        .lab
        .netns(NODE)
        .run_inside(|| UdpSocket::bind("127.0.0.1:53"))
        .unwrap()
        .unwrap();
    agent.detach().unwrap();
    agent.restart().unwrap();
    wait_for_server(FAR);
}

#[test]
fn the_hosts_own_name_is_a_backend_at_its_uplink_and_no_other_name_leads_to_localhost() {
    let hosts = Hosts::build();
    let _server = start_server(&hosts.lab, NODE);
    hosts
        .lab
        .write_hosts_file(NODE, "127.0.1.1 intruder\n")
        .unwrap();
    let config = format!(
        "services: [{{frontend: '{VIP}:80', backends: [{NODE}:8080]}}, {{frontend: '{VIP}:81', backends: [{NODE}.test:8080]}},
                    {{frontend: '{VIP}:82', backends: [intruder:8080]}}]"
    );
    let agent = hosts.start_agent(&config, &[]);
    for port in [80, 81] {
        hosts.wait_until_served(CLIENT, &format!("tcp {VIP} {port} 9"));
    }
    assert_eq!(hosts.ask(CLIENT, &format!("tcp {VIP} 82 9")), None);
    let backends = agent.run_cli(&["backends"]).unwrap();
    assert!(
        backends.contains("192.168.56.101:8080") && !backends.contains("127.0."),
        "{backends}"
    );
}
