//! Clients' packets that get lost beside the program, which only a packet like theirs can tell.

use std::time::Duration;

use naru_lab::{Cluster, NetNs, Topology};

use crate::{
    failover::owner,
    scene::{Scene, URL, VIP, class_room, cluster_options, rows, text, wait, wait_for},
};

/// Two trips, and some to other backends between them.
const NOTICED: Duration = Duration::from_secs(40);

/// What forwarded packets meet on many hosts, and what Docker puts before its containers.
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

fn put_up(node: &NetNs, firewall: &str) {
    let rules = format!("add table ip firewall\n{firewall}\n");
    node.feed("nft", &["-f", "-"], &rules).unwrap();
}

fn take_down(node: &NetNs) {
    node.run("nft", &["delete", "table", "ip", "firewall"])
        .unwrap();
}

/// What the status says of the address, if clients get no answer there.
fn trouble(scene: &Scene) -> Option<String> {
    let status = scene.status();
    let mut troubles = rows(&status["troubles"]).iter();
    let of_vip = troubles.find(|it| it["subject"] == VIP.to_string())?;
    Some(text(of_vip, "text").to_owned())
}

#[test]
fn a_firewall_that_drops_clients_packets_to_a_pod_is_told_of_until_it_lets_them_through() {
    let scene = Scene::with(class_room(1), &[]);
    assert!(scene.client().get(URL).is_ok());
    for (firewall, by) in FIREWALLS {
        put_up(scene.node(), firewall);
        wait_for(NOTICED, "the firewall is told of", || {
            trouble(&scene).is_some()
        });
        let said = trouble(&scene).unwrap();
        let drops = "this host drops their packets to it, by the ";
        assert!(said.contains(drops) && said.contains(by), "{said}");
        assert!(said.contains("from backend 10.244.1.2:3000"), "{said}");
        assert!(
            scene
                .says("explain 192.168.56.1:40000 192.168.56.11:80")
                .contains(&said)
        );
        // Nobody else could have it.
        assert_eq!(scene.announced(), [VIP.to_string()]);
        take_down(scene.node());
        wait_for(NOTICED, "clients are served again", || {
            trouble(&scene).is_none()
        });
    }
}

#[test]
fn an_address_whose_answers_leave_by_another_interface_is_not_announced() {
    let scene = Scene::with(class_room(1), &[]);
    assert!(scene.client().get(URL).is_ok());
    let lines = "link add other type veth peer name far\n\
         link set far up\n\
         link set other up\n\
         neighbour add 192.0.2.1 dev other lladdr 02:00:00:00:00:09\n\
         route add default via 192.0.2.1 dev other onlink table 100\n\
         rule add iif cni0 lookup 100\n";
    scene.node().ip(lines).unwrap();
    wait_for(NOTICED, "the way back is told of", || {
        trouble(&scene).is_some_and(|it| it.contains("leave by interface other"))
    });
    wait("nobody has it", || scene.announced().is_empty());
    assert!(
        scene
            .says("owner 192.168.56.11")
            .contains("leave by interface other")
    );
    scene.node().ip("rule del iif cni0 lookup 100\n").unwrap();
    wait_for(NOTICED, "clients are served again", || {
        scene.client().get(URL).is_ok()
    });
}

#[test]
fn an_address_goes_to_a_node_where_no_firewall_drops_what_clients_send() {
    let cluster = Cluster::start(Topology::nuc(), &cluster_options()).unwrap();
    let first = owner(&cluster);
    let lab = cluster.lab();
    put_up(lab.node(&first), FIREWALLS[0].0);
    wait_for(NOTICED, "another node has it", || {
        cluster.owners(VIP).unwrap().iter().all(|it| *it != first)
    });
    let second = owner(&cluster);
    assert_ne!(second, first);
    // Where all have their doubts, the address is better announced than not.
    let nodes = lab.topology().nodes.iter().filter(|it| it.name != first);
    for node in nodes {
        put_up(lab.node(&node.name), FIREWALLS[0].0);
    }
    wait("somebody has it", || {
        cluster.owners(VIP).unwrap().len() == 1
    });
}
