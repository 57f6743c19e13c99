//! No queue between TC ingress and netfilter delays a question, or changes the order of a flow's datagrams.

use std::{collections::BTreeMap, io::ErrorKind, net::UdpSocket, time::Duration};

use super::super::{CLIENT, FAR, Hosts, NODE, SERVER};
use crate::support::scene::VIP;

/// Sends 25 numbered datagrams from each of eight new sockets.
const SEND_BURSTS: &str = "import socket
for _ in range(8):
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.connect(('192.168.56.11', 80))
    for number in range(25): client.send(bytes([number]))";

impl Hosts {
    /// Steers the packets that `device` of the node receives to the last CPU.
    fn enable_rps(&self, device: &str) {
        let write = format!(
            "printf %x $((1 << $(nproc) - 1)) >/sys/class/net/{device}/queues/rx-0/rps_cpus"
        );
        self.run(
            NODE,
            &format!("unshare --mount sh -ec 'mount -t sysfs sysfs /sys; {write}'"),
        );
    }

    fn shape_ingress(&self, device: &str) {
        self.run(NODE, &format!(
            "ip link add ifb-{device} up type ifb; tc qdisc add dev ifb-{device} root tbf rate 100mbit burst 1mb latency 25ms
             tc qdisc add dev {device} ingress || true
             tc filter add dev {device} ingress pref 9 u32 match u32 0 0 action mirred egress redirect dev ifb-{device}"
        ));
    }

    #[track_caller]
    fn assert_answered_at_once(&self, server: &UdpSocket) {
        for _ in 0..10 {
            assert_eq!(self.try_connect(CLIENT, (VIP, 80)), None);
        }
        assert_eq!(
            self.try_connect(FAR, (VIP, 80)),
            Some(ErrorKind::ConnectionRefused)
        );
        self.run(
            CLIENT,
            &format!("taskset -c 0 python3 -Sc \"{SEND_BURSTS}\""),
        );
        let mut numbers_by_source = BTreeMap::<_, Vec<u8>>::new();
        for _ in 0..8 * 25 {
            let mut number = [0];
            let (_, source) = server.recv_from(&mut number).unwrap();
            numbers_by_source.entry(source).or_default().extend(number);
        }
        assert!(
            numbers_by_source
                .values()
                .all(|numbers| numbers.is_sorted()),
            "{numbers_by_source:?}"
        );
    }
}

#[test]
fn admitted_clients_are_served_at_once_and_in_order_with_rps_and_ingress_shaping() {
    let hosts = Hosts::build();
    let server = hosts
        .lab
        .netns(SERVER)
        .run_inside(|| UdpSocket::bind("0.0.0.0:9090"));
    let server = server.unwrap().unwrap();
    server
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    hosts.set_firewall(
        NODE,
        "ip saddr 192.168.56.1 th dport 80 accept; reject with tcp reset",
    );
    let config = format!(
        "services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}},
                    {{frontend: '{VIP}:80/udp', backends: [192.168.56.102:9090]}}]"
    );
    let agent = hosts.start_agent(&config, &[]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    hosts.enable_rps("eth0");
    hosts.assert_answered_at_once(&server);
    hosts.shape_ingress("eth0");
    hosts.assert_answered_at_once(&server);

    hosts.run(
        NODE,
        "ip link add br0 up type bridge forward_delay 0; ip link set eth0 master br0
         ip address flush dev eth0; ip address add 192.168.56.101/24 dev br0; ip route add default via 192.168.56.1",
    );
    hosts.enable_rps("br0");
    agent.restart().unwrap();
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    hosts.assert_answered_at_once(&server);
    hosts.shape_ingress("br0");
    hosts.assert_answered_at_once(&server);
}
