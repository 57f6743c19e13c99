//! Three nodes that share addresses, while they run different versions.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Permissions},
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, Instant},
};

use naru_lab::{Agent, AgentOptions, Algorithm, Arping, ServiceSpec};
use naru_tests::naru;

use crate::{
    Release,
    testbed::{Site, addresses, rows, service, wait_for, wait_until_equal},
    traffic::{Target, Traffic},
};

const NODES: [&str; 3] = ["nuc01", "nuc02", "nuc03"];
const ARP_PERIOD: Duration = Duration::from_millis(50);

/// A pool that is announced on the LAN and advertised by BGP. No router has to answer: the objects
/// alone put its Services into mode `dsr`, in versions that know BGP.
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

fn services() -> Vec<ServiceSpec> {
    let dsr = |name| service(name).annotated("naru.dev/mode", "dsr");
    let routed = |name| service(name).annotated("metallb.io/address-pool", "routed");
    vec![
        service("nat"),
        service("nat-maglev").by(Algorithm::Maglev),
        service("local").with("externalTrafficPolicy", "Local"),
        dsr("dsr"),
        dsr("dsr-maglev").by(Algorithm::Maglev),
        // Several, so that different nodes are elected.
        routed("bgp-1"),
        routed("bgp-2"),
        routed("bgp-3"),
    ]
}

struct Group {
    // Agents end before the lab does.
    agents: BTreeMap<&'static str, Agent>,
    site: Site,
}

impl Group {
    fn start(programs: [&Path; 3]) -> Self {
        let site = Site::new(&services());
        site.manifests.write("bgp.yaml", BGP_POOL).unwrap();
        let key = site.lab.dir().join("gossip.key");
        fs::write(&key, site.lab.id().repeat(16)).unwrap();
        fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        let mut group = Self {
            agents: BTreeMap::new(),
            site,
        };
        for (node, program) in NODES.into_iter().zip(programs) {
            let agent = group.site.lab.agent(node, group.options(program));
            group.agents.insert(node, agent.unwrap());
        }
        group
    }

    fn options(&self, program: &Path) -> AgentOptions {
        let options = self.site.options(program).args(["--max-flows", "16384"]);
        options
            .arg("--gossip-key")
            .arg(self.site.lab.dir().join("gossip.key"))
    }

    fn restart(&mut self, node: &str, program: &Path) {
        let options = self.options(program);
        let agent = self.agents.get_mut(node).unwrap();
        agent.restart_with(options).unwrap();
    }

    /// Waits until all Services are served, each by the node that is elected if all are up.
    fn settle(&self) -> Vec<Target> {
        let agent = &self.agents[NODES[0]];
        let targets = self.site.wait_for_targets(agent, &services());
        for vip in targets.iter().map(vip) {
            let elected = vec![elect(vip, &NODES)];
            wait_until_equal(&format!("owner of {vip}"), &elected, || self.owners(vip));
        }
        targets
    }

    fn owners(&self, vip: Ipv4Addr) -> Vec<String> {
        let patience = Duration::from_millis(100);
        self.site.lab.owners("client", vip, patience).unwrap()
    }

    /// Returns the modes in which `node` reaches the pods of `peer`, for one Service.
    fn modes(&self, node: &str, peer: &str, service: &str) -> BTreeSet<String> {
        let pods = self.site.lab.topology().pods.iter();
        let pods = pods.filter(|pod| pod.node == peer);
        let pods: Vec<_> = pods
            .map(|pod| format!("{}:{}", pod.address, pod.port))
            .collect();
        let backends = self.agents[node].json(&["backends"]).unwrap();
        rows(&backends)
            .iter()
            .filter(|row| row["service"] == format!("default/{service}:80"))
            .filter(|row| pods.iter().any(|pod| row["address"] == *pod))
            .filter_map(|row| row["mode"].as_str().map(str::to_owned))
            .collect()
    }

    /// Asserts that upgraded nodes use DSR towards exactly those peers that accept it.
    fn assert_modes(&self, upgraded: &BTreeSet<&str>, release: Release) {
        for node in upgraded {
            for peer in NODES.iter().filter(|peer| *peer != node) {
                let accepts = release.bgp_dsr || upgraded.contains(peer);
                let for_bgp = if accepts { "dsr" } else { "nat" };
                for (service, mode) in [("dsr", "dsr"), ("bgp-1", for_bgp)] {
                    let what = format!("mode of {service} from {node} to {peer}");
                    let expected = BTreeSet::from([mode.to_owned()]);
                    wait_until_equal(&what, &expected, || self.modes(node, peer, service));
                }
            }
        }
    }

    /// Adds a Service, and asserts that all nodes agree on its address and on the earlier ones.
    fn assert_new_service_is_served(&self, name: &str, assigned: &mut BTreeMap<String, Ipv4Addr>) {
        let new = service(name);
        self.site.expose(&new);
        let targets = self.site.wait_for_targets(&self.agents[NODES[0]], &[new]);
        assigned.insert(name.to_owned(), vip(&targets[0]));
        for (node, agent) in &self.agents {
            wait_until_equal(&format!("addresses on {node}"), assigned, || {
                addresses(agent)
            });
        }
    }
}

fn vip(target: &Target) -> Ipv4Addr {
    match target.address.ip() {
        IpAddr::V4(ip) => ip,
        IpAddr::V6(ip) => panic!("{ip} is not from the pools"),
    }
}

fn elect(vip: Ipv4Addr, nodes: &[&str]) -> String {
    let nodes = nodes.iter().map(ToString::to_string);
    let mut ranking = naru::election::ranking(vip.into(), nodes);
    ranking.next().unwrap().0
}

pub fn upgrade_and_downgrade(release: Release) {
    let old = release.program();
    let mut group = Group::start([&old; 3]);
    let client = group.site.lab.node("client").clone();
    let targets = group.settle();
    let mut assigned = addresses(&group.agents[NODES[0]]);
    let mut traffic = vec![Traffic::start(&client, &targets)];
    let mut upgraded = BTreeSet::new();
    for (direction, program) in [("upgrade", naru()), ("downgrade", old)] {
        let is_upgrade = program == naru();
        for node in NODES {
            let step = format!("{direction}-{node}");
            println!("{step}");
            if !is_upgrade && !release.clean_downgrade {
                traffic.clear();
            }
            let began = Instant::now();
            let start_arping =
                |vip| Arping::start(&group.site.lab, "client", vip, ARP_PERIOD, began);
            let moving = targets
                .iter()
                .map(vip)
                .filter(|vip| elect(*vip, &NODES) == node);
            let arpings: Vec<_> = moving.map(|vip| start_arping(vip).unwrap()).collect();

            group.restart(node, &program);
            match is_upgrade {
                true => upgraded.insert(node),
                false => upgraded.remove(node),
            };
            group.settle();
            group.assert_modes(&upgraded, release);
            for arping in arpings {
                let replies = arping.stop().unwrap();
                // Counting probes, not time, leaves out stalls of the probing thread.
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
            // A starting release misses packets to its pods' own addresses, see docs/operating.md.
            let excused: &[&str] = if is_upgrade {
                &[]
            } else {
                &["nat", "nat-maglev"]
            };
            for traffic in &mut traffic {
                traffic.assert_unbroken(&step, excused);
            }
            // The oldest connections stay, and those that this step has opened.
            if traffic.len() > 2 {
                traffic.remove(1);
            }
        }
    }
}

pub fn fail_over(release: Release) {
    let (old, new) = (release.program(), naru());
    let mut group = Group::start([&old, &new, &new]);
    // First two upgraded nodes survive, then two nodes of the release.
    for (killed, program) in [(NODES[0], &old), (NODES[2], &new)] {
        let targets = group.settle();
        let survivors: Vec<&str> = NODES.into_iter().filter(|node| *node != killed).collect();
        let orphans = targets
            .iter()
            .filter(|target| elect(vip(target), &NODES) == killed);
        let orphans: Vec<&Target> = orphans.collect();
        assert!(!orphans.is_empty(), "{killed} owns no address");
        group.agents[killed].kill().unwrap();
        for target in orphans {
            let vip = vip(target);
            let successor = vec![elect(vip, &survivors)];
            wait_until_equal(&format!("owner of {vip}"), &successor, || group.owners(vip));
            let client = group.site.lab.node("client");
            wait_for("the successor serves", || {
                client.enter(|| target.request()).unwrap()
            });
        }
        group.restart(killed, program);
        if killed == NODES[0] {
            group.restart(NODES[1], &old);
        }
    }
}
