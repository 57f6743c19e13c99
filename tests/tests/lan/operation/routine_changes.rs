//! Tests drains, edits and failed servers on hosts that read a configuration file.

use std::{
    io::{ErrorKind, Read, Write},
    net::{TcpListener, TcpStream, UdpSocket},
    process::Stdio,
    thread::sleep,
    time::Duration,
};

use naru_lab::{Agent, Lab, RequestStats, UPLINK};
use serde_json::json;

use crate::support::{
    group::{self, GroupBuilder, PAIR_ADDRESSES},
    probe,
    scene::{NODE, URL, VIP, cli_json, wait_until},
};

/// Builds `host_count` hosts with `server_count` servers among them.
fn build_hosts(host_count: u8, server_count: usize) -> Lab {
    GroupBuilder::nodes(host_count)
        .with_pods("web", server_count)
        .build_hosts()
}

/// Returns a server as an entry of `backends`, with the further fields `options`.
fn format_backend(lab: &Lab, index: usize, options: &str) -> String {
    let pod = &lab.topology().pods[index];
    format!(
        "{{address: '{}:3000', node: {}, {options}}}",
        pod.address, pod.node
    )
}

fn format_service(port: u16, options: &str, backends: &[String]) -> String {
    format!(
        "- {{frontend: '{VIP}:{port}', backends: [{}], {options}}}\n",
        backends.join(", ")
    )
}

/// Starts a pair of hosts, each with a file of its own. Returns the owner of the address first.
fn start_pair(lab: &Lab, services: &str) -> [Agent; 2] {
    let mut agents = [0, 1].map(|index| {
        let name = &lab.topology().nodes[index].name;
        let options = group::agent_options_with_file(&write_own_file(lab, name, services));
        let options = group::join_group(lab, options, &[PAIR_ADDRESSES[1 - index]]);
        lab.start_agent(name, options).unwrap()
    });
    wait_until("nuc02 has the address", || {
        lab.probe_arp_responders("client", VIP, Duration::from_millis(150))
            .unwrap()
            == ["nuc02"]
    });
    agents.reverse();
    agents
}

fn write_own_file(lab: &Lab, host: &str, services: &str) -> std::path::PathBuf {
    group::write_file(
        lab,
        &format!("{host}.yaml"),
        &format!("services:\n{services}"),
    )
}

fn start_single_host(lab: &Lab, services: &str) -> Agent {
    let options = group::agent_options_with_file(&write_own_file(lab, NODE, services));
    lab.start_agent(NODE, options).unwrap()
}

/// Returns whether every one of some new clients is served, by exactly these servers.
fn is_served_by(lab: &Lab, url: &str, servers: &[usize]) -> bool {
    let client = lab.client().with_timeout(Duration::from_millis(500));
    let tally = RequestStats::from_results(&client.get_many(url, 6).unwrap());
    let mut names = Vec::from_iter(
        servers
            .iter()
            .map(|index| &lab.topology().pods[*index].name),
    );
    names.sort();
    tally.failed == 0 && tally.responses_by_pod.keys().eq(names)
}

fn open_connection(lab: &Lab) -> TcpStream {
    let mut stream = probe::connect(lab.netns("client"), 0, probe::socket_addr(VIP, 80)).unwrap();
    probe::query_pod_name(&mut stream).unwrap();
    stream
}

#[test]
fn a_drain_holds_for_the_group_wherever_it_is_typed_and_waits_for_the_open_connections() {
    let lab = build_hosts(2, 2);
    let backends = [0, 1].map(|index| format_backend(&lab, index, ""));
    let [owner, standby] = start_pair(&lab, &format_service(80, "mode: dsr", &backends));
    wait_until("both servers serve", || is_served_by(&lab, URL, &[0, 1]));
    let mut connections = [(); 4].map(|()| open_connection(&lab));
    let server = format!("{}:3000", lab.topology().pods[0].address);

    // The standby hosts that server, and still delivers what the owner sends it.
    standby.run_cli(&["drain", &server, "--local"]).unwrap();
    assert!(is_served_by(&lab, URL, &[0, 1]));
    assert_eq!(cli_json(&owner, "status")["drained"], json!([]));

    let result = cli_json(&standby, &format!("drain {server}"));
    assert_eq!(result["unconfirmed_nodes"], json!([]));
    assert!(is_served_by(&lab, URL, &[1]));
    wait_until("only the open connections count, and each once", || {
        [&owner, &standby].map(|agent| {
            cli_json(agent, &format!("drain {server}"))["connections"][&server].clone()
        }) == [2, 2]
    });
    let mut waiting = owner
        .cli_command(&["drain", &server, "--wait"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    sleep(Duration::from_secs(3));
    assert_eq!(waiting.try_wait().unwrap(), None);
    (connections.iter_mut()).for_each(|stream| drop(probe::query_pod_name(stream).unwrap()));
    drop(connections);
    wait_until("--wait returns", || waiting.try_wait().unwrap().is_some());
    assert!(waiting.wait().unwrap().success());

    // A host that is away learns of the undoing when it returns.
    standby.stop().unwrap();
    owner.run_cli(&["drain", &server, "--undo"]).unwrap();
    standby.restart().unwrap();
    wait_until("the standby has undone the drain", || {
        cli_json(&standby, "status")["drained"] == json!([])
    });
    // A script that repeats the command on every host does not fail.
    standby.run_cli(&["drain", &server, "--undo"]).unwrap();
}

#[test]
fn backups_take_over_in_their_order() {
    let lab = build_hosts(1, 3);
    let options = ["", "backup_order: 2", "backup: true"];
    let backends = [0, 1, 2].map(|index| format_backend(&lab, index, options[index]));
    let agent = start_single_host(
        &lab,
        &format_service(80, "health_check: {check: tcp, interval: 200ms}", &backends),
    );
    for (stopped, next) in [(0, 2), (2, 1)] {
        wait_until("the first usable server serves alone", || {
            is_served_by(&lab, URL, &[stopped])
        });
        lab.pods()[stopped].kill().unwrap();
        wait_until("the next server serves", || {
            is_served_by(&lab, URL, &[next])
        });
    }
    lab.pods()[1].kill().unwrap();
    wait_until("no backend is left", || {
        !is_served_by(&lab, URL, &[1]) && cli_json(&agent, "status")["troubles"] != json!([])
    });
    let client = lab.netns("client");
    client
        .run_shell(&format!("ip neigh flush all; ping -c1 -W2 {VIP}"))
        .unwrap();
    let refusal = probe::connect(client, 0, probe::socket_addr(VIP, 80)).unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn the_card_keeps_accepting_the_solicitations_for_an_ipv6_address_until_naru_is_detached() {
    let lab = GroupBuilder::nodes(1)
        .with_dual_stack()
        .with_pods("web", 1)
        .build_hosts();
    let agent = start_single_host(
        &lab,
        "- {frontend: '[fd00::c0a8:380b]:80', backends: ['[fd00::c0a8:3865]:80']}\n",
    );
    let is_in_filter = || {
        lab.netns(NODE)
            .run_shell("ip -0 maddress")
            .unwrap()
            .contains("33:33:ff:a8:38:0b")
    };
    wait_until("the address is announced", is_in_filter);
    agent.stop().unwrap();
    assert!(is_in_filter());
    agent.detach().unwrap();
    assert!(!is_in_filter());
}

#[test]
fn a_connection_to_the_hosts_own_server_survives_a_restart_of_its_network() {
    let lab = build_hosts(1, 0);
    let (host, address) = (lab.netns(NODE), PAIR_ADDRESSES[0]);
    let listener = host
        .run_inside(|| TcpListener::bind("0.0.0.0:8080"))
        .unwrap()
        .unwrap();
    let _agent = start_single_host(
        &lab,
        &format_service(80, "", &[format!("'{address}:8080'")]),
    );
    let mut client = probe::connect(lab.netns("client"), 0, probe::socket_addr(VIP, 80)).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    host.run_shell(&format!("ip -4 address flush dev {UPLINK}; sleep 1.5; ip address add {address}/24 dev {UPLINK}; sleep 1")).unwrap();
    client.write_all(b"?").unwrap();
    server
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    server.read_exact(&mut [0]).unwrap();
    server.write_all(b"!").unwrap();
    client.read_exact(&mut [0]).unwrap();
}

#[test]
fn a_udp_reply_arrives_although_its_server_has_left_the_service() {
    let lab = build_hosts(1, 2);
    let services = |index| {
        let [own, shared] =
            [index, 0].map(|index| [format_backend(&lab, index, "").replace("3000", "4000")]);
        (format_service(80, "", &own) + &format_service(81, "", &shared))
            .replace("', backends", "/udp', backends")
    };
    let pods = &lab.topology().pods;
    let [client, old, new] = ["client", &pods[0].name, &pods[1].name].map(|name| {
        let socket = lab
            .netns(name)
            .run_inside(|| UdpSocket::bind("0.0.0.0:4000"))
            .unwrap()
            .unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        socket
    });
    let agent = start_single_host(&lab, &services(0));
    client.connect((VIP, 80)).unwrap();
    client.send(b"?").unwrap();
    let (_, source) = old.recv_from(&mut [0]).unwrap();
    write_own_file(&lab, NODE, &services(1));
    wait_until("the flow has lost its backend", || {
        !cli_json(&agent, "flows")
            .to_string()
            .contains(&format!("{}:4000", pods[0].address))
    });
    old.send_to(b"!", source).unwrap();
    client.recv(&mut [0]).unwrap();
    client.send(b"?").unwrap();
    new.recv(&mut [0]).unwrap();
}
