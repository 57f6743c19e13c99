//! Several nodes, each reading its own manifest directory, must agree on the owner of each VIP.

use std::{
    collections::BTreeMap, fs, net::Ipv4Addr, os::unix::fs::PermissionsExt, path::Path,
    process::Command,
};

use naru_lab::{Agent, Lab, Manifests, ServiceSpec, UPLINK};
use serde_json::Value;

use crate::support::{
    group::{GroupBuilder, join_group},
    scene::{self, cli_json, count_responses, json_rows, naru_command, string_field, wait_until},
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
