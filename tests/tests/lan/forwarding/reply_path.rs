//! Addresses, checksums, TTLs and routing of packets, as captured at the client and at the pods.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use naru_lab::{PodKind, ServiceSpec, Topology, UPLINK};

use crate::support::{
    capture::{Capture, Ipv4Packet},
    probe,
    scene::{
        self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, URL, VIP, assert_same_pods,
        wait_with_timeout,
    },
};

const ICMP: u8 = 1;
/// The address of nuc02, which acts as a router in the policy routing test.
const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 102);
/// Time allowed for the kernel to give up probing a stale MAC address and resolve the neighbour
/// again.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns the packets exchanged between `sender` and `receiver`. Asserts that there are more than
/// ten, and that those from `sender` crossed exactly one router (TTL 63).
fn assert_conversation(
    captured: &[Ipv4Packet],
    sender: Ipv4Addr,
    receiver: Ipv4Addr,
) -> Vec<&Ipv4Packet> {
    let is_between = |packet: &&Ipv4Packet| {
        let ends = [*packet.src.ip(), *packet.dst.ip()];
        ends == [sender, receiver] || ends == [receiver, sender]
    };
    let matching: Vec<&Ipv4Packet> = captured.iter().filter(is_between).collect();
    assert!(matching.len() > 10, "{captured:?}");
    for packet in &matching {
        assert!(packet.ttl == 63 || *packet.src.ip() != sender, "{packet:?}");
    }
    matching
}

#[test]
fn clients_see_only_the_vip_and_remote_pods_only_the_node_address_with_valid_checksums() {
    let scene = Scene::new();
    let (local_pod, remote_pod) = (scene.first_pod(true), scene.first_pod(false));
    // Capture on the remote pod's node, because segmentation and checksums are offloaded between
    // that node and the pod.
    let machines = ["client", &local_pod.name, &remote_pod.node];
    let [at_client, at_local_pod, at_remote_node] =
        machines.map(|machine| Capture::start(scene.lab.netns(machine)));

    let streams = scene.pods().iter().map(|_| scene.connect());
    assert_same_pods(&probe::assert_echoes(streams, 100_000), scene.pods());
    assert_same_pods(&scene.udp_responders(20_000..20_005), scene.pods());

    let mut reply_count = 0;
    for packet in at_client.into_ipv4_packets() {
        assert!(
            packet.checksums_valid && packet.protocol != ICMP,
            "{packet:?}"
        );
        if *packet.dst.ip() == CLIENT_ADDRESS {
            assert_eq!(packet.src, SocketAddrV4::new(VIP, 80), "{packet:?}");
            reply_count += 1;
        }
    }
    // Each of the five pods sends one UDP reply and at least three TCP segments: SYN-ACK, body and
    // FIN.
    assert!(
        reply_count >= 5 * (1 + 3),
        "{reply_count} packets from the virtual IP"
    );

    assert_conversation(
        &at_local_pod.into_ipv4_packets(),
        CLIENT_ADDRESS,
        local_pod.address,
    );
    let captured = at_remote_node.into_ipv4_packets();
    for packet in assert_conversation(&captured, NODE_ADDRESS, remote_pod.address) {
        assert!(packet.checksums_valid, "a wrong checksum: {packet:?}");
        if *packet.src.ip() == NODE_ADDRESS {
            assert!(packet.src.port() >= 1_024, "{packet:?}");
            assert_eq!(packet.dst, SocketAddrV4::new(remote_pod.address, 3000));
        }
    }
    let untranslated = captured
        .iter()
        .find(|packet| *packet.src.ip() == CLIENT_ADDRESS);
    assert!(untranslated.is_none(), "{untranslated:?}");
}

/// With checksum offload, a pod's reply carries only the pseudo-header sum. If the VIP and the
/// pod's address have the same sum, rewriting the address leaves that field unchanged, although the
/// port still changes.
#[test]
fn checksums_are_valid_when_the_vip_and_the_pod_address_have_the_same_checksum() {
    // In ones' complement arithmetic, c0a8 + 384e equals 0af4 + ee02.
    let address = Ipv4Addr::new(192, 168, 56, 78);
    let mut topology = Topology::three_nodes_no_pods();
    topology.nodes[0].pod_cidr = "10.244.238.0/24".parse().unwrap();
    topology.add_pods("nest-server", PodKind::Echo, 3000, 1);
    assert_eq!(topology.pods[0].address, Ipv4Addr::new(10, 244, 238, 2));
    let (lab, manifests) = scene::build_lab(topology);
    for service in scene::services() {
        let service = ServiceSpec { address, ..service };
        manifests.write_service(&service).unwrap();
    }
    let scene = Scene::start_agent(lab, manifests, &[]);
    let (client, vip) = (scene.lab.netns("client"), probe::socket_addr(address, 80));
    let at_client = Capture::start(client);
    probe::assert_echoes([probe::connect(client, 0, vip).unwrap()], 100_000);
    probe::udp_responders(client, 20_000..20_005, vip);
    let captured = at_client.into_ipv4_packets();
    let mut replies = captured.iter().filter(|packet| *packet.src.ip() == address);
    assert!(replies.clone().count() > 5, "{captured:?}");
    assert!(replies.all(|packet| packet.checksums_valid), "{captured:?}");
}

#[test]
fn the_ttl_of_replies_is_decremented_once_per_node_on_the_path() {
    let scene = Scene::new();
    let capture = Capture::start(scene.lab.netns("client"));
    let answers = scene.udp_responders(20_000..20_005);
    let packets = capture.into_ipv4_packets();
    for (port, pod) in (20_000..).zip(&answers) {
        let answer = packets
            .iter()
            .find(|packet| packet.dst.port() == port)
            .unwrap();
        let expected = if scene.pod(pod).node == NODE { 63 } else { 62 };
        assert_eq!(answer.ttl, expected, "{pod}: {answer:?}");
    }
}

/// XDP reads the kernel's neighbour table but bypasses the stack, so its traffic alone never makes
/// the kernel revalidate an entry.
#[test]
fn a_client_whose_mac_address_changes_is_resolved_again() {
    let scene = Scene::new();
    scene.set_endpoints(&scene.pods_by_locality(false));
    scene.count_responses(3);
    let client = scene.lab.netns("client");
    let old_mac = client
        .mac_address(UPLINK)
        .unwrap()
        .map(|byte| format!("{byte:02x}"));
    // Change the MAC address without a gratuitous ARP, as when the IP address moves to another
    // machine.
    client
        .set_sysctls(&[("ipv4/conf/all/arp_notify", "0")])
        .unwrap();
    let change_mac = format!("link set dev {UPLINK} address 02:00:00:00:77:01\n");
    client.run_ip_batch(&change_mac).unwrap();
    // An ARP request for the VIP would tell the node the new address.
    let node_mac = scene
        .node()
        .mac_address(UPLINK)
        .unwrap()
        .map(|byte| format!("{byte:02x}"));
    let known_vip = format!(
        "neighbour replace {VIP} dev {UPLINK} lladdr {}\n",
        node_mac.join(":")
    );
    client.run_ip_batch(&known_vip).unwrap();
    let stale_entry = format!(
        "neighbour replace {CLIENT_ADDRESS} dev {UPLINK} lladdr {} nud stale\n",
        old_mac.join(":")
    );
    scene.node().run_ip_batch(&stale_entry).unwrap();
    let answers = || scene.client().get(URL).is_ok();
    assert!(!answers(), "replies must still go to the old MAC address");
    wait_with_timeout(
        NEIGHBOUR_TIMEOUT,
        "the new MAC address is resolved",
        answers,
    );
}

#[test]
fn replies_follow_policy_routing_rules_that_match_the_vip() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let router = scene.lab.netns("nuc02");
    let watch = "add table ip watch\n\
         add chain ip watch forward { type filter hook forward priority 0; }\n\
         add rule ip watch forward ip saddr 192.168.56.11 counter\n";
    router.run_with_stdin("nft", &["-f", "-"], watch).unwrap();
    let forwarded = || {
        let chain = router.run("nft", &["list", "chain", "ip", "watch", "forward"]);
        !chain.unwrap().contains("counter packets 0 ")
    };
    scene.count_responses(5);
    assert!(!forwarded());
    let rules = format!(
        "route add default via {ROUTER} table 100\n\
         rule add from {VIP} lookup 100\n"
    );
    scene.node().run_ip_batch(&rules).unwrap();
    wait_with_timeout(
        NEIGHBOUR_TIMEOUT,
        "replies go through the other router",
        || {
            scene.count_responses(1);
            forwarded()
        },
    );

    // The client takes replies only from the router, and a datagram is not repeated.
    let mac = scene
        .node()
        .run_shell(&format!("ip -br link show {UPLINK} | awk '{{ print $3 }}'"));
    let only_routed = format!(
        "table ip watch {{ chain input {{ type filter hook input priority 0; \
         ip saddr {VIP} ether saddr {} drop; }}; }}",
        mac.unwrap().trim()
    );
    let client = scene.lab.netns("client");
    client.run("nft", &[&only_routed]).unwrap();
    scene.repeat_during_restart(|| {
        probe::query_udp(client, 0, probe::socket_addr(VIP, 80)).unwrap();
    });
}
