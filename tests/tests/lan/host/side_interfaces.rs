//! The selection of side interfaces, and the replies that arrive on them. The scenarios test their clients in every mode.

use std::fs;

use naru_lab::{Agent, AgentOptions, Lab, Topology, UPLINK};
use serde_json::Value;

use crate::{
    forwarding::plain_servers::{ask_nginx, start_nginx},
    support::{
        probe,
        scene::{NODE, NODE_ADDRESS, Scene, VIP, json_rows, naru_binary, string_field, wait_until},
    },
};

fn list_interfaces(status: &Value, field: &str) -> Vec<String> {
    let rows = status.get(field).map(json_rows).unwrap_or_default().iter();
    rows.map(|row| string_field(row, "interface").to_owned())
        .collect()
}

#[test]
fn a_side_interface_keeps_its_masqueraded_connections_and_its_role_when_the_agent_restarts() {
    let mut scene =
        Scene::with_topology(Topology::three_nodes_five_pods(), &["--interface", UPLINK]);
    let (guest, pod) = (scene.lab.netns("client").clone(), scene.first_pod(false));
    // The card is a macvlan device, because a veth may lead to a pod.
    let guest_network = format!(
        "link add near up type veth peer name far\nlink set far up\naddr add 10.77.0.2/24 dev near\n\
         link add card link far netns {} type macvlan\nroute add {VIP} via 10.77.0.1\n",
        scene.node().name()
    );
    guest.run_ip_batch(&guest_network).unwrap();
    // Another node serves the address for the guest, as long as the card has no programs.
    let serve = format!(
        "iptables -t nat -A PREROUTING -d {VIP} -p tcp -j DNAT --to {}:3000",
        pod.address
    );
    scene.lab.netns(&pod.node).run_shell(&serve).unwrap();
    let owner = scene
        .lab
        .topology()
        .nodes
        .iter()
        .find(|node| node.name == pod.node)
        .unwrap()
        .address;
    let forward = format!(
        "ip link set card up; ip addr add 10.77.0.1/24 dev card; ip route add {VIP} via {owner}
         iptables -t nat -A POSTROUTING -s 10.77.0.0/24 -d {VIP} -j MASQUERADE"
    );
    scene.node().run_shell(&forward).unwrap();
    let connect = || probe::connect(&guest, 0, probe::socket_addr(VIP, 80)).unwrap();
    let mut streams = vec![connect()];
    assert_eq!(probe::query_pod_name(&mut streams[0]).unwrap(), pod.name);
    assert!(list_interfaces(&scene.status(), "side_attachments").is_empty());

    for _ in 0..2 {
        scene.restart_agent_with(&[]);
        let status = scene.status();
        assert_eq!(list_interfaces(&status, "attachments"), [UPLINK]);
        assert_eq!(list_interfaces(&status, "side_attachments"), ["card"]);
        streams.extend(scene.pods().iter().map(|_| connect()));
        let answers = streams
            .iter_mut()
            .map(|stream| probe::query_pod_name(stream).unwrap());
        let answers: Vec<String> = answers.collect();
        assert_eq!(answers[0], pod.name);
        assert!(
            scene.pods().iter().all(|pod| answers.contains(&pod.name)),
            "{answers:?}"
        );
    }
}

fn start_agent(lab: &Lab, node: &str, config: &str, args: &[&str]) -> Agent {
    let file = lab.dir().join(format!("{node}.yaml"));
    fs::write(&file, config).unwrap();
    let options = AgentOptions::new(naru_binary()).args(args);
    let options = options.args(["--max-flows", "4096", "--config"]).arg(file);
    lab.start_agent(node, options).unwrap()
}

fn wait_until_served(lab: &Lab) {
    wait_until("the service answers", || {
        lab.client().get(&format!("http://{VIP}/")).is_ok()
    });
}

#[test]
fn requests_and_replies_may_arrive_on_a_second_card_on_the_uplinks_switch() {
    const MAC: &str = "02:00:00:00:01:01";
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let (node, server) = (lab.netns(NODE), "nuc02");
    let _server = start_nginx(&lab, server, &["8080"]);
    let port = format!(
        "link add second up master br0 type veth peer name eth1 address {MAC} netns {}\n",
        node.name()
    );
    lab.netns("lan").run_ip_batch(&port).unwrap();
    let card = "ip link set eth1 up; ip address add 10.77.0.1/24 dev eth1
                sysctl -w net.ipv4.conf.all.rp_filter=2";
    node.run_shell(card).unwrap();
    let config = format!(
        "floating_addresses: [{{addresses: [{VIP}], interface: {UPLINK}}}]
services: [{{frontend: '{VIP}:80', backends: ['192.168.56.102:8080']}}]"
    );
    let _agent = start_agent(&lab, NODE, &config, &[]);
    wait_until_served(&lab);
    // Linux answers ARP on both cards, and a neighbour keeps the first answer.
    for (machine, address) in [("client", VIP), (server, NODE_ADDRESS)] {
        let entry = format!("neighbour replace {address} lladdr {MAC} dev {UPLINK}\n");
        lab.netns(machine).run_ip_batch(&entry).unwrap();
        assert!(ask_nginx(lab.netns("client"), (VIP, 80)).starts_with(server));
    }
}

#[test]
fn a_container_with_a_published_port_replies_to_a_vip_that_another_node_owns() {
    let lab = Lab::build(Topology::with_node_count(3).with_ip_forwarding()).unwrap();
    let (host, container) = (lab.netns("nuc02"), lab.netns("nuc03"));
    let _server = start_nginx(&lab, "nuc03", &["80"]);
    let docker = format!(
        "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
         ip link add vethc up master docker0 type veth peer name eth1 netns {}
         iptables -t nat -A PREROUTING -p tcp --dport 8080 -j DNAT --to 172.17.0.2:80",
        container.name()
    );
    host.run_shell(&docker).unwrap();
    let network = "link set eth0 down\nlink set eth1 up\naddress add 172.17.0.2/16 dev eth1\n\
                   route replace default via 172.17.0.1\n";
    container.run_ip_batch(network).unwrap();
    let config = format!(
        "services: [{{frontend: '{VIP}:80', snat_source: vip, backends: ['192.168.56.102:8080']}}]"
    );
    let _agents = [(NODE, &[][..]), ("nuc02", &["--no-announce"])]
        .map(|(node, args)| start_agent(&lab, node, &config, args));
    wait_until_served(&lab);
    assert_eq!(
        ask_nginx(lab.netns("client"), (VIP, 80)),
        format!("nuc03 {VIP} 80")
    );
}
