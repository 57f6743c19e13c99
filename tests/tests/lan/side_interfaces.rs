//! The selection of side interfaces over restarts. The scenarios test their clients in every mode.

use naru_lab::{Topology, UPLINK};
use serde_json::Value;

use crate::{
    probe,
    scene::{Scene, VIP, json_rows, string_field},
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
