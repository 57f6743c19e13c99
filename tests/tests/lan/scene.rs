//! A lab with the agent on nuc01, and the questions that all scenarios ask.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    ops::Range,
    process::Command,
    time::{Duration, Instant},
};

use naru_lab::{
    Agent, AgentOptions, Answer, Client, ClusterOptions, Connection, Endpoint, HeldOpen, Lab,
    Manifests, PodKind, PodRoutes, ServiceSpec, TUNNEL, Tally, Topology, UPLINK,
};
pub use naru_lab::{NetNs, PodSpec, tutorial_services as services, until};
pub use naru_tests::naru;
use serde_json::Value;

use crate::probe;

/// Where the agent runs.
pub const NODE: &str = "nuc01";
pub const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 101);
/// What it is to the pods of other nodes where those are behind VXLAN.
pub const TUNNEL_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 0);
pub const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 1);
pub const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
/// Where clients find [`services`] over HTTP.
pub const URL: &str = "http://192.168.56.11/";
/// The first of them, as agents list it.
pub const SERVICE: &str = "default/nest-server:80";
/// How long anything may take that is waited for. A loaded machine is slow; what is
/// meant to be quick is measured by its own test.
pub const PATIENCE: Duration = Duration::from_secs(15);
/// The same for an agent to start, which the kernel's verifier takes seconds of a core for.
pub const START: Duration = Duration::from_secs(60);

/// A running lab. The agent ends before the lab does.
pub struct Scene {
    pub agent: Agent,
    pub manifests: Manifests,
    pub lab: Lab,
}

/// A lab without an agent, with the manifests of [`services`] for all its pods.
pub fn set_up(topology: Topology) -> (Lab, Manifests) {
    let lab = Lab::build(topology).unwrap();
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    for service in services() {
        manifests.service(&service).unwrap();
        manifests.endpoints(&service, &lab.topology().pods).unwrap();
    }
    (lab, manifests)
}

/// The class room with so many pods.
pub fn class_room(pods: usize) -> Topology {
    let mut topology = Topology::nuc_without_pods();
    topology.add_pods("nest-server", PodKind::Echo, 3000, pods);
    topology
}

/// Memory for a quarter of a million flows is most of what an agent's maps take to make.
const FEW_FLOWS: [&str; 2] = ["--max-flows", "16384"];

pub fn options(manifests: &Manifests) -> AgentOptions {
    AgentOptions::new(naru())
        .manifests(manifests)
        .args(FEW_FLOWS)
}

pub fn cluster_options() -> ClusterOptions {
    ClusterOptions::new(naru()).args(FEW_FLOWS)
}

impl Scene {
    /// The class room with [`services`] in force.
    pub fn new() -> Self {
        Self::with(Topology::nuc(), &[])
    }

    /// Another topology, with further arguments for the agent.
    pub fn with(topology: Topology, args: &[&str]) -> Self {
        let (lab, manifests) = set_up(topology);
        Self::start(lab, manifests, args)
    }

    /// A lab that is there.
    pub fn start(lab: Lab, manifests: Manifests, args: &[&str]) -> Self {
        Self {
            agent: lab.agent(NODE, options(&manifests).args(args)).unwrap(),
            manifests,
            lab,
        }
    }

    /// So many pods of each of these apps, and these pools; no service yet.
    pub fn with_apps(apps: &[&str], pods: usize, pools: &str, args: &[&str]) -> Self {
        let mut topology = Topology::nuc_without_pods();
        for app in apps {
            topology.add_pods(app, PodKind::Echo, 3000, pods);
        }
        let lab = Lab::build(topology).unwrap();
        let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
        if !pools.is_empty() {
            manifests.write("pools.yaml", pools).unwrap();
        }
        Self::start(lab, manifests, args)
    }

    /// Pods behind VXLAN, with the agent on the uplink and on the tunnel.
    pub fn with_vxlan(topology: Topology) -> Self {
        let args = ["--interface", UPLINK, "--interface", TUNNEL];
        Self::with(topology.with_vxlan(), &args)
    }

    /// Starts the agent anew with these further arguments, as an upgrade does.
    pub fn upgrade(&mut self, args: &[&str]) {
        let options = options(&self.manifests).args(args);
        self.agent.restart_with(options).unwrap();
    }

    /// Where requests come from, as pods elsewhere see it.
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

    /// The pods on the agent's node, or elsewhere.
    pub fn by(&self, local: bool) -> Vec<PodSpec> {
        let pods = self.pods().iter().cloned();
        pods.filter(|pod| (pod.node == NODE) == local).collect()
    }

    /// The first one there.
    pub fn first(&self, local: bool) -> PodSpec {
        self.by(local).remove(0)
    }

    /// The namespace of the agent's node.
    pub fn node(&self) -> &NetNs {
        self.lab.node(NODE)
    }

    pub fn client(&self) -> Client {
        self.lab.client()
    }

    /// So many requests, all of which must be answered; how often by which pod.
    pub fn answers(&self, count: usize) -> BTreeMap<String, u64> {
        answers(&self.lab, URL, count)
    }

    /// So many connections that stay open, with a line now and then.
    pub fn open(&self, count: usize) -> HeldOpen {
        HeldOpen::open(self.lab.node("client"), probe::at(VIP, 80), count).unwrap()
    }

    /// A connection of the client to the virtual IP.
    pub fn connect(&self) -> TcpStream {
        probe::connect(self.lab.node("client"), 0, probe::at(VIP, 80)).unwrap()
    }

    /// Who answers there datagrams from these ports of the client.
    pub fn ask_from(&self, ports: Range<u16>) -> Vec<String> {
        probe::ask_from(self.lab.node("client"), ports, probe::at(VIP, 80))
    }

    /// Who answers there on connections from these ports of the client.
    pub fn who_from(&self, ports: Range<u16>) -> Vec<String> {
        probe::who_from(self.lab.node("client"), ports, probe::at(VIP, 80))
    }

    /// Writes a service with the pods of the same name behind it.
    pub fn expose(&self, service: &ServiceSpec) {
        expose(&self.lab, &self.manifests, service);
    }

    /// Changes the endpoints of both services, and waits until that is in force.
    pub fn set_endpoints<E: Into<Endpoint>>(&self, endpoints: impl IntoIterator<Item = E>) {
        let endpoints: Vec<Endpoint> = endpoints.into_iter().map(Into::into).collect();
        for service in services() {
            let endpoints = endpoints.iter().cloned();
            self.manifests.endpoints(&service, endpoints).unwrap();
        }
        let state = |endpoint: &Endpoint| {
            let word = if endpoint.ready { "ready" } else { "draining" };
            (endpoint.address.to_string(), word.to_owned())
        };
        let wanted = endpoints.iter().flat_map(|it| [state(it), state(it)]);
        let mut wanted: Vec<_> = wanted.collect();
        wanted.sort();
        wait("the endpoints are in force", || {
            let backends = self.json("backends");
            let now = rows(&backends).iter().map(|row| {
                let address: SocketAddr = text(row, "address").parse().unwrap();
                (address.ip().to_string(), text(row, "condition").to_owned())
            });
            let mut now: Vec<_> = now.collect();
            now.sort();
            now == wanted
        });
    }

    /// Changes both services alike, until the agent lists what is new of them.
    pub fn change(&self, how: impl Fn(ServiceSpec) -> ServiceSpec, so: impl Fn(&Value) -> bool) {
        for service in services() {
            self.manifests.service(&how(service)).unwrap();
        }
        wait("the changed services are in force", || {
            rows(&self.json("services")).iter().all(&so)
        });
    }

    /// What `naru` says to these words, as a program reads it.
    pub fn json(&self, words: &str) -> Value {
        json(&self.agent, words)
    }

    /// The same for people.
    pub fn says(&self, words: &str) -> String {
        let words: Vec<&str> = words.split(' ').collect();
        self.agent.cli(&words).unwrap()
    }

    pub fn status(&self) -> Value {
        self.json("status")
    }

    /// The addresses that the agent announces.
    pub fn announced(&self) -> Vec<String> {
        let status = self.status();
        let announced = rows(&status["announced"]).iter();
        announced.map(|it| text(it, "vip").to_owned()).collect()
    }

    /// Packets that left the program in this way at this hook.
    pub fn verdict(&self, hook: &str, verdict: &str) -> u64 {
        let status = self.status();
        let mut counts = rows(&status["verdicts"]).iter();
        let count = counts.find(|it| it["hook"] == hook && it["verdict"] == verdict);
        count.map_or(0, |it| it["packets"].as_u64().unwrap())
    }
}

/// What `naru` says to these words of an agent, as a program reads it.
pub fn json(agent: &Agent, words: &str) -> Value {
    let words: Vec<&str> = words.split(' ').collect();
    agent.json(&words).unwrap()
}

/// Writes a service with the pods of the same name behind it.
pub fn expose(lab: &Lab, manifests: &Manifests, service: &ServiceSpec) {
    let pods = lab.topology().pods_of(&service.name);
    manifests.endpoints(service, pods).unwrap();
    manifests.service(service).unwrap();
}

/// So many requests of the client, all of which must be answered; how often by which pod.
#[track_caller]
pub fn answers(lab: &Lab, url: &str, count: usize) -> BTreeMap<String, u64> {
    let tally = Tally::of(&lab.client().many(url, count).unwrap());
    assert_eq!(tally.failed, 0, "{url}: {:?}", tally.failures);
    tally.by_pod
}

/// A `naru` command with directories of its own, in the namespace of a node.
pub fn naru_on(lab: &Lab, node: &str, args: &[&str]) -> Command {
    let mut command = lab.node(node).command(naru());
    // The lab removes whatever carries its id.
    let pins = format!("/sys/fs/bpf/naru-lab-{}-by-hand", lab.id());
    let state = lab.dir().join("by-hand");
    command.args(args).args(["--pin-dir", &pins, "--state-dir"]);
    command.arg(state);
    command
}

/// Waits until something is so.
#[track_caller]
pub fn wait(what: &str, so: impl FnMut() -> bool) -> Duration {
    wait_for(PATIENCE, what, so)
}

/// The same with another patience.
#[track_caller]
pub fn wait_for(patience: Duration, what: &str, mut so: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    let waited = until(patience, || so().then_some(()).ok_or(()));
    assert!(waited.is_ok(), "after {patience:?} not: {what}");
    began.elapsed()
}

pub fn rows(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

/// The row of a list whose field is this.
#[track_caller]
pub fn row<'a>(list: &'a Value, field: &str, is: &str) -> &'a Value {
    let row = rows(list).iter().find(|it| it[field] == is);
    row.unwrap_or_else(|| panic!("no {field} {is} in {list:#}"))
}

#[track_caller]
pub fn text<'a>(row: &'a Value, field: &str) -> &'a str {
    let text = row[field].as_str();
    text.unwrap_or_else(|| panic!("no {field} in {row}"))
}

/// Asserts that a text has these words.
#[track_caller]
pub fn assert_says(said: &str, words: &[&str]) {
    for word in words {
        assert!(said.contains(word), "no `{word}` in: {said}");
    }
    assert!(!said.contains("panicked"), "{said}");
}

/// Asserts that lines go on coming on connections that stay open, but for those of some pods.
#[track_caller]
pub fn assert_alive(open: &HeldOpen, but: &[String]) {
    let before = open.so_far();
    wait("a line comes on each open connection", || {
        let now = open.so_far();
        let mut pairs = before.iter().zip(&now);
        pairs.all(|(before, now): (&Connection, &Connection)| {
            let excused = but.contains(&now.pod);
            assert!(excused || now.ended.is_none(), "{now:?}");
            excused || now.bytes > before.bytes
        })
    });
}

/// The names of the pods that answered, in order.
pub fn order(answers: Vec<naru_lab::Result<Answer>>) -> Vec<String> {
    answers.into_iter().map(|it| it.unwrap().pod).collect()
}

/// Asserts that every pod is named exactly twice, in turn.
#[track_caller]
pub fn assert_in_turn(order: &[String], pods: &[PodSpec]) {
    let half = pods.len();
    assert_eq!(order.len(), 2 * half);
    assert_eq!(order[..half], order[half..], "the same turn again");
    assert_everyone(&order[..half], pods);
}

/// Asserts that the pods named are exactly these, whatever the order and how often.
#[track_caller]
pub fn assert_everyone<'a>(named: impl IntoIterator<Item = &'a String>, pods: &[PodSpec]) {
    let named: BTreeSet<&String> = named.into_iter().collect();
    assert_eq!(named, pods.iter().map(|pod| &pod.name).collect());
}
