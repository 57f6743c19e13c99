//! Tests rolling upgrades and failover among three nodes that share VIPs while they run different
//! versions.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Permissions},
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, Instant},
};

use naru_lab::{Agent, AgentOptions, Algorithm, ArpProber, ServiceSpec};
use naru_tests::naru_binary;

use crate::{
    release_binary,
    testbed::{
        UpgradeTestbed, assigned_addresses, json_rows, pool_service, wait_for, wait_until_equal,
    },
    traffic::{Target, Traffic},
};

const NODES: [&str; 3] = ["nuc01", "nuc02", "nuc03"];
const ARP_PERIOD: Duration = Duration::from_millis(50);

/// A pool that is announced on the LAN and advertised by BGP. No router is needed:
/// these objects alone put the pool's Services into `dsr` mode.
const BGP_POOL: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: routed, namespace: metallb-system}
spec: {addresses: [192.168.56.40-192.168.56.49], autoAssign: false}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: routed, namespace: metallb-system}
spec: {ipAddressPools: [routed]}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: metallb-system}
spec: {myASN: 64512, peerASN: 64513, peerAddress: 192.168.56.1}
";

fn test_services() -> Vec<ServiceSpec> {
    let dsr = |name| pool_service(name).with_annotation("naru.dev/mode", "dsr");
    let routed = |name| pool_service(name).with_annotation("metallb.io/address-pool", "routed");
    vec![
        pool_service("nat"),
        pool_service("nat-maglev").with_algorithm(Algorithm::Maglev),
        pool_service("local").with_spec_field("externalTrafficPolicy", "Local"),
        dsr("dsr"),
        dsr("dsr-maglev").with_algorithm(Algorithm::Maglev),
        // Use several Services, so that different nodes are elected.
        routed("bgp-1"),
        routed("bgp-2"),
        routed("bgp-3"),
    ]
}

struct AgentGroup {
    // Declared first, so that the agents are dropped before the lab.
    agents: BTreeMap<&'static str, Agent>,
    testbed: UpgradeTestbed,
}

impl AgentGroup {
    fn start(programs: [&Path; 3]) -> Self {
        let testbed = UpgradeTestbed::new(&test_services());
        testbed.manifests.write_file("bgp.yaml", BGP_POOL).unwrap();
        let key = testbed.lab.dir().join("gossip.key");
        fs::write(&key, testbed.lab.id().repeat(16)).unwrap();
        fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        let mut group = Self {
            agents: BTreeMap::new(),
            testbed,
        };
        for (node, program) in NODES.into_iter().zip(programs) {
            let agent = group
                .testbed
                .lab
                .start_agent(node, group.agent_options(program));
            group.agents.insert(node, agent.unwrap());
        }
        group
    }

    fn agent_options(&self, program: &Path) -> AgentOptions {
        let options = self
            .testbed
            .agent_options(program)
            .args(["--max-flows", "16384"]);
        options
            .arg("--gossip-key")
            .arg(self.testbed.lab.dir().join("gossip.key"))
    }

    fn restart_agent(&mut self, node: &str, program: &Path) {
        let options = self.agent_options(program);
        let agent = self.agents.get_mut(node).unwrap();
        agent.restart_with(options).unwrap();
    }

    /// Waits until every Service is reachable and its VIP is announced by the node that wins the
    /// election when all nodes are up.
    fn wait_for_convergence(&self) -> Vec<Target> {
        let agent = &self.agents[NODES[0]];
        let targets = self.testbed.wait_for_targets(agent, &test_services());
        for vip in targets.iter().map(target_vip) {
            let elected = vec![elected_owner(vip, &NODES)];
            wait_until_equal(&format!("owner of {vip}"), &elected, || {
                self.arp_responders(vip)
            });
        }
        targets
    }

    fn arp_responders(&self, vip: Ipv4Addr) -> Vec<String> {
        let timeout = Duration::from_millis(100);
        self.testbed
            .lab
            .probe_arp_responders("client", vip, timeout)
            .unwrap()
    }

    /// Returns the forwarding modes that `node` uses for the pods of `service` that run on `peer`.
    fn forwarding_modes(&self, node: &str, peer: &str, service: &str) -> BTreeSet<String> {
        let pods = self.testbed.lab.topology().pods.iter();
        let pods = pods.filter(|pod| pod.node == peer);
        let pods: Vec<_> = pods
            .map(|pod| format!("{}:{}", pod.address, pod.port))
            .collect();
        let backends = self.agents[node].run_cli_json(&["backends"]).unwrap();
        json_rows(&backends)
            .iter()
            .filter(|row| row["service"] == format!("default/{service}:80"))
            .filter(|row| pods.iter().any(|pod| row["address"] == *pod))
            .filter_map(|row| row["mode"].as_str().map(str::to_owned))
            .collect()
    }

    /// Asserts that all nodes use DSR towards each other, whatever their versions.
    fn assert_dsr_is_used(&self) {
        for node in NODES {
            for peer in NODES.iter().filter(|peer| **peer != node) {
                for service in ["dsr", "bgp-1"] {
                    let description = format!("mode of {service} from {node} to {peer}");
                    wait_until_equal(&description, &BTreeSet::from(["dsr".to_owned()]), || {
                        self.forwarding_modes(node, peer, service)
                    });
                }
            }
        }
    }

    /// Asserts that no node takes another one for too old.
    fn assert_versions_are_accepted(&self) {
        for agent in self.agents.values() {
            let findings = agent.run_cli_json(&["status"]).unwrap()["findings"].to_string();
            assert!(!findings.contains("node-too-old"), "{findings}");
        }
    }

    /// Adds a Service, and asserts that all nodes agree on its address and on the addresses of all
    /// earlier Services.
    fn assert_new_service_is_served(&self, name: &str, assigned: &mut BTreeMap<String, Ipv4Addr>) {
        let new = pool_service(name);
        self.testbed.add_service(&new);
        let targets = self
            .testbed
            .wait_for_targets(&self.agents[NODES[0]], &[new]);
        assigned.insert(name.to_owned(), target_vip(&targets[0]));
        for (node, agent) in &self.agents {
            wait_until_equal(&format!("addresses on {node}"), assigned, || {
                assigned_addresses(agent)
            });
        }
    }
}

fn target_vip(target: &Target) -> Ipv4Addr {
    match target.address.ip() {
        IpAddr::V4(ip) => ip,
        IpAddr::V6(ip) => panic!("{ip} is not from the pools"),
    }
}

fn elected_owner(vip: Ipv4Addr, nodes: &[&str]) -> String {
    let nodes = nodes.iter().map(ToString::to_string);
    let mut ranking = lb_group::election::rank_nodes_by_hash(vip.into(), nodes);
    ranking.next().unwrap().0
}

#[test]
fn rolling_upgrade_and_downgrade_of_three_nodes_keep_all_vips_served() {
    let old = release_binary();
    let mut group = AgentGroup::start([&old; 3]);
    let client = group.testbed.lab.netns("client").clone();
    let targets = group.wait_for_convergence();
    let mut assigned = assigned_addresses(&group.agents[NODES[0]]);
    let mut traffic = vec![Traffic::start(&client, &targets)];
    for (direction, program) in [("upgrade", naru_binary()), ("downgrade", old)] {
        for node in NODES {
            let step = format!("{direction}-{node}");
            println!("{step}");
            let began = Instant::now();
            let start_arping =
                |vip| ArpProber::start(&group.testbed.lab, "client", vip, ARP_PERIOD, began);
            let moving_vips = targets
                .iter()
                .map(target_vip)
                .filter(|vip| elected_owner(*vip, &NODES) == node);
            let arpings: Vec<_> = moving_vips.map(|vip| start_arping(vip).unwrap()).collect();

            group.restart_agent(node, &program);
            group.wait_for_convergence();
            group.assert_dsr_is_used();
            group.assert_versions_are_accepted();
            for arping in arpings {
                let replies = arping.stop().unwrap();
                // Count probes instead of measuring time, so that stalls of the probing thread are
                // not counted.
                let duration_with = |owners: fn(usize) -> bool| {
                    let probes = replies.0.iter().filter(|probe| owners(probe.replies.len()));
                    ARP_PERIOD * u32::try_from(probes.count()).unwrap()
                };
                let silent = duration_with(|owners| owners == 0);
                let contested = duration_with(|owners| owners > 1);
                assert!(
                    silent < Duration::from_secs(1),
                    "{step}: no owner for {silent:?}"
                );
                assert!(
                    contested <= 4 * ARP_PERIOD,
                    "{step}: two owners for {contested:?}"
                );
            }
            group.assert_new_service_is_served(&step, &mut assigned);

            traffic.push(Traffic::start(&client, &targets));
            for traffic in &mut traffic {
                traffic.assert_no_broken_connections(&step);
            }
            // Keep only the oldest connections and those opened in this step.
            if traffic.len() > 2 {
                traffic.remove(1);
            }
        }
    }
}

#[test]
fn each_version_takes_over_the_vip_when_the_other_versions_agent_is_killed() {
    let (old, new) = (release_binary(), naru_binary());
    let mut group = AgentGroup::start([&old, &new, &new]);
    // In the first round the two surviving nodes run the current build. In the second round they
    // run the release.
    for (killed, program) in [(NODES[0], &old), (NODES[2], &new)] {
        let targets = group.wait_for_convergence();
        let survivors: Vec<&str> = NODES.into_iter().filter(|node| *node != killed).collect();
        let orphans = targets
            .iter()
            .filter(|target| elected_owner(target_vip(target), &NODES) == killed);
        let orphans: Vec<&Target> = orphans.collect();
        assert!(!orphans.is_empty(), "{killed} owns no address");
        group.agents[killed].kill().unwrap();
        for target in orphans {
            let vip = target_vip(target);
            let successor = vec![elected_owner(vip, &survivors)];
            wait_until_equal(&format!("owner of {vip}"), &successor, || {
                group.arp_responders(vip)
            });
            let client = group.testbed.lab.netns("client");
            wait_for("the successor serves", || {
                client.run_inside(|| target.send_request()).unwrap()
            });
        }
        group.restart_agent(killed, program);
        if killed == NODES[0] {
            group.restart_agent(NODES[1], &old);
        }
    }
}
