//! Node ports and external IPs, and the Service settings that apply to external clients: traffic
//! policy, source ranges and session affinity.

use std::{
    io::ErrorKind,
    net::Ipv4Addr,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use naru_lab::{Endpoint, ServiceSpec};
use serde_json::json;

use crate::support::{
    finding_queries::{extract_remedy, wait_for_own_finding, wait_until_cleared},
    probe,
    scene::{
        CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, VIP, assert_round_robin, assert_same_pods,
        json_rows, string_field, wait_until,
    },
};

const NODE_PORT: u16 = 30_080;

fn has_frontend(scene: &Scene, frontend: &str) -> bool {
    let services = scene.cli_json("services");
    let mut services = json_rows(&services).iter();
    services.any(|row| json_rows(&row["frontends"]).contains(&frontend.into()))
}

/// Returns the pods that respond to ten TCP and ten UDP requests to this address and port, as
/// `[tcp, udp]`.
///
/// Each call uses fresh client ports, because a pod cannot distinguish two flows from the same
/// client port that arrived through different frontends.
fn tcp_and_udp_responders(scene: &Scene, address: Ipv4Addr, port: u16) -> [Vec<String>; 2] {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(20_000);
    let first = NEXT_PORT.fetch_add(10, Ordering::Relaxed);
    let (client, frontend) = (scene.lab.netns("client"), probe::socket_addr(address, port));
    let ports = first..first + 10;
    let tcp = probe::tcp_responders(client, ports.clone(), frontend);
    [tcp, probe::udp_responders(client, ports, frontend)]
}

fn assert_refused(scene: &Scene, address: Ipv4Addr, port: u16) {
    let client = scene.lab.netns("client");
    let kind =
        probe::expect_failure(|| probe::connect(client, 0, probe::socket_addr(address, port)));
    assert_eq!(kind, ErrorKind::ConnectionRefused);
}

#[test]
fn a_node_port_follows_the_node_addresses_as_they_are_added_and_removed() {
    let mut scene = Scene::new();
    scene.update_services(
        |service| service.with_node_port(NODE_PORT),
        |row| row["node_port"] == NODE_PORT,
    );
    let assert_served_at = |scene: &Scene, address| {
        for answers in tcp_and_udp_responders(scene, address, NODE_PORT) {
            assert_round_robin(&answers, scene.pods());
        }
    };
    assert_served_at(&scene, NODE_ADDRESS);
    assert!(has_frontend(&scene, "10.244.1.1:30080/tcp"));
    assert!(!has_frontend(&scene, "127.0.0.1:30080/tcp"));

    // Add and remove a second node address. Its other ports are left to the host.
    let second = Ipv4Addr::new(192, 168, 56, 111);
    let node = scene.node().clone();
    let change_address = |action: &str| {
        let line = format!("address {action} {second}/24 dev eth0");
        node.run_ip_batch(&line).unwrap();
    };
    let listed = |scene: &Scene| has_frontend(scene, "192.168.56.111:30080/udp");
    change_address("add");
    wait_until("the new address has the node port", || listed(&scene));
    assert_served_at(&scene, second);
    assert_refused(&scene, second, NODE_PORT + 1);
    change_address("del");
    wait_until("the node port is removed with the address", || {
        !listed(&scene)
    });

    // `--node-port-addresses` limits node ports to addresses in the given networks.
    change_address("add");
    scene.restart_agent_with(&["--node-port-addresses", "192.168.56.111/32"]);
    assert_refused(&scene, NODE_ADDRESS, NODE_PORT);
    assert_served_at(&scene, second);
}

#[test]
fn an_external_ip_that_is_routed_to_the_node_is_served_and_not_announced() {
    let scene = Scene::new();
    let external = Ipv4Addr::new(203, 0, 113, 7);
    scene.update_services(
        |service| service.with_spec_field("externalIPs", "[203.0.113.7]"),
        |row| json_rows(&row["frontends"]).len() == 2,
    );
    wait_until("an address is announced", || {
        !scene.announced_vips().is_empty()
    });
    assert_eq!(scene.announced_vips(), [VIP.to_string()]);

    let client = scene.lab.netns("client");
    let route = format!("route add {external} via {NODE_ADDRESS}");
    client.run_ip_batch(&route).unwrap();
    for answers in tcp_and_udp_responders(&scene, external, 80) {
        assert_round_robin(&answers, scene.pods());
    }
    // Local pods see the client's address, as they do through the VIP.
    let mut stream = probe::connect(client, 0, probe::socket_addr(external, 80)).unwrap();
    let (pod, source) = probe::query_pod_and_source(&mut stream);
    assert!(scene.pod(&pod).node != NODE || source.ip() == CLIENT_ADDRESS);
}

#[test]
fn an_external_ip_that_is_also_an_endpoint_leaves_the_other_external_ips_working() {
    let scene = Scene::new();
    let pod = scene.first_pod(false);
    let service = ServiceSpec::new("ingress", Ipv4Addr::new(192, 168, 56, 12), 3000, 3000)
        .with_spec_field("externalIPs", &format!("[{}, {NODE_ADDRESS}]", pod.address));
    scene.manifests.write_endpoints(&service, [&pod]).unwrap();
    scene.manifests.write_service(&service).unwrap();
    wait_until("the pod answers at the node's address", || {
        let response = scene.client().get(&format!("http://{NODE_ADDRESS}:3000/"));
        response.is_ok_and(|response| response.pod == pod.name)
    });
}

#[test]
fn external_traffic_policy_local_uses_only_local_pods_and_withdraws_the_vip_without_any() {
    let scene = Scene::new();
    let modify = |service: ServiceSpec| {
        service
            .with_node_port(NODE_PORT)
            .with_spec_field("externalTrafficPolicy", "Local")
    };
    scene.update_services(modify, |row| row["external_policy"] == "Local");
    let (local_pods, remote_pods) = (scene.pods_by_locality(true), scene.pods_by_locality(false));
    let served_by = |port, pods| {
        let address = if port == NODE_PORT { NODE_ADDRESS } else { VIP };
        for answers in tcp_and_udp_responders(&scene, address, port) {
            assert_same_pods(&answers, pods);
        }
    };
    served_by(80, &local_pods);
    served_by(NODE_PORT, &local_pods);
    assert_eq!(scene.announced_vips().len(), 1);

    // A terminating local endpoint that still serves is used as a last resort.
    let terminating = Endpoint::from(&local_pods[0]).into_terminating();
    scene.set_endpoints(remote_pods.iter().map(Endpoint::from).chain([terminating]));
    served_by(80, &local_pods[..1]);

    // Without local endpoints the node withdraws the VIP, so that another node can take it, and
    // drops packets to the node port.
    scene.set_endpoints(&remote_pods);
    wait_until("nothing is announced", || scene.announced_vips().is_empty());
    let (client, frontend) = (
        scene.lab.netns("client"),
        probe::socket_addr(NODE_ADDRESS, NODE_PORT),
    );
    let timeout = Duration::from_millis(500);
    let kind = probe::expect_failure(|| probe::connect_with_timeout(client, 0, frontend, timeout));
    assert_eq!(
        kind,
        ErrorKind::TimedOut,
        "packets must be dropped, because a refused client does not retry"
    );

    scene.set_endpoints(scene.pods());
    wait_until("the VIP is announced again", || {
        !scene.announced_vips().is_empty()
    });
    served_by(80, &local_pods);
}

#[test]
fn source_ranges_and_session_affinity_from_the_manifest_are_enforced() {
    let scene = Scene::new();
    let set_source_ranges = |list: &str, expected: &str| {
        let modify = |service: ServiceSpec| {
            let service = service.with_spec_field("loadBalancerSourceRanges", list);
            service
                .with_spec_field("sessionAffinity", "ClientIP")
                .with_node_port(NODE_PORT)
        };
        scene.update_services(modify, |row| {
            row["source_ranges"] == json!([expected]) && row["session_affinity"] == 10_800
        });
    };
    set_source_ranges("[10.1.2.3/8]", "10.0.0.0/8");
    let (client, timeout) = (scene.lab.netns("client"), Duration::from_millis(500));
    let vip = probe::socket_addr(VIP, 80);
    let kind = probe::expect_failure(|| probe::connect_with_timeout(client, 0, vip, timeout));
    assert_eq!(kind, ErrorKind::TimedOut);
    set_source_ranges("[192.168.56.0/24]", "192.168.56.0/24");
    for mut answers in tcp_and_udp_responders(&scene, VIP, 80) {
        answers.dedup();
        assert_eq!(answers.len(), 1, "one client, one pod: {answers:?}");
    }
}

#[test]
fn the_ip_forwarding_warning_appears_and_disappears_with_the_sysctl() {
    let scene = Scene::new();
    let off = [("ipv4/conf/eth0/forwarding", "0")];
    scene.node().set_sysctls(&off).unwrap();
    let finding = wait_for_own_finding(&scene.agent, "forwarding-off", "warning", "eth0");
    // Scripts of earlier releases read the same text from `warnings`.
    let [cause, remedy] = ["cause", "remedy"].map(|field| string_field(&finding, field));
    assert!(json_rows(&scene.status()["warnings"]).contains(&json!(format!("{cause}; {remedy}"))));
    let command = extract_remedy(&finding, "set ").join(" ");
    scene.node().run_shell(&command).unwrap();
    wait_until_cleared(&scene.agent, "forwarding-off");
    assert_eq!(scene.status()["warnings"], json!([]));
}
