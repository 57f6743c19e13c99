//! ICMP, path MTU discovery and IP fragments on the path between client and pod.

use std::time::Duration;

use naru_lab::{Endpoint, Topology, UPLINK};

use crate::support::{
    probe,
    scene::{CLIENT_ADDRESS, NODE, Scene, VIP, assert_same_pods},
};

/// A body size in bytes that exceeds every TCP window, buffer and burst on the path.
const LARGE_BODY_SIZE: usize = 2_000_000;
/// The node that acts as a router on the reply path to the client.
const ROUTER: &str = "nuc03";
/// Agent arguments for TC alone and for native XDP.
const ATTACH_MODE_ARGS: [&[&str]; 2] = [&[], &["--attach", "native"]];

/// Sets an MTU of 1,280 on each node's side of the pod links. The pods and the client do not know
/// of it.
fn lower_mtu_towards_pods(scene: &Scene) {
    for (index, pod) in scene.pods().iter().enumerate() {
        let lines = format!("link set veth{index} mtu 1280\nlink set cni0 mtu 1280\n");
        scene.lab.netns(&pod.node).run_ip_batch(&lines).unwrap();
    }
}

/// Routes replies to the client through a router whose route has an MTU of 1,280. Only that router
/// knows the MTU.
fn lower_mtu_towards_client(scene: &Scene) {
    let via = scene.lab.topology().machine_address(ROUTER).unwrap();
    let route = format!("route add {CLIENT_ADDRESS}/32 dev {UPLINK}");
    scene
        .node()
        .run_ip_batch(&format!("{route} via {via}"))
        .unwrap();
    let narrow = format!("{route} mtu 1280");
    scene.lab.netns(ROUTER).run_ip_batch(&narrow).unwrap();
}

/// Asserts that every pod echoes a large body intact.
fn assert_all_pods_echo(scene: &Scene) {
    let streams = scene.pods().iter().map(|_| scene.connect());
    assert_same_pods(
        &probe::assert_echoes(streams, LARGE_BODY_SIZE),
        scene.pods(),
    );
}

/// Returns the number of packets with this verdict, summed over all hooks, because XDP leaves
/// some of the work to TC.
fn total_verdict_count(scene: &Scene, verdict: &str) -> u64 {
    let hooks = ["xdp", "tc-ingress", "tc-egress"].iter();
    hooks.map(|hook| scene.verdict_count(hook, verdict)).sum()
}

#[test]
fn path_mtu_discovery_works_for_uploads_when_pod_links_have_a_small_mtu() {
    for args in ATTACH_MODE_ARGS {
        // The client caches the path MTU for the VIP, so test each pod's node in a fresh scene.
        for node in [NODE, "nuc02"] {
            let mut topology = Topology::three_nodes_five_pods();
            topology.pods.retain(|pod| pod.node == node);
            topology.pods.truncate(1);
            let scene = Scene::with_topology(topology, args);
            lower_mtu_towards_pods(&scene);
            assert_all_pods_echo(&scene);
            assert!(
                total_verdict_count(&scene, "error_reply") > 0,
                "{node} {args:?}"
            );
        }
    }
}

#[test]
fn fragmented_datagrams_are_delivered_and_path_mtu_discovery_works_for_downloads() {
    for args in ATTACH_MODE_ARGS {
        let scene = Scene::with_topology(Topology::three_nodes_five_pods(), args);
        let client = scene.lab.netns("client");
        let timeout = Duration::from_secs(3);
        let ask =
            |port| probe::echo_datagram(client, port, probe::socket_addr(VIP, 80), 8_000, timeout);
        let served: Vec<_> = (20_000..20_010).map(|port| ask(port).unwrap()).collect();
        assert_same_pods(&served, scene.pods());

        lower_mtu_towards_client(&scene);
        assert_all_pods_echo(&scene);
        assert!(
            total_verdict_count(&scene, "error_local") > 0,
            "to a local pod {args:?}"
        );
        assert!(
            total_verdict_count(&scene, "error_nat") > 0,
            "to a remote pod {args:?}"
        );
    }
}

#[test]
fn a_vip_answers_pings_only_while_it_has_endpoints() {
    let scene = Scene::new();
    let ping = || {
        let client = scene.lab.netns("client");
        client.run_shell("ping -c1 -W1 192.168.56.11").is_ok()
    };
    assert!(ping());
    scene.set_endpoints::<Endpoint>([]);
    assert!(!ping(), "a VIP without endpoints must not answer");
}
