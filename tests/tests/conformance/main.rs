//! Kubernetes' own network tests, `[sig-network]`, on a cluster of the lab with Naru in the place of
//! MetalLB, and beside kube-proxy or in its place.
//!
//! One run of the upstream program does all of them; each is told here as a test of its own.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

mod page;
mod selection;

use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use libtest_mimic::{Arguments, Trial};
use naru_lab::{IpFamilies, Kube, KubeOptions, KubeProxy, Lab, PodNetwork, Topology, UPLINK};
use serde_json::Value;

/// The addresses that Services get.
const POOL: [Ipv4Addr; 2] = [
    Ipv4Addr::new(192, 168, 56, 11),
    Ipv4Addr::new(192, 168, 56, 40),
];
/// So many tests run at a time: they mostly wait.
const AT_ONCE: u32 = 8;
/// The file with what became of the tests.
const REPORT: &str = "conformance.json";
/// How often agents are started again, where that is asked for.
const RESTARTS: Duration = Duration::from_secs(60);

/// Runs Kubernetes' own network tests
#[derive(Parser)]
struct Args {
    /// The tests to run, as a regular expression for their names; by default, all that concern Naru
    #[arg(value_name = "REGEX")]
    focus: Option<String>,
    /// The IP addresses of the cluster's nodes, pods and Services
    #[arg(long, value_enum, default_value_t, value_name = "FAMILIES")]
    ip_families: IpFamilies,
    /// The software that connects the pods [default: flannel with IPv4 alone, otherwise lab]
    #[arg(long, value_enum, value_name = "NETWORK")]
    pod_network: Option<PodNetwork>,
    /// Run kube-proxy in this mode
    #[arg(long, value_enum, default_value_t, value_name = "MODE")]
    kube_proxy: KubeProxy,
    /// The number of nodes; they are in three zones
    #[arg(long, default_value_t = 3, value_name = "N")]
    nodes: u8,
    /// Restart the agents once a minute while the tests run
    #[arg(long)]
    restart_agents: bool,
}

impl Args {
    fn pod_network(&self) -> PodNetwork {
        self.pod_network.unwrap_or(match self.ip_families {
            IpFamilies::Ipv4 => PodNetwork::Flannel,
            IpFamilies::DualStack | IpFamilies::Ipv6 => PodNetwork::Lab,
        })
    }

    /// Describes the kind of cluster.
    fn cluster(&self) -> String {
        let (network, families) = (self.pod_network().name(), self.ip_families.name());
        format!(
            "{network}, kube-proxy {}, {families}",
            self.kube_proxy.name()
        )
    }

    /// Returns the path of a file that stays after the run. Runs in different kinds of cluster can
    /// take place at the same time.
    fn output_file(&self, extension: &str) -> PathBuf {
        let cluster = self.cluster().replace(',', "").replace(' ', "-");
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("conformance-{cluster}.{extension}"))
    }
}

/// What became of an upstream test.
struct Outcome {
    name: String,
    /// The part of its name that it shares with others.
    group: String,
    /// `passed`, `failed`, `skipped` and others.
    state: String,
    /// What it said, where it failed or was skipped.
    message: String,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let Some(tests) = env::var_os("NARU_CONFORMANCE") else {
        eprintln!("this needs a cluster's programs: cargo xtask test conformance");
        return ExitCode::FAILURE;
    };
    let report = run(Path::new(&tests), &args);
    fs::write(args.output_file("json"), &report).unwrap();
    let report = serde_json::from_str(&report).unwrap();
    if args.focus.is_none() {
        page::update(&args.cluster(), &report);
    }
    let trials = outcomes(&report).into_iter();
    let trials = trials.map(|it| {
        let is_left_out = it.state == "skipped";
        let trial = Trial::test(it.name, move || match it.state.as_str() {
            "passed" => Ok(()),
            _ => Err(it.message.into()),
        });
        trial.with_ignored_flag(is_left_out)
    });
    libtest_mimic::run(&Arguments::default(), trials.collect()).exit_code()
}

/// Runs those that are selected, or those that match; gives ginkgo's report of them.
fn run(tests: &Path, args: &Args) -> String {
    let path = |name| PathBuf::from(env::var_os(name).expect(name));
    let kube = Kube::start(KubeOptions {
        pod_network: args.pod_network(),
        kube_proxy: args.kube_proxy,
        topology: Topology::nuc_of(args.nodes).with_ip_families(args.ip_families),
        ..KubeOptions::new(
            path("NARU_BIN"),
            path("NARU_IMAGE"),
            path("NARU_CONTROLPLANE"),
        )
    })
    .unwrap();
    kube.start_dns().unwrap();
    kube.add_pool(POOL).unwrap();
    // For the tests of traffic distribution.
    for (node, zone) in kube
        .lab()
        .topology()
        .nodes
        .iter()
        .zip(["a", "b", "c"].iter().cycle())
    {
        let label = format!("topology.kubernetes.io/zone={zone}");
        kube.kubectl(&format!("label node {} {label}", node.name))
            .unwrap();
    }
    move_client(kube.lab());
    let dir = kube.lab().dir();
    let client = kube.lab().node("client");
    let mut command = client.command(path("NARU_CONTROLPLANE").join("ginkgo"));
    command
        .args(["run", "-v", "--no-color", "--timeout=3h"])
        .arg(format!("--procs={AT_ONCE}"))
        .arg(format!(
            "--focus={}",
            args.focus.as_deref().unwrap_or(selection::FOCUS)
        ))
        .arg(format!(
            "--skip={}",
            selection::skipped(args.ip_families, args.pod_network())
        ))
        .arg(format!("--json-report={REPORT}"))
        .arg(format!("--output-dir={}", dir.display()))
        .arg(tests)
        .arg("--")
        .arg(format!(
            "--kubeconfig={}",
            kube.plane().kubeconfig().display()
        ))
        .args(["--provider=skeleton", "--node-os-distro=custom"])
        .arg(format!("--num-nodes={}", args.nodes))
        .args([
            "--dump-logs-on-failure=false",
            "--allowed-not-ready-nodes=0",
        ]);
    let (done, is_done) = mpsc::channel::<()>();
    thread::scope(|scope| {
        if args.restart_agents {
            let kube = &kube;
            scope.spawn(move || restart_agents(kube, &is_done));
        }
        follow(command, &args.output_file("log"));
        drop(done);
    });
    fs::read_to_string(dir.join(REPORT)).expect("a report of the tests")
}

/// Has the client ask from addresses outside of the nodes' networks, as if it were behind a router. A test
/// takes an address out of those for that of a node.
fn move_client(lab: &Lab) {
    let topology = lab.topology();
    let from = &topology.clients[0];
    let lan = IpFamilies::DualStack.nets(topology.lan);
    let routers = IpFamilies::DualStack.addresses(from.address);
    let both = ["172.31.0.1", "fd01::1"].into_iter().zip(lan).zip(routers);
    for ((address, lan), router) in both {
        // Where the lab has IPv4 alone, there is no route of IPv6 to change.
        if router.is_ipv6() && topology.ip_families == IpFamilies::Ipv4 {
            continue;
        }
        // Before the kernel's own route, whose metric is 256 for IPv6 and none for IPv4.
        let metric = u8::from(router.is_ipv6());
        let client = format!(
            "address add {address} dev lo\n\
             route replace {lan} dev {UPLINK} src {address} metric {metric}\n"
        );
        lab.node(&from.name).ip(&client).unwrap();
        for node in &topology.nodes {
            let route = format!("route add {address} via {router}\n");
            lab.node(&node.name).ip(&route).unwrap();
        }
    }
}

/// Replaces all agents, one node after the other, again and again.
fn restart_agents(kube: &Kube, is_done: &Receiver<()>) {
    let mut began = Instant::now();
    let pause = |began: Instant| RESTARTS.saturating_sub(began.elapsed());
    while is_done.recv_timeout(pause(began)) == Err(RecvTimeoutError::Timeout) {
        began = Instant::now();
        let agents = "daemonset/naru-agent -n naru-system";
        for step in ["restart", "status --timeout=50s"] {
            if let Err(error) = kube.kubectl(&format!("rollout {step} {agents}")) {
                println!("{error}");
            }
        }
    }
}

/// Runs the upstream program, and prints a line for each test that has ended. All that it says is in a
/// file.
fn follow(mut command: Command, log: &Path) {
    println!("what the tests say is in {}", log.display());
    let mut log = File::create(log).unwrap();
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let (mut ended, mut how) = (0, None);
    for line in output.lines().map_while(Result::ok) {
        writeln!(log, "{line}").unwrap();
        // The line after it has the name.
        if let Some(how) = how.take() {
            ended += 1;
            println!("{ended:>4} {how} {line}");
        }
        how = line.starts_with("• [").then_some(line);
    }
    child.wait().unwrap();
}

/// Those that were to run, of ginkgo's report.
fn outcomes(report: &Value) -> Vec<Outcome> {
    let specs = report[0]["SpecReports"].as_array().into_iter().flatten();
    let tests = specs.filter(|it| it["LeafNodeType"] == "It");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let outcomes = tests.filter_map(|it| {
        let message = text(&it["Failure"]["Message"]);
        let state = text(&it["State"]);
        // Not selected.
        if matches!(&*state, "skipped" | "pending") && message.is_empty() {
            return None;
        }
        let containers = it["ContainerHierarchyTexts"].as_array();
        let names = containers.into_iter().flatten().map(text);
        let names: Vec<_> = names.chain([text(&it["LeafNodeText"])]).collect();
        Some(Outcome {
            name: names.join(" "),
            group: names[0].clone(),
            state,
            message,
        })
    });
    outcomes.collect()
}
