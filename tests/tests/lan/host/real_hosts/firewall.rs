//! The host's firewall judges the clients of a file's services as it would those of a proxy.

mod containers;
mod killed_starts;
mod queues;
mod reloads;
mod routing;

use std::{io::ErrorKind, time::Duration};

use naru_lab::{Agent, IpFamilies, Topology};
use naru_tests::HIDE_BTF;

use super::{CLIENT, FAR, Hosts, NODES, SERVER, configure_both_families, start_server};
use crate::support::{
    capture::{Capture, send_frame},
    finding_queries::{
        extract_quoted_remedy, find_finding, wait_for_own_finding, wait_until_cleared,
    },
    group::{join_group, write_config, write_file},
    probe,
    scene::{NODE, NODE_ADDRESS, VIP, assert_contains_all, cli_json, json_rows, wait_until},
};

/// The checks of ufw, which drops invalid packets and those for other addresses than the host's.
const UFW_BASE: &str = "ct state established,related accept; ct state invalid drop; iif lo accept
    meta l4proto { icmp, ipv6-icmp } accept; meta nfproto ipv4 fib daddr type != local drop; udp dport 7947 accept";

impl Hosts {
    /// Replaces all rules of `machine` by a firewall that admits only what `rules` accept.
    fn set_firewall(&self, machine: &str, rules: &str) {
        let table = format!(
            "flush ruleset; table inet host {{ chain input {{ type filter hook input priority 0; policy drop
             {UFW_BASE}\n{rules}\n}}; }}"
        );
        self.run(machine, &format!("nft '{table}'"));
    }

    /// Returns the error with which a new connection fails, if it does. It allows no time for a repeated SYN.
    fn try_connect(&self, machine: &str, to: impl Into<std::net::SocketAddr>) -> Option<ErrorKind> {
        let (machine, timeout) = (self.lab.netns(machine), Duration::from_millis(900));
        let connected = probe::connect_with_timeout(machine, 0, to.into(), timeout);
        connected.err().map(|error| error.kind())
    }

    #[track_caller]
    fn wait_until_shut_out(&self, machine: &str, to: (std::net::Ipv4Addr, u16)) {
        wait_until("the client is shut out", || {
            self.try_connect(machine, to).is_some()
        });
    }

    fn start_agent_by(&self, launcher: &[&str], config: &str, args: &[&str]) -> Agent {
        let launcher = Vec::from_iter(launcher.iter().map(ToString::to_string));
        let options = write_config(&self.lab, config)
            .args(args)
            .with_launcher(launcher);
        self.lab.start_agent(NODE, options).unwrap()
    }

    fn list_routing_rules(&self) -> String {
        self.run(
            NODE,
            "ip -4 rule; ip -6 rule; ip route show table all proto 78; ip link show group 20034",
        )
    }
}

fn count_questions(agent: &Agent) -> u64 {
    let status = cli_json(agent, "status");
    let rows = json_rows(&status["verdicts"]).iter();
    let rows = rows.filter(|row| row["verdict"] == "firewall_asked");
    rows.map(|row| row["packets"].as_u64().unwrap()).sum()
}

#[test]
fn an_allow_list_applies_to_all_frontends_with_netfilter_links() {
    assert_allow_list_applies(&[]);
}

#[test]
fn an_allow_list_applies_to_all_frontends_with_the_table() {
    assert_allow_list_applies(&HIDE_BTF);
}

fn assert_allow_list_applies(launcher: &[&str]) {
    let hosts = Hosts::build();
    let (config, vips) = configure_both_families();
    let direct = format!(
        "{{frontend: '{NODE_ADDRESS}:80', algorithm: maglev, backends: [192.168.56.102:8080]}}, "
    );
    let config = config.replacen('[', &format!("[{direct}"), 1);
    let original_rules = hosts.list_routing_rules();
    let agent = hosts.start_agent_by(launcher, &config, &[]);
    hosts.wait_until_served(FAR, &format!("tcp {VIP} 80 9"));
    assert_eq!(
        (count_questions(&agent), hosts.list_routing_rules()),
        (0, original_rules.clone())
    );

    let mac = hosts.run(CLIENT, "ip -br link show eth0");
    let mac = mac.split_whitespace().nth(2).unwrap();
    hosts.set_firewall(
        NODE,
        &format!("ether saddr {mac} th dport 80 accept; reject"),
    );
    hosts.wait_until_shut_out(FAR, (VIP, 80));
    assert_eq!(
        hosts.run(NODE, "nft list tables").contains("naru"),
        !launcher.is_empty()
    );
    let assert_filtered = || {
        for vip in &vips {
            // The large datagram is fragmented.
            for request in ["tcp {} 80 9", "udp {} 80 9", "udp {} 80 3000"] {
                let request = request.replace("{}", vip);
                assert!(hosts.ask(CLIENT, &request).is_some(), "{request}");
                assert_eq!(
                    hosts.ask(FAR, &request.replace("3000", "9")),
                    None,
                    "{request}"
                );
            }
        }
        assert_eq!(hosts.try_connect(CLIENT, (NODE_ADDRESS, 80)), None);
        assert!(hosts.try_connect(FAR, (NODE_ADDRESS, 80)).is_some());
    };
    assert_eq!(
        hosts.try_connect(FAR, (VIP, 80)),
        Some(ErrorKind::ConnectionRefused)
    );
    assert_filtered();

    // People save all rules, and load them at boot.
    agent.kill().unwrap();
    let saved = hosts.lab.dir().join("saved.nft").display().to_string();
    hosts.run(
        NODE,
        &format!("nft list ruleset >{saved}; nft flush ruleset"),
    );
    // The table has gone with the rules, and only an agent can restore it.
    let without_rules = (!launcher.is_empty()).then_some(ErrorKind::TimedOut);
    assert_eq!(hosts.try_connect(FAR, (VIP, 80)), without_rules);
    assert_eq!(hosts.try_connect(FAR, (NODE_ADDRESS, 80)), without_rules);
    hosts.run(NODE, &format!("nft -f {saved}"));
    assert_filtered();

    agent.detach().unwrap();
    assert_eq!(hosts.list_routing_rules(), original_rules);
    assert!(!hosts.run(NODE, "nft list tables").contains("naru"));
}

#[test]
fn a_retried_client_uses_one_unit_of_a_limit_and_a_frontend_without_a_rule_asks_nothing() {
    let hosts = Hosts::build();
    let rule = "-p tcp --dport 80 --syn -m hashlimit --hashlimit-name web --hashlimit-mode srcip \
                --hashlimit-above 1/hour --hashlimit-burst 4 -j REJECT --reject-with tcp-reset";
    hosts.run(NODE, &format!("iptables-legacy -A INPUT {rule}"));
    // Nothing listens on the first backend.
    let backends = "backends: [192.168.56.102:8081, 192.168.56.102:8080]";
    let agent = hosts.start_agent(
        &format!("services: [{{frontends: ['{VIP}:80', '{VIP}:81'], {backends}}}]"),
        &[],
    );
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 81 9"));
    assert_eq!(count_questions(&agent), 0);
    let results = [(); 6].map(|()| hosts.try_connect(CLIENT, (VIP, 80)));
    let refused = Some(ErrorKind::ConnectionRefused);
    assert_eq!(results, [None, None, None, None, refused, refused]);
    assert_eq!(count_questions(&agent), 6);
}

#[test]
fn a_flood_from_a_banned_address_costs_few_questions_and_delays_no_other_client() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, "ip saddr != 192.168.56.103 tcp dport 80 accept");
    let agent = hosts.start_agent(
        &format!("services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}]"),
        &["--half-open-limit", "20"],
    );
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    let (questions_before, mut syn_count) = (count_questions(&agent), 0);
    for _ in 0..10 {
        let send_syns = || {
            let timeout = Duration::from_micros(1);
            (0..100)
                .filter(|_| probe::connect_in_current_netns(0, (VIP, 80).into(), timeout).is_err())
                .count()
        };
        syn_count += hosts.lab.netns(FAR).run_inside(send_syns).unwrap() as u64;
        assert_eq!(hosts.try_connect(CLIENT, (VIP, 80)), None);
    }
    assert_eq!(syn_count, 1_000);
    let questions = count_questions(&agent) - questions_before;
    assert!((30..syn_count / 2).contains(&questions), "{questions}");
}

#[test]
fn a_port_that_a_container_engine_publishes_too_stays_with_the_service() {
    let hosts = Hosts::build_from(Topology::with_node_count(3).with_ip_forwarding());
    hosts.connect_vpn(1500);
    let _container = start_server(&hosts.lab, FAR);
    hosts.set_firewall(NODE, "tcp dport 80 accept");
    hosts.run(NODE, "iptables -t nat -A PREROUTING -m addrtype --dst-type LOCAL -p tcp --dport 80 -j DNAT --to 10.9.0.2:8080");
    let config = format!(
        "services: [{{frontends: ['{VIP}:80', '{NODE_ADDRESS}:80'], backends: [192.168.56.102:8080]}}]"
    );
    let _agent = hosts.start_agent(&config, &[]);
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    for ip in [VIP, NODE_ADDRESS] {
        assert_eq!(hosts.try_connect(CLIENT, (ip, 80)), None);
        assert!(
            hosts
                .ask(CLIENT, &format!("tcp {ip} 80 9"))
                .unwrap()
                .starts_with(SERVER)
        );
    }
}

#[test]
fn a_node_that_does_not_own_the_address_reaches_it_and_filters_its_own_clients_also_when_killed() {
    let hosts = Hosts::build_from(Topology::with_node_count(3).with_ip_forwarding());
    let _server = start_server(&hosts.lab, NODE);
    hosts.connect_vpn(1500);
    let rules = "ip saddr != 10.9.0.3 tcp dport { 80, 8080 } accept";
    hosts.set_firewall(NODE, rules);
    // Its firewall shuts the whole address, so the other node owns it at first.
    hosts.set_firewall(SERVER, "tcp dport 8080 accept");
    let service =
        format!("{{frontend: '{VIP}:80', snat_source: vip, backends: ['{NODE_ADDRESS}:8080']}}");
    let options = write_config(&hosts.lab, &format!("{NODES}\nservices: [{service}]"));
    let options = join_group(&hosts.lab, options, &[]);
    let [first, second] =
        [NODE, SERVER].map(|node| hosts.lab.start_agent(node, options.clone()).unwrap());
    let wait_for_owner = |node: &str| {
        wait_until(node, || {
            let owners = hosts
                .lab
                .probe_arp_responders(CLIENT, VIP, Duration::from_millis(150));
            owners.unwrap() == [node]
        });
    };
    let finding =
        wait_for_own_finding(&second, "frontend-shut", "trouble", format!("{VIP}:80/tcp"));
    wait_for_owner(NODE);
    let request = format!("tcp {VIP} 80 9");
    hosts.wait_until_served(SERVER, &request);
    hosts.run(SERVER, extract_quoted_remedy(&finding));
    wait_until_cleared(&second, "frontend-shut");

    first.kill().unwrap();
    wait_for_owner(SERVER);
    // The owner sends from the virtual IP to the server of the node that still has its routes.
    hosts.wait_until_served(CLIENT, &request);
    assert_eq!(hosts.ask(CLIENT, &request), Some(format!("{NODE} {VIP}")));
    hosts.wait_until_served(NODE, &request);
    assert!(hosts.ask(FAR, &request).is_some());
    hosts.run(FAR, "ip address flush dev vpn0; ip address add 10.9.0.3/24 dev vpn0; ip route add default via 10.9.0.1");
    assert_eq!(hosts.try_connect(FAR, (VIP, 80)), Some(ErrorKind::TimedOut));
    // A conflict probe has no sender address, and the kernel would answer it for any local route.
    let answers = hosts.run(
        CLIENT,
        &format!("arping -D -c 1 -w 1 -I eth0 {VIP} || true"),
    );
    let own_mac = hosts.run(NODE, "ip -br link show eth0").to_uppercase();
    assert!(
        answers.contains("reply") && !answers.contains(own_mac.split_whitespace().nth(2).unwrap()),
        "{answers}"
    );
}

#[test]
fn a_node_on_a_bridge_answers_no_unicast_probe_for_an_address_that_it_has_given_up() {
    let hosts = Hosts::build();
    hosts.run(
        NODE,
        "ip link add br0 up address 02:00:00:00:00:01 type bridge forward_delay 0; ip link set eth0 master br0
         ip address flush dev eth0; ip address add 192.168.56.101/24 dev br0; ip route add default via 192.168.56.1",
    );
    hosts.set_firewall(NODE, "tcp dport 80 accept");
    let service = format!("{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}");
    // The election prefers the peer.
    let [agent, peer] = hosts.start_pair_with(&service, &["--no-preempt"]);
    wait_until("the first node takes the address", || {
        peer.run_cli(&["maintenance", "on"]).is_ok()
    });
    hosts.wait_until_served(CLIENT, &format!("tcp {VIP} 80 9"));
    peer.run_cli(&["maintenance", "off"]).unwrap();
    assert!(hosts.list_routing_rules().contains("local 192.168.56."));
    let [node_mac, prober_mac] = [1, 2].map(|last| [2, 0, 0, 0, 0, last]);
    let request = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
    let probe: [&[u8]; 6] = [
        &node_mac,
        &prober_mac,
        &request,
        &prober_mac,
        &[0; 10],
        &VIP.octets(),
    ];
    let is_answered = || {
        let capture = Capture::start(hosts.lab.netns(CLIENT));
        send_frame(hosts.lab.netns(CLIENT), &probe.concat());
        std::thread::sleep(Duration::from_millis(300));
        (capture.arp_frames().iter()).any(|frame| frame.destination_mac == prober_mac)
    };
    assert!(is_answered());
    agent.kill().unwrap();
    wait_until("the node is silent", || !is_answered());
}

#[test]
fn a_peer_does_not_judge_a_dsr_client_again_and_takes_no_datagram_of_a_program_into_its_tunnel() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, "tcp dport 80 accept");
    hosts.set_firewall(SERVER, "tcp dport 8080 accept");
    let service = format!(
        "{{frontend: '{VIP}:80', mode: dsr, algorithm: maglev, backends: [192.168.56.102:8080]}}"
    );
    let [owner, peer] = hosts.start_pair(&service);
    wait_until("the client is served with its address", || {
        hosts.ask(CLIENT, &format!("tcp {VIP} 80 9")) == Some(format!("{SERVER} 192.168.56.1"))
    });
    let asked_before = [&owner, &peer].map(count_questions);
    assert_eq!(hosts.try_connect(CLIENT, (VIP, 80)), None);
    assert_eq!(
        [&owner, &peer].map(count_questions),
        [asked_before[0] + 1, asked_before[1]]
    );

    hosts.run(NODE, "echo E | socat -u - UDP:192.168.56.102:6080");
    let status = cli_json(&owner, "status");
    let mut verdicts = json_rows(&status["verdicts"]).iter();
    assert!(
        verdicts.any(|row| row["verdict"] == "tunnel_denied" && row["packets"] == 1),
        "{status}"
    );
}

#[test]
fn a_firewall_that_cannot_be_asked_keeps_the_clients_and_gets_a_finding() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, "tcp dport 22 accept");
    hosts.run(
        NODE,
        "iptables -t mangle -A PREROUTING -j DSCP --set-dscp-class af11",
    );
    let config = format!("services: [{{frontend: '{VIP}:80', backends: [192.168.56.102:8080]}}]");
    let agent = hosts.start_agent(&config, &[]);
    wait_for_own_finding(&agent, "filter-bypassed", "warning", "inet host input");
    assert_eq!(hosts.try_connect(CLIENT, (VIP, 80)), None);
}

#[test]
fn a_rule_for_some_telephones_exempts_only_those() {
    let hosts = Hosts::build();
    let (config, vips) = configure_both_families();
    let far = IpFamilies::DualStack.map_address([192, 168, 56, 103].into());
    let telephones = "ip saddr { 192.168.56.1, 10.0.0.0/8 } udp dport 80 ip dscp set ef";
    hosts.set_firewall(
        NODE,
        &format!(
            "ip saddr != {} th dport 80 accept; ip6 saddr != {} th dport 80 accept",
            far[0], far[1]
        ),
    );
    hosts.run(NODE, &format!("nft 'table inet qos {{ chain early {{ type filter hook prerouting priority mangle; {telephones}; }}; }}'"));
    // No program reads the queue, so the question of a client that the rule matches would get no answer.
    hosts.run(
        NODE,
        "iptables -I INPUT -i eth0 -s 192.168.56.0/26 -p tcp --dport 80 -j NFQUEUE",
    );
    let agent = hosts.start_agent(&config, &[]);
    for vip in &vips {
        for protocol in ["tcp", "udp"] {
            hosts.wait_until_served(CLIENT, &format!("{protocol} {vip} 80 9"));
        }
        let vip: std::net::IpAddr = vip.parse().unwrap();
        assert_eq!(hosts.try_connect(FAR, (vip, 80)), Some(ErrorKind::TimedOut));
    }
    assert!(probe::query_udp(hosts.lab.netns(FAR), 0, (VIP, 80).into()).is_err());
    assert_eq!(find_finding(&agent, "filter-bypassed"), None);
}

#[test]
fn the_check_of_a_file_prints_the_rule_for_a_backend_on_the_hosts_address() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, "ip saddr 192.168.56.0/24 tcp dport { 80, 81 } accept");
    let config = format!(
        "services: [{{frontend: '{VIP}:80', backends: ['{NODE_ADDRESS}:8080']}}, {{frontend: '{VIP}:81', backends: ['localhost:8081']}}]"
    );
    let file = write_file(&hosts.lab, "checked.yaml", &config);
    let check = || {
        hosts.run(
            NODE,
            &format!(
                "{} check {}",
                naru_tests::naru_binary().display(),
                file.display()
            ),
        )
    };
    let report = check();
    assert_eq!(report.matches("firewall: ").count(), 1, "{report}");
    assert_contains_all(
        &report,
        &[
            "ip saddr 192.168.56.0/24",
            "dport 8080",
            "`localhost` needs no such rule",
        ],
    );
    hosts.run(
        NODE,
        report
            .split('`')
            .find(|quote| quote.starts_with("nft "))
            .unwrap(),
    );
    assert!(!check().contains("firewall: "));
}

#[test]
fn the_checks_of_a_file_print_the_command_that_opens_a_shut_frontend() {
    let hosts = Hosts::build();
    hosts.set_firewall(NODE, "ip saddr 192.168.56.103 tcp dport 80 accept");
    let config =
        "services: [{frontends: [':80', '192.168.56.11:81-90'], backends: [192.168.56.102]}]";
    let (naru, file) = (
        naru_tests::naru_binary(),
        write_file(&hosts.lab, "checked.yaml", config),
    );
    let check = |command: &str| {
        hosts.run(
            NODE,
            &format!(
                "set +e; {} {command} {}; echo $?",
                naru.display(),
                file.display()
            ),
        )
    };
    let (report, for_package) = (
        check("check --strict"),
        check("agent --check-firewall --config"),
    );
    assert!(
        report.matches("firewall: ").count() == 1 && report.ends_with("\n0\n"),
        "{report}"
    );
    assert!(
        for_package.contains("dport 81-90") && for_package.ends_with("\n3\n"),
        "{for_package}"
    );
    hosts.run(NODE, for_package.rsplit('`').nth(1).unwrap());
    assert_eq!(check("agent --check-firewall --config"), "0\n");
}
