//! What is on the wire, at the client and at a pod.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use naru_lab::{PodKind, ServiceSpec, Topology, UPLINK};

use crate::{
    capture::{Capture, Packet},
    probe,
    scene::{self, CLIENT_ADDRESS, NODE, NODE_ADDRESS, Scene, URL, VIP, assert_everyone, wait_for},
};

const ICMP: u8 = 1;
/// nuc02.
const ROUTER: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 102);
/// Until the kernel has asked, and given up to ask where nobody is any more.
const FOUND: Duration = Duration::from_secs(40);

/// Sound packets between two addresses, those of the first with a router on their way.
fn assert_conversation(seen: &[Packet], first: Ipv4Addr, other: Ipv4Addr) -> Vec<&Packet> {
    let of = |it: &&Packet| {
        let ends = [*it.src.ip(), *it.dst.ip()];
        ends == [first, other] || ends == [other, first]
    };
    let own: Vec<&Packet> = seen.iter().filter(of).collect();
    assert!(own.len() > 10, "{seen:?}");
    for packet in &own {
        assert!(packet.ttl == 63 || *packet.src.ip() != first, "{packet:?}");
    }
    own
}

#[test]
fn the_client_sees_the_virtual_ip_alone_and_pods_elsewhere_the_node_with_sound_checksums() {
    let scene = Scene::new();
    let (near, far) = (scene.first(true), scene.first(false));
    // At the far one's node: between that and the pod, segments and checksums are left to devices.
    let machines = ["client", &near.name, &far.node];
    let [at_client, at_near, at_far] = machines.map(|it| Capture::start(scene.lab.node(it)));

    let streams = scene.pods().iter().map(|_| scene.connect());
    assert_everyone(&probe::assert_echoes(streams, 100_000), scene.pods());
    assert_everyone(&scene.ask_from(20_000..20_005), scene.pods());

    let mut heard = 0;
    for packet in at_client.packets() {
        assert!(packet.sound && packet.protocol != ICMP, "{packet:?}");
        if *packet.dst.ip() == CLIENT_ADDRESS {
            assert_eq!(packet.src, SocketAddrV4::new(VIP, 80), "{packet:?}");
            heard += 1;
        }
    }
    // Each of five: an answer over UDP; over TCP, SYN and ACK, the body, FIN.
    assert!(heard >= 5 * (1 + 3), "{heard} packets from the virtual IP");

    assert_conversation(&at_near.packets(), CLIENT_ADDRESS, near.address);
    let seen = at_far.packets();
    for packet in assert_conversation(&seen, NODE_ADDRESS, far.address) {
        assert!(packet.sound, "a wrong checksum: {packet:?}");
        if *packet.src.ip() == NODE_ADDRESS {
            assert!(packet.src.port() >= 1_024, "{packet:?}");
            assert_eq!(packet.dst, SocketAddrV4::new(far.address, 3000));
        }
    }
    let strange = seen.iter().find(|it| *it.src.ip() == CLIENT_ADDRESS);
    assert!(strange.is_none(), "{strange:?}");
}

/// A checksum that a pod's device has left to complete is the sum of the pseudo header alone, which
/// does not change where addresses add up to the same; ports do.
#[test]
fn checksums_are_sound_where_the_virtual_ip_and_the_pod_add_up_to_the_same() {
    // As the checksum has them: c0a8 + 384e is 0af4 + ee02.
    let address = Ipv4Addr::new(192, 168, 56, 78);
    let mut topology = Topology::nuc_without_pods();
    topology.nodes[0].pod_net = "10.244.238.0/24".parse().unwrap();
    topology.add_pods("nest-server", PodKind::Echo, 3000, 1);
    assert_eq!(topology.pods[0].address, Ipv4Addr::new(10, 244, 238, 2));
    let (lab, manifests) = scene::set_up(topology);
    for service in scene::services() {
        let service = ServiceSpec { address, ..service };
        manifests.service(&service).unwrap();
    }
    let scene = Scene::start(lab, manifests, &[]);
    let (client, vip) = (scene.lab.node("client"), probe::at(address, 80));
    let at_client = Capture::start(client);
    probe::assert_echoes([probe::connect(client, 0, vip).unwrap()], 100_000);
    probe::ask_from(client, 20_000..20_005, vip);
    let seen = at_client.packets();
    let mut heard = seen.iter().filter(|it| *it.src.ip() == address);
    assert!(heard.clone().count() > 5, "{seen:?}");
    assert!(heard.all(|it| it.sound), "{seen:?}");
}

#[test]
fn replies_come_with_the_hops_they_took() {
    let scene = Scene::new();
    let capture = Capture::start(scene.lab.node("client"));
    let answers = scene.ask_from(20_000..20_005);
    let packets = capture.packets();
    for (port, pod) in (20_000..).zip(&answers) {
        let answer = packets.iter().find(|it| it.dst.port() == port).unwrap();
        let expected = if scene.pod(pod).node == NODE { 63 } else { 62 };
        assert_eq!(answer.ttl, expected, "{pod}: {answer:?}");
    }
}

/// XDP sends by what the kernel knows of its neighbours, and the kernel takes no part in it.
#[test]
fn a_client_that_has_another_link_address_is_found_again() {
    let scene = Scene::new();
    scene.set_endpoints(&scene.by(false));
    scene.answers(3);
    let client = scene.lab.node("client");
    let before = client.mac(UPLINK).unwrap().map(|it| format!("{it:02x}"));
    // Without a word, as of a machine that is given an address anew.
    client.sysctl(&[("ipv4/conf/all/arp_notify", "0")]).unwrap();
    let other = format!("link set dev {UPLINK} address 02:00:00:00:77:01\n");
    client.ip(&other).unwrap();
    let known = format!(
        "neighbour replace {CLIENT_ADDRESS} dev {UPLINK} lladdr {} nud stale\n",
        before.join(":")
    );
    scene.node().ip(&known).unwrap();
    let answers = || scene.client().get(URL).is_ok();
    assert!(!answers(), "it is still found where it was");
    wait_for(FOUND, "it is found again", answers);
}

#[test]
fn answers_follow_routing_rules_for_the_virtual_ip() {
    let scene = Scene::with(scene::class_room(1), &[]);
    let router = scene.lab.node("nuc02");
    let watch = "add table ip watch\n\
         add chain ip watch forward { type filter hook forward priority 0; }\n\
         add rule ip watch forward ip saddr 192.168.56.11 counter\n";
    router.feed("nft", &["-f", "-"], watch).unwrap();
    let forwarded = || {
        let chain = router.run("nft", &["list", "chain", "ip", "watch", "forward"]);
        !chain.unwrap().contains("counter packets 0 ")
    };
    scene.answers(5);
    assert!(!forwarded());
    let rules = format!(
        "route add default via {ROUTER} table 100\n\
         rule add from {VIP} lookup 100\n"
    );
    scene.node().ip(&rules).unwrap();
    wait_for(FOUND, "answers go by the other router", || {
        scene.answers(1);
        forwarded()
    });
}
