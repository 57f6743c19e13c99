//! Hosts that share a configuration file, know each other only by gossip, and have a second network.

use std::{
    io::Write,
    net::{Ipv4Addr, TcpListener},
    thread::sleep,
    time::Duration,
};

use naru_lab::{Agent, AgentOptions, BackgroundTask, Lab, Topology};
use serde_json::Value;

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, PAIR_ADDRESSES, join_group, write_config},
    probe,
    scene::{assert_contains_all, cli_json, find_row, json_rows, string_field, wait_until},
};

/// A VIP in the second network, 10.5.0.0/24.
const FRONT_VIP: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 11);

/// Writes a configuration with one service, and returns the options of an agent without a group.
fn configure_service(lab: &Lab, vip: Ipv4Addr, backends: &[&str]) -> AgentOptions {
    let config = format!("services: [{{frontend: '{vip}:80', backends: {backends:?}}}]");
    write_config(lab, &config).args(["--interface", "eth*"])
}

/// Returns the lab's nodes in the order of their hashes for `vip`.
fn rank_nodes<const N: usize>(lab: &Lab, vip: Ipv4Addr) -> [String; N] {
    let nodes = lab.topology().nodes.iter().map(|node| node.name.clone());
    let ranking = lb_group::election::rank_nodes_by_hash(vip.into(), nodes).map(|(node, _)| node);
    Vec::from_iter(ranking).try_into().unwrap()
}

/// Connects `eth1` of each machine to a second switch, whose ports are called `f-MACHINE`. A machine
/// has the same host number in both networks.
fn add_front_network(lab: &Lab, machines: &[&str]) {
    let switch = lab.netns("lan");
    let bridge = "link add front up type bridge forward_delay 0 mcast_snooping 0";
    switch.run_ip_batch(bridge).unwrap();
    for machine in machines {
        let (host, port) = (lab.netns(machine), format!("f-{machine}"));
        let offloads = "gro on tx off tso off";
        let peer = host.name();
        let plug = format!(
            "ip link add {port} up master front type veth peer name eth1 netns {peer}
             ethtool -K {port} {offloads}"
        );
        switch.run_shell(&plug).unwrap();
        lab.attach_xdp_pass("lan", &port).unwrap();
        let [.., number] = lab.topology().machine_address(machine).unwrap().octets();
        let configure = format!(
            "ethtool -K eth1 {offloads}; ip address add 10.5.0.{number}/24 dev eth1
             ip link set eth1 up"
        );
        host.run_shell(&configure).unwrap();
    }
}

/// Starts a server on port 8080 of a machine, which sends the machine's name to each client.
fn start_server(lab: &Lab, machine: &str) -> BackgroundTask<()> {
    let (host, name) = (lab.netns(machine), machine.to_owned());
    let listener = host.run_inside(|| TcpListener::bind("0.0.0.0:8080"));
    let listener = listener.unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    BackgroundTask::spawn(host, (), move |shared| {
        while !shared.is_stop_requested() {
            match listener.accept() {
                // A probe or a health check may have closed the connection already.
                Ok((mut stream, _)) => _ = stream.write_all(name.as_bytes()),
                Err(_) => sleep(Duration::from_millis(5)),
            }
        }
        Ok(())
    })
}

/// Returns the name of the machine that answers a new connection from the client, if one does.
fn ask(lab: &Lab, vip: Ipv4Addr) -> Option<String> {
    let (to, timeout) = (probe::socket_addr(vip, 80), Duration::from_millis(500));
    let stream = probe::connect_with_timeout(lab.netns("client"), 0, to, timeout);
    std::io::read_to_string(stream.ok()?).ok()
}

/// Waits until all `agents` agree that `node` announces `vip`, and only that node announces it.
fn wait_for_owner(agents: &[Agent], vip: Ipv4Addr, node: &str) {
    wait_until(&format!("{node} announces {vip}"), || {
        agents.iter().all(|agent| {
            let announces = !json_rows(&cli_json(agent, "status")["announced"]).is_empty();
            cli_json(agent, &format!("owner {vip}"))["owner"] == node
                && announces == (agent.node_name() == node)
        })
    });
}

#[test]
fn a_vip_is_owned_by_a_node_whose_interface_in_its_subnet_is_up() {
    let topology = Topology::three_nodes_no_pods().with_client("server");
    let backend = format!("{}:8080", topology.machine_address("server").unwrap());
    let lab = GroupBuilder::from_topology(topology).build_hosts();
    let standalone = configure_service(&lab, FRONT_VIP, &[&backend]);
    let member = join_group(&lab, standalone, &PAIR_ADDRESSES);
    let [off_link, first, second] = rank_nodes(&lab, FRONT_VIP);
    add_front_network(&lab, &["client", &first, &second]);
    let _server = start_server(&lab, "server");
    let agents = [&first, &second, &off_link];
    let agents = agents.map(|node| lab.start_agent(node, member.clone()).unwrap());
    let wait_until_served_by = |node: &str| {
        wait_for_owner(&agents, FRONT_VIP, node);
        wait_until("the client is served", || ask(&lab, FRONT_VIP).is_some());
    };
    let reason_of = |node: &str| -> Value {
        let report = cli_json(&agents[0], &format!("owner {FRONT_VIP}"));
        find_row(&report["order"], "node", node)["why"].clone()
    };
    wait_until_served_by(&first);
    wait_until(
        "the reason of the node without the network is given",
        || {
            reason_of(&off_link)
                .to_string()
                .contains("no interface in the address's subnet")
        },
    );

    let set_link = |machine: &str, change: &str| {
        let command = format!("link set {change}");
        lab.netns(machine).run_ip_batch(&command).unwrap();
    };
    set_link("lan", &format!("f-{first} down"));
    wait_until_served_by(&second);
    assert_eq!(reason_of(&first), "interface eth1 has no carrier");
    let finding = wait_for_own_finding(&agents[0], "link-down", "warning", FRONT_VIP);
    assert_contains_all(string_field(&finding, "cause"), &["eth1 has no carrier"]);

    set_link("lan", &format!("f-{first} up"));
    wait_until_served_by(&first);
    wait_until_cleared(&agents[0], "link-down");
    let warnings = cli_json(&agents[0], "status")["warnings"].to_string();
    assert!(!warnings.contains("eth1"), "{warnings}");

    set_link(&first, "eth1 down");
    wait_until_served_by(&second);
    assert_eq!(reason_of(&first), "interface eth1 is down");
}
