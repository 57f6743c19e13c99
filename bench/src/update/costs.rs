//! The `costs` benchmark: the CPU time of one edit, pod, scrape or command among many Services.

use std::{
    net::Ipv4Addr,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use naru_lab::{Agent, AgentOptions, Manifests};
use nix::{
    sys::{
        resource::{UsageWho, getrusage},
        time::TimeValLike,
    },
    time::{clock_getcpuclockid, clock_gettime},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::testbed::{NODE, REMOTE_BASE_ADDRESS, REMOTE_NODE, Testbed, wait_for_services};
use crate::{
    args::CostsArgs,
    report::{Report, Row},
    rounds::median,
};

const METRICS_ADDRESS: &str = "127.0.0.1:7950";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const ENDPOINTS_PER_SERVICE: u32 = 5;
const SERVICES_PER_FILE: usize = 100;
/// The number of pods on a full node.
const POD_COUNT: u32 = 190;
const REPETITIONS: u32 = 5;
/// A step has ended when the agent takes less than a tenth of a core for this long.
const QUIET_TIME: Duration = Duration::from_millis(150);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures each step at each number of Services. The first step is the unit of the others.
pub(crate) fn run_benchmark(args: &CostsArgs) -> Result<Report> {
    let naru = crate::select_naru_binary(args.naru.as_deref())?;
    let mut report = Report::default();
    for &service_count in &args.services {
        let costs = measure_steps(&naru, service_count)?;
        let plain_edit = costs.first().context("no step was measured")?.1;
        for (step, cost) in costs {
            let row = Row::new(format!("Among {service_count} Services"), step)
                .with_json_value("services", service_count)
                .with_number("CPU, ms", "cpu_ms", cost)
                .with_number("× plain edit", "ratio_to_plain_edit", cost / plain_edit);
            super::print_and_add_row(&mut report, row);
        }
    }
    Ok(report)
}

fn measure_steps(naru: &Path, service_count: u32) -> Result<Vec<(&'static str, f64)>> {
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
    costs.push(("a route of a Gateway", measure_agent(&agent, edit_route)?));
    let add_node = |turn| write_objects(&manifests, &format!("node-{turn}"), [build_node(turn)]);
    costs.push(("a new Node", measure_agent(&agent, add_node)?));

    let node = testbed.lab.netns(NODE);
    let pods = testbed.lab.netns(&testbed.lab.topology().pods[0].name);
    let add_pod = |number: u32| {
        let peer = format!("peer name pod{number} netns {}", pods.name());
        node.run_ip_batch(&format!("link add host{number} up type veth {peer}\n"))?;
        Ok(pods.run_ip_batch(&format!("link set pod{number} up\n"))?)
    };
    costs.push(("a new pod", measure_agent(&agent, add_pod)?));
    (REPETITIONS + 1..POD_COUNT).try_for_each(add_pod)?;
    let add_further_pod = |turn| add_pod(POD_COUNT + turn);
    costs.push((
        "a new pod beside 190",
        measure_agent(&agent, add_further_pod)?,
    ));

    let url = format!("http://{METRICS_ADDRESS}/metrics");
    let scrape = |_| {
        Ok(node
            .run("curl", &["-fsS", "--compressed", &url])
            .map(drop)?)
    };
    costs.push(("a scrape", measure_agent(&agent, scrape)?));
    for (step, words) in [
        ("naru status", &["status"][..]),
        ("naru backends SERVICE", &["backends", "default/service-0"]),
    ] {
        let cost = measure_with_children(&agent, |_| {
            Ok(agent.cli_command(words).output().map(drop)?)
        })?;
        costs.push((step, cost));
    }
    agent.detach()?;
    Ok(costs)
}

/// Returns the agent's median CPU time for `step` in milliseconds. The first turn is a warm-up.
fn measure_agent(agent: &Agent, step: impl Fn(u32) -> Result<()>) -> Result<f64> {
    measure_with_clock(agent, || read_cpu_time(agent), step)
}

/// Like [`measure_agent`], but adds the CPU time of the commands that `step` runs.
fn measure_with_children(agent: &Agent, step: impl Fn(u32) -> Result<()>) -> Result<f64> {
    let read_clock = || {
        let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
        Ok(read_cpu_time(agent)? + Duration::from_micros(microseconds.try_into()?))
    };
    measure_with_clock(agent, read_clock, step)
}

fn measure_with_clock(
    agent: &Agent,
    read_clock: impl Fn() -> Result<Duration>,
    step: impl Fn(u32) -> Result<()>,
) -> Result<f64> {
    let mut times_ms = Vec::new();
    for turn in 0..=REPETITIONS {
        let before = read_clock()?;
        step(turn)?;
        wait_until_quiet(agent)?;
        times_ms.push(read_clock()?.saturating_sub(before).as_secs_f64() * 1e3);
    }
    Ok(median(&times_ms[1..]))
}

fn wait_until_quiet(agent: &Agent) -> Result<()> {
    let began = Instant::now();
    loop {
        let before = read_cpu_time(agent)?;
        sleep(QUIET_TIME);
        if read_cpu_time(agent)?.saturating_sub(before) < QUIET_TIME / 10 {
            return Ok(());
        }
        ensure!(began.elapsed() < STEP_TIMEOUT, "the agent stays busy");
    }
}

fn read_cpu_time(agent: &Agent) -> Result<Duration> {
    let pid = Pid::from_raw(agent.pid().context("the agent has ended")?.try_into()?);
    Ok(clock_gettime(clock_getcpuclockid(pid)?)?.into())
}

/// Returns the edited kinds of Service, each with the fields in which it differs from a plain one.
fn list_kinds_of_service() -> [(&'static str, Value); 4] {
    [
        ("an endpoint of a plain Service", json!({})),
        (
            "an endpoint, with a port range",
            json!({
                "metadata": {"annotations": {"naru.dev/port-ranges": "10000-20000/tcp"}},
                "spec": {"type": "LoadBalancer", "loadBalancerIP": "192.168.56.201"},
            }),
        ),
        (
            "an endpoint, with a shared affinity",
            json!({
                "metadata": {"annotations": {"naru.dev/affinity-scope": "service"}},
                "spec": {"sessionAffinity": "ClientIP", "ports": [build_port(0), build_port(1)]},
            }),
        ),
        (
            "an endpoint, with an external IP",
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
