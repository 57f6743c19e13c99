//! The packets that Naru sends by itself keep to the table in docs/design/mechanisms.md.

use std::{thread::sleep, time::Duration};

use naru_lab::{NetNs, UPLINK};

use crate::support::{
    capture::Capture,
    finding_queries::wait_for_finding,
    group::{GroupBuilder, wait_for_stable_owner},
    probe::keep_requesting,
    scene::{self, NODE, Scene, URL, cli_json},
};

#[test]
fn an_idle_group_sends_nothing_to_its_backends_and_no_gue_to_its_peers() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let (lab, owner) = (cluster.lab(), wait_for_stable_owner(&cluster));
    // The nodes probe each other in the ticks after they have met.
    sleep(Duration::from_secs(4));
    let list_services = || cli_json(cluster.agent(&owner).unwrap(), "services");
    let counters = list_services();
    let pods = &lab.topology().pods;
    let [node, pods @ ..] = [NODE, &pods[0].name, &pods[1].name]
        .map(|name| Capture::start_on_device(lab.netns(name), UPLINK));
    sleep(Duration::from_secs(11));
    let (gossip, others): (Vec<_>, Vec<_>) = node
        .into_ipv4_packets()
        .into_iter()
        .partition(|packet| packet.dst.port() == 7947);
    assert!(
        !gossip.is_empty() && others.iter().all(|packet| packet.dst.ip().is_multicast()),
        "{others:?}"
    );
    for packets in pods.map(Capture::into_ipv4_packets) {
        assert!(packets.is_empty(), "{packets:?}");
    }
    assert_eq!(list_services(), counters);
}

fn count_packets_of_first_rule(machine: &NetNs) -> usize {
    let rule = machine.run_shell("iptables -nvxL INPUT 1").unwrap();
    rule.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn many_refused_clients_cause_one_probe_and_with_no_probes_only_a_warning() {
    let mut scene = Scene::with_topology(scene::topology_with_pods(1), &["--no-probes"]);
    let pod = &scene.lab.netns(&scene.pods()[0].name).clone();
    let rules = "iptables -A INPUT ! -s 192.168.56.1 -p tcp; iptables -A INPUT -p tcp -j REJECT --reject-with tcp-reset";
    pod.run_shell(rules).unwrap();
    let _traffic = keep_requesting(&scene.lab, URL);
    wait_for_finding(&scene.agent, "backend-refuses", "warning");
    assert_eq!(count_packets_of_first_rule(pod), 0);

    scene.restart_agent_with(&[]);
    wait_for_finding(&scene.agent, "backend-refuses", "trouble");
    sleep(Duration::from_secs(4));
    assert_eq!(count_packets_of_first_rule(pod), 1);
}
