//! Mode `announce`, with DNAT rules in place of kube-proxy. The tier `cluster` has the real one, and MetalLB.

use std::{
    io::{Read, Write},
    net::SocketAddr,
    thread::sleep,
    time::Duration,
};

use naru_lab::{
    Algorithm, LoadOptions, LongLivedConnections, NetNs, ServiceSpec, Topology, UPLINK,
};

use crate::support::{
    finding_queries::{find_finding, wait_for_finding, wait_until_cleared},
    group::{self, GroupBuilder},
    probe,
    scene::{
        self, NATIVE_XDP_ARGS, NODE, Scene, TCP_SERVICE, URL, VIP, assert_connections_alive,
        assert_contains_all, cli_json, json_rows, string_field, wait_until,
    },
};

/// Starts a scene whose agent announces by default, and whose host sends all clients to one remote pod.
fn start_beside_proxy(args: &[&str]) -> Scene {
    let scene = Scene::with_topology(
        Topology::three_nodes_five_pods(),
        &[&["--default-mode", "announce"], args].concat(),
    );
    let pod = scene.first_pod(false);
    imitate_proxy(scene.node(), (pod.address, pod.port).into());
    wait_until("the address is announced", || {
        scene.lab.client().get(URL).is_ok()
    });
    scene
}

/// Adds rules that send all clients of the VIP to `pod`, as those of kube-proxy do.
pub fn imitate_proxy(node: &NetNs, pod: SocketAddr) {
    let rules = format!(
        "for protocol in tcp udp; do
           iptables -t nat -A PREROUTING -d {VIP} -p $protocol --dport 80 -j DNAT --to {pod}
         done
         iptables -t nat -A POSTROUTING -m conntrack --ctstate DNAT -j MASQUERADE"
    );
    node.run_shell(&rules).unwrap();
}

fn set_mode(scene: &Scene, service: ServiceSpec, mode: &str) {
    scene
        .manifests
        .write_service(&service.with_annotation("naru.dev/mode", mode))
        .unwrap();
    wait_until("the agent has the mode", || {
        let backends = cli_json(&scene.agent, "backends");
        let mut of_service = json_rows(&backends)
            .iter()
            .filter(|row| row["service"] == TCP_SERVICE);
        of_service.all(|row| (row["mode"] == "announce") == (mode == "announce"))
    });
}

#[test]
fn connections_survive_both_changes_between_announcing_and_forwarding() {
    for (args, algorithm) in [
        (&[][..], Algorithm::RoundRobin),
        (&NATIVE_XDP_ARGS, Algorithm::Maglev),
    ] {
        let scene = start_beside_proxy(args);
        assert_eq!(scene.count_responses(10).len(), 1);
        let load = scene.lab.client().start_load(URL, LoadOptions::default());
        let mut held = vec![scene.hold_connections(5)];
        let mut idle = vec![scene.connect()];
        for (mode, pod_count) in [("nat", 5), ("announce", 1), ("nat", 5)] {
            set_mode(
                &scene,
                ServiceSpec::nest_server().with_algorithm(algorithm),
                mode,
            );
            assert_eq!(scene.count_responses(60).len(), pod_count, "{mode}");
            held.push(scene.hold_connections(5));
            idle.push(scene.connect());
            for connections in &held {
                assert_connections_alive(connections, &[]);
            }
        }
        probe::assert_echoes(idle, 100);
        let requests = load.stop().unwrap();
        assert_eq!(requests.failed, 0, "{:?}", requests.failures);
    }
}

/// MetalLB's speaker turns the clients to its own node with each gratuitous ARP, also if Naru has elected another.
#[test]
fn connections_survive_when_clients_turn_to_a_node_that_is_not_the_owner() {
    // A starting agent that owns the address for a moment would have a previous owner.
    let cluster = GroupBuilder::tutorial()
        .with_services([])
        .with_agent_args(["--default-mode", "announce"])
        .start();
    let (lab, client) = (cluster.lab(), cluster.lab().netns("client"));
    let pod = &lab.topology().pods[0];
    let frontend = probe::socket_addr(VIP, 80);
    let turn_client_to = |node: &str| {
        let mac = lab.netns(node).mac_address(UPLINK).unwrap();
        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        let line = format!("neigh replace {VIP} lladdr {mac} dev {UPLINK} nud permanent");
        client.run_ip_batch(&line).unwrap();
    };
    // Before Naru knows the service, each proxy has had a connection that ended with FINs, and one with a reset.
    for node in group::other_nodes(&cluster, "") {
        imitate_proxy(lab.netns(&node), (pod.address, pod.port).into());
        turn_client_to(&node);
        let mut stream = probe::connect(client, 20_001, frontend).unwrap();
        let request = "GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
        drop(stream);
        probe::tcp_responders(client, 20_002..20_003, frontend);
    }
    let forget_neighbour = format!("neigh del {VIP} dev {UPLINK}");
    client.run_ip_batch(&forget_neighbour).unwrap();
    let (manifests, service) = (cluster.manifests(), ServiceSpec::nest_server());
    manifests.write_endpoints(&service, [pod]).unwrap();
    manifests.write_service(&service).unwrap();
    let owner = group::wait_for_stable_owner(&cluster);
    let held = LongLivedConnections::open(client, frontend, 5).unwrap();
    for node in group::other_nodes(&cluster, &owner) {
        turn_client_to(&node);
        // The first data may have been on its way already, and its acknowledgement goes to the other node.
        for _ in 0..4 {
            assert_connections_alive(&held, &[]);
        }
    }

    // A node also passes on a connection whose port a closed connection of its own proxy has had.
    let other = &group::other_nodes(&cluster, &owner)[0];
    // Without this rule of kube-proxy, the stack would route a segment that conntrack rejects to the owner.
    lab.netns(other)
        .run_shell("iptables -I FORWARD -m conntrack --ctstate INVALID -j DROP")
        .unwrap();
    turn_client_to(other);
    probe::tcp_responders(client, 20_000..20_001, frontend);
    turn_client_to(&owner);
    let reusing_ports =
        [20_000, 20_001, 20_002].map(|port| probe::connect(client, port, frontend).unwrap());
    sleep(Duration::from_millis(2200));
    turn_client_to(other);
    let answers = reusing_ports.map(|mut stream| probe::query_pod_name(&mut stream).ok());
    assert_eq!(answers, [(); 3].map(|()| Some(pod.name.clone())));

    // The agent beside the speaker may also have started first, and have handed the address over.
    turn_client_to(&owner);
    cluster
        .agent(&owner)
        .unwrap()
        .run_cli(&["maintenance", "on"])
        .unwrap();
    let next_owner = group::wait_for_stable_owner(&cluster);
    assert_ne!(next_owner, owner);
    let load = lab.client().start_load(URL, LoadOptions::default());
    for node in [&next_owner, &owner].into_iter().cycle().take(200) {
        turn_client_to(node);
    }
    let requests = load.stop().unwrap();
    assert!(
        requests.succeeded > 20,
        "only {} requests",
        requests.succeeded
    );
    assert_eq!(requests.failed, 0, "{:?}", requests.failures);
    assert_connections_alive(&held, &[]);
}

#[test]
fn the_hosts_firewall_sees_every_packet_and_settings_without_effect_are_named() {
    let scene = start_beside_proxy(&[]);
    let (client, frontend) = (scene.lab.netns("client"), probe::socket_addr(VIP, 80));
    probe::echo_datagram(client, 20_000, frontend, 4000, Duration::from_secs(5)).unwrap();
    client.run_shell(&format!("ping -c 1 -W 5 {VIP}")).unwrap();

    let deny = format!("PREROUTING -d {VIP} -j DROP");
    scene
        .node()
        .run_shell(&format!("iptables -t mangle -A {deny}"))
        .unwrap();
    let impatient = scene.lab.client().with_timeout(Duration::from_millis(300));
    assert!((0..5).all(|_| impatient.get(URL).is_err()));

    let weighted = ServiceSpec::nest_server().with_annotation("naru.dev/slow-start", "5s");
    set_mode(&scene, weighted.clone(), "announce");
    let finding = wait_for_finding(&scene.agent, "annotation-needs-forwarding", "warning");
    assert_contains_all(
        string_field(&finding, "cause"),
        &[TCP_SERVICE, "naru.dev/slow-start"],
    );
    assert_eq!(find_finding(&scene.agent, "filter-bypassed"), None);

    set_mode(&scene, weighted, "nat");
    wait_until_cleared(&scene.agent, "annotation-needs-forwarding");
    assert!((0..5).all(|_| impatient.get(URL).is_err()));
    assert!(scene.verdict_count("tc-ingress", "firewall_denied") >= 5);
    set_mode(&scene, ServiceSpec::nest_server(), "announce");

    let without_services = [
        "agent",
        "--default-mode",
        "announce",
        "--vip",
        "192.168.56.12:80",
        "--backend",
        "192.168.56.102:80",
    ];
    let output = scene::naru_command(&scene.lab, NODE, &without_services)
        .output()
        .unwrap();
    assert_contains_all(
        &String::from_utf8_lossy(&output.stderr),
        &["only Kubernetes Services"],
    );
}

#[test]
fn a_rebooted_node_takes_its_address_back_only_once_it_reaches_a_pod() {
    /// Longer than a node takes to join, to probe and to take an address.
    const OBSERVATION_TIME: Duration = Duration::from_secs(5);
    let cluster = GroupBuilder::tutorial()
        .with_services([ServiceSpec::nest_server()])
        .with_agent_args(["--default-mode", "announce"])
        .start();
    let preferred = group::wait_for_stable_owner(&cluster);
    let edit_firewall = |action: &str| {
        let rule = format!("iptables {action} OUTPUT -p tcp --dport 3000 -j DROP");
        cluster.lab().netns(&preferred).run_shell(&rule).unwrap();
    };
    cluster.power_off(&preferred).unwrap();
    let substitute = group::wait_for_stable_owner(&cluster);
    edit_firewall("--insert");
    cluster.power_on(&preferred).unwrap();
    sleep(OBSERVATION_TIME);
    assert_eq!(group::wait_for_stable_owner(&cluster), substitute);
    edit_firewall("--delete");
    wait_until("the address is back", || {
        group::wait_for_stable_owner(&cluster) == preferred
    });
}
