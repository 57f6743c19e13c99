//! Port ranges and whole addresses, for clients outside, in pods and on the node.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    thread::sleep,
    time::Duration,
};

use naru_lab::{IpFamilies, Lab, PodSpec, Topology};
use serde_json::json;

use super::plain_servers::{ask_nginx, both_families, start_agent_with_config, start_nginx};
use crate::support::{
    internal_scene::{CLUSTER_IP, InternalScene},
    scene::{
        CLIENT_ADDRESS, NODE, NODE_ADDRESS, NetNs, VIP, cli_json, find_row, json_rows,
        topology_with_pods, wait_until,
    },
};

/// Returns the server's name in an answer of nginx, and asserts that it was asked on `port`.
fn ask_for_server(machine: &NetNs, vip: IpAddr, port: u16) -> String {
    let answer = ask_nginx(machine, (vip, port));
    assert!(answer.ends_with(&format!(" {port}")), "{answer}");
    answer.split(' ').next().unwrap().to_owned()
}

#[test]
fn a_client_stays_with_one_healthy_server_on_a_control_port_and_a_range() {
    let topology = topology_with_pods(1).with_client("other");
    let lab = Lab::build(topology.with_ip_families(IpFamilies::DualStack)).unwrap();
    let (pod, remote) = (&lab.topology().pods[0], Ipv4Addr::new(192, 168, 56, 102));
    assert_eq!(pod.node, NODE);
    let _local_nginx = start_nginx(&lab, &pod.name, &["21", "30000-30003"]);
    let remote_nginx = start_nginx(&lab, "nuc02", &["21", "30000-30003", "8080"]);
    let [[vip4, vip6], [pod4, pod6], [remote4, remote6]] =
        [VIP, pod.address, remote].map(both_families);
    let config = format!(
        "services:
- name: ftp
  frontends: [{vip4}:21, {vip4}:30000-30100]
  session_affinity: 600
  health_check: {{check: tcp, port: 21, interval: 200ms, timeout: 200ms}}
  backends: [{pod4}, {remote4}]
- name: admin
  frontend: {vip4}:30000
  backends: [{remote4}:8080]
- name: whole
  frontend: '[{vip6}]:*'
  session_affinity: 600
  backends: ['{pod6}', '{remote6}']
"
    );
    let agent = start_agent_with_config(&lab, &config, &[]);
    let clients = ["client", "other"].map(|name| lab.netns(name));
    for vip in [vip4, vip6] {
        let servers = clients.map(|client| ask_for_server(client, vip, 21));
        assert_ne!(servers[0], servers[1]);
        // The range's own rotation would give the servers in the opposite order.
        for (client, server) in clients.iter().zip(&servers).rev() {
            for port in 30_001..=30_003 {
                assert_eq!(ask_for_server(client, vip, port), *server);
            }
        }
    }
    let answer = ask_nginx(clients[0], (vip4, 30_000));
    assert_eq!(answer, format!("nuc02 {NODE_ADDRESS} 8080"));

    let services = cli_json(&agent, "services");
    let range = find_row(&services, "name", "-/ftp:30000-30100");
    assert_eq!(range["frontends"], json!(["192.168.56.11:30000-30100/tcp"]));
    find_row(&services, "name", "-/whole:1-65535/udp");
    let flows = cli_json(&agent, "flows");
    let flow = find_row(&flows["flows"], "frontend", "192.168.56.11:30002");
    assert!(
        flow["backend"].as_str().unwrap().ends_with(":30002"),
        "{flow}"
    );

    remote_nginx.kill().unwrap();
    wait_until("both ports of the server are unhealthy", || {
        let backends = cli_json(&agent, "backends");
        let rows = json_rows(&backends).iter();
        rows.filter(|row| row["health"]["state"] == "unhealthy")
            .count()
            == 2
    });
    for client in clients {
        assert_eq!(ask_for_server(client, vip4, 30_002), pod.name);
    }
    let explained = cli_json(
        &agent,
        &format!("explain {CLIENT_ADDRESS}:5000 {vip4}:30077"),
    );
    assert_eq!(explained["service"], "-/ftp:30000-30100");
    assert_eq!(explained["backend"], format!("{pod4}:30077"));
}

#[test]
fn a_session_stays_with_its_server_for_longer_than_the_affinity_and_through_a_drain() {
    let topology = Topology::three_nodes_no_pods().with_client("other");
    let lab = Lab::build(topology.with_ip_families(IpFamilies::DualStack)).unwrap();
    let _servers = ["nuc02", "nuc03"].map(|name| start_nginx(&lab, name, &["21", "30000"]));
    let [vip4, vip6] = both_families(VIP);
    let config = format!(
        "services:
- frontends: [{vip4}:21, {vip4}:30000-30100]
  session_affinity: 3
  backends: [192.168.56.102, 192.168.56.103]
- {{frontend: '[{vip6}]:21', backends: ['[fd00::c0a8:3866]:21']}}
"
    );
    let agent = start_agent_with_config(&lab, &config, &[]);
    let [client, other] = ["client", "other"].map(|name| lab.netns(name));
    // The range's own rotation would now give the client the other server.
    let open_control = |machine: &NetNs| machine.run_inside(|| TcpStream::connect((vip4, 21)));
    assert_eq!(ask_for_server(other, vip4, 21), "nuc02");
    let control = open_control(client).unwrap().unwrap();
    sleep(Duration::from_secs(5));
    assert_eq!(ask_for_server(client, vip4, 30_000), "nuc03");

    let drain = || cli_json(&agent, "drain 192.168.56.103");
    assert_eq!(drain()["clients_with_affinity"], 1);
    assert_eq!(ask_for_server(client, vip4, 30_000), "nuc03");
    assert_eq!(ask_for_server(other, vip4, 30_000), "nuc02");
    drop(control);
    wait_until("the affinity has expired", || {
        drain()["clients_with_affinity"] == 0
    });
    assert_eq!(ask_for_server(client, vip4, 30_000), "nuc02");
}

/// Serves all ports of the cluster IP and of the node's address with `backend`.
fn expose_all_ports(lab: &InternalScene, backend: &PodSpec) {
    let node_ips = both_families(NODE_ADDRESS).map(|ip| ip.to_string());
    let mut objects = vec![json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "name": "media",
            "annotations": {
                "naru.dev/port-ranges": "*",
                "metallb.io/loadBalancerIPs": node_ips.join(","),
            },
        },
        "spec": {"type": "LoadBalancer", "clusterIPs": both_families(CLUSTER_IP), "ports": [{"port": 5060}]},
    })];
    for (ip, family) in both_families(backend.address)
        .into_iter()
        .zip(["IPv4", "IPv6"])
    {
        objects.push(json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {
                "name": format!("media-{}", family.to_lowercase()),
                "labels": {"kubernetes.io/service-name": "media"},
            },
            "addressType": family,
            "ports": [{"port": 5060}],
            "endpoints": [{"addresses": [ip], "nodeName": backend.node}],
        }));
    }
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    let scene = &lab.fixture.scene;
    scene
        .manifests
        .write_file("media.json", &list.to_string())
        .unwrap();
    let address = format!("\"{}:0\"", backend.address);
    wait_until("the Service is applied", || {
        scene.cli_json("backends").to_string().contains(&address)
    });
}

/// Asks each of `addresses` over TCP, over UDP and with a datagram that needs fragments. Asserts that
/// `server` gives all answers.
fn assert_answered_by(
    lab: &InternalScene,
    machine: &NetNs,
    addresses: &[SocketAddr],
    server: &str,
) {
    let list = addresses
        .iter()
        .map(|to| format!("(\"{}\", {}),", to.ip(), to.port()));
    let program = format!(
        "for to in [{}]:
    print(ask(new(TCP, to), to)); print(ask(new(UDP, to), to))
    print(ask(new(UDP, to), to, b\"x\" * 5000))",
        list.collect::<String>()
    );
    let answers = lab.run_client(machine, &program);
    let servers: Vec<_> = answers
        .iter()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert_eq!(
        servers,
        vec![server; 3 * addresses.len()],
        "{} to {addresses:?}",
        machine.name()
    );
}

#[test]
fn all_ports_of_a_service_reach_its_pods_and_the_node_keeps_its_own_sockets() {
    const MEDIA_PORT: u16 = 15_000;
    const HOST_PORT: u16 = 2222;
    let topology = Topology::three_nodes_five_pods().with_cni_masquerade();
    let lab = InternalScene::start(topology.with_ip_families(IpFamilies::DualStack), &[]);
    let scene = &lab.fixture.scene;
    let local = scene.pods_by_locality(true);
    let (pod, node, outside) = (
        lab.netns(&local[0].name),
        lab.netns(NODE),
        lab.netns("client"),
    );
    let at_port = |ip, port| both_families(ip).map(|ip| SocketAddr::new(ip, port));
    let start_servers = |name: &str, addresses: [SocketAddr; 2]| {
        for address in addresses {
            lab.start_server(lab.netns(name), address, name);
        }
    };
    start_servers(NODE, at_port(NODE_ADDRESS, HOST_PORT));
    start_servers("client", at_port(CLIENT_ADDRESS, HOST_PORT));
    let [on_cluster_ip, on_node] = [CLUSTER_IP, NODE_ADDRESS].map(|ip| at_port(ip, MEDIA_PORT));
    for backend in [local[1].clone(), scene.first_pod(false)] {
        start_servers(&backend.name, at_port(backend.address, MEDIA_PORT));
        expose_all_ports(&lab, &backend);
        for machine in [pod, node] {
            assert_answered_by(
                &lab,
                machine,
                &[on_cluster_ip, on_node].concat(),
                &backend.name,
            );
        }
        let program = |to: SocketAddr| {
            format!(
                "to = (\"{}\", {MEDIA_PORT}); print(ask(new(TCP, to), to))",
                to.ip()
            )
        };
        for to in on_node {
            let answer = lab.run_client(outside, &program(to)).remove(0);
            assert!(answer.starts_with(&backend.name), "{to}: {answer}");
        }
    }
    for machine in [pod, node, outside] {
        assert_answered_by(&lab, machine, &at_port(NODE_ADDRESS, HOST_PORT), NODE);
    }
    // The replies to the node and to a masqueraded pod arrive on ports of the range.
    assert_answered_by(&lab, node, &at_port(CLIENT_ADDRESS, HOST_PORT), "client");
    assert_answered_by(
        &lab,
        pod,
        &at_port(CLIENT_ADDRESS, HOST_PORT)[..1],
        "client",
    );
}
