//! Clients behind an interface whose packets have no link header, as those of WireGuard have none.
#![allow(unsafe_code, reason = "what a TUN device is takes an ioctl")]

use std::{
    fs::File,
    io::{Error, ErrorKind, Read, Write},
    net::Ipv4Addr,
    os::fd::AsRawFd,
    thread,
    time::Duration,
};

use naru_lab::{Endpoint, NetNs, Topology, UPLINK};
use nix::libc;

use crate::{
    probe,
    scene::{NODE, Scene, VIP, assert_everyone, assert_in_turn, rows, wait},
};

const TUNNEL: &str = "vpn0";
/// The ends of the tunnel.
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 2);
const NEAR: Ipv4Addr = Ipv4Addr::new(10, 9, 9, 1);

/// The end of a tunnel in this namespace.
fn end(machine: &NetNs, address: Ipv4Addr) -> File {
    let device = machine.enter(|| {
        let device = File::options().read(true).write(true).open("/dev/net/tun");
        let device = device.unwrap();
        // SAFETY: all zeros are a valid request.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (to, from) in request.ifr_name.iter_mut().zip(TUNNEL.bytes()) {
            *to = from.cast_signed();
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as i16;
        // SAFETY: both live during the call.
        let made = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw const request) };
        assert_eq!(made, 0, "{}", Error::last_os_error());
        device
    });
    let lines = format!("link set {TUNNEL} up mtu 1420\naddress add {address}/24 dev {TUNNEL}\n");
    machine.ip(&lines).unwrap();
    device.unwrap()
}

/// Carries packets from one end to the other for as long as both are there.
fn carry(mut from: File, mut to: File) {
    thread::spawn(move || {
        let mut packet = [0; 2_000];
        while let Ok(length) = from.read(&mut packet) {
            if to.write_all(&packet[..length]).is_err() {
                return;
            }
        }
    });
}

/// The client reaches the node, and the virtual IP there, through a tunnel alone.
fn scene() -> Scene {
    let (lab, manifests) = crate::scene::set_up(Topology::nuc());
    let (client, node) = (lab.node("client"), lab.node(NODE));
    let (there, here) = (end(client, CLIENT), end(node, NEAR));
    carry(there.try_clone().unwrap(), here.try_clone().unwrap());
    carry(here, there);
    client.ip(&format!("route add {VIP} via {NEAR}")).unwrap();
    let args = ["--interface", UPLINK, "--interface", TUNNEL];
    Scene::start(lab, manifests, &args)
}

#[test]
fn clients_behind_a_tunnel_without_link_headers_are_served_by_all_pods() {
    let scene = scene();
    let pods = scene.pods();
    let status = scene.status();
    let attached = rows(&status["attachments"]).iter();
    let ip = attached.map(|it| it["ip"].as_bool().unwrap());
    assert_eq!(ip.collect::<Vec<_>>(), [false, true]);

    assert_in_turn(&scene.ask_from(20_000..20_010), pods);
    let streams = pods.iter().map(|_| scene.connect());
    assert_everyone(&probe::assert_echoes(streams, 1_000_000), pods);
    let (pod, seen) = probe::seen_as(&mut scene.connect());
    assert!(
        scene.pod(&pod).node != NODE || seen.ip() == CLIENT,
        "{seen}"
    );

    let client = scene.lab.node("client");
    assert!(client.sh("ping -c1 -W1 192.168.56.11").is_ok());
    // By a pod's own address, and by the virtual IP from the same port.
    let here = scene.first(true);
    client
        .ip(&format!("route add {} via {NEAR}", here.address))
        .unwrap();
    scene.set_endpoints([&here]);
    for port in [30_000, 5_000] {
        for way in [probe::at(here.address, 3000), probe::at(VIP, 80)] {
            let mut stream = probe::connect(client, port, way).unwrap();
            assert_eq!(probe::who(&mut stream).unwrap(), here.name, "{way}");
        }
    }

    scene.set_endpoints::<Endpoint>([]);
    wait("nobody serves", || {
        client.sh("ping -c1 -W1 192.168.56.11").is_err()
    });
    let vip = probe::at(VIP, 80);
    let (kind, took) = probe::failure(|| probe::connect(client, 0, vip));
    assert_eq!(kind, ErrorKind::ConnectionRefused);
    assert!(took < Duration::from_secs(1), "{took:?}");
    let (kind, _) = probe::failure(|| probe::ask(client, 0, vip));
    assert_eq!(kind, ErrorKind::ConnectionRefused, "by an ICMP error");
}
