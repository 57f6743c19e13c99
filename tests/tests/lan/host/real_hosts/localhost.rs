//! Backends and frontends on loopback addresses.

use std::{
    io::{ErrorKind, Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    process::Command,
    thread,
    time::Duration,
};

use naru_lab::{AgentOptions, IpFamilies};

use super::{CLIENT, FAR, Hosts, SERVER};
use crate::support::{
    finding_queries::wait_for_finding,
    group::write_config,
    probe,
    scene::{
        NATIVE_XDP_ARGS, NODE, VIP, assert_contains_all, cli_json, json_rows, string_field,
        wait_until,
    },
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

fn assert_route_localnet_is_off(hosts: &Hosts) {
    let settings = hosts.run(NODE, "sysctl -a --pattern route_localnet");
    assert!(!settings.contains("= 1"), "{settings}");
}

#[test]
fn only_the_frontend_leads_to_a_server_on_localhost() {
    let hosts = Hosts::build();
    serve_on_loopback(&hosts);
    hosts.run(NODE, "sysctl -w net.ipv4.conf.all.rp_filter=1");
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
        assert_route_localnet_is_off(&hosts);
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
    for protocol in ["tcp", "udp"] {
        hosts.wait_until_served(FAR, &format!("{protocol} {VIP} 80 9"));
        for vip in list_vips() {
            hosts
                .ask_in_cgroup(&cgroup, &format!("{protocol} {vip} 80 9"))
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

#[test]
fn only_a_service_that_asks_for_it_shows_its_clients_as_localhost() {
    let hosts = Hosts::build();
    serve_on_loopback(&hosts);
    let [vips, nodes, servers] = [VIP, [192, 168, 56, 101].into(), [192, 168, 56, 102].into()]
        .map(|ip| IpFamilies::DualStack.map_address(ip));
    let services = (0..2).map(|family| {
        let [asking, other, server] = [(vips[family], 80), (vips[family], 81), (servers[family], 8080)].map(SocketAddr::from);
        format!(
            "{{frontends: ['{asking}', '{asking}/udp'], backends: [localhost:8080, '{server}'], snat_source: localhost}},
             {{frontend: '{other}', backends: [localhost:8080]}}"
        )
    });
    let config = format!("services: [{}]", Vec::from_iter(services).join(", "));
    let sources = [["127.0.0.1", "247.78.0.4"], ["::1", "100::6e61:4"]];
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let with_cgroup = [
        &NATIVE_XDP_ARGS[..],
        &["--cgroup", cgroup.path().to_str().unwrap()],
    ]
    .concat();
    for args in [&[][..], &with_cgroup] {
        let agent = hosts.start_agent(&config, args);
        for (family, [localhost, usual]) in sources.into_iter().enumerate() {
            let vip = vips[family];
            hosts.wait_until_served(CLIENT, &format!("tcp {vip} 81 9"));
            for protocol in ["tcp", "udp"] {
                let request = format!("{protocol} {vip} 80 9");
                let mut answers = [(); 2].map(|()| hosts.ask(CLIENT, &request).unwrap_or_default());
                answers.sort();
                let expected = [
                    format!("localhost {localhost}"),
                    format!("{SERVER} {}", nodes[family]),
                ];
                assert_eq!(answers, expected, "{request} {args:?}");
                assert!(
                    args.is_empty()
                        || (0..2).all(|_| hosts.ask_in_cgroup(&cgroup, &request).is_some())
                );
            }
            let answer = hosts.ask(CLIENT, &format!("tcp {vip} 81 9"));
            assert_eq!(answer, Some(format!("localhost {usual}")));
            let answer = hosts.ask(NODE, &format!("udp {localhost} 8080 9"));
            assert_eq!(answer, Some(format!("localhost {localhost}")));
        }
        let explanation = agent
            .run_cli(&["explain", "192.168.56.1", &format!("{VIP}:81")])
            .unwrap();
        assert_contains_all(&explanation, &["247.78.0.4", "snat_source: localhost"]);
        assert_route_localnet_is_off(&hosts);
        assert_eq!(
            cli_json(&agent, "status")["findings"],
            serde_json::json!([])
        );
        agent.detach().unwrap();
    }
}

#[test]
fn clients_that_appear_as_localhost_share_their_ports_with_processes_and_outlast_the_agent() {
    let hosts = Hosts::build();
    serve_on_loopback(&hosts);
    let config = format!(
        "services: [{{frontends: ['{VIP}:80', '{VIP}:80/udp'], backends: [localhost:8080], snat_source: localhost}}]"
    );
    let agent = hosts.start_agent(&config, &[]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    let (client, node) = (hosts.lab.netns(CLIENT), hosts.lab.netns(NODE));
    let mut download = probe::connect(client, 0, probe::socket_addr(VIP, 80)).unwrap();
    let socket = client
        .run_inside(|| UdpSocket::bind("0.0.0.0:0"))
        .unwrap()
        .unwrap();
    socket.connect((VIP, 80)).unwrap();
    let exchange = |socket: &UdpSocket| {
        socket
            .set_read_timeout(Some(Duration::from_secs(3)))
            .unwrap();
        socket.send(b"?").unwrap();
        let mut reply = [0; 100];
        let len = socket.recv(&mut reply).unwrap();
        assert_eq!(&reply[..len], b"localhost 127.0.0.1\n?");
    };
    exchange(&socket);

    // Sockets of the host get the ports that these flows have as their source.
    let flows = agent.run_cli(&["flows"]).unwrap();
    let find_source = |state| {
        let row = flows.lines().find(|row| row.contains(state)).expect(&flows);
        let mut words = row.split_whitespace();
        let source = words.find(|word| word.starts_with("127.0.0.1:") && !word.ends_with(":8080"));
        source.expect(&flows).parse::<SocketAddr>().unwrap()
    };
    let (udp_source, tcp_source) = (find_source("udp"), find_source("established"));
    let own = node
        .run_inside(|| UdpSocket::bind(udp_source))
        .unwrap()
        .unwrap();
    own.connect("127.0.0.1:8080").unwrap();
    for socket in [&own, &socket, &own] {
        exchange(socket);
    }
    let server = "127.0.0.1:8080".parse().unwrap();
    let mut own_stream = probe::connect(node, tcp_source.port(), server).unwrap();
    own_stream.write_all(b"?").unwrap();

    agent.restart().unwrap();
    exchange(&socket);
    download
        .set_read_timeout(Some(Duration::from_secs(10)))
        .unwrap();
    download.write_all(b"download").unwrap();
    assert_eq!(download.read_to_end(&mut Vec::new()).unwrap(), 1 << 20);
    let mut answer = String::new();
    own_stream.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "localhost 127.0.0.1\n?");
}

#[test]
fn a_frontend_on_localhost_serves_only_the_host_and_is_not_announced() {
    let hosts = Hosts::build();
    let server = IpFamilies::DualStack.map_address([192, 168, 56, 102].into())[1];
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let config = format!(
        "services: [{{frontends: [127.0.0.1:6443, 127.0.0.1:6443/udp, '[::1]:6443', '[::1]:6443/udp'],
                      backends: [192.168.56.102:8080, '[{server}]:8080']}}]"
    );
    let from_file = write_config(&hosts.lab, &config);
    let from_flags = AgentOptions::new(naru_tests::naru_binary())
        .args(["--vip=127.0.0.1:6443", "--backend=192.168.56.102:8080"]);
    let all = ["tcp 127.0.0.1", "udp 127.0.0.1", "tcp ::1", "udp ::1"];
    let with_cgroup = from_file.clone().arg("--cgroup").arg(cgroup.path());
    // A neighbour can put a loopback address on the wire.
    hosts.run(CLIENT, "sysctl -w net.ipv4.conf.all.route_localnet=1; ip address flush dev lo; ip route add 127.0.0.1 via 192.168.56.101");
    for (options, frontends) in [
        (from_file, &all[..]),
        (with_cgroup, &all),
        (from_flags, &all[..1]),
    ] {
        let agent = hosts.lab.start_agent(NODE, options).unwrap();
        for frontend in frontends {
            let answer = hosts.ask_in_cgroup(&cgroup, &format!("{frontend} 6443 9"));
            assert!(
                answer.is_some_and(|answer| answer.starts_with(SERVER)),
                "{frontend}"
            );
        }
        assert_eq!(hosts.ask(CLIENT, "tcp 192.168.56.101 6443 9"), None);
        let outsider = hosts.run(CLIENT, "curl --max-time 0.3 127.0.0.1:6443 || echo $?");
        assert_eq!(outsider.trim(), "28", "curl's exit status for a timeout");
        let status = cli_json(&agent, "status");
        assert!(json_rows(&status["announced"]).is_empty(), "{status}");
        assert_eq!(status["findings"], serde_json::json!([]));
        for command in ["status", "services"] {
            assert_contains_all(&agent.run_cli(&[command]).unwrap(), &["127.0.0.1:6443/tcp"]);
        }
        let refusal = agent
            .run_cli(&["explain", "127.0.0.1", "127.0.0.1:6443"])
            .unwrap_err();
        assert_contains_all(&refusal.to_string(), &["is on localhost"]);
        agent.detach().unwrap();
    }
}

#[test]
fn the_finding_names_the_address_to_bind_if_the_server_listens_in_the_other_family() {
    let hosts = Hosts::build();
    let _listener = hosts
        .lab
        .netns(NODE)
        .run_inside(|| TcpListener::bind("[::1]:8080"))
        .unwrap()
        .unwrap();
    let configure = |check| {
        format!("services: [{{frontend: '{VIP}:80', backends: [localhost:8080], {check}}}]")
    };
    let agent = hosts.start_agent(&configure(""), &[]);
    for check in ["", "health_check: {check: tcp, interval: 200ms}"] {
        write_config(&hosts.lab, &configure(check));
        wait_until(&format!("a finding has the remedy with `{check}`"), || {
            assert_eq!(hosts.ask(CLIENT, &format!("tcp {VIP} 80 9")), None);
            let status = cli_json(&agent, "status");
            json_rows(&status["findings"]).iter().any(|finding| {
                (finding["id"] == "backend-refuses") == check.is_empty()
                    && string_field(finding, "remedy")
                        .contains("only on [::1]:8080, so bind it to 127.0.0.1:8080")
            })
        });
    }
}

#[test]
fn no_flag_or_annotation_makes_clients_appear_as_localhost() {
    let dir = tempfile::tempdir().unwrap();
    let service = "{apiVersion: v1, kind: Service, metadata: {name: db, annotations: {naru.dev/snat-source: localhost}},
                    spec: {type: LoadBalancer, loadBalancerIP: 192.168.56.11, ports: [{port: 80}]}}";
    std::fs::write(dir.path().join("db.yaml"), service).unwrap();
    let check = ["check", "--strict", dir.path().to_str().unwrap()];
    // Without a source of services, no agent could start even if the flag were accepted.
    for args in [
        &check[..],
        &[
            "agent",
            "--default-snat-source=localhost",
            "--config=/nonexistent",
        ],
    ] {
        let output = Command::new(naru_tests::naru_binary())
            .args(args)
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            !output.status.success() && text.contains("only a service of a configuration file"),
            "{text}"
        );
    }
}
