//! A VIP that fails its self-test moves only to a node that passes it.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::ArpProber;

use crate::support::{
    group::{GroupBuilder, wait_for_stable_owner},
    probe::keep_requesting,
    scene::{CLIENT_ADDRESS, URL, VIP, wait_with_timeout},
};

/// Time allowed for detection, which may have to wait 30 s for a probe.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(40);

const FIREWALL: &str = "add table ip broken
    add chain ip broken forward { type filter hook forward priority -10; }
    add rule ip broken forward ip saddr 192.168.56.100/30 accept
    add rule ip broken forward tcp dport 3000 drop";

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_vip_stays_on_its_node_while_all_nodes_drop_clients_of_their_pods_and_moves_to_a_repaired_one()
{
    let cluster = GroupBuilder::tutorial().start();
    let lab = cluster.lab();
    let owner = wait_for_stable_owner(&cluster);
    let period = Duration::from_millis(20);
    let arping = ArpProber::start(lab, "client", VIP, period, Instant::now()).unwrap();
    // On each node, only other nodes reach the pods.
    for agent in cluster.agents() {
        let node = lab.netns(agent.node_name());
        node.run_with_stdin("nft", &["-f", "-"], FIREWALL).unwrap();
    }
    let _traffic = keep_requesting(lab, URL);
    wait_with_timeout(DETECTION_TIMEOUT, "every node reports the failure", || {
        cluster.agents().all(|agent| {
            let status = agent.run_cli(&["status"]);
            status.is_ok_and(|status| status.contains("drops their packets"))
        })
    });
    sleep(Duration::from_secs(8));
    let replies = arping.stop().unwrap();
    let owners: Vec<&str> = replies
        .responders_since(Duration::ZERO)
        .into_iter()
        .collect();
    assert_eq!(owners, [owner.as_str()]);

    let mut nodes = cluster.agents().map(|agent| agent.node_name());
    let repaired = nodes.find(|node| *node != owner).unwrap();
    lab.netns(repaired)
        .run_shell("nft delete table ip broken")
        .unwrap();
    wait_with_timeout(
        DETECTION_TIMEOUT,
        "the repaired node has the address",
        || cluster.probe_arp_responders(VIP).unwrap() == [repaired],
    );
}

#[test]
fn a_restarted_node_takes_its_vip_back_only_once_it_reaches_a_backend() {
    let cluster = GroupBuilder::tutorial().start();
    let lab = cluster.lab();
    let elected = wait_for_stable_owner(&cluster);
    let remote_pods = || lab.topology().pods.iter().filter(|pod| pod.node != elected);
    for service in cluster.services() {
        cluster
            .manifests()
            .write_endpoints(service, remote_pods())
            .unwrap();
    }
    // As after a reboot, the pod network is not up, and the pods' addresses lead nowhere.
    let agent = cluster.agent(&elected).unwrap();
    agent.stop().unwrap();
    let node = lab.netns(&elected);
    for pod in remote_pods() {
        node.run_ip_batch(&format!("route add {} via {CLIENT_ADDRESS}", pod.address))
            .unwrap();
    }
    agent.restart().unwrap();
    sleep(Duration::from_secs(4));
    let responders = cluster.probe_arp_responders(VIP).unwrap();
    assert_eq!(responders.len(), 1, "{responders:?}");
    assert_ne!(responders[0], elected);

    for pod in remote_pods() {
        node.run_ip_batch(&format!("route delete {}", pod.address))
            .unwrap();
    }
    wait_with_timeout(
        DETECTION_TIMEOUT,
        "the elected node has the VIP again",
        || cluster.probe_arp_responders(VIP).unwrap() == [elected.as_str()],
    );
}
