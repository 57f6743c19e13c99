//! Another program on a node answers ARP for a VIP, as MetalLB's speaker does during a migration.
//! The `cluster` tier tests this with the real speaker.

use std::{io::Read, os::fd::AsRawFd, thread::sleep, time::Duration};

use naru_lab::{BackgroundTask, LongLivedConnections, NetNs, ServiceSpec, UPLINK};
use nix::{ifaddrs::getifaddrs, sys::socket::bind};
use socket2::{Domain, Protocol, Socket, Type};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::GroupBuilder,
    scene::{
        VIP, assert_connections_alive, assert_contains_all, cli_json, expose_service, string_field,
        wait_until,
    },
};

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
fn start_speaker(node: &NetNs) -> BackgroundTask<()> {
    let mac = node.mac_address(UPLINK).unwrap();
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
    let mut socket = node.run_inside(open).unwrap();
    socket.send(&frame(1, &[0xff; 6], &VIP.octets())).unwrap();
    BackgroundTask::spawn(node, (), move |shared| {
        let mut request = [0; 64];
        while !shared.is_stop_requested() {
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
fn a_vip_is_taken_over_when_a_metallb_speaker_on_another_node_stops() {
    let cluster = GroupBuilder::tutorial().with_services([]).start();
    let (lab, client) = (cluster.lab(), cluster.lab().netns("client"));
    let nodes = lab.topology().nodes.iter().map(|node| node.name.clone());
    let mut ranking =
        lb_group::election::rank_nodes_by_hash(VIP.into(), nodes).map(|(node, _)| node);
    let (elected, other) = (ranking.next().unwrap(), ranking.next().unwrap());
    let agent = cluster.agent(&elected).unwrap();
    let status = || cli_json(agent, "status");
    wait_until("all agents know each other", || {
        let members = status()["gossip"]["members"].as_object().cloned();
        members.is_some_and(|members| members.len() == 3)
    });
    // As if the node's own address were on another network: only gossip identifies its MAC address.
    let ignore_probes = "table arp quiet { chain input { type filter hook input priority 0; \
                         arp saddr ip 0.0.0.0 drop; }; }";
    lab.netns(&other)
        .run_with_stdin("nft", &["-f", "-"], ignore_probes)
        .unwrap();
    let client_uses = |node: &str| {
        let mac = lab.netns(node).mac_address(UPLINK).unwrap();
        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        client
            .run_shell(&format!("ip neigh show {VIP}"))
            .unwrap()
            .contains(&mac)
    };

    // The speaker announces first. The Service keeps its address, and the elected node waits.
    let speaker = start_speaker(lab.netns(&other));
    cluster.manifests().write_file("pool.yaml", POOL).unwrap();
    expose_service(
        lab,
        cluster.manifests(),
        &ServiceSpec::nest_server().with_pool_address(),
    );
    let finding = wait_for_own_finding(agent, "address-held-by-node", "warning", VIP);
    assert_contains_all(string_field(&finding, "cause"), &[&other]);
    assert_eq!(cluster.probe_arp_responders(VIP).unwrap(), [&*other]);
    let open = LongLivedConnections::open(client, (VIP, 80).into(), 10).unwrap();
    assert!(client_uses(&other));

    drop(speaker);
    wait_until("the client uses the elected node", || client_uses(&elected));
    wait_until_cleared(agent, "address-held-by-node");
    assert_connections_alive(&open, &[]);
    assert_eq!(cluster.probe_arp_responders(VIP).unwrap(), [&*elected]);

    // Now Naru owns the VIP, and its burst of gratuitous ARPs has ended. It does not fight the
    // returning speaker, and corrects the client's ARP cache once the speaker has stopped.
    sleep(Duration::from_secs(5));
    let speaker = start_speaker(lab.netns(&other));
    sleep(Duration::from_secs(2));
    assert!(client_uses(&other));
    assert!(
        cluster
            .probe_arp_responders(VIP)
            .unwrap()
            .contains(&elected)
    );
    drop(speaker);
    wait_until("the client uses the elected node again", || {
        client_uses(&elected)
    });
}
