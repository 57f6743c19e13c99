//! Findings: each fault raises its own after at most one try, nothing else raises one, and its remedy clears it.
//! This file has the common mistakes of users.

mod advice;
mod capacity;
mod causes;
mod configuration;
pub mod errors;
pub mod false_witnesses;
pub mod filter_rules;
pub mod firewall_remedies;
mod forward_bans;
mod host;
pub mod host_faults;
mod kubernetes;
pub mod problems;
pub mod remedies;
pub mod self_test;

use std::{
    net::{Ipv4Addr, UdpSocket},
    thread,
    time::Duration,
};

use naru_lab::{Agent, Lab, Protocol, ServiceSpec};
use naru_tests::Bird;

use crate::{
    forwarding::plain_servers::start_nginx,
    host::discovery::add_default_route,
    support::{
        finding_queries::{
            extract_quoted_remedy, find_finding, wait_for_finding, wait_for_own_finding,
            wait_until_cleared,
        },
        group::{self, GroupBuilder, other_nodes, wait_for_stable_owner},
        probe,
        scene::{
            self, NODE, NODE_ADDRESS, Scene, URL, VIP, assert_contains_all, cli_json, string_field,
            wait_until,
        },
    },
};

/// Longer than the BPF program keeps the sample of a connection attempt.
const BEYOND_SAMPLE_LIFETIME: Duration = Duration::from_secs(8);
/// Longer than the delays after which the agent reports that an address has no owner.
const BEYOND_REPORT_DELAYS: Duration = Duration::from_secs(7);
const ROUTED_VIP: Ipv4Addr = Ipv4Addr::new(10, 99, 7, 1);

fn run_check(agent: &Agent, args: &[&str]) -> i32 {
    let mut command = agent.cli_command(&[&["status", "--check"], args].concat());
    command.output().unwrap().status.code().unwrap()
}

fn is_served(lab: &Lab, address: Ipv4Addr) -> bool {
    let curl = format!("curl -sS --max-time 1 http://{address}/");
    lab.netns("client").run_shell(&curl).is_ok()
}

fn build_pool(addresses: &str) -> String {
    format!(
        "{{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {{name: lan}}, spec: {{addresses: [{addresses}]}}}}\n---\n\
         {{apiVersion: metallb.io/v1beta1, kind: L2Advertisement, metadata: {{name: lan}}}}\n"
    )
}

fn start_with_pool(addresses: &str, service: &ServiceSpec) -> Scene {
    let scene = Scene::with_apps(&["web"], 1, &build_pool(addresses), &[]);
    scene.expose_service(service);
    scene
}

fn replace_pool(scene: &Scene, addresses: &str) {
    scene
        .manifests
        .write_file("pools.yaml", &build_pool(addresses))
        .unwrap();
}

#[test]
fn a_pool_in_no_subnet_is_named_until_it_is_moved_into_the_suggested_one() {
    let service = ServiceSpec::new("web", VIP, 80, 3000).with_pool_address();
    let scene = start_with_pool("192.168.1.240/32", &service);
    add_default_route(scene.node());
    let finding = wait_for_finding(&scene.agent, "address-outside-subnets", "warning");
    assert_eq!(finding["subject"], "192.168.1.240");
    assert_contains_all(string_field(&finding, "remedy"), &["192.168.56.0/24"]);
    replace_pool(&scene, &format!("{VIP}/32"));
    wait_until_cleared(&scene.agent, "address-outside-subnets");
    wait_until("clients are served", || is_served(&scene.lab, VIP));
}

#[test]
fn a_service_without_an_address_fails_the_check_and_a_rejected_pool_is_called_invalid() {
    let service = ServiceSpec::new("web", VIP, 80, 3000).with_pool_address();
    let service = service.with_annotation("metallb.io/address-pool", "other");
    let scene = start_with_pool("192.168.56.30/32", &service);
    let write_other_pool = |addresses: &str| {
        let pool = build_pool(addresses).replace("lan", "other");
        scene.manifests.write_file("other.yaml", &pool).unwrap();
    };
    let finding = wait_for_finding(&scene.agent, "no-address", "trouble");
    assert_eq!(finding["subject"], "default/web");
    assert_eq!(run_check(&scene.agent, &[]), 4);
    assert_contains_all(&scene.cli_text("status"), &[" 1/1"]);
    write_other_pool("192.168.56.19-192.168.56.11");
    wait_for_finding(&scene.agent, "config-rejected", "warning");
    let finding = wait_for_finding(&scene.agent, "no-address", "trouble");
    assert_contains_all(
        string_field(&finding, "cause"),
        &["pool other is not valid"],
    );
    write_other_pool(&format!("{VIP}/32"));
    wait_until_cleared(&scene.agent, "no-address");
    wait_until_cleared(&scene.agent, "config-rejected");
    wait_until("clients are served", || is_served(&scene.lab, VIP));
}

#[test]
fn a_pool_of_the_nodes_own_address_gets_the_advice_to_request_it_and_then_passes_the_check() {
    let service = ServiceSpec::new("web", VIP, 80, 3000).with_pool_address();
    let scene = start_with_pool(&format!("{NODE_ADDRESS}/32"), &service);
    let finding = wait_for_finding(&scene.agent, "no-address", "trouble");
    let (field, value) = extract_quoted_remedy(&finding).split_once(": ").unwrap();
    scene.expose_service(&service.with_spec_field(field, value));
    wait_until("clients are served", || is_served(&scene.lab, NODE_ADDRESS));
    thread::sleep(BEYOND_REPORT_DELAYS);
    assert_eq!(
        run_check(&scene.agent, &[]),
        0,
        "{}",
        scene.cli_text("status")
    );
}

#[test]
fn an_agent_that_has_only_the_maps_of_its_predecessor_fails_the_check_until_its_file_is_valid() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let _server = start_nginx(&lab, NODE, &["8080"]);
    let config = format!("services: [{{frontend: '{VIP}:80', backends: ['{NODE_ADDRESS}:8080']}}]");
    let agent = lab
        .start_agent(NODE, group::write_config(&lab, &config))
        .unwrap();
    agent.stop().unwrap();
    // An earlier release has saved no copy of the file.
    std::fs::remove_dir_all(agent.state_dir().join("last-valid")).unwrap();
    group::write_config(&lab, "services: [");
    agent.restart().unwrap();
    wait_for_finding(&agent, "no-configuration", "trouble");
    assert_eq!(run_check(&agent, &[]), 4);
    group::write_config(&lab, &config);
    wait_until_cleared(&agent, "no-configuration");
    wait_until("clients are served", || is_served(&lab, VIP));
}

#[test]
fn one_refused_try_is_shown_on_every_node_until_the_target_port_is_corrected() {
    let right = ServiceSpec::new("nest-server", VIP, 80, 3000);
    let builder = GroupBuilder::nodes(2).with_pods("nest-server", 1);
    let cluster = builder
        .with_services([ServiceSpec::new("nest-server", VIP, 80, 3001)])
        .start();
    let owner = wait_for_stable_owner(&cluster);
    let standby = cluster.agent(&other_nodes(&cluster, &owner)[0]).unwrap();
    assert!(!is_served(cluster.lab(), VIP));
    let finding = wait_for_finding(standby, "backend-refuses", "trouble");
    assert_eq!(finding["node"], owner);
    assert_eq!(finding["subject"], scene::TCP_SERVICE);
    thread::sleep(BEYOND_SAMPLE_LIFETIME);
    assert_eq!(find_finding(standby, "backend-refuses"), Some(finding));
    assert_eq!(run_check(cluster.agent(&owner).unwrap(), &[]), 4);
    assert_eq!(run_check(standby, &[]), 0);
    assert_eq!(run_check(standby, &["--group"]), 4);

    scene::expose_service(cluster.lab(), cluster.manifests(), &right);
    wait_until("the group passes the check", || {
        run_check(standby, &["--group"]) == 0
    });
    wait_until("clients are served", || is_served(cluster.lab(), VIP));
}

#[test]
fn a_pod_that_ignores_three_slow_queries_is_named_until_it_answers_one() {
    let service = ServiceSpec::new("web", VIP, 53, 53).with_protocol(Protocol::Udp);
    let scene = start_with_pool(&format!("{VIP}/32"), &service);
    let pod = scene.lab.netns(&scene.pods()[0].name);
    let server = pod
        .run_inside(|| UdpSocket::bind("0.0.0.0:53"))
        .unwrap()
        .unwrap();
    wait_until("the VIP is announced", || {
        !scene.announced_vips().is_empty()
    });
    let query = |timeout| {
        let query = || probe::query_udp_in_current_netns(0, probe::socket_addr(VIP, 53), timeout);
        scene.lab.netns("client").run_inside(query).unwrap()
    };
    // These are the retries of dig.
    for _ in 0..3 {
        query(Duration::from_secs(5)).unwrap_err();
    }
    wait_for_finding(&scene.agent, "backend-silent", "trouble");

    thread::spawn(move || {
        server.set_read_timeout(Some(scene::WAIT_TIMEOUT)).unwrap();
        while let Ok((_, client)) = server.recv_from(&mut [0; 64]) {
            server.send_to(b"pod", client).unwrap();
        }
    });
    wait_until("an answered query ends the finding", || {
        query(Duration::from_secs(1)).is_ok() && run_check(&scene.agent, &[]) == 0
    });
}

#[test]
fn the_rule_that_the_status_prints_opens_a_firewall_that_drops_the_backends_port_in_mode_dsr() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    let hosts = ["nuc01", "nuc02"];
    let _servers = hosts.map(|host| start_nginx(&lab, host, &["8080"]));
    for host in hosts {
        let firewall = "iptables -A INPUT -i lo -j ACCEPT && iptables -A INPUT -p tcp --dport 80 -j ACCEPT \
                        && iptables -A INPUT -s 192.168.56.100/30 -j ACCEPT && iptables -P INPUT DROP";
        lab.netns(host).run_shell(firewall).unwrap();
    }
    let config = format!(
        "nodes: {{nuc01: 192.168.56.101, nuc02: 192.168.56.102}}\n\
         services: [{{frontend: '{VIP}:80', mode: dsr, backends: ['192.168.56.101:8080', '192.168.56.102:8080']}}]"
    );
    let options = group::write_config(&lab, &config);
    let addresses = ["192.168.56.101", "192.168.56.102"];
    let agents = group::start_members(&lab, options, addresses);
    let _traffic = probe::keep_requesting(&lab, URL);
    // Once one host serves the clients, the other's finding is only a warning.
    let findings: Vec<_> = agents
        .iter()
        .map(|agent| wait_for_own_finding(agent, "host-firewall-drops", "trouble", VIP))
        .collect();
    for ((agent, address), finding) in agents.iter().zip(addresses).zip(findings) {
        let command = extract_quoted_remedy(&finding);
        let rule = format!("-d {address} -p tcp --dport 8080 -j ACCEPT");
        assert!(command.ends_with(&rule), "{finding}");
        lab.netns(agent.node_name()).run_shell(command).unwrap();
    }
    wait_until("clients are served", || {
        (0..10).all(|_| is_served(&lab, VIP))
    });
    wait_until_cleared(&agents[0], "host-firewall-drops");
}

#[test]
fn a_pod_that_answers_only_its_node_is_a_warning_until_a_client_is_served() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let pod = scene.lab.netns(&scene.pods()[0].name);
    pod.run_shell("iptables -A INPUT ! -s 10.244.0.0/16 -j DROP")
        .unwrap();
    let _traffic = probe::keep_requesting(&scene.lab, URL);
    wait_for_finding(&scene.agent, "dropped-behind-host", "warning");
    assert_eq!(run_check(&scene.agent, &[]), 0);
    pod.run_shell("iptables -F INPUT").unwrap();
    wait_until_cleared(&scene.agent, "dropped-behind-host");
}

/// Starts an agent that advertises `ROUTED_VIP` to the machine `client`, for a server on its own host.
fn start_with_routed_service(lab: &Lab) -> Agent {
    let config = format!(
        "services: [{{frontend: '{ROUTED_VIP}:80', backends: ['{NODE_ADDRESS}:8080']}}]\n\
         bgp: {{asn: 64512, routers: [{{address: 192.168.56.1, asn: 64513}}]}}"
    );
    add_default_route(lab.netns(NODE));
    lab.start_agent(NODE, group::write_config(lab, &config))
        .unwrap()
}

fn build_bird_config(import: &str) -> String {
    format!(
        "router id 192.168.56.1; protocol device {{}} protocol kernel {{ ipv4 {{ export all; }}; }}
         protocol bgp node {{ local 192.168.56.1 as 64513; neighbor {NODE_ADDRESS} as 64512; passive on;
                              ipv4 {{ import {import}; export none; }}; }}"
    )
}

#[test]
fn a_router_that_rejects_the_routes_gets_a_hint_and_its_proxy_arp_is_no_conflict() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let _server = start_nginx(&lab, NODE, &["8080"]);
    let (router, client) = (
        Bird::start(&lab, &build_bird_config("none")),
        lab.netns("client"),
    );
    client
        .run_ip_batch(&format!("address add {ROUTED_VIP}/32 dev lo"))
        .unwrap();
    let agent = start_with_routed_service(&lab);
    wait_for_finding(&agent, "routes-unused", "hint");
    assert_eq!(find_finding(&agent, "address-in-use"), None);
    assert_eq!(
        run_check(&agent, &[]),
        0,
        "{}",
        cli_json(&agent, "status")["findings"]
    );

    client
        .run_ip_batch(&format!("address delete {ROUTED_VIP}/32 dev lo"))
        .unwrap();
    group::write_file(&lab, "bird.conf", &build_bird_config("all"));
    router.run_birdc("configure");
    wait_until("clients are served", || is_served(&lab, ROUTED_VIP));
    wait_until_cleared(&agent, "routes-unused");
}

#[test]
fn the_rule_that_the_status_prints_lets_clients_of_the_lan_through_a_stateful_router() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    let _server = start_nginx(&lab, NODE, &["8080"]);
    let (router, client) = (lab.netns("client"), lab.netns("nuc02"));
    let _bird = Bird::start(&lab, &build_bird_config("all"));
    let sysctls = [
        ("ipv4/ip_forward", "1"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/eth0/send_redirects", "0"),
    ];
    router.set_sysctls(&sysctls).unwrap();
    router
        .run_shell("iptables -A FORWARD -m conntrack --ctstate INVALID -j DROP")
        .unwrap();
    client
        .run_ip_batch(&format!("route add {ROUTED_VIP} via 192.168.56.1"))
        .unwrap();
    let agent = start_with_routed_service(&lab);
    let is_client_served = || {
        client
            .run_shell(&format!("curl -sS --max-time 1 http://{ROUTED_VIP}/"))
            .is_ok()
    };
    wait_until("the router has the route", || is_served(&lab, ROUTED_VIP));
    let mut finding = None;
    wait_until("the status names the router", || {
        assert!(!is_client_served());
        finding = find_finding(&agent, "router-drops-handshakes")
            .filter(|finding| finding["severity"] == "warning");
        finding.is_some()
    });
    // The SYNs of a scan look the same.
    assert_eq!(run_check(&agent, &[]), 0);
    router
        .run_shell(extract_quoted_remedy(&finding.unwrap()))
        .unwrap();
    wait_until("a served client ends the finding", || {
        is_client_served() && find_finding(&agent, "router-drops-handshakes").is_none()
    });
}

#[test]
fn an_agent_whose_pins_end_with_its_container_says_so_and_promises_no_balancing() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let hide_bpffs = r#"while umount --lazy /sys/fs/bpf 2>/dev/null; do :; done; exec "$@""#;
    let launcher = ["unshare", "--mount", "sh", "-c", hide_bpffs, "-"].map(String::from);
    let options = scene::agent_options(&manifests);
    let mut agent = lab
        .start_agent(NODE, options.clone().with_launcher(launcher.into()))
        .unwrap();
    wait_for_finding(&agent, "pins-private", "warning");
    agent.stop().unwrap();
    assert!(!agent.read_log().contains("keeps balancing"));

    agent.restart_with(options).unwrap();
    assert_eq!(find_finding(&agent, "pins-private"), None);
    wait_until("clients are served", || is_served(&lab, VIP));
    agent.stop().unwrap();
    assert!(is_served(&lab, VIP));
}
