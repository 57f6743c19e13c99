//! The shared test fixture, a lab with one agent on nuc01, and the queries and assertions that most
//! tests use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    ops::Range,
    process::Command,
    thread,
    time::Duration,
};

use naru_lab::{
    Agent, AgentOptions, Client, ConnectionStatus, Endpoint, Lab, LongLivedConnections, Manifests,
    PodKind, PodResponse, PodRoutes, RequestStats, ServiceSpec, Topology,
};
pub use naru_lab::{NetNs, PodSpec, retry_until_ok, tutorial_services as services};
pub use naru_tests::naru_binary;
use serde_json::Value;

use super::{group::GroupBuilder, probe};

/// The name of the node that runs the agent.
pub const NODE: &str = "nuc01";
pub const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 101);
/// The address of the node's VXLAN device, which is the SNAT address towards pods behind the
/// tunnel.
pub const TUNNEL_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 0);
pub const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 1);
pub const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
/// The HTTP URL of the VIP of [`services`].
pub const URL: &str = "http://192.168.56.11/";
/// The name of the TCP Service in [`services`], as the agent lists it.
pub const TCP_SERVICE: &str = "default/nest-server:80";
/// The default timeout of [`wait_until`]. It only ends a test that has failed: the benchmarks
/// measure how long the product takes. It stays below 30 s, after which timers such as
/// the reset hold expire, and would hide a missing reaction of the agent.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout for an agent to start. The BPF verifier alone takes several seconds of CPU time.
pub const START_TIMEOUT: Duration = Duration::from_secs(180);

/// A running lab with one agent and its manifests. The field order drops the agent before the lab.
pub struct Scene {
    pub agent: Agent,
    pub manifests: Manifests,
    pub lab: Lab,
}

/// Builds a lab without an agent, and writes the manifests of [`services`].
pub fn build_lab(topology: Topology) -> (Lab, Manifests) {
    let lab = GroupBuilder::from_topology(topology).build_hosts();
    let manifests = write_manifests(&lab);
    (lab, manifests)
}

/// Writes the manifests of [`services`] with all pods as endpoints.
pub fn write_manifests(lab: &Lab) -> Manifests {
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    for service in services() {
        manifests.write_service(&service).unwrap();
        manifests
            .write_endpoints(&service, &lab.topology().pods)
            .unwrap();
    }
    manifests
}

/// Returns the default three-node topology with the given number of `nest-server` pods.
pub fn topology_with_pods(pods: usize) -> Topology {
    let mut topology = Topology::three_nodes_no_pods();
    topology.add_pods("nest-server", PodKind::Echo, 3000, pods);
    topology
}

/// Agent flags for native XDP, which the agent does not choose for a veth.
pub const NATIVE_XDP_ARGS: [&str; 2] = ["--attach", "native"];

/// Agent flags for a small flow table. Allocating the default of about 250,000 flows takes most of
/// the time of creating the maps.
pub const SMALL_FLOW_TABLE_ARGS: [&str; 2] = ["--max-flows", "16384"];

pub fn agent_options(manifests: &Manifests) -> AgentOptions {
    AgentOptions::new(naru_binary())
        .with_manifests(manifests)
        .args(SMALL_FLOW_TABLE_ARGS)
}

impl Scene {
    /// Starts the default scene: three nodes, five pods, and an agent that serves [`services`].
    pub fn new() -> Self {
        Self::with_topology(Topology::three_nodes_five_pods(), &[])
    }

    /// Starts the default scene with native XDP on the uplink.
    pub fn with_native_xdp() -> Self {
        Self::with_topology(Topology::three_nodes_five_pods(), &NATIVE_XDP_ARGS)
    }

    /// Starts a scene with the given topology and extra agent arguments.
    pub fn with_topology(topology: Topology, args: &[&str]) -> Self {
        let (lab, manifests) = build_lab(topology);
        Self::start_agent(lab, manifests, args)
    }

    /// Starts the agent in an existing lab.
    pub fn start_agent(lab: Lab, manifests: Manifests, args: &[&str]) -> Self {
        Self {
            agent: lab
                .start_agent(NODE, agent_options(&manifests).args(args))
                .unwrap(),
            manifests,
            lab,
        }
    }

    /// Starts a scene with `pods` pods for each of `apps`, the `pools` manifest unless it is empty,
    /// and no Service yet.
    pub fn with_apps(apps: &[&str], pods: usize, pools: &str, args: &[&str]) -> Self {
        let mut topology = Topology::three_nodes_no_pods();
        for app in apps {
            topology.add_pods(app, PodKind::Echo, 3000, pods);
        }
        let lab = Lab::build(topology).unwrap();
        let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
        if !pools.is_empty() {
            manifests.write_file("pools.yaml", pools).unwrap();
        }
        Self::start_agent(lab, manifests, args)
    }

    /// Starts a scene whose remote pods are behind VXLAN.
    pub fn with_vxlan(topology: Topology) -> Self {
        Self::with_topology(topology.with_vxlan(), &[])
    }

    /// Restarts the agent with these extra arguments, as an upgrade would.
    pub fn restart_agent_with(&mut self, args: &[&str]) {
        let options = agent_options(&self.manifests).args(args);
        self.agent.restart_with(options).unwrap();
    }

    /// Returns the source address that pods on other nodes see on requests.
    pub fn snat_address(&self) -> Ipv4Addr {
        match self.lab.topology().pod_routes {
            PodRoutes::Lan | PodRoutes::Router => NODE_ADDRESS,
            PodRoutes::Vxlan => TUNNEL_ADDRESS,
        }
    }

    pub fn pods(&self) -> &[PodSpec] {
        &self.lab.topology().pods
    }

    pub fn pod(&self, name: &str) -> &PodSpec {
        self.lab.pod(name).spec()
    }

    /// Returns the pods on the agent's node if `local` is true, and the pods on other nodes
    /// otherwise.
    pub fn pods_by_locality(&self, local: bool) -> Vec<PodSpec> {
        let pods = self.pods().iter().cloned();
        pods.filter(|pod| (pod.node == NODE) == local).collect()
    }

    /// Returns the first pod on the agent's node if `local` is true, and the first remote pod
    /// otherwise.
    pub fn first_pod(&self, local: bool) -> PodSpec {
        self.pods_by_locality(local).remove(0)
    }

    /// Returns the network namespace of the agent's node.
    pub fn node(&self) -> &NetNs {
        self.lab.netns(NODE)
    }

    /// Restarts the agent, and meanwhile calls `request` about once a millisecond.
    pub fn repeat_during_restart(&self, mut request: impl FnMut()) {
        thread::scope(|scope| {
            let restart = scope.spawn(|| self.agent.restart_like_systemd().unwrap());
            while !restart.is_finished() {
                request();
                thread::sleep(Duration::from_millis(1));
            }
        });
    }

    pub fn client(&self) -> Client {
        self.lab.client()
    }

    /// Sends `count` HTTP requests to the VIP and asserts that all succeed. Returns the number of
    /// responses per pod.
    pub fn count_responses(&self, count: usize) -> BTreeMap<String, u64> {
        count_responses(&self.lab, URL, count)
    }

    /// Opens `count` long-lived connections to the VIP, on which the pods periodically send a line.
    pub fn hold_connections(&self, count: usize) -> LongLivedConnections {
        LongLivedConnections::open(self.lab.netns("client"), probe::socket_addr(VIP, 80), count)
            .unwrap()
    }

    /// Opens a TCP connection from the client to the VIP.
    pub fn connect(&self) -> TcpStream {
        probe::connect(self.lab.netns("client"), 0, probe::socket_addr(VIP, 80)).unwrap()
    }

    /// Sends a UDP query to the VIP from each of the client's `ports`. Returns the names of the
    /// responding pods.
    pub fn udp_responders(&self, ports: Range<u16>) -> Vec<String> {
        probe::udp_responders(self.lab.netns("client"), ports, probe::socket_addr(VIP, 80))
    }

    /// Connects to the VIP from each of the client's `ports`. Returns the names of the responding
    /// pods.
    pub fn tcp_responders(&self, ports: Range<u16>) -> Vec<String> {
        probe::tcp_responders(self.lab.netns("client"), ports, probe::socket_addr(VIP, 80))
    }

    /// Writes the manifest of a Service, with the pods of the app of the same name as its
    /// endpoints.
    pub fn expose_service(&self, service: &ServiceSpec) {
        expose_service(&self.lab, &self.manifests, service);
    }

    /// Replaces the endpoints of both Services, and waits until the agent has applied the change.
    pub fn set_endpoints<E: Into<Endpoint>>(&self, endpoints: impl IntoIterator<Item = E>) {
        let endpoints: Vec<Endpoint> = endpoints.into_iter().map(Into::into).collect();
        for service in services() {
            let endpoints = endpoints.iter().cloned();
            self.manifests.write_endpoints(&service, endpoints).unwrap();
        }
        let state = |endpoint: &Endpoint| {
            let condition = match (endpoint.ready, endpoint.serving) {
                (true, _) => "ready",
                (false, true) => "draining",
                (false, false) => "unhealthy",
            };
            (endpoint.address.to_string(), condition.to_owned())
        };
        let expected = endpoints
            .iter()
            .flat_map(|endpoint| [state(endpoint), state(endpoint)]);
        let mut expected: Vec<_> = expected.collect();
        expected.sort();
        wait_until("the endpoints are applied", || {
            let backends = self.cli_json("backends");
            let actual = json_rows(&backends).iter().map(|row| {
                let address: SocketAddr = string_field(row, "address").parse().unwrap();
                (
                    address.ip().to_string(),
                    string_field(row, "condition").to_owned(),
                )
            });
            let mut actual: Vec<_> = actual.collect();
            actual.sort();
            actual == expected
        });
    }

    /// Rewrites both Services with `modify`, and waits until every row of `naru services` satisfies
    /// `is_applied`.
    pub fn update_services(
        &self,
        modify: impl Fn(ServiceSpec) -> ServiceSpec,
        is_applied: impl Fn(&Value) -> bool,
    ) {
        for service in services() {
            self.manifests.write_service(&modify(service)).unwrap();
        }
        wait_until("the changed Services are applied", || {
            json_rows(&self.cli_json("services"))
                .iter()
                .all(&is_applied)
        });
    }

    /// Runs `naru` with the space-separated `args` and returns its JSON output.
    pub fn cli_json(&self, args: &str) -> Value {
        cli_json(&self.agent, args)
    }

    /// Runs `naru` with the space-separated `args` and returns its human-readable output.
    pub fn cli_text(&self, args: &str) -> String {
        let args: Vec<&str> = args.split(' ').collect();
        self.agent.run_cli(&args).unwrap()
    }

    pub fn status(&self) -> Value {
        self.cli_json("status")
    }

    /// Returns the VIPs that the agent announces.
    pub fn announced_vips(&self) -> Vec<String> {
        let status = self.status();
        let announced = json_rows(&status["announced"]).iter();
        announced
            .map(|row| string_field(row, "vip").to_owned())
            .collect()
    }

    /// Returns the number of packets that got this verdict at this hook.
    pub fn verdict_count(&self, hook: &str, verdict: &str) -> u64 {
        let status = self.status();
        let mut counts = json_rows(&status["verdicts"]).iter();
        let count = counts.find(|row| row["hook"] == hook && row["verdict"] == verdict);
        count.map_or(0, |row| row["packets"].as_u64().unwrap())
    }
}

/// Runs `naru` with the space-separated `args` against `agent` and returns its JSON output.
pub fn cli_json(agent: &Agent, args: &str) -> Value {
    let args: Vec<&str> = args.split(' ').collect();
    agent.run_cli_json(&args).unwrap()
}

/// Writes the manifest of a Service, with the pods of the app of the same name as its endpoints.
pub fn expose_service(lab: &Lab, manifests: &Manifests, service: &ServiceSpec) {
    let pods = lab.topology().pods_of_app(&service.name);
    manifests.write_endpoints(service, pods).unwrap();
    manifests.write_service(service).unwrap();
}

/// Sends `count` HTTP requests from the client and asserts that all succeed. Returns the number of
/// responses per pod.
#[track_caller]
pub fn count_responses(lab: &Lab, url: &str, count: usize) -> BTreeMap<String, u64> {
    let tally = RequestStats::from_results(&lab.client().get_many(url, count).unwrap());
    assert_eq!(tally.failed, 0, "{url}: {:?}", tally.failures);
    tally.responses_by_pod
}

/// Builds a `naru` command that runs in a node's network namespace, with its own pin and state
/// directories.
pub fn naru_command(lab: &Lab, node: &str, args: &[&str]) -> Command {
    let mut command = lab.netns(node).command(naru_binary());
    // The lab's teardown removes every pin directory whose name contains the lab's ID.
    let pins = format!("/sys/fs/bpf/naru-lab-{}-by-hand", lab.id());
    let state = lab.dir().join("by-hand");
    command.args(args).args(["--pin-dir", &pins, "--state-dir"]);
    command.arg(state);
    command
}

/// Waits until `condition` holds. Panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn wait_until(description: &str, condition: impl FnMut() -> bool) {
    wait_with_timeout(WAIT_TIMEOUT, description, condition);
}

/// Waits until `condition` holds. Panics after `timeout`.
#[track_caller]
pub fn wait_with_timeout(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> bool,
) {
    let waited = retry_until_ok(timeout, || condition().then_some(()).ok_or(()));
    assert!(
        waited.is_ok(),
        "timed out after {timeout:?} waiting until {description}"
    );
}

pub fn json_rows(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

/// Returns the first object in a JSON array whose `field` equals `value`. Panics if there is none.
#[track_caller]
pub fn find_row<'a>(list: &'a Value, field: &str, value: &str) -> &'a Value {
    let row = json_rows(list).iter().find(|row| row[field] == value);
    row.unwrap_or_else(|| panic!("no {field} {value} in {list:#}"))
}

#[track_caller]
pub fn string_field<'a>(row: &'a Value, field: &str) -> &'a str {
    let text = row[field].as_str();
    text.unwrap_or_else(|| panic!("no {field} in {row}"))
}

/// Asserts that `output` contains all of `fragments` and no panic message.
#[track_caller]
pub fn assert_contains_all(output: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(output.contains(fragment), "no `{fragment}` in: {output}");
    }
    assert!(!output.contains("panicked"), "{output}");
}

/// Asserts that data keeps arriving on all held connections, except on those to `excluded_pods`.
#[track_caller]
pub fn assert_connections_alive(connections: &LongLivedConnections, excluded_pods: &[String]) {
    let before = connections.snapshot();
    wait_until("data arrives on each held connection", || {
        let now = connections.snapshot();
        let mut pairs = before.iter().zip(&now);
        pairs.all(|(before, now): (&ConnectionStatus, &ConnectionStatus)| {
            let is_excluded = excluded_pods.contains(&now.pod);
            assert!(is_excluded || now.close_reason.is_none(), "{now:?}");
            is_excluded || now.bytes_received > before.bytes_received
        })
    });
}

/// Returns the names of the responding pods, in request order.
pub fn responder_names(answers: Vec<naru_lab::Result<PodResponse>>) -> Vec<String> {
    answers
        .into_iter()
        .map(|answer| answer.unwrap().pod)
        .collect()
}

/// Asserts that `order` consists of two identical round-robin cycles over `pods`.
#[track_caller]
pub fn assert_round_robin(order: &[String], pods: &[PodSpec]) {
    let half = pods.len();
    assert_eq!(order.len(), 2 * half);
    assert_eq!(
        order[..half],
        order[half..],
        "the second cycle must repeat the first"
    );
    assert_same_pods(&order[..half], pods);
}

/// Asserts that `names` contains exactly the names of `pods`, ignoring order and duplicates.
#[track_caller]
pub fn assert_same_pods<'a>(names: impl IntoIterator<Item = &'a String>, pods: &[PodSpec]) {
    let names: BTreeSet<&String> = names.into_iter().collect();
    assert_eq!(names, pods.iter().map(|pod| &pod.name).collect());
}
