//! Retries with real TCP stacks: many clients at once, also behind a stateful router, smoltcp, lwIP and the
//! host's own sockets.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    os::fd::AsRawFd,
    thread,
    time::{Duration, Instant},
};

use naru_lab::{Agent, IpFamilies};
use smoltcp::{
    iface::{Config, Interface, SocketSet},
    phy::{self, Medium, RawSocket},
    socket::tcp,
    wire::{EthernetAddress, IpCidr},
};

use super::{CLIENT, FAR, Hosts, SERVER, start_server};
use crate::support::{
    finding_queries::find_finding,
    scene::{NATIVE_XDP_ARGS, NODE, VIP, cli_json, json_rows, wait_until},
};

const CLIENT_COUNT: usize = 24;
const TIMEOUT: Duration = Duration::from_secs(20);

/// The frontends' ports, each with the ports of its backends. The server listens on 8080, nothing on 8081 and
/// 8082, and a firewall drops the packets for 8083.
const ONE_REFUSES: (u16, [u16; 2]) = (80, [8080, 8081]);
const ONE_IS_SILENT: (u16, [u16; 2]) = (81, [8080, 8083]);
const BOTH_REFUSE: (u16, [u16; 2]) = (82, [8081, 8082]);

impl Hosts {
    fn start_agent_with_failing_backends(&self, args: &[&str]) -> Agent {
        self.drop_packets(SERVER, "tcp dport 8083");
        let [vips, servers] =
            [VIP, [192, 168, 56, 102].into()].map(|ip| IpFamilies::DualStack.map_address(ip));
        let services = vips.iter().zip(servers).flat_map(|(vip, server)| {
            [ONE_REFUSES, ONE_IS_SILENT, BOTH_REFUSE].map(|(port, backends)| {
                let backends = backends.map(|port| SocketAddr::new(server, port).to_string());
                format!(
                    "{{frontend: '{}', backends: {backends:?}}}",
                    SocketAddr::new(*vip, port)
                )
            })
        });
        let agent = self.start_agent(
            &format!("services: [{}]", Vec::from_iter(services).join(", ")),
            args,
        );
        for vip in vips {
            self.wait_until_served(CLIENT, &format!("tcp {vip} 80 9"));
        }
        agent
    }

    fn drop_packets(&self, machine: &str, selector: &str) {
        let chain = format!("type filter hook input priority 0; {selector} drop");
        self.run(
            machine,
            &format!("nft 'table inet faults {{ chain input {{ {chain}; }}; }}'"),
        );
    }

    /// Moves [`FAR`] behind [`CLIENT`], which masquerades it with random ports and drops what conntrack finds invalid.
    fn put_client_behind_stateful_router(&self) {
        let far = self.lab.netns(FAR).name();
        self.run(
            CLIENT,
            &format!(
                "ip link add lan up type veth peer name lan netns {far}; ip address add 10.9.0.1/24 dev lan
                 sysctl -w net.ipv4.ip_forward=1
                 iptables -t nat -A POSTROUTING -s 10.9.0.2 -j MASQUERADE --random-fully
                 iptables -A FORWARD -m conntrack --ctstate INVALID -j DROP"
            ),
        );
        self.run(
            FAR,
            "ip link set eth0 down; ip link set lan up; ip address add 10.9.0.2/24 dev lan
             ip route replace default via 10.9.0.1",
        );
    }

    /// Sends [`CLIENT_COUNT`] requests at once, and returns the errors.
    fn request_at_once(&self, machine: &str, frontend: impl Into<SocketAddr>) -> Vec<ErrorKind> {
        let frontend = frontend.into();
        let request_all = || {
            let clients =
                [(); CLIENT_COUNT].map(|()| thread::spawn(move || send_request(frontend)));
            let errors = clients
                .into_iter()
                .filter_map(|client| client.join().unwrap().err());
            errors.map(|error| error.kind()).collect()
        };
        self.lab.netns(machine).run_inside(request_all).unwrap()
    }
}

fn send_request(frontend: SocketAddr) -> io::Result<()> {
    let (mut stream, mut answer) = (
        TcpStream::connect_timeout(&frontend, TIMEOUT)?,
        String::new(),
    );
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"hello")?;
    stream.read_to_string(&mut answer)?;
    assert!(answer.ends_with("\nhello"), "{answer}");
    Ok(())
}

#[test]
fn no_client_fails_while_another_backend_works_and_the_status_names_the_failing_one() {
    for args in [&[][..], &NATIVE_XDP_ARGS[..]] {
        let hosts = Hosts::build();
        hosts.put_client_behind_stateful_router();
        let agent = hosts.start_agent_with_failing_backends(args);
        for (machine, vip) in [
            (FAR, VIP.into()),
            (CLIENT, IpFamilies::Ipv6.primary_address(VIP)),
        ] {
            let errors = [ONE_REFUSES, ONE_IS_SILENT, BOTH_REFUSE]
                .map(|(port, _)| hosts.request_at_once(machine, SocketAddr::new(vip, port)));
            assert_eq!(
                errors,
                [
                    vec![],
                    vec![],
                    vec![ErrorKind::ConnectionRefused; CLIENT_COUNT]
                ],
                "{machine}"
            );
        }
        wait_until(
            "the status names the silent backend, and counts retries",
            || {
                assert_eq!(hosts.request_at_once(CLIENT, (VIP, ONE_IS_SILENT.0)), []);
                find_finding(&agent, "backend-silent").is_some()
                    && cli_json(&agent, "status")["flow_table"]["retries"].as_u64() > Some(0)
            },
        );
    }
}

#[test]
fn late_and_lost_answers_to_the_syn_break_no_connection() {
    let hosts = Hosts::build();
    let _other_server = start_server(&hosts.lab, FAR);
    let backends = "['192.168.56.102:8080', '192.168.56.103:8080']";
    let _agent = hosts.start_agent(
        &format!("services: [{{frontend: '{VIP}:80', backends: {backends}}}]"),
        &[],
    );
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    // The server repeats a dropped SYN-ACK after a second, just when the client repeats its SYN.
    for (machine, hook) in [(SERVER, "egress"), (CLIENT, "ingress")] {
        let table = format!(
            "table netdev faults {{
                 set seen {{ type inet_service; flags dynamic; }}
                 chain first_syn_ack {{
                     type filter hook {hook} device eth0 priority 0
                     tcp flags == syn | ack tcp dport != @seen add @seen {{ tcp dport }} drop
                 }}
             }}"
        );
        hosts
            .lab
            .netns(machine)
            .run_with_stdin("nft", &["-f", "-"], &table)
            .unwrap();
        for _ in 0..2 {
            assert_eq!(hosts.request_at_once(CLIENT, (VIP, 80)), [], "{machine}");
        }
        assert!(
            hosts
                .run(machine, "nft list set netdev faults seen")
                .contains("elements")
        );
    }
}

#[test]
fn in_mode_dsr_the_refusal_of_either_host_leads_to_the_other() {
    let hosts = Hosts::build();
    hosts.put_client_behind_stateful_router();
    let _other_server = start_server(&hosts.lab, NODE);
    let services =
        [(80, 8080, 8081), (81, 8081, 8080), (82, 8081, 8081)].map(|(port, first, second)| {
            let backends = format!("['192.168.56.101:{first}', '192.168.56.102:{second}']");
            format!("{{frontend: '{VIP}:{port}', mode: dsr, backends: {backends}}}")
        });
    for agent in &hosts.start_pair(&services.join(", ")) {
        wait_until("the other host is reached by dsr", || {
            json_rows(&cli_json(agent, "backends"))
                .iter()
                .any(|row| row["mode"] == "dsr")
        });
        hosts.wait_until_served(FAR, &format!("tcp {VIP} 80 9"));
        let errors = [80, 81, 82].map(|port| hosts.request_at_once(FAR, (VIP, port)));
        assert_eq!(
            errors,
            [
                vec![],
                vec![],
                vec![ErrorKind::ConnectionRefused; CLIENT_COUNT]
            ]
        );
    }
}

/// Opens four connections to each of `ports` with smoltcp on `eth0`, and returns their states after the handshakes.
fn connect_with_smoltcp(mac: [u8; 6], ports: [u16; 3]) -> [[tcp::State; 4]; 3] {
    let read_clock = smoltcp::time::Instant::now;
    let mut device = RawSocket::new("eth0", Medium::Ethernet).unwrap();
    let mut interface = Interface::new(
        Config::new(EthernetAddress(mac).into()),
        &mut device,
        read_clock(),
    );
    let address = IpCidr::new(Ipv4Addr::new(192, 168, 56, 77).into(), 24);
    interface.update_ip_addrs(|addresses| addresses.push(address).unwrap());
    let mut sockets = SocketSet::new(Vec::new());
    let handles = ports.map(|port| {
        [40_000, 41_000, 42_000, 43_000].map(|first_port| {
            let [received, sent] = [(); 2].map(|()| tcp::SocketBuffer::new(vec![0; 256]));
            let mut socket = tcp::Socket::new(received, sent);
            socket
                .connect(interface.context(), (VIP, port), first_port + port)
                .unwrap();
            sockets.add(socket)
        })
    });
    let (started_at, mut states) = (Instant::now(), [[tcp::State::SynSent; 4]; 3]);
    while states.as_flattened().contains(&tcp::State::SynSent) && started_at.elapsed() < TIMEOUT {
        interface.poll(read_clock(), &mut device, &mut sockets);
        let all = states
            .as_flattened_mut()
            .iter_mut()
            .zip(handles.as_flattened());
        for (state, handle) in all.filter(|(state, _)| **state == tcp::State::SynSent) {
            *state = sockets.get::<tcp::Socket<'_>>(*handle).state();
        }
        phy::wait(device.as_raw_fd(), Some(Duration::from_millis(20).into())).unwrap();
    }
    states
}

#[test]
fn a_second_tcp_stack_is_retried_too() {
    use tcp::State::{Closed, Established};
    let hosts = Hosts::build();
    let _agent = hosts.start_agent_with_failing_backends(&[]);
    let (client, ports) = (
        hosts.lab.netns(CLIENT),
        [ONE_REFUSES.0, ONE_IS_SILENT.0, BOTH_REFUSE.0],
    );
    // smoltcp verifies every checksum, and the client's kernel must leave its packets alone.
    hosts.run(SERVER, "ethtool -K eth0 tx off");
    hosts.run(CLIENT, "sysctl -w net.ipv4.ip_forward=0");
    let mac = client.mac_address("eth0").unwrap();
    let states = client
        .run_inside(|| connect_with_smoltcp(mac, ports))
        .unwrap();
    assert_eq!(states, [[Established; 4], [Established; 4], [Closed; 4]]);
}

/// lwIP sets ACK in its resets, repeats its SYN at once, and starts all these connections with one sequence number.
#[test]
fn lwip_is_served_while_one_backend_works_and_refused_if_none_does() {
    let hosts = Hosts::build();
    let _other_server = start_server(&hosts.lab, NODE);
    let cases = [(8080, 8081), (8081, 8080), (8082, 8082)];
    let services = (80..).zip(
        ["nat", "dsr"]
            .iter()
            .flat_map(|mode| cases.map(|ports| (mode, ports))),
    );
    let services = services.map(|(port, (mode, (first, second)))| {
        // Each service has backends of its own, which no earlier refusal has marked.
        let [first, second] =
            [first, second].map(|it| if it == 8080 { it } else { it + 10 * port });
        format!(
            "{{frontend: '{VIP}:{port}', mode: {mode}, algorithm: least-connections,
               backends: ['192.168.56.101:{first}', '192.168.56.102:{second}']}}"
        )
    });
    let agents = hosts.start_pair(&Vec::from_iter(services).join(", "));
    wait_until("each host reaches the other by dsr", || {
        agents.iter().all(|agent| {
            let backends = cli_json(agent, "backends");
            json_rows(&backends).iter().any(|row| row["mode"] == "dsr")
        })
    });
    // The election prefers the host that starts last, and a retry does not outlive a move of the address.
    wait_until("the address has moved", || {
        cli_json(&agents[1], "status")["announced"][0]["state"] == "answering"
    });
    hosts.wait_until_served(FAR, &format!("tcp {VIP} 80 9"));
    hosts.run(
        CLIENT,
        "ip tuntap add tap0 mode tap; ip link set tap0 up; ip address add 10.9.0.1/24 dev tap0
         sysctl -w net.ipv4.ip_forward=1",
    );
    let gateway = hosts.run(CLIENT, "ip -4 -br address show eth0 | grep -o '192[0-9.]*'");
    for node in [NODE, SERVER] {
        hosts.run(node, &format!("ip route add 10.9.0.0/24 via {gateway}"));
    }
    let script = hosts.lab.dir().join("host.py");
    let results = hosts.run(
        CLIENT,
        &format!(
            "timeout 60 python3 -S {} lwip {VIP} 80x4 81x4 82x4 83x4 84x4 85x4",
            script.display()
        ),
    );
    // lwIP reports a refusal as ECONNRESET, and too many repeats as ECONNABORTED.
    assert_eq!(results, "served\nserved\nECONNRESET\n".repeat(2));
}

#[test]
fn the_hosts_own_sockets_avoid_a_refusing_backend_and_the_list_of_backends_shows_it() {
    let hosts = Hosts::build();
    let cgroup = hosts.lab.create_cgroup(NODE).unwrap();
    let vips = IpFamilies::DualStack.map_address(VIP);
    let servers = IpFamilies::DualStack.map_address([192, 168, 56, 102].into());
    let services = vips.iter().zip(servers).flat_map(|(vip, server)| {
        let backends = [8080, 8081].map(|port| SocketAddr::new(server, port).to_string());
        [(80, true), (81, false)].map(|(port, retry)| {
            let frontend = SocketAddr::new(*vip, port);
            format!("{{frontend: '{frontend}', retry: {retry}, backends: {backends:?}}}")
        })
    });
    let agent = hosts.start_agent(
        &format!("services: [{}]", Vec::from_iter(services).join(", ")),
        &["--cgroup", cgroup.path().to_str().unwrap()],
    );
    let list_avoided = || {
        let backends = cli_json(&agent, "backends");
        let rows = json_rows(&backends).iter();
        let avoided =
            rows.filter_map(|row| Some((row["address"].as_str()?, row["avoided_by"].as_str()?)));
        Vec::from_iter(avoided.map(|(address, clients)| format!("{address} {clients}")))
    };
    for vip in vips {
        let count_failures = |port, count| {
            let request = format!("tcp {vip} {port} 9");
            let answers = (0..count).map(|_| hosts.ask_in_cgroup(&cgroup, &request));
            answers.filter(Option::is_none).count()
        };
        assert_eq!(count_failures(81, 2), 1);
        let refusing = |it: &&String| it.contains(":8081") && it.starts_with('[') == vip.is_ipv6();
        // Each failure doubles the time for which the backend is avoided, until that outlasts these commands.
        wait_until("the backend is avoided", || {
            count_failures(80, 2);
            let avoided = list_avoided();
            matches!(Vec::from_iter(avoided.iter().filter(refusing))[..], [it] if it.ends_with("one-client"))
                && (agent.run_cli(&["backends"]).unwrap()).contains("ready, avoided by one client")
                && count_failures(80, 4) == 0
        });
        assert_eq!(count_failures(81, 2), 1);
    }
}
