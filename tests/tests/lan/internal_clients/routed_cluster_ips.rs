//! `--routed-cluster-ips`: cluster IPs serve packets that a router sends to the node.

use std::{collections::BTreeSet, io::ErrorKind, net::Ipv4Addr, time::Duration};

use naru_lab::{Algorithm, Cgroup, ServiceSpec, Topology};

use crate::support::{
    probe,
    scene::{
        self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, VIP, assert_same_pods, json_rows,
        wait_until,
    },
};

const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);
const FLAG: &str = "--routed-cluster-ips";

/// Starts an agent with the flag, and routes the network of the cluster IP from the client to its
/// node. The other nodes run no agent.
fn start_scene() -> (Scene, Cgroup) {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    manifests.write_nodes(lab.topology()).unwrap();
    let route = format!("route add 10.96.0.0/16 via {NODE_ADDRESS}");
    lab.netns("client").run_ip_batch(&route).unwrap();
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let args = ["--cgroup", cgroup.path().to_str().unwrap(), FLAG];
    (Scene::start_agent(lab, manifests, &args), cgroup)
}

/// Rewrites both Services with the cluster IP and with `modify`.
fn write_services(scene: &Scene, modify: impl Fn(ServiceSpec) -> ServiceSpec) {
    for service in scene::services() {
        let service = service.with_spec_field("clusterIP", &CLUSTER_IP.to_string());
        scene.manifests.write_service(&modify(service)).unwrap();
    }
}

/// Waits until both Services have the cluster IP as a frontend for packets, with `backends` backends.
fn wait_for_packet_frontends(scene: &Scene, backends: usize) {
    wait_until("the cluster IP is a frontend", || {
        let services = scene.cli_json("services");
        let rows = json_rows(&services).iter().filter(|row| {
            row["frontends"].to_string().contains("10.96.0.80:80/") && row["backends"] == backends
        });
        rows.count() == 2
    });
}

fn assert_unreachable(scene: &Scene, address: Ipv4Addr) {
    let (client, frontend) = (scene.lab.netns("client"), probe::socket_addr(address, 80));
    let timeout = Duration::from_millis(300);
    probe::expect_failure(|| probe::connect_with_timeout(client, 0, frontend, timeout));
}

#[test]
fn a_routed_cluster_ip_follows_the_internal_policy_and_has_no_source_ranges() {
    let (mut scene, cgroup) = start_scene();
    let client = &scene.lab.netns("client").clone();
    let frontend = probe::socket_addr(CLUSTER_IP, 80);
    write_services(&scene, |service| {
        service
            .with_spec_field("externalTrafficPolicy", "Local")
            .with_spec_field("loadBalancerSourceRanges", "[203.0.113.0/24]")
    });
    wait_for_packet_frontends(&scene, scene.pods().len());
    for responders in [probe::tcp_responders, probe::udp_responders] {
        assert_same_pods(&responders(client, 20_000..20_010, frontend), scene.pods());
    }
    let sources: BTreeSet<_> = scene
        .pods()
        .iter()
        .map(|_| {
            let mut stream = probe::connect(client, 0, frontend).unwrap();
            probe::query_pod_and_source(&mut stream).1.ip()
        })
        .collect();
    assert_eq!(sources, [CLIENT_ADDRESS.into(), NODE_ADDRESS.into()].into());
    assert_unreachable(&scene, VIP);
    assert_eq!(scene.announced_vips(), [VIP.to_string()]);

    let local_pods = scene.pods_by_locality(true);
    write_services(&scene, |service| {
        service.with_spec_field("internalTrafficPolicy", "Local")
    });
    wait_for_packet_frontends(&scene, local_pods.len());
    let responders = probe::tcp_responders(client, 20_010..20_020, frontend);
    assert_same_pods(&responders, &local_pods);
    assert_same_pods(&scene.tcp_responders(20_020..20_030), scene.pods());

    // The node's stack gets the packets for other ports, and answers them by this route.
    let route = "route add local 10.96.0.0/16 dev lo";
    scene.node().run_ip_batch(route).unwrap();
    let other_port = probe::socket_addr(CLUSTER_IP, 81);
    let kind = probe::expect_failure(|| probe::connect(client, 0, other_port));
    assert_eq!(kind, ErrorKind::ConnectionRefused);

    scene.restart_agent_with(&["--cgroup", cgroup.path().to_str().unwrap()]);
    let kind = probe::expect_failure(|| probe::connect(client, 0, frontend));
    assert_eq!(kind, ErrorKind::ConnectionRefused);
}

#[test]
fn a_routed_cluster_ip_of_a_dsr_service_reaches_remote_pods_by_nat() {
    let (scene, _cgroup) = start_scene();
    write_services(&scene, |service| {
        service
            .with_algorithm(Algorithm::Maglev)
            .with_annotation("naru.dev/mode", "dsr")
    });
    let remote_pods = scene.pods_by_locality(false);
    scene.set_endpoints(&remote_pods);
    wait_for_packet_frontends(&scene, remote_pods.len());
    // Packets to the VIP fill the next hop cache, with which the fast path forwards by DSR. The other
    // nodes run no agent, so their answers do not matter.
    let client = scene.lab.netns("client");
    let (vip, timeout) = (probe::socket_addr(VIP, 80), Duration::from_millis(5));
    let send_to_vip = |port| drop(probe::query_udp_in_current_netns(port, vip, timeout));
    let count_dsr_packets = || scene.verdict_count("tc-ingress", "forward_dsr");
    wait_until("the VIP uses DSR", || {
        let sent = client.run_inside(|| (21_000..21_030).for_each(send_to_vip));
        sent.is_ok() && count_dsr_packets() > 0
    });
    let before = count_dsr_packets();
    let frontend = probe::socket_addr(CLUSTER_IP, 80);
    for responders in [probe::tcp_responders, probe::udp_responders] {
        assert_same_pods(&responders(client, 20_000..20_060, frontend), &remote_pods);
    }
    assert_eq!(count_dsr_packets(), before);
}
