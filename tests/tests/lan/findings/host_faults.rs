//! Client packets that the host drops or misroutes outside the BPF program.

use std::time::Duration;

use naru_lab::NetNs;

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, wait_for_stable_owner},
    probe::keep_requesting,
    scene::{
        Scene, URL, VIP, assert_contains_all, json_rows, string_field, topology_with_pods,
        wait_until, wait_with_timeout,
    },
};

/// Time allowed for detection, which may have to wait 30 s for a probe.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(40);

/// Two nftables rule sets that drop client packets, each with the text that the status must report:
/// a forward chain with policy drop, as on many hosts, and a raw rule like the one that Docker
/// installs for its containers.
const FIREWALLS: [(&str, &str); 2] = [
    (
        "add chain ip firewall drops { type filter hook forward priority 0; policy drop; }",
        "the policy of chain `ip firewall drops`",
    ),
    (
        "add chain ip firewall drops { type filter hook prerouting priority raw; }\n\
     add rule ip firewall drops ip daddr 10.244.0.0/16 iifname != cni0 drop",
        "in chain `ip firewall drops`",
    ),
];

const BAN: &str = "iptables -A FORWARD -s 192.168.56.1 -j DROP";

fn install_firewall(node: &NetNs, firewall: &str) {
    let rules = format!("add table ip firewall\n{firewall}\n");
    node.run_with_stdin("nft", &["-f", "-"], &rules).unwrap();
}

fn remove_firewall(node: &NetNs) {
    node.run("nft", &["delete", "table", "ip", "firewall"])
        .unwrap();
}

/// Returns the problem that `naru status` reports for the VIP, if any.
fn vip_problem(scene: &Scene) -> Option<String> {
    let status = scene.status();
    let mut problems = json_rows(&status["troubles"]).iter();
    let problem = problems.find(|row| row["subject"] == VIP.to_string())?;
    Some(string_field(problem, "text").to_owned())
}

#[test]
fn a_firewall_that_drops_client_packets_to_a_pod_is_reported_until_it_is_removed() {
    let scene = Scene::with_topology(topology_with_pods(1), &[]);
    assert!(scene.client().get(URL).is_ok());
    for (firewall, culprit) in FIREWALLS {
        install_firewall(scene.node(), firewall);
        wait_for_own_finding(&scene.agent, "host-firewall-drops", "warning", VIP);
        // This client gives up before it repeats its SYN. It tries twice, because one attempt in 32 is not
        // sampled: its port selects the sample that the served client still occupies.
        let impatient = scene.lab.client().with_timeout(Duration::from_millis(300));
        assert!((0..2).all(|_| impatient.get(URL).is_err()));
        wait_for_own_finding(&scene.agent, "host-firewall-drops", "trouble", VIP);
        let problem = vip_problem(&scene).unwrap();
        let drops = "this host drops their packets to it, by the ";
        assert!(
            problem.contains(drops) && problem.contains(culprit),
            "{problem}"
        );
        assert!(
            problem.contains("from backend 10.244.1.2:3000"),
            "{problem}"
        );
        assert!(
            scene
                .cli_text("explain 192.168.56.1:40000 192.168.56.11:80")
                .contains(&problem)
        );
        // The VIP stays announced, because no other node could take it.
        assert_eq!(scene.announced_vips(), [VIP.to_string()]);
        remove_firewall(scene.node());
        wait_with_timeout(DETECTION_TIMEOUT, "clients are served again", || {
            vip_problem(&scene).is_none()
        });
        wait_until_cleared(&scene.agent, "host-firewall-drops");
        // Until a client is served, the agent would blame the next firewall for the last failure.
        assert!(scene.client().get(URL).is_ok());
    }
}

#[test]
fn a_vip_whose_replies_leave_through_the_wrong_interface_is_not_announced() {
    let scene = Scene::with_topology(topology_with_pods(1), &[]);
    assert!(scene.client().get(URL).is_ok());
    let lines = "link add other type veth peer name far\n\
         link set far up\n\
         link set other up\n\
         neighbour add 192.0.2.1 dev other lladdr 02:00:00:00:00:09\n\
         route add default via 192.0.2.1 dev other onlink table 100\n\
         rule add iif cni0 lookup 100\n";
    scene.node().run_ip_batch(lines).unwrap();
    let _traffic = keep_requesting(&scene.lab, URL);
    wait_with_timeout(DETECTION_TIMEOUT, "the VIP is withdrawn", || {
        scene.announced_vips().is_empty()
    });
    // The client could otherwise use the node's MAC address for 45 s more, and keep failing there.
    scene
        .lab
        .netns("client")
        .run_ip_batch("neigh flush all")
        .unwrap();
    // The finding is only a warning once no client reaches the node, and `no-owner` is the trouble.
    let finding = wait_for_own_finding(&scene.agent, "replies-bypass-naru", "warning", VIP);
    assert_contains_all(string_field(&finding, "remedy"), &["--interface other"]);
    wait_with_timeout(DETECTION_TIMEOUT, "a trouble names the interface", || {
        vip_problem(&scene).is_some_and(|problem| problem.contains("interface other"))
    });
    assert!(
        scene
            .cli_text("owner 192.168.56.11")
            .contains("leave by interface other")
    );
    scene
        .node()
        .run_ip_batch("rule del iif cni0 lookup 100\n")
        .unwrap();
    wait_with_timeout(DETECTION_TIMEOUT, "clients are served again", || {
        scene.client().get(URL).is_ok()
    });
    wait_until_cleared(&scene.agent, "replies-bypass-naru");
}

#[test]
fn a_vip_moves_away_from_a_node_whose_firewall_drops_client_packets() {
    let cluster = GroupBuilder::tutorial().start();
    let first = wait_for_stable_owner(&cluster);
    let lab = cluster.lab();
    install_firewall(lab.netns(&first), FIREWALLS[0].0);
    let _traffic = keep_requesting(lab, URL);
    wait_with_timeout(DETECTION_TIMEOUT, "the VIP has left the node", || {
        cluster
            .probe_arp_responders(VIP)
            .unwrap()
            .iter()
            .all(|node| *node != first)
    });
    let second = wait_for_stable_owner(&cluster);
    assert_ne!(second, first);
    // If every node drops them, one of them must still announce the VIP.
    let nodes = lab
        .topology()
        .nodes
        .iter()
        .filter(|node| node.name != first);
    for node in nodes {
        install_firewall(lab.netns(&node.name), FIREWALLS[0].0);
    }
    wait_until("one node announces the VIP", || {
        cluster.probe_arp_responders(VIP).unwrap().len() == 1
    });
}

#[test]
fn a_vip_leaves_a_node_that_alone_reaches_no_backend() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let (lab, first) = (cluster.lab(), wait_for_stable_owner(&cluster));
    let mut pods = lab.topology().pods.iter();
    let remote = pods.find(|pod| pod.node != first).unwrap();
    let (host, owner) = (lab.netns(&remote.node), cluster.agent(&first).unwrap());
    let mut nodes = lab.topology().nodes.iter();
    let address = nodes.find(|node| node.name == first).unwrap().address;
    host.run_shell(&format!("iptables -A FORWARD -s {address} -j DROP"))
        .unwrap();
    let _traffic = keep_requesting(lab, URL);
    wait_with_timeout(DETECTION_TIMEOUT, "the other node has the VIP", || {
        cluster.probe_arp_responders(VIP).unwrap() == [remote.node.as_str()]
    });
    wait_for_own_finding(owner, "dropped-behind-host", "warning", VIP);
    assert!((0..4).all(|_| lab.client().get(URL).is_ok()));
}

#[test]
fn a_client_that_the_owner_has_banned_is_no_trouble_and_moves_no_vip() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let (lab, first) = (cluster.lab(), wait_for_stable_owner(&cluster));
    let owner = cluster.agent(&first).unwrap();
    lab.netns(&first).run_shell(BAN).unwrap();
    let _traffic = keep_requesting(lab, URL);
    std::thread::sleep(Duration::from_secs(8));
    assert!(lab.client().get(URL).is_err());
    owner.run_cli(&["status", "--check"]).unwrap();
    assert_eq!(cluster.probe_arp_responders(VIP).unwrap(), [first]);
}

#[test]
fn a_ban_on_the_way_to_a_local_pod_is_a_warning_that_advises_no_exception() {
    let scene = Scene::new();
    scene.set_endpoints(&scene.pods_by_locality(true));
    scene.node().run_shell(BAN).unwrap();
    let _traffic = keep_requesting(&scene.lab, URL);
    let finding = wait_for_own_finding(&scene.agent, "host-firewall-drops", "warning", VIP);
    assert!(
        !string_field(&finding, "remedy").contains("ACCEPT"),
        "{finding}"
    );
}
