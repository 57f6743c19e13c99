//! Runs the upstream Kubernetes `[sig-network]` e2e tests on a lab cluster. Naru replaces MetalLB,
//! and either runs alongside kube-proxy or replaces it too.
//!
//! A single Ginkgo run executes all upstream tests. Each result is then reported as a separate Rust
//! test.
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
use naru_lab::{
    IpFamilies, KubeCluster, KubeOptions, KubeProxyMode, Lab, PodNetwork, Topology, UPLINK,
};
use serde_json::Value;

/// The first and last address of the pool for LoadBalancer Services.
const POOL_RANGE: [Ipv4Addr; 2] = [
    Ipv4Addr::new(192, 168, 56, 11),
    Ipv4Addr::new(192, 168, 56, 40),
];
/// The number of tests that run in parallel. The tests spend most of their time waiting.
const PARALLEL_TESTS: u32 = 8;
/// The file name of Ginkgo's JSON report.
const REPORT_FILE: &str = "conformance.json";
/// The interval between agent restarts with `--restart-agents`.
const RESTART_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the upstream Kubernetes network e2e tests
#[derive(Parser)]
struct Args {
    /// A regular expression that selects tests by name; by default, all tests relevant to Naru
    #[arg(value_name = "REGEX")]
    focus: Option<String>,
    /// The IP families of the cluster's nodes, pods and Services
    #[arg(long, value_enum, default_value_t, value_name = "FAMILIES")]
    ip_families: IpFamilies,
    /// The pod network [default: flannel in an IPv4-only cluster, otherwise lab]
    #[arg(long, value_enum, value_name = "NETWORK")]
    pod_network: Option<PodNetwork>,
    /// Run kube-proxy in this mode
    #[arg(long, value_enum, default_value_t, value_name = "MODE")]
    kube_proxy: KubeProxyMode,
    /// The number of nodes, which are spread over three zones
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

    /// Returns a label for the cluster configuration: pod network, kube-proxy mode and IP families.
    fn cluster_label(&self) -> String {
        let (network, families) = (self.pod_network().name(), self.ip_families.name());
        format!(
            "{network}, kube-proxy {}, {families}",
            self.kube_proxy.name()
        )
    }

    /// Returns the path of an output file that is kept after the run. The name includes the cluster
    /// configuration, so runs with different configurations can be concurrent.
    fn output_file(&self, extension: &str) -> PathBuf {
        let cluster = self.cluster_label().replace(',', "").replace(' ', "-");
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("conformance-{cluster}.{extension}"))
    }
}

/// The result of one upstream test.
struct TestOutcome {
    name: String,
    /// The text of the test's outermost Ginkgo container, which related tests share.
    group: String,
    /// The Ginkgo state, such as `passed`, `failed` or `skipped`.
    state: String,
    /// The failure message, or the reason for skipping. Empty if the test passed.
    message: String,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let Some(e2e_binary) = env::var_os("NARU_CONFORMANCE") else {
        eprintln!("this needs the Kubernetes binaries: cargo xtask test conformance");
        return ExitCode::FAILURE;
    };
    let report = run_upstream_tests(Path::new(&e2e_binary), &args);
    fs::write(args.output_file("json"), &report).unwrap();
    let report = serde_json::from_str(&report).unwrap();
    if args.focus.is_none() {
        page::update_results_page(&args.cluster_label(), &report);
    }
    let trials = parse_outcomes(&report).into_iter();
    let trials = trials.map(|outcome| {
        let is_skipped = outcome.state == "skipped";
        let trial = Trial::test(outcome.name, move || match outcome.state.as_str() {
            "passed" => Ok(()),
            _ => Err(outcome.message.into()),
        });
        trial.with_ignored_flag(is_skipped)
    });
    libtest_mimic::run(&Arguments::default(), trials.collect()).exit_code()
}

/// Starts a cluster and runs the default selection of tests, or those that match the given regular
/// expression. Returns Ginkgo's JSON report.
fn run_upstream_tests(e2e_binary: &Path, args: &Args) -> String {
    let path = |name| PathBuf::from(env::var_os(name).expect(name));
    let kube = KubeCluster::start(KubeOptions {
        pod_network: args.pod_network(),
        kube_proxy: args.kube_proxy,
        topology: Topology::with_node_count(args.nodes).with_ip_families(args.ip_families),
        ..KubeOptions::new(
            path("NARU_BIN"),
            path("NARU_IMAGE"),
            path("NARU_CONTROLPLANE"),
        )
    })
    .unwrap();
    kube.install_coredns().unwrap();
    kube.add_pool(POOL_RANGE).unwrap();
    // The traffic distribution tests need zone labels.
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
    move_client_off_subnet(kube.lab());
    let dir = kube.lab().dir();
    let client = kube.lab().netns("client");
    let mut command = client.command(path("NARU_CONTROLPLANE").join("ginkgo"));
    command
        .args(["run", "-v", "--no-color", "--timeout=3h"])
        .arg(format!("--procs={PARALLEL_TESTS}"))
        .arg(format!(
            "--focus={}",
            args.focus.as_deref().unwrap_or(selection::FOCUS)
        ))
        .arg(format!(
            "--skip={}",
            selection::skip_pattern(args.ip_families, args.pod_network())
        ))
        .arg(format!("--json-report={REPORT_FILE}"))
        .arg(format!("--output-dir={}", dir.display()))
        .arg(e2e_binary)
        .arg("--")
        .arg(format!(
            "--kubeconfig={}",
            kube.control_plane().kubeconfig_path().display()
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
        run_with_progress(command, &args.output_file("log"));
        drop(done);
    });
    fs::read_to_string(dir.join(REPORT_FILE)).expect("Ginkgo's JSON report")
}

/// Gives the client source addresses outside the nodes' subnets, as if it were behind a router. An
/// upstream test mistakes any address in those subnets for a node's address.
fn move_client_off_subnet(lab: &Lab) {
    let topology = lab.topology();
    let client_machine = &topology.clients[0];
    let lan = IpFamilies::DualStack.map_subnet(topology.lan_subnet);
    let routers = IpFamilies::DualStack.map_address(client_machine.address);
    let families = ["172.31.0.1", "fd01::1"].into_iter().zip(lan).zip(routers);
    for ((address, lan), router) in families {
        // An IPv4-only lab has no IPv6 route to replace.
        if router.is_ipv6() && topology.ip_families == IpFamilies::Ipv4 {
            continue;
        }
        // Take precedence over the kernel's connected route, whose metric is 256 for IPv6 and 0 for
        // IPv4.
        let metric = u8::from(router.is_ipv6());
        let commands = format!(
            "address add {address} dev lo\n\
             route replace {lan} dev {UPLINK} src {address} metric {metric}\n"
        );
        lab.netns(&client_machine.name)
            .run_ip_batch(&commands)
            .unwrap();
        for node in &topology.nodes {
            let route = format!("route add {address} via {router}\n");
            lab.netns(&node.name).run_ip_batch(&route).unwrap();
        }
    }
}

/// Performs a rolling restart of all agents at a fixed interval, until the sender of `is_done` is
/// dropped.
fn restart_agents(kube: &KubeCluster, is_done: &Receiver<()>) {
    let mut began = Instant::now();
    let time_until_restart = |began: Instant| RESTART_INTERVAL.saturating_sub(began.elapsed());
    while is_done.recv_timeout(time_until_restart(began)) == Err(RecvTimeoutError::Timeout) {
        began = Instant::now();
        let agents = "daemonset/naru-agent -n naru-system";
        for step in ["restart", "status --timeout=50s"] {
            if let Err(error) = kube.kubectl(&format!("rollout {step} {agents}")) {
                println!("{error}");
            }
        }
    }
}

/// Runs Ginkgo, writes its standard output to the file `log`, and prints a line for each finished
/// test.
fn run_with_progress(mut command: Command, log: &Path) {
    println!("the test output is in {}", log.display());
    let mut log = File::create(log).unwrap();
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let (mut finished, mut result_line) = (0, None);
    for line in output.lines().map_while(Result::ok) {
        writeln!(log, "{line}").unwrap();
        // The test's name is on the line after its result line.
        if let Some(result_line) = result_line.take() {
            finished += 1;
            println!("{finished:>4} {result_line} {line}");
        }
        result_line = line.starts_with("• [").then_some(line);
    }
    child.wait().unwrap();
}

/// Extracts the outcomes of the selected tests from Ginkgo's report.
fn parse_outcomes(report: &Value) -> Vec<TestOutcome> {
    let specs = report[0]["SpecReports"].as_array().into_iter().flatten();
    let tests = specs.filter(|spec| spec["LeafNodeType"] == "It");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let outcomes = tests.filter_map(|spec| {
        let message = text(&spec["Failure"]["Message"]);
        let state = text(&spec["State"]);
        // Ginkgo reports tests outside the selection as skipped or pending, without a message.
        if matches!(&*state, "skipped" | "pending") && message.is_empty() {
            return None;
        }
        let containers = spec["ContainerHierarchyTexts"].as_array();
        let names = containers.into_iter().flatten().map(text);
        let names: Vec<_> = names.chain([text(&spec["LeafNodeText"])]).collect();
        Some(TestOutcome {
            name: names.join(" "),
            group: names[0].clone(),
            state,
            message,
        })
    });
    outcomes.collect()
}
