//! The filter rules of a cluster's node that Naru asks or passes by, written with iptables and with nft.

use std::time::Duration;

use naru_lab::ServiceSpec;

use crate::support::{
    cgroup::CgroupScene,
    finding_queries::{find_finding, wait_for_finding, wait_until_cleared},
    probe,
    scene::{Scene, VIP, assert_contains_all, cli_json, json_rows, string_field, wait_until},
};

/// Rules of the kinds that Docker, Calico, Flannel, kube-proxy and firewalld install by themselves.
const STOCK_RULES: &str = "
iptables -t raw -A PREROUTING -d 172.17.0.2 ! -i docker0 -j DROP
iptables -t raw -A PREROUTING -d 127.0.0.1 ! -i lo -p tcp --dport 80 -j DROP
iptables -t raw -A PREROUTING -i cali+ -j MARK --set-xmark 0x40000/0x40000
iptables -t raw -A PREROUTING -m mark --mark 0x40000/0x40000 -m rpfilter --validmark --invert -j DROP
iptables -t mangle -A PREROUTING -m conntrack --ctstate INVALID -m comment --comment sanity -j DROP
iptables -N KUBE-PROXY-FIREWALL; iptables -A KUBE-PROXY-FIREWALL -s 198.51.100.0/24 -j DROP
iptables -N DOCKER-USER; iptables -A DOCKER-USER -j RETURN
iptables -A FORWARD -j DOCKER-USER
iptables -A FORWARD -m conntrack --ctstate NEW -j KUBE-PROXY-FIREWALL
iptables -A FORWARD ! -i docker0 -o docker0 -j DROP
iptables -A FORWARD -o cali+ -j DROP
iptables -A FORWARD -s 10.244.0.0/16 -j ACCEPT; iptables -A FORWARD -d 10.244.0.0/16 -j ACCEPT
iptables -P FORWARD DROP
nft 'table inet firewalld {
  chain early { type filter hook prerouting priority 10; fib saddr . iif oif missing drop; }
  chain forward { type filter hook forward priority 10; ct status dnat accept; iifname != eth0 accept; ct state invalid drop; oifname eth0 reject; }
}'
nft 'table ip other { chain ports { type filter hook prerouting priority raw; tcp dport { 137, 8000-8100 } drop; ip daddr . tcp dport { 192.168.56.11 . 81 } drop; }; }'
iptables -t raw -A PREROUTING -p tcp -m multiport --dports 23,81:90 -j DROP
iptables -t raw -A PREROUTING -p tcp --tcp-flags SYN,FIN SYN,FIN -j DROP";

/// The rules that add a chain `users`, with the table in which it is. `PORT` stands for that of a frontend.
const USERS_RULES: [(&str, &str); 8] = [
    (
        "inet mine",
        "nft add chain inet mine users '{ type filter hook prerouting priority raw; iifname vmap { lo : accept, eth0 : drop }; }'",
    ),
    (
        "ip mangle",
        "iptables -t mangle -A users -i eth0 -d 192.168.56.0/28 -p tcp --dport PORT -j DROP",
    ),
    (
        "ip raw",
        "iptables -t raw -A users -s 198.51.100.0/24 -p tcp --syn -m multiport --dports 22,999:PORT -j DROP",
    ),
    (
        "ip mangle",
        "iptables -t mangle -A users -s 198.51.100.7 -j MARK --set-mark 4; iptables -t mangle -A users -m mark --mark 4 -j DROP",
    ),
    (
        "inet mine",
        "nft add chain inet mine users '{ type filter hook prerouting priority raw; ip saddr { 198.51.100.1, 203.0.113.0/24 } tcp dport { 22, 990-PORT } drop; }'",
    ),
    (
        "inet mine",
        "nft add chain inet mine users '{ type filter hook prerouting priority mangle; ip daddr . tcp dport { 192.168.56.11 . PORT, 10.0.0.1 . 1 } drop; }'",
    ),
    (
        "inet mine",
        "nft add chain inet mine users '{ type filter hook prerouting priority mangle; policy drop; iifname != eth0 accept; ip saddr { 192.168.56.0/24, 10.244.0.0/16 } accept; }'",
    ),
    (
        "ip filter",
        "iptables -A users -s 192.168.56.0/24 -j RETURN; iptables -A users -i eth0 -m conntrack --ctstate NEW -j REJECT",
    ),
];

fn list_bypassed_chains(scene: &Scene) -> Vec<String> {
    let status = cli_json(&scene.agent, "status");
    let findings = json_rows(&status["findings"]).iter();
    let bypassed = findings.filter(|finding| finding["id"] == "filter-bypassed");
    bypassed
        .map(|finding| string_field(finding, "subject").to_owned())
        .collect()
}

#[test]
fn each_chain_that_filters_clients_is_asked_and_stock_rules_are_not() {
    assert_only_users_chains_count(false);
}

#[test]
fn the_chains_of_iptables_legacy_are_asked_too() {
    assert_only_users_chains_count(true);
}

/// Gives each rule a frontend of its own, because the questions of one go on after its rule has gone.
fn assert_only_users_chains_count(is_legacy: bool) {
    let scene = Scene::new();
    let program = if is_legacy {
        "iptables-legacy "
    } else {
        "iptables "
    };
    let run = |script: &str| {
        let script = script.replace("iptables ", program);
        (scene.node().run_shell(&format!("set -e\n{script}"))).unwrap()
    };
    let is_asked_about = |port: u16| {
        let before = scene.verdict_count("tc-ingress", "firewall_asked");
        // Some of the rules shut this client out.
        let timeout = Duration::from_millis(200);
        let _ =
            probe::connect_with_timeout(scene.lab.netns("client"), 0, (VIP, port).into(), timeout);
        scene.verdict_count("tc-ingress", "firewall_asked") > before
    };
    run(STOCK_RULES);
    run("nft add table inet mine");
    for (port, (table, rule)) in (1000..).zip(USERS_RULES) {
        let chain = format!("users{port}");
        let removal = match table.strip_prefix("ip ") {
            Some(name) => {
                let caller = if name == "filter" {
                    "DOCKER-USER"
                } else {
                    "PREROUTING"
                };
                run(&format!(
                    "iptables -t {name} -N {chain}; iptables -t {name} -I {caller} -j {chain}"
                ));
                format!("iptables -t {name} -F {chain}")
            }
            None if is_legacy => continue,
            None => format!("nft flush chain {table} {chain}; nft delete chain {table} {chain}"),
        };
        let service = ServiceSpec {
            port,
            name: format!("port{port}"),
            ..ServiceSpec::nest_server()
        };
        scene
            .manifests
            .write_endpoints(&service, scene.pods())
            .unwrap();
        scene.manifests.write_service(&service).unwrap();
        wait_until("the stock rules ask nothing", || {
            probe::connect(scene.lab.netns("client"), 0, (VIP, port).into()).is_ok()
                && !is_asked_about(port)
        });
        run(&rule
            .replace("users", &chain)
            .replace("PORT", &port.to_string()));
        wait_until(rule, || is_asked_about(port));
        run(&removal);
    }
    wait_until("no chain is named", || {
        list_bypassed_chains(&scene).is_empty()
    });
}

#[test]
fn an_allow_list_that_sees_the_backends_address_is_named() {
    let scene = Scene::new();
    let rules =
        "for rule in '-s 10.244.0.0/16 -j ACCEPT' '-s 192.168.56.0/24 -d 192.168.56.0/24 -j RETURN' '-j DROP'; do
                   iptables -t mangle -A PREROUTING -i eth0 $rule
                 done";
    scene.node().run_shell(rules).unwrap();
    let finding = wait_for_finding(&scene.agent, "filter-bypassed", "warning");
    assert_contains_all(
        string_field(&finding, "cause"),
        &["ip mangle PREROUTING", "already translated"],
    );
    scene
        .node()
        .run_shell("iptables -t mangle -I PREROUTING -d 10.244.0.0/16,192.168.56.11 -j ACCEPT")
        .unwrap();
    wait_until_cleared(&scene.agent, "filter-bypassed");
}

#[test]
fn an_egress_rule_that_drops_the_aliases_is_named_with_their_network() {
    let CgroupScene { scene, .. } = &CgroupScene::new();
    let rules = "iptables -A OUTPUT -d 127.0.0.0/8,192.168.0.0/16,10.0.0.0/8 -j ACCEPT; iptables -A OUTPUT -j DROP";
    assert_eq!(find_finding(&scene.agent, "aliases-dropped"), None);
    scene.node().run_shell(rules).unwrap();
    let finding = wait_for_finding(&scene.agent, "aliases-dropped", "warning");
    assert_contains_all(string_field(&finding, "cause"), &["ip filter OUTPUT"]);
    let network = string_field(&finding, "subject");
    // A rule for some senders only: the rules alone cannot tell that it applies.
    scene
        .node()
        .run_shell(&format!(
            "iptables -I OUTPUT -m mark --mark 0 -d {network} -j ACCEPT"
        ))
        .unwrap();
    wait_until_cleared(&scene.agent, "aliases-dropped");
}
