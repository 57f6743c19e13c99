//! Hosts as people have them: without IP forwarding, with a VPN, behind a container engine's bridge, and
//! with links, addresses and neighbours that change under a running agent.

use std::{
    io::{Read, Write},
    net::TcpListener,
    time::Duration,
};

use naru_lab::{Agent, Cgroup, IpFamilies, Lab, Process, Topology};
use serde_json::Value;

use crate::support::{
    finding_queries::{find_finding, wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, join_group, write_config, write_file},
    probe,
    scene::{NATIVE_XDP_ARGS, NODE, VIP, cli_json, json_rows, string_field, wait_until},
};

mod firewall;
mod guests;
mod localhost;
mod names;
mod reports;
mod retries;
mod return_paths;
mod room;
mod routed;
mod time_wait;
mod wildcards;

const CLIENT: &str = "client";
/// A machine without an agent, unless a test starts one.
const SERVER: &str = "nuc02";
/// A machine that tests move to another network.
const FAR: &str = "nuc03";
const NODES: &str = "nodes: {nuc01: 192.168.56.101, nuc02: 192.168.56.102}";

/// A dual-stack LAN whose machine [`SERVER`] runs the server of `real_hosts.py`.
struct Hosts {
    _server: Process,
    lab: Lab,
}

impl Hosts {
    fn build() -> Self {
        Self::build_from(Topology::with_node_count(3))
    }

    fn build_from(topology: Topology) -> Self {
        let lab = GroupBuilder::from_topology(topology);
        let lab = lab.with_dual_stack().build_hosts();
        write_file(&lab, "host.py", include_str!("../real_hosts.py"));
        let _server = start_server(&lab, SERVER);
        Self { _server, lab }
    }

    fn run(&self, machine: &str, script: &str) -> String {
        self.lab.netns(machine).run_shell(script).unwrap()
    }

    /// Returns the name of the answering server and the client address that it has seen.
    fn ask(&self, machine: &str, request: &str) -> Option<String> {
        let script = self.lab.dir().join("host.py");
        let command = format!("python3 -S {} ask {request}", script.display());
        let answer = self.lab.netns(machine).run_shell(&command).ok()?;
        Some(answer.trim().to_owned())
    }

    /// Like [`Self::ask`], for a process of the node that is in `cgroup`.
    fn ask_in_cgroup(&self, cgroup: &Cgroup, request: &str) -> Option<String> {
        let script = self.lab.dir().join("host.py");
        let command = format!("python3 -S {} ask {request}", script.display());
        let answer = cgroup.run_script(self.lab.netns(NODE).command("sh"), &command);
        Some(answer.ok()?.trim().to_owned())
    }

    #[track_caller]
    fn wait_until_served(&self, machine: &str, request: &str) {
        wait_until(request, || self.ask(machine, request).is_some());
    }

    fn start_agent(&self, config: &str, args: &[&str]) -> Agent {
        let options = write_config(&self.lab, config).args(args);
        self.lab.start_agent(NODE, options).unwrap()
    }

    fn start_pair(&self, services: &str) -> [Agent; 2] {
        self.start_pair_with(services, &[])
    }

    fn start_pair_with(&self, services: &str, args: &[&str]) -> [Agent; 2] {
        let options =
            write_config(&self.lab, &format!("{NODES}\nservices: [{services}]")).args(args);
        let options = join_group(&self.lab, options, &[]);
        [NODE, SERVER].map(|node| self.lab.start_agent(node, options.clone()).unwrap())
    }

    /// Moves [`FAR`] to 10.9.0.2, behind the node's interface `vpn0`, to which no other machine has a route.
    fn connect_vpn(&self, mtu: u32) {
        let far = self.lab.netns(FAR).name();
        let link = format!(
            "ip link add vpn0 up mtu {mtu} type veth peer name vpn0 mtu {mtu} netns {far}
             ip address add 10.9.0.1/24 dev vpn0"
        );
        self.run(NODE, &link);
        let network =
            "ip link set eth0 down; ip link set vpn0 up; ip address add 10.9.0.2/24 dev vpn0
                       ip route replace default via 10.9.0.1";
        self.run(FAR, network);
    }
}

fn start_server(lab: &Lab, machine: &str) -> Process {
    let (script, log) = (
        lab.dir().join("host.py"),
        lab.dir().join(format!("{machine}-server.log")),
    );
    let arguments = ["-S", script.to_str().unwrap(), "serve", machine];
    let server = lab
        .netns(machine)
        .spawn_process("python3", &arguments, &log);
    wait_until("the server listens", || {
        let sockets = lab.netns(machine).run_shell("ss -Hltn sport = :8080");
        !sockets.unwrap().is_empty()
    });
    server.unwrap()
}

/// Returns a configuration with a TCP and a UDP service in each family, whose backend is [`SERVER`], and
/// the VIPs.
fn configure_both_families() -> (String, Vec<String>) {
    let [vips, servers] =
        [VIP, [192, 168, 56, 102].into()].map(|ip| IpFamilies::DualStack.map_address(ip));
    let services = vips.iter().zip(servers).flat_map(|(vip, server)| {
        let [frontend, backend] = [(*vip, 80), (server, 8080)].map(std::net::SocketAddr::from);
        ["tcp", "udp"].map(|protocol| {
            format!("{{frontend: '{frontend}/{protocol}', backends: ['{backend}']}}")
        })
    });
    let config = format!("services: [{}]", Vec::from_iter(services).join(", "));
    (config, vips.iter().map(ToString::to_string).collect())
}

fn list_attached(agent: &Agent) -> Vec<String> {
    let status = cli_json(agent, "status");
    let rows = json_rows(&status["attachments"]).iter();
    rows.map(|row| string_field(row, "interface").to_owned())
        .collect()
}

#[test]
fn servers_on_other_machines_need_no_ip_forwarding_and_the_host_stays_no_router() {
    let hosts = Hosts::build();
    hosts.connect_vpn(1500);
    // A router advertisement with a lifetime of 600 s. Turning forwarding on would delete its route.
    let advertise = "python3 -Sc \"import socket; s = socket.socket(socket.AF_INET6, socket.SOCK_RAW, 58)
s.setsockopt(41, socket.IPV6_MULTICAST_HOPS, 255)
s.sendto(bytes([134, 0, 0, 0, 0, 0, 2, 88] + [0] * 8), ('ff02::1', 0, 0, socket.if_nametoindex('eth0')))\"";
    let has_advertised_route = || {
        hosts
            .run(NODE, "ip -6 route show default")
            .contains("proto ra")
    };
    hosts.run(NODE, "sysctl -w net.ipv6.conf.eth0.accept_ra=1");
    wait_until("the host has a default route", || {
        hosts.lab.netns(CLIENT).run_shell(advertise).is_ok() && has_advertised_route()
    });
    let (config, vips) = configure_both_families();
    let agent = hosts.start_agent(&config, &[]);
    for vip in &vips {
        hosts.wait_until_served(CLIENT, &format!("tcp {vip} 80 9"));
        hosts.wait_until_served(CLIENT, &format!("udp {vip} 80 9"));
    }
    assert!(hosts.ask(FAR, &format!("tcp {VIP} 80 9")).is_some());
    assert!(has_advertised_route());
    assert_eq!(
        hosts
            .run(NODE, "sysctl -n net.ipv6.conf.eth0.accept_ra")
            .trim(),
        "1"
    );
    assert_eq!(find_finding(&agent, "forwarding-off"), None);
    hosts.run(SERVER, "ip route add 10.9.0.0/24 via 192.168.56.101");
    assert_eq!(hosts.ask(FAR, "udp 192.168.56.102 8080 9"), None);

    // Turning the global sysctl off also resets the one of the loopback interface.
    hosts.run(
        NODE,
        "sysctl -w net.ipv4.ip_forward=1 net.ipv4.ip_forward=0",
    );
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));

    // Packets must not escape the rules of their interface, and the rules of others must not stop them.
    hosts.run(
        NODE,
        "ip rule add iif wg0 lookup 7; ip rule add iif lo lookup 7; ip -6 rule add iif vpn0 prohibit
         ip -6 rule add iif eth0 lookup 7",
    );
    wait_for_own_finding(&agent, "forwarding-off", "trouble", "eth0");
    for client in [CLIENT, FAR] {
        assert!(hosts.ask(client, &format!("udp {VIP} 80 9")).is_some());
    }
    hosts.run(
        NODE,
        "ip -6 rule delete iif vpn0; ip -6 rule delete iif eth0",
    );
    wait_until_cleared(&agent, "forwarding-off");
    hosts.run(NODE, "ip rule add iif vpn0 prohibit");
    wait_for_own_finding(&agent, "forwarding-off", "warning", "vpn0");
    assert_eq!(hosts.ask(FAR, &format!("udp {VIP} 80 9")), None);
    for vip in &vips {
        assert!(hosts.ask(CLIENT, &format!("tcp {vip} 80 9")).is_some());
    }
    hosts.run(NODE, "ip rule delete iif vpn0 prohibit");
    wait_until_cleared(&agent, "forwarding-off");

    agent.detach().unwrap();
    let sysctls = "sysctl -n net.ipv4.conf.lo.forwarding net.ipv6.conf.lo.forwarding";
    assert_eq!(hosts.run(NODE, sysctls), "0\n0\n");
}

#[test]
fn an_address_of_the_host_that_returns_has_all_its_ports_at_once_also_without_an_agent() {
    let hosts = Hosts::build();
    let _server = start_server(&hosts.lab, NODE);
    hosts.run(NODE, "iptables -A INPUT -m addrtype ! --dst-type LOCAL -j DROP; ip6tables -A INPUT -s 2001:db8:bad::1 -j DROP");
    let (config, addresses) = configure_both_families();
    let change_addresses = |command: &str| {
        let [ipv4, ipv6] = [&addresses[0], &addresses[1]];
        hosts.run(NODE, &format!("ip address {command} {ipv4}/32 dev eth0; ip address {command} {ipv6}/128 dev eth0 nodad"));
    };
    change_addresses("add");
    let agent = hosts.start_agent(&config, &[]);
    change_addresses("del");
    wait_until("the addresses are virtual IPs", || {
        hosts
            .run(NODE, "ip route show table all proto 78")
            .contains(&addresses[1])
    });
    agent.kill().unwrap();
    change_addresses("add");
    for address in &addresses {
        let [of_host, of_service] =
            [8080, 80].map(|port| hosts.ask(CLIENT, &format!("tcp {address} {port} 9")));
        assert!(of_host.unwrap().starts_with(NODE) && of_service.unwrap().starts_with(SERVER));
    }
    agent.detach().unwrap();
    assert!(hosts.ask(CLIENT, &format!("tcp {VIP} 8080 9")).is_some());
}

#[test]
fn the_source_ranges_of_a_file_shut_the_family_that_they_do_not_name() {
    let hosts = Hosts::build();
    let [vips, nodes, servers] = [VIP, [192, 168, 56, 101].into(), [192, 168, 56, 102].into()]
        .map(|ip| IpFamilies::DualStack.map_address(ip));
    let lists = [(80, "[192.168.56.0/24]"), (81, "['::/0']"), (82, "[]")];
    let services = lists.map(|(port, ranges)| {
        format!(
            "{{frontends: ['{}:{port}', '[{}]:{port}', ':{port}', '[::]:{port}'], source_ranges: {ranges},
               backends: ['{}:8080', '[{}]:8080']}}",
            vips[0], vips[1], servers[0], servers[1]
        )
    });
    let agent = hosts.start_agent(&format!("services: [{}]", services.join(", ")), &[]);
    for (family, ip) in vips.iter().enumerate().chain(nodes.iter().enumerate()) {
        let (open, shut) = [(80, 81), (81, 80)][family];
        for port in [82, open] {
            hosts.wait_until_served(CLIENT, &format!("tcp {ip} {port} 9"));
        }
        assert_eq!(
            hosts.ask(CLIENT, &format!("tcp {ip} {shut} 9")),
            None,
            "{ip}"
        );
    }
    let status = agent.run_cli(&["status"]).unwrap();
    assert!(
        status.contains("names no IPv6 network, so this frontend admits no client"),
        "{status}"
    );
}

#[test]
fn a_client_with_a_new_mac_address_is_served_as_soon_as_it_asks_for_the_vip() {
    let hosts = Hosts::build();
    let (config, vips) = configure_both_families();
    let _agent = hosts.start_agent(&config, &[]);
    for (number, vip) in vips.iter().enumerate() {
        let request = format!("tcp {vip} 80 9");
        hosts.wait_until_served(CLIENT, &request);
        // The node's entry for the client stays reachable for this test, so only the request corrects it.
        hosts.run(
            CLIENT,
            &format!("ip link set eth0 address 02:00:00:00:56:5{number}; ip neighbour flush all"),
        );
        assert!(hosts.ask(CLIENT, &request).is_some(), "{vip}");
    }
}

#[test]
fn a_stale_neighbour_is_checked_although_only_the_program_sends_to_it() {
    let hosts = Hosts::build();
    hosts.connect_vpn(1500);
    let _agent = hosts.start_agent(&configure_both_families().0, &[]);
    let request = format!("udp {VIP} 80 9");
    hosts.wait_until_served(FAR, &request);
    // The client does not ask for the node again, which would correct the entry.
    let node_mac = hosts.run(NODE, "ip -brief link show vpn0 | awk '{print $3}'");
    hosts.run(
        FAR,
        &format!(
            "ip neighbour replace 10.9.0.1 dev vpn0 lladdr {}",
            node_mac.trim()
        ),
    );
    let stale = "sysctl -w net.ipv4.neigh.vpn0.delay_first_probe_time=1 net.ipv4.neigh.vpn0.retrans_time_ms=200
                 ip neighbour replace 10.9.0.2 dev vpn0 lladdr 02:00:00:00:00:01 nud stale";
    hosts.run(NODE, stale);
    assert_eq!(hosts.ask(FAR, &request), None);
    hosts.wait_until_served(FAR, &request);
}

#[test]
fn large_datagrams_are_fragmented_for_a_client_behind_a_smaller_mtu() {
    let hosts = Hosts::build();
    hosts.connect_vpn(576);
    // The server leaves its checksums to the device, as a guest or a container does.
    let port = hosts.lab.switch_port_name(NODE).unwrap();
    hosts.run(SERVER, "ethtool -K eth0 tx on");
    hosts.run("lan", &format!("ethtool -K {port} tx on"));
    let _agent = hosts.start_agent(&configure_both_families().0, &[]);
    hosts.wait_until_served(FAR, &format!("udp {VIP} 80 9"));
    for size in [600, 1400, 3000, 20_000] {
        assert!(
            hosts.ask(FAR, &format!("udp {VIP} 80 {size}")).is_some(),
            "{size}"
        );
    }
}

#[test]
fn a_backend_behind_a_vpn_does_not_break_its_clients_of_a_dsr_service() {
    let hosts = Hosts::build();
    hosts.connect_vpn(1500);
    let _far_server = start_server(&hosts.lab, FAR);
    let agents = hosts.start_pair(&format!(
        "{{frontend: '{VIP}:80', mode: dsr, backends: ['192.168.56.102:8080']}},
         {{frontend: '{VIP}:81', backends: ['10.9.0.2:8080']}}"
    ));
    wait_until("the backend is reached by dsr", || {
        let backends = cli_json(&agents[0], "backends");
        json_rows(&backends).iter().any(|row| row["mode"] == "dsr")
    });
    assert_eq!(list_attached(&agents[0]), ["eth0", "vpn0"]);
    let answer = hosts.ask(FAR, &format!("tcp {VIP} 80 9"));
    assert_eq!(answer.as_deref(), Some("nuc02 192.168.56.101"));
}

#[test]
fn a_vpn_that_takes_the_default_route_keeps_its_clients_and_changes_nothing_for_the_lan() {
    const OUTSIDE_SUBNET: &str = "10.77.0.1";
    let hosts = Hosts::build_from(Topology::with_node_count(3).with_ip_forwarding());
    hosts.connect_vpn(1500);
    hosts.run(NODE, "ip route replace default via 192.168.56.1");
    hosts.run(CLIENT, &format!("ip route add {OUTSIDE_SUBNET} dev eth0"));
    let agents = hosts.start_pair(&format!(
        "{{frontend: '{OUTSIDE_SUBNET}:80', mode: dsr, backends: ['192.168.56.102:8080']}},
         {{frontend: '{OUTSIDE_SUBNET}:81', mode: dnat, backends: ['10.8.0.2:8080']}}"
    ));
    // The second service's server has the node as its gateway.
    let client = hosts.lab.netns(CLIENT).name();
    hosts.run(
        NODE,
        &format!("ip link add dmz up type veth peer name dmz netns {client}; ip address add 10.8.0.1/24 dev dmz"),
    );
    hosts.run(
        CLIENT,
        "ip link set dmz up; ip address add 10.8.0.2/24 dev dmz; ip route add 10.9.0.0/24 via 10.8.0.1",
    );
    let _server = start_server(&hosts.lab, CLIENT);
    let [dsr, dnat] = [80, 81].map(|port| format!("tcp {OUTSIDE_SUBNET} {port} 9"));
    let keeps_address_of_lan_client = || {
        hosts.run(CLIENT, "ip neighbour flush all");
        hosts
            .ask(CLIENT, &dsr)
            .is_some_and(|answer| !answer.ends_with(".101"))
    };
    wait_until("the first node takes the address", || {
        agents[1].run_cli(&["maintenance", "on"]).is_ok()
    });
    wait_until("the backend is reached by dsr", keeps_address_of_lan_client);
    hosts.run(NODE, "ip rule add pref 5270 lookup 52; ip rule add pref 5260 lookup main suppress_prefixlength 0");
    for route in ["default via 10.9.0.2 table 52", "128.0.0.0/1 via 10.9.0.2"] {
        for (action, source) in [("add", "10.9.0.2"), ("delete", "10.8.0.1")] {
            hosts.run(NODE, &format!("ip route {action} {route}"));
            wait_until(&format!("the server in mode dnat sees {source}"), || {
                hosts.ask(FAR, &dnat) == Some(format!("{CLIENT} {source}"))
            });
            assert_eq!(
                hosts.ask(FAR, &dsr).as_deref(),
                Some("nuc02 192.168.56.101"),
                "{route}"
            );
            assert!(keeps_address_of_lan_client(), "{route}");
        }
    }
}

#[test]
fn a_floating_address_is_recognised_on_a_kernel_that_drops_its_protocol() {
    let hosts = Hosts::build();
    let agent = hosts.start_agent(
        "floating_addresses: [{addresses: [192.168.56.30, 'fd00::c0a8:381e']}]",
        &[],
    );
    let list_addresses = || hosts.run(NODE, "ip -o address show dev eth0 dynamic");
    wait_until("the host has both addresses", || {
        list_addresses().lines().count() == 2
    });
    agent.kill().unwrap();
    let script = hosts.lab.dir().join("host.py");
    let cleared = hosts.run(
        NODE,
        &format!("python3 -S {} clear-protocols", script.display()),
    );
    assert_eq!(cleared.trim(), "2");
    // These leases each have one half of the mark.
    hosts.run(
        NODE,
        "ip address add 10.1.0.1/24 dev eth0 metric 1 valid_lft 600 preferred_lft 600
         ip address add 10.2.0.1/24 dev eth0 valid_lft 50 preferred_lft 50",
    );
    agent.detach().unwrap();
    let remaining = list_addresses();
    let addresses = remaining
        .lines()
        .filter_map(|line| line.split_whitespace().nth(3));
    assert_eq!(Vec::from_iter(addresses), ["10.1.0.1/24", "10.2.0.1/24"]);
}

#[test]
fn a_server_at_a_nodes_address_gets_the_default_mode_dsr_and_finishes_in_it() {
    let hosts = Hosts::build();
    let configure = |backend: &str| {
        let service =
            format!("{{frontend: '{VIP}:80', gone_flows: leave, backends: ['{backend}']}}");
        write_config(&hosts.lab, &format!("{NODES}\nservices: [{service}]"))
    };
    let options = join_group(&hosts.lab, configure("192.168.56.102:9000"), &[]).args([
        "--default-mode",
        "dsr",
        "--no-probes",
    ]);
    let agents = [NODE, SERVER].map(|node| hosts.lab.start_agent(node, options.clone()).unwrap());
    let find_server = || {
        let backends = cli_json(&agents[0], "backends");
        let mut rows = json_rows(&backends).iter();
        rows.find(|row| row["address"] == "192.168.56.102:9000")
            .unwrap()
            .clone()
    };
    wait_until("the server is reached by dsr", || {
        find_server()["mode"] == "dsr"
    });
    wait_until("the first node takes the address", || {
        agents[1].run_cli(&["maintenance", "on"]).is_ok()
    });
    let listener = hosts
        .lab
        .netns(SERVER)
        .run_inside(|| TcpListener::bind("0.0.0.0:9000"))
        .unwrap()
        .unwrap();
    let mut client = probe::connect(hosts.lab.netns(CLIENT), 0, (VIP, 80).into()).unwrap();
    let (mut server, source) = listener.accept().unwrap();
    assert_eq!(source, client.local_addr().unwrap());
    configure("192.168.56.101:8080");
    wait_until("the server is removed", || find_server()["weight"] == 0);
    server
        .set_read_timeout(Some(Duration::from_secs(3)))
        .unwrap();
    client.write_all(b"late").unwrap();
    server.read_exact(&mut [0; 4]).unwrap();
}

#[test]
fn dsr_takes_the_tunnel_only_behind_a_filter_of_source_addresses() {
    let hosts = Hosts::build();
    let agents = hosts.start_pair(&format!(
        "{{frontend: '{VIP}:80', mode: dsr, backends: ['192.168.56.102:8080']}}"
    ));
    let is_served_by_dsr = || {
        hosts
            .ask(CLIENT, &format!("tcp {VIP} 80 9"))
            .is_some_and(|answer| !answer.ends_with(".101"))
    };
    let uses_tunnel = || agents[0].read_log().contains("uses the GUE tunnel");
    wait_until("the first node takes the address", || {
        agents[1].run_cli(&["maintenance", "on"]).is_ok()
    });
    let add_rule = |rule: &str| {
        let chain = format!("type filter hook egress device eth0 priority 0; {rule}");
        hosts.run(
            NODE,
            &format!("nft 'table netdev switch {{ chain port {{ {chain}; }}; }}'"),
        );
    };
    add_rule("ip saddr 192.0.0.8 counter");
    wait_until("two probes have had the dummy source", || {
        let rules = hosts.run(NODE, "nft list table netdev switch");
        !rules.contains("packets 0 ") && !rules.contains("packets 1 ")
    });
    std::thread::sleep(Duration::from_secs(3));
    assert!(is_served_by_dsr() && !uses_tunnel());
    add_rule(&format!("ip saddr != {{ 192.168.56.101, {VIP} }} drop"));
    wait_until("dsr uses the tunnel", uses_tunnel);
    wait_until("the client is served again", is_served_by_dsr);
}

#[test]
fn a_node_joins_the_group_when_its_ipv4_lease_comes_after_ipv6() {
    let hosts = Hosts::build();
    hosts.run(NODE, "ip -4 address flush dev eth0");
    let agents = hosts.start_pair(&format!(
        "{{frontend: '{VIP}:80', backends: ['192.168.56.102:8080']}}"
    ));
    let read_state = || cli_json(&agents[1], "status")["gossip"]["members"][NODE]["state"].clone();
    assert_eq!(read_state(), Value::Null);
    hosts.run(NODE, "ip address add 192.168.56.101/24 dev eth0");
    wait_until("the nodes form one group", || read_state() == "ready");
}

#[test]
fn the_agent_follows_its_uplink_into_a_bridge_and_back() {
    let hosts = Hosts::build();
    hosts.run(NODE, "ip route add default via 192.168.56.1");
    let agent = hosts.start_agent(&configure_both_families().0, &[]);
    let into_bridge = "ip link add br0 up type bridge forward_delay 0; ip link set eth0 master br0";
    for (change, uplink) in [(into_bridge, "br0"), ("ip link delete br0", "eth0")] {
        let network = format!(
            "{change}; ip address flush dev eth0; ip address add 192.168.56.101/24 dev {uplink}
             ip route add default via 192.168.56.1"
        );
        hosts.run(NODE, &network);
        wait_until(uplink, || list_attached(&agent) == [uplink]);
        hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    }
}

#[test]
fn xdp_redirects_to_a_second_card_only_while_that_can_send_such_frames() {
    let hosts = Hosts::build();
    hosts.connect_vpn(1500);
    let _far_server = start_server(&hosts.lab, FAR);
    // A veth sends redirected frames only while its peer has GRO.
    hosts.run(NODE, "ethtool -K vpn0 tx off tso off");
    hosts.run(FAR, "ethtool -K vpn0 tx off tso off gro off");
    let config = format!("services: [{{frontend: '{VIP}:80', backends: ['10.9.0.2:8080']}}]");
    let agent = hosts.start_agent(&config, &NATIVE_XDP_ARGS);
    let is_forwarded_at_xdp = || {
        let status = cli_json(&agent, "status");
        let mut counters = json_rows(&status["verdicts"]).iter();
        counters.any(|row| row["hook"] == "xdp" && row["verdict"] == "forward_nat")
    };
    let request = format!("tcp {VIP} 80 9");
    hosts.wait_until_served(CLIENT, &request);
    assert!((0..3).all(|_| hosts.ask(CLIENT, &request).is_some()) && !is_forwarded_at_xdp());
    // Linux 6.3 is the first to report the feature.
    if lb_linux::net::XdpFeatures::query(1).unwrap().is_some() {
        hosts.run(FAR, "ethtool -K vpn0 gro on");
        wait_until("XDP redirects", || {
            hosts.ask(CLIENT, &request).is_some() && is_forwarded_at_xdp()
        });
    }
}

#[test]
fn native_xdp_beside_calico_is_reported() {
    let hosts = Hosts::build();
    let agent = hosts.start_agent(&configure_both_families().0, &NATIVE_XDP_ARGS);
    hosts.run(NODE, "ip link add cali0123456789a type veth peer name pod");
    wait_for_own_finding(&agent, "xdp-beside-calico", "warning", "eth0");
    hosts.run(NODE, "ip link delete cali0123456789a");
    wait_until_cleared(&agent, "xdp-beside-calico");
}

#[test]
fn dsr_serves_clients_whom_the_host_of_the_nodes_bridge_forwards_to_the_vip() {
    let hosts = Hosts::build();
    let far = hosts.lab.netns(FAR).name();
    let forward = format!(
        "sysctl -w net.bridge.bridge-nf-call-iptables=1 net.ipv4.ip_forward=1
         ip address add 192.168.56.254/24 dev br0
         ip link add wan up type veth peer name wan netns {far}; ip address add 10.8.0.1/24 dev wan
         ethtool -K wan tx off; iptables -t nat -A PREROUTING -i wan -j DNAT --to {VIP}"
    );
    hosts.run("lan", &forward);
    hosts.run(
        FAR,
        "ip link set wan up; ip address add 10.8.0.2/24 dev wan; ethtool -K wan tx off",
    );
    for node in [NODE, SERVER] {
        hosts.run(node, "ip route add default via 192.168.56.254");
    }
    let _near_server = start_server(&hosts.lab, NODE);
    let service = |protocol| {
        format!(
            "{{frontend: '{VIP}:80/{protocol}', mode: dsr, backends: ['192.168.56.101:8080', '192.168.56.102:8080']}}"
        )
    };
    let agents = hosts.start_pair(&["tcp", "udp"].map(service).join(", "));
    wait_until("both nodes use dsr through the tunnel", || {
        agents.iter().all(|agent| {
            let backends = cli_json(agent, "backends");
            agent.read_log().contains("br_netfilter")
                && json_rows(&backends).iter().all(|row| row["mode"] != "nat")
        })
    });
    hosts.wait_until_served(FAR, "tcp 10.8.0.1 80 9");
    for protocol in ["tcp", "udp"] {
        let answers = (0..4).map(|_| hosts.ask(FAR, &format!("{protocol} 10.8.0.1 80 9")));
        let mut answers = Vec::from_iter(answers.map(Option::unwrap_or_default));
        answers.sort();
        answers.dedup();
        assert_eq!(answers, ["nuc01 10.8.0.2", "nuc02 10.8.0.2"], "{protocol}");
    }
}

#[test]
fn the_owner_pings_its_virtual_ips_and_takes_its_own_answers_for_no_conflict() {
    let hosts = Hosts::build();
    let (cgroup, (config, vips)) = (
        hosts.lab.create_cgroup(NODE).unwrap(),
        configure_both_families(),
    );
    let agent = hosts.start_agent(&config, &["--cgroup", cgroup.path().to_str().unwrap()]);
    for vip in vips {
        hosts.wait_until_served(CLIENT, &format!("tcp {vip} 80 9"));
        let report = hosts.run(NODE, &format!("ping -c3 -W2 {vip}"));
        assert!(report.contains("3 received, 0%"), "{report}");
    }
    assert_eq!(
        cli_json(&agent, "status")["findings"],
        serde_json::json!([])
    );
}
