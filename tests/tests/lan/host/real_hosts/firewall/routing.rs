//! The routes and rules for questions leave the host's own routing and ARP as they are.

use std::{io::ErrorKind, net::Ipv4Addr};

use naru_lab::Topology;
use naru_tests::HIDE_BTF;

use super::super::{CLIENT, FAR, Hosts, NODE, configure_both_families};
use crate::support::{
    capture::Capture,
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::write_config,
    scene::{NODE_ADDRESS, VIP, wait_until},
};

const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 1);

impl Hosts {
    fn read_mac(&self, machine: &str) -> String {
        let link = self.run(machine, "ip -br link show eth0");
        link.split_whitespace().nth(2).unwrap().to_owned()
    }

    /// Runs `ip rule` in both families.
    fn change_rules(&self, commands: &[&str]) {
        for command in commands {
            self.run(NODE, &format!("ip -4 rule {command}; ip -6 rule {command}"));
        }
    }

    fn is_arp_answered(&self) -> bool {
        let request = format!("arping -c 1 -w 1 -I eth0 {VIP}");
        self.lab.netns(CLIENT).run_shell(&request).is_ok()
    }
}

#[test]
fn later_rules_keep_their_order_and_a_question_that_they_divert_admits_nobody() {
    for launcher in [&[][..], &HIDE_BTF] {
        assert_rules_keep_their_meaning(launcher);
    }
}

fn assert_rules_keep_their_meaning(launcher: &[&str]) {
    let hosts = Hosts::build_from(Topology::with_node_count(3).with_ip_forwarding());
    let (config, vips) = configure_both_families();
    // This table sends everything into a tunnel, and the other back to the LAN.
    hosts.run(
        NODE,
        "ip link add wg0 up type veth peer name wg1; ip link set wg1 up
         for family in -4 -6; do
             ip $family route add default dev wg0 table 51820; ip $family route add default dev eth0 table 7
         done",
    );
    hosts.set_firewall(
        NODE,
        &format!(
            "ether saddr {} th dport 80 accept; reject with tcp reset",
            hosts.read_mac(CLIENT)
        ),
    );
    let options = write_config(&hosts.lab, &config)
        .with_launcher(Vec::from_iter(launcher.iter().map(ToString::to_string)));
    let agent = hosts.lab.start_agent(NODE, options).unwrap();
    let assert_filtered = || {
        for vip in &vips {
            hosts.wait_until_served(CLIENT, &format!("tcp {vip} 80 9"));
            let address = (vip.parse::<std::net::IpAddr>().unwrap(), 80);
            assert_eq!(
                hosts.try_connect(FAR, address),
                Some(ErrorKind::ConnectionRefused)
            );
        }
    };
    assert_filtered();

    let tunnel = [
        "not fwmark 51820 table 51820",
        "table main suppress_prefixlength 0",
    ];
    for rule in tunnel {
        hosts.change_rules(&[&format!("add {rule}")]);
    }
    assert_filtered();
    let rules = hosts.run(NODE, "ip -4 rule; ip -6 rule");
    let order = rules
        .split_whitespace()
        .filter(|word| ["suppress_prefixlength", "fwmark"].contains(word));
    assert!(
        order.eq(["suppress_prefixlength", "fwmark"].repeat(2)),
        "{rules}"
    );
    for rule in tunnel {
        hosts.change_rules(&[&format!("del {rule}")]);
    }

    // A host with a VRF moves the local rule, and here another rule shares its priority.
    hosts.change_rules(&[
        "add pref 32765 table local",
        "add pref 32765 table 7 tos 0x1c",
        "del pref 0",
    ]);
    wait_until("the routes are hidden again", || {
        hosts
            .run(NODE, "ip rule")
            .starts_with("32765:\tfrom all lookup local suppress_ifgroup")
    });
    assert_filtered();

    hosts.change_rules(&["add pref 100 table 7 tos 0x1c"]);
    for vip in &vips {
        let frontend = std::net::SocketAddr::new(vip.parse().unwrap(), 80);
        assert_eq!(hosts.try_connect(FAR, frontend), Some(ErrorKind::TimedOut));
        wait_for_own_finding(
            &agent,
            "frontend-shut",
            "trouble",
            format!("{frontend}/tcp"),
        );
    }
    hosts.change_rules(&["del pref 100"]);
    wait_until_cleared(&agent, "frontend-shut");

    agent.kill().unwrap();
    agent.detach().unwrap();
    let of_family = "32765:\tfrom all lookup local\n32765:\tfrom all tos 0x1c lookup 7\n32766:\tfrom all lookup main\n";
    assert_eq!(
        hosts.list_routing_rules(),
        format!("{of_family}32767:\tfrom all lookup default\n{of_family}")
    );
}

#[test]
fn a_hidden_route_exists_only_for_a_rule_that_needs_it_and_never_shows_in_arp() {
    let hosts = Hosts::build();
    let original_rules = hosts.run(NODE, "ip rule");
    hosts.run(NODE, "iptables -A INPUT -s 203.0.113.9 -j DROP");
    let config = format!("services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}]");
    let agent = hosts.start_agent(&config, &["--no-announce"]);
    hosts.run(CLIENT, &format!("ip route add {VIP} via {NODE_ADDRESS}"));
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    assert!(super::count_questions(&agent) > 0);
    assert_eq!(
        hosts.run(NODE, "ip rule; ip link show group 20034"),
        original_rules
    );

    hosts.set_firewall(NODE, "tcp dport 80 accept; reject");
    wait_until("the address has a hidden route", || {
        hosts
            .list_routing_rules()
            .contains(&format!("local {VIP} dev naru-hidden"))
    });
    agent.kill().unwrap();
    // The reply from the virtual IP makes the node look its client up.
    let mac = hosts.read_mac(NODE);
    hosts.run(
        CLIENT,
        &format!("ip neighbour replace {NODE_ADDRESS} dev eth0 lladdr {mac}"),
    );
    hosts.run(
        NODE,
        &format!("ip neighbour flush to {CLIENT_ADDRESS} nud all"),
    );
    let capture = Capture::start(hosts.lab.netns(CLIENT));
    assert_eq!(hosts.try_connect(CLIENT, (VIP, 80)), None);
    let find_request =
        || (capture.arp_frames().into_iter()).find(|frame| frame.target_ip == CLIENT_ADDRESS);
    wait_until("the request is captured", || find_request().is_some());
    assert_eq!(find_request().unwrap().sender_ip, NODE_ADDRESS);

    assert!(!hosts.is_arp_answered());
    hosts.run(NODE, &format!("ip address add {VIP}/32 dev eth0"));
    assert!(hosts.is_arp_answered(), "keepalived's address is hidden");
    hosts.run(
        NODE,
        &format!("ip address del {VIP}/32 dev eth0; ip rule add pref 5 lookup local"),
    );
    assert!(
        hosts
            .run(NODE, &format!("ip route get {VIP}"))
            .starts_with("local")
    );
    assert!(!hosts.is_arp_answered());
}
