//! Clients behind an L3 interface, whose packets have no Ethernet header, such as WireGuard.
#![allow(unsafe_code, reason = "creating a TUN device requires an ioctl")]

use std::{
    fs::File,
    io::{Error, ErrorKind, Read, Write},
    net::Ipv4Addr,
    os::fd::AsRawFd,
    thread,
};

use naru_lab::{Endpoint, NetNs, Topology, UPLINK};
use nix::libc;

use crate::support::{
    probe,
    scene::{NODE, Scene, VIP, assert_round_robin, assert_same_pods, json_rows, wait_until},
};

const TUNNEL: &str = "vpn0";
/// The client's address in the tunnel.
const CLIENT_TUNNEL_IP: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 2);
const NODE_TUNNEL_IP: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 1);

/// Creates a TUN device with `address` in the machine's namespace, and returns its file.
fn create_tun_device(machine: &NetNs, address: Ipv4Addr) -> File {
    let device = machine.run_inside(|| {
        let device = File::options().read(true).write(true).open("/dev/net/tun");
        let device = device.unwrap();
        // SAFETY: an all-zero `ifreq` is valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (to, from) in request.ifr_name.iter_mut().zip(TUNNEL.bytes()) {
            *to = from.cast_signed();
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as i16;
        // SAFETY: the file descriptor and the request both outlive the call.
        let result =
            unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw const request) };
        assert_eq!(result, 0, "{}", Error::last_os_error());
        device
    });
    let lines = format!("link set {TUNNEL} up mtu 1420\naddress add {address}/24 dev {TUNNEL}\n");
    machine.run_ip_batch(&lines).unwrap();
    device.unwrap()
}

/// Spawns a thread that copies packets from one TUN device to the other until either fails.
fn spawn_relay(mut from: File, mut to: File) {
    thread::spawn(move || {
        let mut packet = [0; 2_000];
        while let Ok(length) = from.read(&mut packet) {
            if to.write_all(&packet[..length]).is_err() {
                return;
            }
        }
    });
}

/// Starts a scene in which the client reaches the VIP only through a TUN tunnel to the node.
fn start_scene_with_tunnel() -> Scene {
    let (lab, manifests) = crate::support::scene::build_lab(Topology::three_nodes_five_pods());
    let (client, node) = (lab.netns("client"), lab.netns(NODE));
    let (client_end, node_end) = (
        create_tun_device(client, CLIENT_TUNNEL_IP),
        create_tun_device(node, NODE_TUNNEL_IP),
    );
    spawn_relay(
        client_end.try_clone().unwrap(),
        node_end.try_clone().unwrap(),
    );
    spawn_relay(node_end, client_end);
    client
        .run_ip_batch(&format!("route add {VIP} via {NODE_TUNNEL_IP}"))
        .unwrap();
    let args = ["--interface", UPLINK, "--interface", TUNNEL];
    Scene::start_agent(lab, manifests, &args)
}

#[test]
fn clients_behind_an_l3_tunnel_interface_reach_all_pods() {
    let scene = start_scene_with_tunnel();
    let pods = scene.pods();
    let status = scene.status();
    let attached = json_rows(&status["attachments"]).iter();
    let is_l3 = attached.map(|row| row["ip"].as_bool().unwrap());
    assert_eq!(is_l3.collect::<Vec<_>>(), [false, true]);

    let explained = scene.cli_json(&format!(
        "explain {CLIENT_TUNNEL_IP} {VIP}:80 --interface {TUNNEL}"
    ));
    assert!(
        explained["verdict"]
            .as_str()
            .unwrap()
            .starts_with("forward"),
        "{explained}"
    );

    assert_round_robin(&scene.udp_responders(20_000..20_010), pods);
    let streams = pods.iter().map(|_| scene.connect());
    assert_same_pods(&probe::assert_echoes(streams, 1_000_000), pods);
    let (pod, source) = probe::query_pod_and_source(&mut scene.connect());
    assert!(
        scene.pod(&pod).node != NODE || source.ip() == CLIENT_TUNNEL_IP,
        "{source}"
    );

    let client = scene.lab.netns("client");
    assert!(client.run_shell("ping -c1 -W1 192.168.56.11").is_ok());
    // Connect from the same source port both to the pod's own address and to the VIP.
    let local_pod = scene.first_pod(true);
    client
        .run_ip_batch(&format!(
            "route add {} via {NODE_TUNNEL_IP}",
            local_pod.address
        ))
        .unwrap();
    scene.set_endpoints([&local_pod]);
    for port in [30_000, 5_000] {
        for destination in [
            probe::socket_addr(local_pod.address, 3000),
            probe::socket_addr(VIP, 80),
        ] {
            let mut stream = probe::connect(client, port, destination).unwrap();
            assert_eq!(
                probe::query_pod_name(&mut stream).unwrap(),
                local_pod.name,
                "{destination}"
            );
        }
    }

    scene.set_endpoints::<Endpoint>([]);
    wait_until("the VIP stops answering pings", || {
        client.run_shell("ping -c1 -W1 192.168.56.11").is_err()
    });
    let vip = probe::socket_addr(VIP, 80);
    let kind = probe::expect_failure(|| probe::connect(client, 0, vip));
    assert_eq!(kind, ErrorKind::ConnectionRefused);
    let kind = probe::expect_failure(|| probe::query_udp(client, 0, vip));
    assert_eq!(
        kind,
        ErrorKind::ConnectionRefused,
        "UDP is refused by an ICMP error"
    );
}

#[test]
fn the_agent_answers_while_it_loads_the_programs_for_a_later_tunnel() {
    let (lab, manifests) = crate::support::scene::build_lab(Topology::three_nodes_five_pods());
    let scene = Scene::start_agent(
        lab,
        manifests,
        &["--interface", UPLINK, "--interface", TUNNEL],
    );
    let client = scene.lab.netns("client");
    let client_end = create_tun_device(client, CLIENT_TUNNEL_IP);
    let node_end = create_tun_device(scene.lab.netns(NODE), NODE_TUNNEL_IP);
    spawn_relay(
        client_end.try_clone().unwrap(),
        node_end.try_clone().unwrap(),
    );
    spawn_relay(node_end, client_end);
    wait_until("the status tells of the load", || {
        scene.status()["findings"]
            .to_string()
            .contains("the kernel verifies")
    });
    wait_until("the tunnel is attached", || {
        json_rows(&scene.status()["attachments"]).len() == 2
    });
    client
        .run_ip_batch(&format!("route add {VIP} via {NODE_TUNNEL_IP}"))
        .unwrap();
    assert_round_robin(&scene.udp_responders(20_000..20_010), scene.pods());
}
