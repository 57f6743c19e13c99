//! Servers that run no Naru and see the client's address, with nginx as the server.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use naru_lab::{Agent, AgentOptions, IpFamilies, Lab, Process};
use naru_tests::start_page::find_inline_code;

use crate::support::{
    finding_queries::{wait_for_finding, wait_until_cleared},
    group::GroupBuilder,
    scene::{
        CLIENT_ADDRESS, NODE, NetNs, VIP, assert_contains_all, cli_json, json_rows, naru_binary,
        wait_until,
    },
};

/// The size in bytes of the file that the servers have at `/bulk`.
const BULK_BYTES: u64 = 1 << 20;

/// Returns the lab's IPv4 and IPv6 address for `address`.
pub fn both_families(address: Ipv4Addr) -> [IpAddr; 2] {
    let addresses = IpFamilies::DualStack.map_address(address);
    addresses.try_into().unwrap()
}

/// Starts nginx on the `ports` of `machine`, each a port or a range. It answers with the machine's
/// name, the client's address and its own port.
pub fn start_nginx(lab: &Lab, machine: &str, ports: &[&str]) -> Process {
    let dir = lab.dir().join(format!("nginx-{machine}"));
    fs::create_dir(&dir).unwrap();
    fs::File::create(dir.join("bulk"))
        .unwrap()
        .set_len(BULK_BYTES)
        .unwrap();
    let listen = ports
        .iter()
        .map(|port| format!("listen {port}; listen [::]:{port};"));
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
        http {{
            access_log off; {}
            server {{
                {}
                location / {{ return 200 '{machine} $remote_addr $server_port'; }}
                location /bulk {{ root .; }}
            }}
        }}",
        temp_paths
            .map(|name| format!("{name}_temp_path {name};"))
            .concat(),
        listen.collect::<String>(),
    );
    fs::write(dir.join("nginx.conf"), config).unwrap();
    let args = [
        "-p",
        dir.to_str().unwrap(),
        "-c",
        "nginx.conf",
        "-e",
        "stderr",
    ];
    let nginx = lab
        .netns(machine)
        .spawn_process("nginx", &args, &dir.join("log"))
        .unwrap();
    // nginx writes this file after it has opened its sockets.
    wait_until("nginx listens", || dir.join("nginx.pid").exists());
    nginx
}

/// Starts an agent on the configuration file `config`, and waits until it announces `VIP` in both
/// families.
pub fn start_agent_with_config(lab: &Lab, config: &str, args: &[&str]) -> Agent {
    let file = lab.dir().join("naru.yaml");
    fs::write(&file, config).unwrap();
    let options = AgentOptions::new(naru_binary()).args(args);
    let options = options.args(["--max-flows", "16384", "--config"]).arg(file);
    let agent = lab.start_agent(NODE, options).unwrap();
    wait_until("both addresses are announced", || {
        let announced = cli_json(&agent, "status")["announced"].to_string();
        both_families(VIP)
            .iter()
            .all(|vip| announced.contains(&format!("\"{vip}\"")))
    });
    agent
}

/// Returns the answer of [`start_nginx`]'s server at `address` to a request from `machine`.
pub fn ask_nginx(machine: &NetNs, address: impl Into<SocketAddr>) -> String {
    let url = format!("http://{}/", address.into());
    machine
        .run("curl", &["-sSg", "--max-time", "5", &url])
        .unwrap()
}

/// Asserts that the client downloads a large file from port 80 of `vip`.
pub fn assert_downloads(lab: &Lab, vip: IpAddr) {
    let url = format!("http://{}/bulk", SocketAddr::new(vip, 80));
    let body = lab
        .netns("client")
        .run("curl", &["-sSg", "--max-time", "10", &url]);
    assert_eq!(body.unwrap().len() as u64, BULK_BYTES);
}

/// Returns a configuration with one service in `mode` on port 80 of `VIP` for each family.
pub fn format_config(mode: &str, servers: &[Ipv4Addr], port: u16) -> String {
    let service = |family: usize| {
        let address = |ip, port| SocketAddr::new(both_families(ip)[family], port).to_string();
        let backends: Vec<_> = servers
            .iter()
            .map(|&server| address(server, port))
            .collect();
        format!(
            "- {{frontend: '{}', mode: {mode}, backends: {backends:?}}}\n",
            address(VIP, 80)
        )
    };
    format!("services:\n{}{}", service(0), service(1))
}

fn assert_all_backends_have_mode(agent: &Agent, mode: &str) {
    let backends = cli_json(agent, "backends");
    let mut modes: Vec<_> = json_rows(&backends)
        .iter()
        .map(|row| &row["mode"])
        .collect();
    modes.dedup();
    assert_eq!(modes, [mode]);
}

#[test]
fn servers_with_the_address_on_their_loopback_see_the_client_and_reply_directly() {
    let lab = GroupBuilder::nodes(3).with_dual_stack().build_hosts();
    let ([vip4, vip6], names) = (both_families(VIP), ["nuc02", "nuc03"]);
    let _servers = names.map(|name| {
        let script = format!(
            "sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
            ip address add {vip4}/32 dev lo
            ip address add {vip6}/128 dev lo preferred_lft 0"
        );
        lab.netns(name).run_shell(&script).unwrap();
        start_nginx(&lab, name, &["80"])
    });
    let servers = names.map(|name| lab.topology().machine_address(name).unwrap());
    let config = format_config("direct", &servers, 80);
    let agent = start_agent_with_config(&lab, &config, &[]);
    assert_all_backends_have_mode(&agent, "direct");
    for (vip, client) in both_families(VIP)
        .into_iter()
        .zip(both_families(CLIENT_ADDRESS))
    {
        // The first packet to each server must wait for ARP or NDP.
        lab.netns(NODE)
            .run_shell("ip neighbour flush dev eth0")
            .unwrap();
        let mut answers = [(); 2].map(|()| ask_nginx(lab.netns("client"), (vip, 80)));
        answers.sort();
        assert_eq!(answers, names.map(|name| format!("{name} {client} 80")));
        assert_downloads(&lab, vip);
    }
    let backends = cli_json(&agent, "backends");
    for backend in json_rows(&backends) {
        assert_eq!(
            backend["packets_out"], 0,
            "a reply passed the node: {backend}"
        );
    }
    assert_eq!(cli_json(&agent, "status")["warnings"].to_string(), "[]");

    let route = format!("route add 10.244.2.1 via {}\n", servers[0]);
    lab.netns(NODE).run_ip_batch(&route).unwrap();
    let behind_router = config.replace(&servers[0].to_string(), "10.244.2.1");
    fs::write(lab.dir().join("naru.yaml"), behind_router).unwrap();
    let finding = wait_for_finding(&agent, "direct-backend-routed", "warning");
    assert_contains_all(&finding.to_string(), &["10.244.2.1", "mode nat"]);
    fs::write(lab.dir().join("naru.yaml"), config).unwrap();
    wait_until_cleared(&agent, "direct-backend-routed");
}

#[test]
fn servers_that_have_the_node_as_their_gateway_see_the_client() {
    let lab = GroupBuilder::nodes(3)
        .with_ip_forwarding()
        .with_dual_stack()
        .build_hosts();
    let (node, server) = (lab.netns(NODE), lab.netns("nuc02"));
    let (gateway, address) = (Ipv4Addr::new(10, 50, 0, 1), Ipv4Addr::new(10, 50, 0, 2));
    let link = format!(
        "link add eth1 type veth peer name eth1 netns {}\n",
        server.name()
    );
    node.run_ip_batch(&link).unwrap();
    server.run_ip_batch("link delete eth0\n").unwrap();
    for (machine, [v4, v6]) in
        [(node, gateway), (server, address)].map(|(machine, ip)| (machine, both_families(ip)))
    {
        let script = format!(
            "ethtool -K eth1 gro on tx off tso off
            ip address add {v4}/24 dev eth1; ip address add {v6}/120 dev eth1 nodad; ip link set eth1 up"
        );
        machine.run_shell(&script).unwrap();
    }
    let add_route = find_inline_code(include_str!("../../../../docs/forwarding.md"), "ip route");
    for next_hop in both_families(gateway) {
        let command = add_route.replace(&gateway.to_string(), &next_hop.to_string());
        server.run_shell(&command).unwrap();
    }
    let _nginx = start_nginx(&lab, "nuc02", &["8080"]);
    let config = format_config("dnat", &[address], 8080);
    let agent = start_agent_with_config(
        &lab,
        &config,
        &["--interface", "eth0", "--interface", "eth1"],
    );
    assert_all_backends_have_mode(&agent, "dnat");
    for (vip, client) in both_families(VIP)
        .into_iter()
        .zip(both_families(CLIENT_ADDRESS))
    {
        let answer = ask_nginx(lab.netns("client"), (vip, 80));
        assert_eq!(answer, format!("nuc02 {client} 8080"));
        assert_downloads(&lab, vip);
    }
    // A client with a route to the server also reaches it by its own address.
    let route = "route add 10.50.0.0/24 via 192.168.56.101\n";
    lab.netns("client").run_ip_batch(route).unwrap();
    let answer = ask_nginx(lab.netns("client"), (address, 8080));
    assert_eq!(answer, format!("nuc02 {CLIENT_ADDRESS} 8080"));
    assert_eq!(cli_json(&agent, "status")["warnings"].to_string(), "[]");
}
