//! Another program on a node answers ARP for a Service's address, as MetalLB's speaker does during a
//! migration. The tier `cluster` runs the real speaker.

use std::{
    io::Read,
    os::fd::AsRawFd,
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{Arping, Background, Cluster, HeldOpen, NetNs, ServiceSpec, Topology, UPLINK};
use nix::{ifaddrs::getifaddrs, sys::socket::bind};
use socket2::{Domain, Protocol, Socket, Type};

use crate::scene::{VIP, assert_alive, cluster_options, expose, json, wait};

const POOL: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system}
spec: {addresses: [192.168.56.11-192.168.56.12]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
";
const ARP_PERIOD: Duration = Duration::from_millis(20);
const ETH_P_ARP: u16 = 0x0806;

/// Sends one gratuitous ARP for [`VIP`], then answers requests until it is dropped.
fn start_speaker(node: &NetNs) -> Background<()> {
    let mac = node.mac(UPLINK).unwrap();
    let frame = move |operation: u8, to: &[u8], target: &[u8]| {
        let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, operation];
        [to, &mac, &header, &mac, &VIP.octets(), to, target].concat()
    };
    let open = || {
        let protocol = Protocol::from(i32::from(ETH_P_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol)).unwrap();
        let mut links = getifaddrs()
            .unwrap()
            .filter(|link| link.interface_name == UPLINK);
        let link = links.find_map(|link| link.address?.as_link_addr().copied());
        bind(socket.as_raw_fd(), &link.unwrap()).unwrap();
        socket.set_read_timeout(Some(ARP_PERIOD)).unwrap();
        socket
    };
    let mut socket = node.enter(open).unwrap();
    socket.send(&frame(1, &[0xff; 6], &VIP.octets())).unwrap();
    Background::run(node, (), move |shared| {
        let mut request = [0; 64];
        while !shared.is_stopped() {
            if socket.read(&mut request).is_ok()
                && request[21] == 1
                && request[38..42] == VIP.octets()
            {
                socket
                    .send(&frame(2, &request[22..28], &request[28..32]))
                    .unwrap();
            }
        }
        Ok(())
    })
}

#[test]
fn an_address_is_taken_over_within_a_second_when_a_speaker_on_another_node_stops() {
    let cluster = Cluster::start(Topology::nuc(), &cluster_options().services([])).unwrap();
    let (lab, client) = (cluster.lab(), cluster.lab().node("client"));
    let nodes = lab.topology().nodes.iter().map(|node| node.name.clone());
    let mut ranking = naru::election::ranking(VIP.into(), nodes).map(|(node, _)| node);
    let (elected, other) = (ranking.next().unwrap(), ranking.next().unwrap());
    let status = || json(cluster.agent(&elected).unwrap(), "status");
    wait("all agents know each other", || {
        let members = status()["gossip"]["members"].as_object().cloned();
        members.is_some_and(|members| members.len() == 3)
    });
    // As if the node's own address were on another network: only gossip identifies its MAC address.
    let ignore_probes = "table arp quiet { chain input { type filter hook input priority 0; \
                         arp saddr ip 0.0.0.0 drop; }; }";
    lab.node(&other)
        .feed("nft", &["-f", "-"], ignore_probes)
        .unwrap();
    let client_uses = |node: &str| {
        let mac = lab.node(node).mac(UPLINK).unwrap();
        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        client
            .sh(&format!("ip neigh show {VIP}"))
            .unwrap()
            .contains(&mac)
    };

    // The speaker is first. The Service keeps its address, and the elected node waits.
    let speaker = start_speaker(lab.node(&other));
    cluster.manifests().write("pool.yaml", POOL).unwrap();
    expose(
        lab,
        cluster.manifests(),
        &ServiceSpec::nest_server().from_pool(),
    );
    wait("the status names the speaker's node", || {
        status()["warnings"]
            .to_string()
            .contains(&format!("node {other} answers"))
    });
    assert_eq!(cluster.owners(VIP).unwrap(), [&*other]);
    let open = HeldOpen::open(client, (VIP, 80).into(), 10).unwrap();
    assert!(client_uses(&other));

    let arping = Arping::start(lab, "client", VIP, ARP_PERIOD, Instant::now()).unwrap();
    wait("the speaker answers", || {
        !arping.so_far().owners().is_empty()
    });
    drop(speaker);
    wait("the client uses the elected node", || client_uses(&elected));
    assert_alive(&open, &[]);
    assert_eq!(cluster.owners(VIP).unwrap(), [&*elected]);
    let silent = arping.stop().unwrap().without(Duration::ZERO, ARP_PERIOD);
    println!("silent for {silent:?}");
    assert!(silent < Duration::from_secs(1), "silent for {silent:?}");

    // Naru is first, and its own announcements are over. It does not fight the speaker, and
    // corrects the client's cache once the speaker has stopped.
    sleep(Duration::from_secs(5));
    let speaker = start_speaker(lab.node(&other));
    sleep(Duration::from_secs(2));
    assert!(client_uses(&other));
    assert!(cluster.owners(VIP).unwrap().contains(&elected));
    drop(speaker);
    wait("the client uses the elected node again", || {
        client_uses(&elected)
    });
}
