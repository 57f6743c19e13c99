//! The costs of one edit, pod, scrape or command among many Services.

use std::{net::Ipv4Addr, path::Path};

use anyhow::Result;
use naru_lab::{AgentOptions, Manifests};
use serde_json::{Value, json};

use super::{
    Costs,
    meter::{REPETITIONS, measure_agent, measure_peak_growth, measure_with_children},
};
use crate::update::testbed::{NODE, REMOTE_BASE_ADDRESS, REMOTE_NODE, Testbed, wait_for_services};

const METRICS_ADDRESS: &str = "127.0.0.1:7950";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const ENDPOINTS_PER_SERVICE: u32 = 5;
const SERVICES_PER_FILE: usize = 100;
/// The number of pods on a full node.
const POD_COUNT: u32 = 190;

pub(super) fn measure_steps(naru: &Path, service_count: u32) -> Result<Costs> {
    let testbed = Testbed::build(1)?;
    let manifests = testbed.create_manifest_dir("costs")?;
    for first in (0..service_count).step_by(SERVICES_PER_FILE) {
        let numbers = (first..service_count).take(SERVICES_PER_FILE);
        let objects = numbers.flat_map(|number| [build_service(number), build_slice(number, 0)]);
        write_objects(&manifests, &format!("from-{first}"), objects)?;
    }
    let cgroup = testbed.lab.create_cgroup(NODE)?;
    let options = AgentOptions::new(naru).with_manifests(&manifests);
    let options = options.args(["--metrics", METRICS_ADDRESS, "--cgroup"]);
    let agent = testbed.lab.start_agent(NODE, options.arg(cgroup.path()))?;
    wait_for_services(&agent, service_count as usize)?;

    let mut costs = Vec::new();
    for (number, (step, patch)) in (service_count..).zip(list_kinds_of_service()) {
        let mut service = build_service(number);
        merge_json(&mut service, patch);
        write_objects(&manifests, &format!("service-{number}"), [service])?;
        let file = format!("slice-{number}");
        let edit = |turn| write_objects(&manifests, &file, [build_slice(number, turn)]);
        costs.push((step, measure_agent(&agent, edit)?));
    }
    write_objects(&manifests, "gateway", build_gateway())?;
    let edit_route = |turn| write_objects(&manifests, "route", [build_route(turn + 1)]);
    costs.push((
        "a route of a Gateway, ms",
        measure_agent(&agent, edit_route)?,
    ));
    let add_node = |turn| write_objects(&manifests, &format!("node-{turn}"), [build_node(turn)]);
    costs.push(("a new Node, ms", measure_agent(&agent, add_node)?));

    let node = testbed.lab.netns(NODE);
    let pods = testbed.lab.netns(&testbed.lab.topology().pods[0].name);
    let add_pod = |number: u32| {
        let peer = format!("peer name pod{number} netns {}", pods.name());
        node.run_ip_batch(&format!("link add host{number} up type veth {peer}\n"))?;
        Ok(pods.run_ip_batch(&format!("link set pod{number} up\n"))?)
    };
    costs.push(("a new pod, ms", measure_agent(&agent, add_pod)?));
    (REPETITIONS + 1..POD_COUNT).try_for_each(add_pod)?;
    let add_further_pod = |turn| add_pod(POD_COUNT + turn);
    costs.push((
        "a new pod beside 190, ms",
        measure_agent(&agent, add_further_pod)?,
    ));

    let url = format!("http://{METRICS_ADDRESS}/metrics");
    let scrape = |_| {
        Ok(node
            .run("curl", &["-fsS", "--compressed", &url])
            .map(drop)?)
    };
    let memory = measure_peak_growth(&agent, || scrape(0))?;
    costs.push(("a scrape, MiB of further memory", memory));
    costs.push(("a scrape, ms", measure_agent(&agent, scrape)?));
    for (step, words) in [
        ("naru status, ms", &["status"][..]),
        (
            "naru backends SERVICE, ms",
            &["backends", "default/service-0"],
        ),
    ] {
        let cost = measure_with_children(&agent, |_| {
            Ok(agent.cli_command(words).output().map(drop)?)
        })?;
        costs.push((step, cost));
    }
    agent.detach()?;
    Ok(costs)
}

/// Returns the edited kinds of Service, each with the fields in which it differs from a plain one.
fn list_kinds_of_service() -> [(&'static str, Value); 4] {
    [
        ("an endpoint of a plain Service, ms", json!({})),
        (
            "an endpoint, with a port range, ms",
            json!({
                "metadata": {"annotations": {"naru.dev/port-ranges": "10000-20000/tcp"}},
                "spec": {"type": "LoadBalancer", "loadBalancerIP": "192.168.56.201"},
            }),
        ),
        (
            "an endpoint, with a shared affinity, ms",
            json!({
                "metadata": {"annotations": {"naru.dev/affinity-scope": "service"}},
                "spec": {"sessionAffinity": "ClientIP", "ports": [build_port(0), build_port(1)]},
            }),
        ),
        (
            "an endpoint, with an external IP, ms",
            json!({"spec": {"externalIPs": ["192.168.56.202"]}}),
        ),
    ]
}

fn merge_json(object: &mut Value, patch: Value) {
    match patch {
        Value::Object(fields) => {
            for (name, value) in fields {
                merge_json(&mut object[name], value);
            }
        }
        value => *object = value,
    }
}

fn write_objects(
    manifests: &Manifests,
    name: &str,
    objects: impl IntoIterator<Item = Value>,
) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(objects)});
    Ok(manifests.write_file(&format!("{name}.json"), &list.to_string())?)
}

fn build_port(index: u16) -> Value {
    json!({"name": format!("port-{index}"), "port": 80 + index})
}

fn build_service(number: u32) -> Value {
    let cluster_ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 96, 1, 0).to_bits() + number);
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": format!("service-{number}"), "namespace": "default"},
        "spec": {"clusterIP": cluster_ip, "ports": [build_port(0)]},
    })
}

/// Returns the EndpointSlice of a Service. Each `turn` replaces one of its endpoints.
fn build_slice(number: u32, turn: u32) -> Value {
    let first = REMOTE_BASE_ADDRESS + 1 + number * (ENDPOINTS_PER_SERVICE + REPETITIONS) + turn;
    let endpoints = (first..first + ENDPOINTS_PER_SERVICE).map(
        |address| json!({"addresses": [Ipv4Addr::from_bits(address)], "nodeName": REMOTE_NODE}),
    );
    let name = format!("service-{number}");
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": name}},
        "ports": [build_port(0), build_port(1)],
        "endpoints": Vec::from_iter(endpoints),
    })
}

fn build_node(number: u32) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": format!("new-{number}")},
        "status": {"addresses": [{"type": "InternalIP", "address": format!("192.168.56.{}", 150 + number)}]},
    })
}

/// Returns a Gateway with its class and its pool.
fn build_gateway() -> [Value; 3] {
    [
        json!({
            "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
            "metadata": {"name": "all", "namespace": "metallb-system"},
            "spec": {"addresses": ["192.168.56.201-192.168.56.210"]},
        }),
        json!({
            "apiVersion": GATEWAY_API, "kind": "GatewayClass", "metadata": {"name": "naru"},
            "spec": {"controllerName": "naru.dev/naru"},
        }),
        json!({
            "apiVersion": GATEWAY_API, "kind": "Gateway", "metadata": {"name": "edge", "namespace": "default"},
            "spec": {"gatewayClassName": "naru", "listeners": [{"name": "web", "protocol": "TCP", "port": 80}]},
        }),
    ]
}

/// Returns a route of that Gateway to two Services, of which the first has this `weight`.
fn build_route(weight: u32) -> Value {
    let backends = [("service-0", weight), ("service-1", 1)]
        .map(|(name, weight)| json!({"name": name, "port": 80, "weight": weight}));
    json!({
        "apiVersion": GATEWAY_API, "kind": "TCPRoute", "metadata": {"name": "web", "namespace": "default"},
        "spec": {"parentRefs": [{"name": "edge"}], "rules": [{"backendRefs": backends}]},
    })
}
