//! Virtual machines on a masqueraded bridge of the host, of which one is a backend.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use naru_lab::{IpFamilies, Process, Topology};

use super::{CLIENT, FAR, Hosts, SERVER, start_server};
use crate::support::scene::{NODE, VIP, cli_json, wait_until};

const BACKEND: &str = FAR;
const NEIGHBOUR: &str = "neighbour";

fn list_guest_addresses(host: u8) -> Vec<IpAddr> {
    IpFamilies::DualStack.map_address(Ipv4Addr::new(192, 168, 122, host))
}

/// Moves `machine` behind a tap of the node's bridge, and returns the process that carries its frames.
fn connect_guest(hosts: &Hosts, machine: &str, host: u8) -> Process {
    let (dir, tap) = (hosts.lab.dir(), format!("vnet{host}"));
    let script = dir.join("host.py");
    let arguments = ["-S", script.to_str().unwrap(), "link-taps", &tap, "guest"];
    let (node, log) = (hosts.lab.netns(NODE), dir.join(&tap));
    let hypervisor = node.spawn_process("python3", &arguments, &log).unwrap();
    let guest = hosts.lab.netns(machine).name();
    let plug = format!("link set guest netns {guest}\nlink set {tap} up master virbr0\n");
    wait_until("the taps exist", || node.run_ip_batch(&plug).is_ok());
    let (own, gateways) = (list_guest_addresses(host), list_guest_addresses(1));
    hosts.run(
        machine,
        &format!(
            "ip link set eth0 down; ip link set guest up
             ip address add {}/24 dev guest; ip address add {}/120 dev guest nodad
             ip route add default via {}; ip route add default via {}",
            own[0], own[1], gateways[0], gateways[1]
        ),
    );
    hypervisor
}

#[test]
fn guests_beside_a_backend_are_served_and_only_they_lose_their_address() {
    let topology = Topology::with_node_count(3).with_client(NEIGHBOUR);
    let hosts = Hosts::build_from(topology.with_ip_forwarding());
    let gateways = list_guest_addresses(1);
    hosts.run(
        NODE,
        &format!(
            "ip link add virbr0 up address 52:54:00:00:00:01 type bridge forward_delay 0
             ip address add {}/24 dev virbr0; ip address add {}/120 dev virbr0 nodad
             nft 'add table inet libvirt; add chain inet libvirt nat {{ type nat hook postrouting priority srcnat; }}
                  add rule inet libvirt nat iifname virbr0 oifname eth0 masquerade'",
            gateways[0], gateways[1]
        ),
    );
    let _hypervisors =
        [(BACKEND, 2), (NEIGHBOUR, 3)].map(|(machine, host)| connect_guest(&hosts, machine, host));
    let _server = start_server(&hosts.lab, BACKEND);
    let [vips, clients, servers] = [VIP, [192, 168, 56, 1].into(), [192, 168, 56, 102].into()]
        .map(|ip| IpFamilies::DualStack.map_address(ip));
    let backends = list_guest_addresses(2);
    let services = (0..2).flat_map(|family| {
        [(80, backends[family]), (81, servers[family])].map(|(port, backend)| {
            let [frontend, backend] = [(vips[family], port), (backend, 8080)].map(SocketAddr::from);
            format!("{{frontends: ['{frontend}', '{frontend}/udp'], backends: ['{backend}']}}")
        })
    });
    let config = format!("services: [{}]", Vec::from_iter(services).join(", "));
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let agent = hosts.start_agent(&config, &["--cgroup", cgroup.path().to_str().unwrap()]);
    for vip in &vips {
        hosts.wait_until_served(CLIENT, &format!("tcp {vip} 80 9"));
    }
    for br_netfilter in [0, 1] {
        hosts.run(NODE, &format!("sysctl -w net.bridge.bridge-nf-call-iptables={br_netfilter} net.bridge.bridge-nf-call-ip6tables={br_netfilter}"));
        for (family, vip) in vips.iter().enumerate() {
            for protocol in ["tcp", "udp"] {
                let [to_guest, to_server] =
                    [80, 81].map(|port| format!("{protocol} {vip} {port} 9"));
                let expected = [
                    (CLIENT, clients[family]),
                    (NEIGHBOUR, gateways[family]),
                    (BACKEND, gateways[family]),
                ];
                for (client, source) in expected {
                    let answer = hosts.ask(client, &to_guest);
                    assert_eq!(
                        answer,
                        Some(format!("{BACKEND} {source}")),
                        "{client}: {to_guest}, {br_netfilter}"
                    );
                }
                let answer = hosts.ask(NEIGHBOUR, &to_server).unwrap_or_default();
                assert!(answer.starts_with(SERVER), "{to_server}, {br_netfilter}");
                assert!(
                    hosts.ask_in_cgroup(&cgroup, &to_guest).is_some(),
                    "{to_guest}, {br_netfilter}"
                );
            }
        }
    }
    let direct = format!("tcp {} 8080 9", backends[0]);
    assert_eq!(
        hosts.ask(NEIGHBOUR, &direct),
        Some(format!("{BACKEND} 192.168.122.3"))
    );
    assert_eq!(
        cli_json(&agent, "status")["findings"],
        serde_json::json!([])
    );
}
