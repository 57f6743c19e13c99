//! Other ways in than the virtual IP: node ports and external IPs; and whose endpoints
//! serve those who come by them.

use std::{
    io::ErrorKind,
    net::Ipv4Addr,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use naru_lab::{Endpoint, ServiceSpec};
use serde_json::json;

use crate::{
    probe,
    scene::{
        CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, VIP, assert_everyone, assert_in_turn, rows, wait,
    },
};

const PORT: u16 = 30_080;

fn is_listed(scene: &Scene, frontend: &str) -> bool {
    let services = scene.json("services");
    let mut services = rows(&services).iter();
    services.any(|row| rows(&row["frontends"]).contains(&frontend.into()))
}

/// Who answers on this address and port, over TCP and over UDP.
///
/// Each time from ports of its own: a pod cannot tell two conversations with one port
/// of a client apart, by whatever ways they came.
fn answers(scene: &Scene, at: Ipv4Addr, port: u16) -> [Vec<String>; 2] {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let first = NEXT.fetch_add(10, Ordering::Relaxed);
    let (client, at) = (scene.lab.node("client"), probe::at(at, port));
    let ports = first..first + 10;
    let tcp = probe::who_from(client, ports.clone(), at);
    [tcp, probe::ask_from(client, ports, at)]
}

fn assert_refused(scene: &Scene, at: Ipv4Addr, port: u16) {
    let client = scene.lab.node("client");
    let (kind, took) = probe::failure(|| probe::connect(client, 0, probe::at(at, port)));
    assert_eq!(kind, ErrorKind::ConnectionRefused);
    assert!(took < Duration::from_secs(1), "{took:?}");
}

#[test]
fn a_node_port_is_reached_on_every_address_of_the_node_as_they_come_and_go() {
    let mut scene = Scene::new();
    scene.change(|it| it.on_node(PORT), |row| row["node_port"] == PORT);
    let serves = |scene: &Scene, address| {
        for answers in answers(scene, address, PORT) {
            assert_in_turn(&answers, scene.pods());
        }
    };
    serves(&scene, NODE_ADDRESS);
    assert!(is_listed(&scene, "10.244.1.1:30080/tcp"));
    assert!(!is_listed(&scene, "127.0.0.1:30080/tcp"));

    // The address comes and goes; what listens beside the node port is left alone.
    let second = Ipv4Addr::new(192, 168, 56, 111);
    let node = scene.node().clone();
    let address = |what: &str| {
        let line = format!("address {what} {second}/24 dev eth0");
        node.ip(&line).unwrap();
    };
    let listed = |scene: &Scene| is_listed(scene, "192.168.56.111:30080/udp");
    address("add");
    wait("the new address has the port", || listed(&scene));
    serves(&scene, second);
    assert_refused(&scene, second, PORT + 1);
    address("del");
    wait("the port goes with the address", || !listed(&scene));

    // Where that is asked for, on addresses of some networks only.
    address("add");
    scene.upgrade(&["--node-port-addresses", "192.168.56.111/32"]);
    assert_refused(&scene, NODE_ADDRESS, PORT);
    serves(&scene, second);
}

#[test]
fn an_external_ip_that_is_routed_to_the_node_is_served_and_not_announced() {
    let scene = Scene::new();
    let external = Ipv4Addr::new(203, 0, 113, 7);
    scene.change(
        |it| it.with("externalIPs", "[203.0.113.7]"),
        |row| rows(&row["frontends"]).len() == 2,
    );
    wait("an address is announced", || !scene.announced().is_empty());
    assert_eq!(scene.announced(), [VIP.to_string()]);

    let client = scene.lab.node("client");
    let route = format!("route add {external} via {NODE_ADDRESS}");
    client.ip(&route).unwrap();
    for answers in answers(&scene, external, 80) {
        assert_in_turn(&answers, scene.pods());
    }
    // The pods of this node see the client itself, as by the virtual IP.
    let mut stream = probe::connect(client, 0, probe::at(external, 80)).unwrap();
    let (pod, seen) = probe::seen_as(&mut stream);
    assert!(scene.pod(&pod).node != NODE || seen.ip() == CLIENT_ADDRESS);
}

#[test]
fn under_policy_local_the_nodes_own_pods_serve_and_without_any_it_claims_nothing() {
    let scene = Scene::new();
    let how = |it: ServiceSpec| it.on_node(PORT).with("externalTrafficPolicy", "Local");
    scene.change(how, |row| row["external_policy"] == "Local");
    let (here, elsewhere) = (scene.by(true), scene.by(false));
    let served_by = |port, pods| {
        let at = if port == PORT { NODE_ADDRESS } else { VIP };
        for answers in answers(&scene, at, port) {
            assert_everyone(&answers, pods);
        }
    };
    served_by(80, &here);
    served_by(PORT, &here);
    assert_eq!(scene.announced().len(), 1);

    // One that ends but still serves is better than none.
    let ending = Endpoint::from(&here[0]).ending();
    scene.set_endpoints(elsewhere.iter().map(Endpoint::from).chain([ending]));
    served_by(80, &here[..1]);

    // None on this node: another one may have the address, and nobody is sent astray.
    scene.set_endpoints(&elsewhere);
    wait("nothing is announced", || scene.announced().is_empty());
    let (client, at) = (scene.lab.node("client"), probe::at(NODE_ADDRESS, PORT));
    let moment = Duration::from_millis(500);
    let (kind, _) = probe::failure(|| probe::connect_within(client, 0, at, moment));
    assert_eq!(
        kind,
        ErrorKind::TimedOut,
        "who is refused does not try again"
    );

    scene.set_endpoints(scene.pods());
    wait("it is announced again", || !scene.announced().is_empty());
    served_by(80, &here);
}

#[test]
fn ranges_and_affinity_of_a_service_are_those_of_its_manifest() {
    let scene = Scene::new();
    let ranges = |list: &str, expected: &str| {
        let how = |it: ServiceSpec| {
            let it = it.with("loadBalancerSourceRanges", list);
            it.with("sessionAffinity", "ClientIP").on_node(PORT)
        };
        scene.change(how, |row| {
            row["source_ranges"] == json!([expected]) && row["session_affinity"] == 10_800
        });
    };
    ranges("[10.1.2.3/8]", "10.0.0.0/8");
    let (client, patience) = (scene.lab.node("client"), Duration::from_millis(500));
    let vip = probe::at(VIP, 80);
    let (kind, _) = probe::failure(|| probe::connect_within(client, 0, vip, patience));
    assert_eq!(kind, ErrorKind::TimedOut);
    ranges("[192.168.56.0/24]", "192.168.56.0/24");
    for mut answers in answers(&scene, VIP, 80) {
        answers.dedup();
        assert_eq!(answers.len(), 1, "one client, one pod: {answers:?}");
    }
}

#[test]
fn a_warning_comes_and_goes_with_the_setting_that_it_is_about() {
    let scene = Scene::new();
    let warned = || {
        scene.status()["warnings"]
            .to_string()
            .contains("forwarding=1")
    };
    for (value, expected) in [("0", true), ("1", false)] {
        let setting = [("ipv4/conf/eth0/forwarding", value)];
        scene.node().sysctl(&setting).unwrap();
        wait("the warning follows", || warned() == expected);
    }
}
