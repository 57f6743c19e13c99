//! Bans in FORWARD on a cluster's node, beside the rules that drop by policy and admit kube-proxy's packets in ways of
//! their own.

use std::{net::SocketAddr, time::Duration};

use naru_lab::Topology;
use naru_tests::HIDE_BTF;

use crate::support::{
    finding_queries::{find_finding, wait_for_finding, wait_until_cleared},
    probe,
    scene::{NODE, NODE_ADDRESS, Scene, VIP, agent_options, build_lab, string_field, wait_until},
};

const NODE_PORT: u16 = 30_080;
/// The machine with the address 192.168.56.103.
const BANNED: &str = "nuc03";

const DOCKER: &str =
    "iptables -P FORWARD DROP; iptables -A FORWARD ! -i docker0 -o docker0 -j DROP";
const FLANNEL: &str = "iptables -A FORWARD -s 10.244.0.0/16 -j ACCEPT; iptables -A FORWARD -d 10.244.0.0/16 -j ACCEPT";
const KUBE_PROXY: &str = "iptables -N KUBE-FORWARD; iptables -A FORWARD -j KUBE-FORWARD
    iptables -A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
    iptables -A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT";
const FIREWALLD: &str =
    "nft 'table inet firewalld { chain forward { type filter hook forward priority 10
    ct state established,related accept; ct status dnat accept; ip saddr 10.244.0.0/16 accept
    ip saddr 192.168.56.0/25 reject; reject; }; }'";
const BAN: &str = "iptables -I FORWARD -s 192.168.56.103 -j DROP";
const BAN_BY_IPSET: &str = "iptables -I FORWARD -m set --match-set banned src -j DROP";
const BAN_IN_OWN_TABLE: &str = "nft 'table ip bouncer { set banned { type ipv4_addr; flags timeout; elements = { 192.168.56.103 timeout 1h }; }
    chain forward { type filter hook forward priority -10; ip saddr @banned drop; }; }'";

/// A node whose Services have only pods on other nodes, so that FORWARD sees no packet but the questions.
struct Node(Scene);

impl Node {
    fn start(topology: Topology, launcher: &[&str]) -> Self {
        let (lab, manifests) = build_lab(topology);
        let launcher = Vec::from_iter(launcher.iter().map(ToString::to_string));
        let agent = lab
            .start_agent(NODE, agent_options(&manifests).with_launcher(launcher))
            .unwrap();
        let scene = Scene {
            agent,
            manifests,
            lab,
        };
        let mut pods = scene.pods_by_locality(false);
        pods.retain(|pod| pod.node != BANNED);
        scene.set_endpoints(&pods);
        scene.update_services(
            |service| service.with_node_port(NODE_PORT),
            |row| row["node_port"] == NODE_PORT,
        );
        let node = Self(scene);
        node.run(&["ipset create banned hash:ip; ipset add banned 192.168.56.103"]);
        node.wait_for_fates([true, true]);
        node
    }

    fn run(&self, scripts: &[&str]) {
        self.0
            .node()
            .run_shell(&format!("set -e\n{}", scripts.join("\n")))
            .unwrap();
    }

    fn replace_rules(&self, scripts: &[&str]) {
        self.run(&[&["nft flush ruleset"], scripts].concat());
    }

    fn list_frontends() -> [SocketAddr; 2] {
        [(VIP, 80).into(), (NODE_ADDRESS, NODE_PORT).into()]
    }

    /// Waits until an ordinary client and the banned one are served at both frontends, or at neither, as `expected`.
    #[track_caller]
    fn wait_for_fates(&self, expected: [bool; 2]) {
        let has_fate = |(machine, is_served): (&str, bool)| {
            Self::list_frontends().into_iter().all(|frontend| {
                let (machine, timeout) = (self.0.lab.netns(machine), Duration::from_millis(150));
                probe::connect_with_timeout(machine, 0, frontend, timeout).is_ok() == is_served
            })
        };
        let denied = || self.0.verdict_count("tc-ingress", "firewall_denied");
        wait_until(&format!("the clients are served: {expected:?}"), || {
            let denied_before = denied();
            ["client", BANNED].into_iter().zip(expected).all(has_fate)
                && (denied() == denied_before) == expected[1]
        });
    }

    fn count_questions(&self) -> u64 {
        self.0.verdict_count("tc-ingress", "firewall_asked")
    }

    #[track_caller]
    fn assert_ban_applies(&self, rules: &[&str]) {
        self.replace_rules(&[]);
        self.wait_for_fates([true, true]);
        self.run(rules);
        self.wait_for_fates([true, false]);
        wait_until_cleared(&self.0.agent, "filter-bypassed");
    }

    #[track_caller]
    fn assert_ban_is_reported(&self, rules: &[&str]) {
        self.replace_rules(rules);
        let finding = wait_for_finding(&self.0.agent, "filter-bypassed", "warning");
        let remedy = string_field(&finding, "remedy");
        assert!(
            remedy.contains("-t raw -I PREROUTING") && !remedy.contains("announce"),
            "{remedy}"
        );
        self.wait_for_fates([true, true]);
    }

    fn assert_datagrams_are_judged(&self) {
        let [client, banned] = ["client", BANNED].map(|machine| self.0.lab.netns(machine));
        // The second is too large for VXLAN, and the third is fragmented.
        for (port, size) in (20_000..).zip([9, 1470, 3000]) {
            let send = format!(
                "python3 -Sc \"import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.setsockopt(0, 10, 0); s.bind(('', {port}))
s.sendto(bytes({size}), ('{VIP}', 80))\""
            );
            let count_denied = || self.0.verdict_count("tc-ingress", "firewall_denied");
            let denied_before = count_denied();
            client.run_shell(&send).unwrap();
            assert_eq!(count_denied(), denied_before, "{size}");
            banned.run_shell(&send).unwrap();
            assert!(count_denied() > denied_before, "{size}");
        }
        probe::query_udp(client, 20_010, (VIP, 80).into()).unwrap();
    }

    #[track_caller]
    fn assert_no_question_has_left(&self) {
        let entries = self.0.node().run_shell("conntrack -L 2>&1").unwrap();
        assert!(
            !entries.contains("src=192.168.56.1 dst=10.244."),
            "{entries}"
        );
    }
}

#[test]
fn a_ban_in_forward_applies_to_remote_pods_and_a_policy_does_not() {
    let node = Node::start(Topology::three_nodes_five_pods().with_vxlan(), &[]);
    let against_outsiders = "iptables -A FORWARD ! -s 10.244.0.0/16 -d 10.244.0.0/16 -j DROP";
    let for_vpn = "iptables -A FORWARD -s 10.8.0.0/24 -j ACCEPT; iptables -A FORWARD -j REJECT";
    for rules in [
        &[DOCKER, FIREWALLD][..],
        &[KUBE_PROXY, against_outsiders],
        &[KUBE_PROXY, for_vpn],
    ] {
        node.replace_rules(rules);
        node.0.agent.restart().unwrap();
        node.wait_for_fates([true, true]);
        assert_eq!(
            find_finding(&node.0.agent, "filter-bypassed"),
            None,
            "{rules:?}"
        );
        assert_eq!(node.count_questions(), 0, "{rules:?}");
    }

    node.assert_ban_applies(&[DOCKER, BAN]);
    node.assert_ban_applies(&[DOCKER, KUBE_PROXY, BAN_BY_IPSET]);
    node.assert_ban_applies(&[DOCKER, FIREWALLD, BAN_IN_OWN_TABLE]);
    node.assert_ban_is_reported(&[DOCKER, BAN_BY_IPSET]);
    node.assert_ban_applies(&[
        DOCKER,
        FLANNEL,
        BAN_BY_IPSET,
        "iptables -A FORWARD -m conntrack --ctstate INVALID -j DROP",
    ]);
    node.assert_datagrams_are_judged();
    node.assert_no_question_has_left();

    let banned = node.0.lab.netns(BANNED);
    node.0.repeat_during_restart(|| {
        let connected =
            probe::connect_with_timeout(banned, 0, (VIP, 80).into(), Duration::from_millis(20));
        assert!(connected.is_err());
    });
    node.0.agent.kill().unwrap();
    assert!(
        probe::connect_with_timeout(
            banned,
            0,
            (NODE_ADDRESS, NODE_PORT).into(),
            Duration::from_millis(300)
        )
        .is_err()
    );
    probe::connect(
        node.0.lab.netns("client"),
        0,
        (NODE_ADDRESS, NODE_PORT).into(),
    )
    .unwrap();
}

#[test]
fn a_ban_in_forward_applies_also_where_questions_end_in_a_table() {
    let node = Node::start(Topology::three_nodes_five_pods(), &HIDE_BTF);
    node.assert_ban_applies(&[DOCKER, FIREWALLD, BAN]);
    node.assert_ban_is_reported(&[FIREWALLD, BAN_IN_OWN_TABLE]);
    node.assert_ban_applies(&[DOCKER, KUBE_PROXY, BAN_BY_IPSET]);
    node.assert_datagrams_are_judged();
    node.assert_no_question_has_left();
    node.run(&["nft list ruleset | sed -n '/^table inet naru/,/^}/p' | nft --check -f -"]);
}

#[test]
fn a_retry_takes_no_banned_client_from_a_local_pod_to_a_remote_one() {
    let scene = Scene::new();
    scene.node().run_shell(BAN).unwrap();
    let connect = |machine, timeout| {
        probe::connect_with_timeout(scene.lab.netns(machine), 0, (VIP, 80).into(), timeout)
    };
    wait_until("the ban is asked about", || {
        connect(BANNED, Duration::from_millis(100)).is_err()
            && scene.verdict_count("tc-ingress", "firewall_denied") > 0
    });
    std::thread::scope(|scope| {
        for _ in scene.pods() {
            scope.spawn(|| assert!(connect(BANNED, Duration::from_millis(2200)).is_err()));
        }
    });
    let responses = scene.count_responses(2 * scene.pods().len());
    assert!(responses.values().all(|count| *count == 2), "{responses:?}");
}
