//! Services on an address that the hosts of a group also have on an interface.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{IpAddr, TcpStream},
    time::Duration,
};

use naru_lab::Lab;

use super::plain_servers::{
    ask_nginx, assert_downloads, both_families, format_config, start_nginx,
};
use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, PAIR_ADDRESSES, start_members, write_config},
    scene::{CLIENT_ADDRESS, VIP, assert_contains_all, cli_json, naru_binary, wait_until},
};

const HOSTS: [&str; 2] = ["nuc01", "nuc02"];

/// Returns the answer of nginx on port 80 of `vip`, or nothing if the request fails.
fn try_ask(lab: &Lab, vip: IpAddr) -> String {
    let client = naru_lab::Client::new(lab.netns("client").clone());
    let url = format!("http://{}/", std::net::SocketAddr::new(vip, 80));
    let response = client.with_timeout(Duration::from_millis(500)).get(&url);
    response.map(|response| response.body).unwrap_or_default()
}

/// Sends a request on an open connection to nginx, and returns the response.
fn ask_on(connection: &mut TcpStream) -> String {
    connection
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    connection
        .write_all(b"GET / HTTP/1.1\r\nHost: test\r\n\r\n")
        .unwrap();
    let mut buffer = [0; 1024];
    let len = connection.read(&mut buffer).unwrap();
    String::from_utf8_lossy(&buffer[..len]).into_owned()
}

#[test]
fn two_hosts_with_the_address_on_their_loopback_are_balancers_and_servers_in_mode_direct() {
    let lab = GroupBuilder::nodes(3).with_dual_stack().build_hosts();
    let vips @ [vip4, vip6] = both_families(VIP);
    let _servers = HOSTS.map(|host| {
        let script = format!(
            "sysctl -w net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
            ip address add {vip4}/32 dev lo
            ip address add {vip6}/128 dev lo preferred_lft 0"
        );
        lab.netns(host).run_shell(&script).unwrap();
        start_nginx(&lab, host, &["80"])
    });
    let servers = HOSTS.map(|host| lab.topology().machine_address(host).unwrap());
    // This route stands for another balancer, which has sent a connection before the agents start.
    let client = lab.netns("client");
    client
        .run_ip_batch(&format!("route add {vip4} via {}\n", servers[0]))
        .unwrap();
    let mut earlier = client
        .run_inside(|| TcpStream::connect((vip4, 80)))
        .unwrap()
        .unwrap();
    assert_contains_all(&ask_on(&mut earlier), &[HOSTS[0]]);
    let options = write_config(&lab, &format_config("direct", &servers, 80));
    let agents = start_members(&lab, options, PAIR_ADDRESSES);
    assert_contains_all(&ask_on(&mut earlier), &[HOSTS[0]]);
    client
        .run_ip_batch(&format!("route delete {vip4}\n"))
        .unwrap();

    let assert_balanced = || {
        for (vip, client_ip) in vips.into_iter().zip(both_families(CLIENT_ADDRESS)) {
            // Until the next owner announces the address, the former one answers as a plain server.
            wait_until("both servers answer", || {
                let answers: BTreeSet<_> = (0..4).map(|_| try_ask(&lab, vip)).collect();
                answers.len() == 2 && !answers.contains("")
            });
            let answers: BTreeSet<_> = (0..6).map(|_| ask_nginx(client, (vip, 80))).collect();
            assert_eq!(
                answers,
                HOSTS.map(|host| format!("{host} {client_ip} 80")).into()
            );
            assert_downloads(&lab, vip);
        }
    };
    assert_balanced();
    for agent in &agents {
        assert_eq!(cli_json(agent, "status")["warnings"].to_string(), "[]");
    }
    // Each host in turn has both addresses, and the other is a plain server.
    for agent in &agents {
        agent.stop().unwrap();
        agent.detach().unwrap();
        assert_balanced();
        agent.restart().unwrap();
    }
}

#[test]
fn a_floating_address_is_the_snat_source_unless_a_backend_is_on_a_node() {
    let lab = GroupBuilder::nodes(3).with_dual_stack().build_hosts();
    let _servers = ["nuc02", "nuc03"].map(|host| start_nginx(&lab, host, &["80"]));
    let format_config = |backend: &str| {
        format!(
            "floating_addresses: [{{addresses: [{VIP}], priority: {{nuc01: 2, nuc02: 1}}}}]
services: [{{frontend: '{VIP}:80', snat_source: vip, backends: [{backend}]}}]\n"
        )
    };
    let options = write_config(&lab, &format_config("'192.168.56.103:80'"));
    let agents = start_members(&lab, options, PAIR_ADDRESSES);
    let expected = format!("nuc03 {VIP} 80");
    wait_until("the backend sees the floating address", || {
        try_ask(&lab, VIP.into()) == expected
    });
    let connect = || TcpStream::connect((VIP, 80));
    let mut connection = lab.netns("client").run_inside(connect).unwrap().unwrap();
    assert_contains_all(&ask_on(&mut connection), &[&expected]);
    agents[0].stop().unwrap();
    wait_until("the second host has the address", || {
        let listing = lab
            .netns(HOSTS[1])
            .run_shell(&format!("ip address show to {VIP}"));
        !listing.unwrap().is_empty()
    });
    agents[0].detach().unwrap();
    assert_contains_all(&ask_on(&mut connection), &[&expected]);

    agents[0].restart().unwrap();
    write_config(&lab, &format_config("'192.168.56.102:80'"));
    wait_until("the backend sees the node's address", || {
        try_ask(&lab, VIP.into()) == "nuc02 192.168.56.101 80"
    });
    let reason = [
        "`snat_source: vip`",
        "192.168.56.102 is on a node",
        "mode dsr",
    ];
    for agent in &agents {
        let finding = wait_for_own_finding(agent, "snat-address-unusable", "warning", VIP);
        assert_contains_all(&finding.to_string(), &reason);
    }
    write_config(&lab, &format_config("'192.168.56.103:80'"));
    wait_until_cleared(&agents[0], "snat-address-unusable");
    write_config(
        &lab,
        &format_config("{address: '192.168.56.102:80', node: nuc02}"),
    );
    let mut check = std::process::Command::new(naru_binary());
    let output = check
        .args(["check", "--strict"])
        .arg(lab.dir().join("naru.yaml"))
        .output()
        .unwrap();
    assert!(!output.status.success());
    assert_contains_all(
        &String::from_utf8_lossy(&[output.stdout, output.stderr].concat()),
        &reason,
    );
}
