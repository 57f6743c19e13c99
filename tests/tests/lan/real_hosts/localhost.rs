//! Backends that listen only on a loopback address.

use std::{
    io::{ErrorKind, Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    thread,
    time::Duration,
};

use naru_lab::IpFamilies;

use super::{CLIENT, FAR, Hosts, SERVER};
use crate::{
    finding_queries::wait_for_finding,
    group::write_config,
    probe,
    scene::{NATIVE_XDP_ARGS, NODE, VIP, cli_json, wait_until},
};

/// Starts TCP and UDP servers on port 8080 of both loopback addresses, which answer as `real_hosts.py` does.
fn serve_on_loopback(hosts: &Hosts) {
    for address in ["127.0.0.1:8080", "[::1]:8080"] {
        let bind = || {
            (
                TcpListener::bind(address).unwrap(),
                UdpSocket::bind(address).unwrap(),
            )
        };
        let (listener, socket) = hosts.lab.netns(NODE).run_inside(bind).unwrap();
        let answer = |peer: SocketAddr, request: &[u8]| {
            [format!("localhost {}\n", peer.ip()).as_bytes(), request].concat()
        };
        thread::spawn(move || {
            let mut request = [0; 9000];
            while let Ok((len, peer)) = socket.recv_from(&mut request) {
                socket
                    .send_to(&answer(peer, &request[..len]), peer)
                    .unwrap();
            }
        });
        thread::spawn(move || {
            let mut request = [0; 9000];
            while let Ok((mut stream, peer)) = listener.accept() {
                let len = stream.read(&mut request).unwrap_or_default();
                let reply = match &request[..len] {
                    b"download" => vec![7; 1 << 20],
                    request => answer(peer, request),
                };
                drop(stream.write_all(&reply));
            }
        });
    }
}

fn list_vips() -> Vec<IpAddr> {
    IpFamilies::DualStack.map_address(VIP)
}

fn configure_services() -> String {
    let services = list_vips().into_iter().flat_map(|vip| {
        [
            (80, "localhost:8080"),
            (81, "localhost:8081"),
            (82, "localhost:8081, localhost:8080"),
        ]
        .map(|(port, backends)| {
            let frontend = SocketAddr::new(vip, port);
            format!("{{frontends: ['{frontend}', '{frontend}/udp'], backends: [{backends}]}}")
        })
    });
    format!("services: [{}]", Vec::from_iter(services).join(", "))
}

#[test]
fn only_the_frontend_leads_to_a_server_on_localhost() {
    let hosts = Hosts::build();
    serve_on_loopback(&hosts);
    hosts.run(NODE, "sysctl -w net.ipv4.conf.all.rp_filter=1 net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0");
    let client = hosts.lab.netns(CLIENT);
    for args in [&[][..], &NATIVE_XDP_ARGS[..]] {
        let agent = hosts.start_agent(&configure_services(), args);
        for (vip, source) in list_vips().into_iter().zip(["247.78.0.4", "100::6e61:4"]) {
            hosts.wait_until_served(CLIENT, &format!("tcp {vip} 80 9"));
            for request in [
                "udp VIP 80 9",
                "udp VIP 80 4000",
                "tcp VIP 82 9",
                "tcp VIP 82 9",
            ] {
                let answer = hosts.ask(CLIENT, &request.replace("VIP", &vip.to_string()));
                assert_eq!(
                    answer,
                    Some(format!("localhost {source}")),
                    "{request} {args:?}"
                );
            }
            let closed = SocketAddr::new(vip, 81);
            assert_eq!(
                probe::expect_failure(|| probe::connect(client, 0, closed)),
                ErrorKind::ConnectionRefused
            );
            assert_eq!(
                probe::expect_failure(|| probe::query_udp(client, 0, closed)),
                ErrorKind::ConnectionRefused
            );
        }
        assert_eq!(hosts.ask(CLIENT, "tcp 192.168.56.101 8080 9"), None);
        assert_eq!(
            hosts
                .run(
                    NODE,
                    "sysctl -a --pattern route_localnet | grep -c '= 1' || true"
                )
                .trim(),
            "0"
        );
        agent.detach().unwrap();
    }
}

#[test]
fn the_host_its_containers_and_clients_with_a_small_mtu_reach_a_server_on_localhost() {
    let hosts = Hosts::build();
    serve_on_loopback(&hosts);
    hosts.connect_vpn(1500);
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let agent = hosts.start_agent(
        &configure_services(),
        &[
            "--cgroup",
            cgroup.path().to_str().unwrap(),
            "--interface",
            "eth0",
        ],
    );
    let script = hosts.lab.dir().join("host.py");
    for protocol in ["tcp", "udp"] {
        hosts.wait_until_served(FAR, &format!("{protocol} {VIP} 80 9"));
        for vip in list_vips() {
            let ask = format!("python3 -S {} ask {protocol} {vip} 80 9", script.display());
            cgroup
                .run_script(hosts.lab.netns(NODE).command("sh"), &ask)
                .unwrap();
        }
    }
    hosts.wait_until_served(SERVER, &format!("tcp {VIP} 80 9"));
    hosts.run(NODE, "ip route add 192.168.56.102 dev eth0 mtu lock 1300");
    let mut stream =
        probe::connect(hosts.lab.netns(SERVER), 0, probe::socket_addr(VIP, 80)).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    stream.write_all(b"download").unwrap();
    assert_eq!(stream.read_to_end(&mut Vec::new()).unwrap(), 1 << 20);
    assert_eq!(
        cli_json(&agent, "status")["findings"],
        serde_json::json!([])
    );
}

#[test]
fn a_later_backend_on_localhost_costs_no_client_of_an_agent_without_a_cgroup() {
    let hosts = Hosts::build();
    serve_on_loopback(&hosts);
    let configure =
        |backends| format!("services: [{{frontend: '{VIP}:80/udp', backends: [{backends}]}}]");
    let agent = hosts.start_agent(&configure("192.168.56.102:8080"), &[]);
    let request = format!("udp {VIP} 80 9");
    hosts.wait_until_served(CLIENT, &request);
    write_config(
        &hosts.lab,
        &configure("192.168.56.102:8080, localhost:8080"),
    );
    assert_eq!(
        wait_for_finding(&agent, "backend-unreachable", "warning")["remedy"],
        "restart the agent"
    );
    assert!((0..4).all(|_| hosts.ask(CLIENT, &request).is_some()));
    agent.restart().unwrap();
    wait_until("localhost answers", || {
        hosts
            .ask(CLIENT, &request)
            .is_some_and(|answer| answer.starts_with("localhost"))
    });
}
