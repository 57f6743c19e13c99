//! Several nodes, each reading its own manifest directory, must agree on address allocation and on
//! the owner of each VIP.

use std::{
    collections::BTreeMap, fs, net::Ipv4Addr, os::unix::fs::PermissionsExt, path::Path,
    process::Command, thread::sleep, time::Duration,
};

use naru_lab::{Agent, AgentOptions, Endpoint, Lab, LoadOptions, Manifests, ServiceSpec, UPLINK};
use serde_json::Value;

use crate::support::{
    finding_queries::wait_until_cleared,
    group::{GroupBuilder, join_group},
    scene::{
        self, cli_json, count_responses, find_row, json_rows, naru_binary, naru_command,
        string_field, wait_until,
    },
};

const ALL_NODES: [&str; 3] = ["nuc01", "nuc02", "nuc03"];
const POOLS: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: metallb-system}
spec: {addresses: [192.168.56.20-192.168.56.22]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: metallb-system}
";
/// The first address of the pool, which the first Service is allocated.
const FIRST_VIP: &str = "192.168.56.20";

/// Three agents that gossip with each other, each with its own manifest directory.
struct GossipCluster {
    agents: BTreeMap<&'static str, Agent>,
    manifests: BTreeMap<&'static str, Manifests>,
    lab: Lab,
}

impl GossipCluster {
    /// Starts the agents, with three pods for each of `apps` and no Service yet.
    fn new(apps: &[&str]) -> Self {
        let add_pods = |group: GroupBuilder, app: &&str| group.with_pods(app, 3);
        let lab = apps
            .iter()
            .fold(GroupBuilder::nodes(3), add_pods)
            .build_hosts();
        let (mut agents, mut manifests) = (BTreeMap::new(), BTreeMap::new());
        for name in ALL_NODES {
            let dir = lab.dir().join(format!("manifests-{name}"));
            let node_manifests = Manifests::create(dir).unwrap();
            node_manifests.write_nodes(lab.topology()).unwrap();
            node_manifests.write_file("pools.yaml", POOLS).unwrap();
            let options = join_group(&lab, scene::agent_options(&node_manifests), &[]);
            agents.insert(name, lab.start_agent(name, options).unwrap());
            manifests.insert(name, node_manifests);
        }
        Self {
            agents,
            manifests,
            lab,
        }
    }

    /// Starts the agents with the Service `alpha` on all nodes, and waits until it responds at
    /// [`FIRST_VIP`].
    fn with_alpha_service() -> Self {
        let nodes = Self::new(&["alpha"]);
        nodes.expose_from_pool(&ALL_NODES, "alpha");
        nodes.wait_for_frontend(&ALL_NODES, "alpha", 20);
        nodes.assert_served_by_pods("alpha", 20, 3);
        nodes
    }

    /// Writes the app's Service, which takes its address from the pool, to the given nodes.
    fn expose_from_pool(&self, node_names: &[&str], app: &str) {
        self.write_service(node_names, &service_from_pool(app, 0));
    }

    fn write_service(&self, node_names: &[&str], service: &ServiceSpec) {
        for name in node_names {
            scene::expose_service(&self.lab, &self.manifests[name], service);
        }
    }

    /// Waits until the given nodes have programmed the app's frontend at `192.168.56.<last_octet>`.
    fn wait_for_frontend(&self, node_names: &[&str], app: &str, last_octet: u8) {
        let frontend = format!("192.168.56.{last_octet}:80/tcp");
        for name in node_names {
            wait_until(&format!("{name} serves {app} at {frontend}"), || {
                self.list_frontends(name, app) == [&*frontend]
            });
        }
    }

    fn list_frontends(&self, node: &str, app: &str) -> Vec<String> {
        let name = format!("default/{app}:80");
        let services = self.agents[node].run_cli_json(&["services"]);
        let services = services.unwrap_or_else(|_| Value::Array(Vec::new()));
        let app_rows = json_rows(&services)
            .iter()
            .filter(|row| row["name"] == name);
        let frontends = app_rows.flat_map(|row| json_rows(&row["frontends"]));
        frontends
            .map(|frontend| frontend.as_str().unwrap().to_owned())
            .collect()
    }

    /// Waits until some node announces the app's VIP, then asserts that requests reach exactly
    /// `pod_count` pods.
    fn assert_served_by_pods(&self, app: &str, last_octet: u8, pod_count: usize) {
        let service = service_from_pool(app, last_octet);
        wait_until(&format!("{app} is announced"), || {
            self.lab
                .client()
                .resolve_mac(service.address.into())
                .is_ok()
        });
        let by_pod = count_responses(&self.lab, &service.url("/"), 12);
        assert_eq!(by_pod.len(), pod_count, "{app}: {by_pod:?}");
    }

    /// Returns whether the client resolves [`FIRST_VIP`] to this node's MAC address.
    fn vip_resolves_to(&self, node: &str) -> bool {
        let mac = self.lab.netns(node).mac_address(UPLINK).unwrap();
        let found = self.lab.client().resolve_mac(FIRST_VIP.parse().unwrap());
        found.is_ok_and(|resolved| resolved == mac)
    }

    /// Returns whether `node` alone answers ARP for [`FIRST_VIP`].
    fn has_only_owner(&self, node: &str) -> bool {
        let (ip, time) = (FIRST_VIP.parse().unwrap(), Duration::from_millis(200));
        self.lab.probe_arp_responders("client", ip, time).unwrap() == [node]
    }

    /// Returns the output of `naru owner` for [`FIRST_VIP`] on a node.
    fn query_owner(&self, node: &str) -> Value {
        cli_json(&self.agents[node], &format!("owner {FIRST_VIP}"))
    }

    /// Adds a label to `node` in the manifests of `reader` only.
    fn add_node_label(&self, reader: &str, node: &str, label: &str) {
        let file = self.manifests[reader].dir().join("nodes.yaml");
        let name = format!("kubernetes.io/hostname: {node}");
        let text = fs::read_to_string(file).unwrap();
        let text = text.replace(&name, &format!("{name}, {label}"));
        self.manifests[reader]
            .write_file("nodes.yaml", &text)
            .unwrap();
    }
}

pub fn write_gossip_key(key: &Path, text: &str) {
    fs::write(key, text).unwrap();
    fs::set_permissions(key, fs::Permissions::from_mode(0o600)).unwrap();
}

fn service_requesting_ip(app: &str, last_octet: u8) -> ServiceSpec {
    ServiceSpec::new(app, Ipv4Addr::new(192, 168, 56, last_octet), 80, 3000)
}

fn service_from_pool(app: &str, last_octet: u8) -> ServiceSpec {
    service_requesting_ip(app, last_octet).with_pool_address()
}

#[test]
fn nodes_allocate_the_same_addresses_regardless_of_the_order_they_see_services_in() {
    let nodes = GossipCluster::new(&["alpha", "beta", "gamma"]);
    // The allocating node (nuc01) has not seen the Service yet, and no other node allocates an
    // address in its place.
    nodes.expose_from_pool(&["nuc02", "nuc03"], "beta");
    wait_until("the other nodes wait for nuc01 to allocate", || {
        let pools = cli_json(&nodes.agents["nuc02"], "pools");
        let reason = &pools["without_address"]["default/beta"];
        reason.as_str().is_some_and(|text| text.contains("nuc01"))
    });
    assert!(nodes.list_frontends("nuc03", "beta").is_empty());
    nodes.expose_from_pool(&["nuc01"], "beta");
    nodes.wait_for_frontend(&ALL_NODES, "beta", 20);
    nodes.assert_served_by_pods("beta", 20, 3);
    // `alpha` sorts first by name, but must not take the address that `beta` already has.
    nodes.expose_from_pool(&ALL_NODES, "alpha");
    nodes.wait_for_frontend(&ALL_NODES, "alpha", 21);
    nodes.wait_for_frontend(&ALL_NODES, "beta", 20);

    // The next allocating node knows the existing allocations.
    nodes.agents["nuc01"].kill().unwrap();
    let survivors = ["nuc02", "nuc03"];
    // The nodes detect the failure independently, a moment apart.
    for name in survivors {
        wait_until(&format!("{name} reports nuc01 as lost"), || {
            let status = cli_json(&nodes.agents[name], "status");
            json_rows(&status["gossip"]["lost"]).contains(&"nuc01".into())
        });
    }
    nodes.expose_from_pool(&survivors, "gamma");
    nodes.wait_for_frontend(&survivors, "gamma", 22);
    // Only the agent is lost, so the pod on its node still receives requests.
    nodes.assert_served_by_pods("beta", 20, 3);
    for name in survivors {
        nodes.manifests[name].remove_file("beta.yaml").unwrap();
    }
    nodes.wait_for_frontend(&survivors, "alpha", 21);

    // nuc01 returns without its persisted state and with outdated manifests.
    let state_file = nodes.agents["nuc01"].state_dir().join("state.json");
    fs::remove_file(state_file).unwrap();
    nodes.agents["nuc01"].restart().unwrap();
    nodes.wait_for_frontend(&ALL_NODES, "alpha", 21);
    wait_until("nuc01 is ready again", || {
        let status = cli_json(&nodes.agents["nuc02"], "status");
        status["gossip"]["members"]["nuc01"]["state"] == "ready"
    });
    // nuc01 does not release the address of a Service it has not seen, and adopts that allocation.
    nodes.wait_for_frontend(&survivors, "gamma", 22);
    nodes.expose_from_pool(&["nuc01"], "gamma");
    nodes.wait_for_frontend(&ALL_NODES, "gamma", 22);
    nodes.wait_for_frontend(&ALL_NODES, "alpha", 21);
    nodes.assert_served_by_pods("alpha", 21, 3);
}

#[test]
fn a_vip_released_by_one_service_is_allocated_to_another_service_on_every_node() {
    let nodes = GossipCluster::new(&["red", "blue"]);
    nodes.write_service(&ALL_NODES, &service_requesting_ip("red", 22));
    nodes.wait_for_frontend(&ALL_NODES, "red", 22);
    nodes.write_service(&ALL_NODES, &service_requesting_ip("red", 21));
    nodes.wait_for_frontend(&ALL_NODES, "red", 21);
    nodes.write_service(&ALL_NODES, &service_requesting_ip("blue", 22));
    nodes.wait_for_frontend(&ALL_NODES, "blue", 22);
    nodes.assert_served_by_pods("blue", 22, 3);
}

fn election_order(owner: &Value) -> Vec<String> {
    let rows = json_rows(&owner["order"]).iter();
    rows.map(|row| string_field(row, "node").to_owned())
        .collect()
}

#[test]
fn all_nodes_elect_the_same_vip_owner_and_that_node_answers_arp() {
    let nodes = GossipCluster::with_alpha_service();
    wait_until("all nodes elect the same owner, and it answers ARP", || {
        let elected = ALL_NODES.map(|name| nodes.query_owner(name)["owner"].take());
        let status = cli_json(&nodes.agents["nuc01"], "status");
        let members = status["gossip"]["members"].as_object().unwrap();
        let ready = members.values().filter(|member| member["state"] == "ready");
        let answers_arp = |node: &str| nodes.vip_resolves_to(node);
        ready.count() == 3
            && elected.iter().all(|owner| *owner == elected[0])
            && elected[0].as_str().is_some_and(answers_arp)
    });

    // Without an agent, `naru owner` computes the same order from the node names alone.
    let run_owner_offline = |args: &[&str]| {
        let args = [&["owner", FIRST_VIP, "-o", "json"], args].concat();
        run_and_parse_json(naru_command(&nodes.lab, "client", &args))
    };
    let offline = run_owner_offline(&["--nodes", "nuc01,nuc02,nuc03", "--offline"]);
    let initial_order = election_order(&offline);
    // A node that has just joined ranks last until its first probe of a backend is answered.
    wait_until("the agent reports the same order", || {
        election_order(&nodes.query_owner("nuc01")) == initial_order
    });
    // It also computes the owner from manifests, here with an advertisement that prefers one node.
    let prefer = "\
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: preferring, namespace: metallb-system}
spec:
  preferredNodeSelectors:
    - weight: 10
      preference: {matchLabels: {disk: fast}}
";
    let preferred = initial_order.last().unwrap();
    for name in ALL_NODES {
        nodes.add_node_label(name, preferred, "disk: fast");
        let manifests = &nodes.manifests[name];
        manifests.write_file("prefer.yaml", prefer).unwrap();
    }
    let dir = nodes.manifests["nuc01"].dir().display().to_string();
    let by_manifests = run_owner_offline(&["--manifests", &dir]);
    assert_eq!(by_manifests["owner"], **preferred, "{by_manifests}");
    for name in ALL_NODES {
        wait_until(&format!("{name} knows the preferred owner"), || {
            nodes.query_owner(name)["owner"] == **preferred
        });
    }
    wait_until("the preferred node answers ARP", || {
        nodes.vip_resolves_to(preferred)
    });
}

fn run_and_parse_json(mut command: Command) -> Value {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn only_one_node_announces_a_vip_even_if_the_nodes_manifests_differ() {
    let nodes = GossipCluster::with_alpha_service();
    // Each node's manifests select that node as the only eligible owner.
    let selector = "spec: {nodeSelectors: [{matchLabels: {mine: \"yes\"}}]}\n";
    for name in ALL_NODES {
        nodes.add_node_label(name, name, "mine: \"yes\"");
        let pools = format!("{POOLS}{selector}");
        nodes.manifests[name]
            .write_file("pools.yaml", &pools)
            .unwrap();
    }
    for name in ALL_NODES {
        wait_until(&format!("{name} elects itself"), || {
            election_order(&nodes.query_owner(name))[0] == name
        });
    }
    wait_until(
        "the two nodes that do not announce the VIP report a warning",
        || {
            let reports_conflict = |agent: &&Agent| {
                json_rows(&cli_json(agent, "status")["findings"])
                    .iter()
                    .any(|finding| {
                        finding["id"] == "elections-differ"
                            && finding["subject"] == FIRST_VIP
                            && finding["node"] == agent.node_name()
                    })
            };
            nodes.agents.values().filter(reports_conflict).count() == 2
        },
    );
    let (ip, time) = (FIRST_VIP.parse().unwrap(), Duration::from_secs(2));
    let owners = nodes.lab.probe_arp_responders("client", ip, time).unwrap();
    assert_eq!(owners.len(), 1, "{owners:?}");
    nodes.assert_served_by_pods("alpha", 20, 3);

    for manifests in nodes.manifests.values() {
        manifests.write_file("pools.yaml", POOLS).unwrap();
    }
    for agent in nodes.agents.values() {
        wait_until_cleared(agent, "elections-differ");
    }
}

#[test]
fn a_node_that_does_not_know_a_vip_leaves_it_to_the_others_until_it_does() {
    let nodes = GossipCluster::new(&["alpha"]);
    let service = service_requesting_ip("alpha", 20);
    nodes.write_service(&["nuc01"], &service);
    nodes.wait_for_frontend(&["nuc01"], "alpha", 20);
    wait_until("the node with the Service announces it", || {
        nodes.has_only_owner("nuc01")
    });
    for _ in 0..10 {
        assert!(nodes.has_only_owner("nuc01"));
    }
    nodes.assert_served_by_pods("alpha", 20, 3);
    nodes.write_service(&ALL_NODES, &service);
    wait_until("the first node of the election has it", || {
        let first = election_order(&nodes.query_owner("nuc01")).remove(0);
        first != "nuc01" && nodes.has_only_owner(&first)
    });
}

#[test]
fn a_vip_has_an_owner_after_its_elected_node_restarts_without_a_configuration() {
    let preference = "spec: {preferredNodeSelectors: [{weight: 9, preference: \
                      {matchLabels: {kubernetes.io/hostname: nuc01}}}]}\n";
    for (is_local, expected) in [(false, "nuc03"), (true, "nuc01")] {
        let nodes = GossipCluster::new(&["alpha"]);
        let policy = if is_local { "Local" } else { "Cluster" };
        let service =
            service_requesting_ip("alpha", 20).with_spec_field("externalTrafficPolicy", policy);
        let pod = nodes
            .lab
            .topology()
            .pods
            .iter()
            .find(|pod| pod.node == "nuc01");
        for manifests in nodes.manifests.values() {
            manifests
                .write_file("pools.yaml", &format!("{POOLS}{preference}"))
                .unwrap();
            manifests.write_endpoints(&service, pod).unwrap();
            manifests.write_service(&service).unwrap();
        }
        wait_until("nuc01 owns the address", || nodes.has_only_owner("nuc01"));
        let agent = &nodes.agents["nuc01"];
        agent.stop().unwrap();
        fs::remove_dir_all(agent.state_dir().join("last-valid")).unwrap();
        nodes.manifests["nuc01"]
            .write_file("pools.yaml", "kind: [")
            .unwrap();
        agent.restart().unwrap();
        assert!(
            agent
                .run_cli(&["status"])
                .unwrap()
                .contains("previous agent")
        );
        sleep(Duration::from_secs(2));
        wait_until(&format!("{expected} owns the address"), || {
            nodes.has_only_owner(expected)
        });
        assert!((0..5).all(|_| nodes.has_only_owner(expected)));
        nodes.assert_served_by_pods("alpha", 20, 1);
    }
}

#[test]
fn a_vip_moves_away_from_a_node_on_which_all_its_backends_are_drained() {
    let nodes = GossipCluster::with_alpha_service();
    let old_owner = string_field(&nodes.query_owner("nuc01"), "owner").to_owned();
    // Drain all endpoints on the owner only, so that it reports the VIP as unavailable.
    for pod in nodes.lab.topology().pods_of_app("alpha") {
        cli_json(
            &nodes.agents[&*old_owner],
            &format!("drain --local default/{}", pod.name),
        );
    }
    wait_until("another node owns the VIP", || {
        let others = ALL_NODES.iter().filter(|name| **name != old_owner);
        let mut owners = others.map(|name| nodes.query_owner(name)["owner"].take());
        owners.all(|owner| owner.is_string() && owner != *old_owner)
    });
    nodes.assert_served_by_pods("alpha", 20, 3);
    let election = nodes.query_owner(&old_owner);
    let candidate = find_row(&election["order"], "node", &old_owner);
    assert_eq!(candidate["objection"], "withheld", "{election}");
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_node_with_a_different_gossip_key_is_rejected() {
    let nodes = GossipCluster::new(&["alpha"]);
    let key = nodes.lab.dir().join("other.key");
    write_gossip_key(&key, "another secret, long enough as well\n");
    let gossip = |agent: &Agent| {
        let gossip = cli_json(agent, "status")["gossip"].take();
        let members = gossip["members"].as_object().unwrap().len();
        (members, gossip["rejected"].as_u64().unwrap())
    };
    let first = &nodes.agents["nuc01"];
    wait_until("there are three members", || gossip(first).0 == 3);
    nodes.agents["nuc03"].stop().unwrap();
    let options = AgentOptions::new(naru_binary()).with_manifests(&nodes.manifests["nuc03"]);
    let options = options.arg("--gossip-key").arg(&key);
    let stranger = nodes.lab.start_agent("nuc03", options).unwrap();
    wait_until("gossip with the wrong key is rejected and counted", || {
        let (members, rejected) = gossip(first);
        members == 2 && rejected > 10
    });
    assert_eq!(gossip(&stranger).0, 1);
    // The agent refuses a key file that other users can read.
    stranger.stop().unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    let error = stranger.restart().unwrap_err().to_string();
    assert!(error.contains("chmod 600"), "{error}");
}

/// Simulates a rolling update: the new pod becomes ready, then the old pod terminates but keeps
/// serving until it is removed.
#[test]
fn with_traffic_policy_local_the_vip_follows_a_rolling_update_without_losing_requests() {
    let nodes = GossipCluster::new(&["ing"]);
    let service = service_from_pool("ing", 20).with_spec_field("externalTrafficPolicy", "Local");
    let pod = |node: &str| {
        let mut pods = nodes.lab.topology().pods_of_app("ing");
        Endpoint::from(pods.find(|pod| pod.node == node).unwrap())
    };
    let write = |endpoints: &[Endpoint]| {
        for manifests in nodes.manifests.values() {
            manifests
                .write_endpoints(&service, endpoints.to_vec())
                .unwrap();
            manifests.write_service(&service).unwrap();
        }
    };
    write(&[pod("nuc01")]);
    wait_until("the first pod's node answers", || {
        nodes.vip_resolves_to("nuc01")
    });
    let load = nodes
        .lab
        .client()
        .start_load(&service.url("/"), LoadOptions::default());
    for (old, new) in [("nuc01", "nuc02"), ("nuc02", "nuc03"), ("nuc03", "nuc01")] {
        write(&[pod(old).into_terminating(), pod(new)]);
        wait_until(&format!("{new} answers"), || nodes.vip_resolves_to(new));
        write(&[pod(new)]);
        sleep(Duration::from_millis(300));
    }
    let tally = load.stop().unwrap();
    assert_eq!(tally.failed, 0, "{:?}", tally.failures);
    assert_eq!(
        tally.responses_by_pod.len(),
        3,
        "{:?}",
        tally.responses_by_pod
    );
}
