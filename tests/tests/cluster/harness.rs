//! Helpers that start a lab cluster with Naru installed, query it, and send traffic to it.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::Write,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};

use naru_lab::{
    KubeCluster, KubeOptions, Lab, LoadGenerator, LoadOptions, PullableNaru, RequestStats,
    retry_until_ok,
};
pub use naru_tests::naru_binary;

/// The timeout of every wait. It allows for agents taking up to a minute to reconnect to a
/// restarted API server.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The node names of the default cluster.
pub const NODES: [&str; 3] = ["nuc01", "nuc02", "nuc03"];

/// The node-local address at which agents serve metrics, if metrics are enabled.
const METRICS_ADDRESS: &str = "127.0.0.1:7948";

/// The default IPAddressPool and L2Advertisement, with the addresses that the tutorials configure
/// for MetalLB.
pub const POOL: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: nginx-ip-range, namespace: naru-system}
spec: {addresses: [192.168.56.11-192.168.56.13]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: nginx-ip-range, namespace: naru-system}
spec: {ipAddressPools: [nginx-ip-range]}
";

/// Returns the options of the default three-node cluster.
pub fn default_options() -> KubeOptions {
    KubeOptions::new(naru_binary(), image_archive(), control_plane_dir())
}

/// Starts the default three-node cluster and applies the default pool.
pub fn start_default_cluster() -> KubeCluster {
    start_cluster(default_options())
}

/// Starts the default cluster and pool, with agents that serve metrics on each node's loopback
/// address.
pub fn start_cluster_with_metrics() -> KubeCluster {
    start_cluster(KubeOptions {
        agent_args: vec!["--metrics".to_owned(), METRICS_ADDRESS.to_owned()],
        ..default_options()
    })
}

/// Fetches the Prometheus metrics page of a node's agent.
pub fn scrape_metrics(kube: &KubeCluster, node: &str) -> String {
    let curl = format!("curl -sS --max-time 5 http://{METRICS_ADDRESS}/metrics");
    kube.run_on_node(node, &curl).unwrap()
}

/// Returns the value of the first sample of metric `name` whose line contains `label`.
#[track_caller]
pub fn metric_value(page: &str, name: &str, label: &str) -> f64 {
    let mut lines = page.lines().filter(|line| line.starts_with(name));
    let line = lines.find(|line| line.contains(label));
    let line = line.unwrap_or_else(|| panic!("no {name} of {label}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Starts a cluster and applies the default pool.
pub fn start_cluster(options: KubeOptions) -> KubeCluster {
    let kube = KubeCluster::start(options).unwrap();
    kube.apply_yaml(POOL).unwrap();
    kube
}

/// Runs `kubectl` with space-separated arguments and returns its output. Panics if it fails.
#[track_caller]
pub fn kubectl(kube: &KubeCluster, args: &str) -> String {
    kube.kubectl(args).unwrap()
}

/// Starts a cluster without Naru, whose nodes can pull no image of it.
pub fn start_cluster_without_naru(options: KubeOptions) -> KubeCluster {
    let options = KubeOptions {
        installs_naru: false,
        pullable_naru: PullableNaru::Nothing,
        ..options
    };
    KubeCluster::start(options).unwrap()
}

/// Returns the commands that give a shell the programs of a workstation: `kubectl`, `helm`, and the static
/// program as `naru` and `kubectl-naru`. The tier has done the builds of `cargo xtask`.
pub fn set_up_workstation(lab: &Lab, kubeconfig: &Path) -> String {
    let dir = lab.dir().join("workstation");
    if fs::create_dir(&dir).is_ok() {
        let program = std::env::var_os("NARU_STATIC");
        let program = program.expect("NARU_STATIC names no program: `cargo xtask test cluster`");
        for name in ["naru", "kubectl-naru"] {
            symlink(&program, dir.join(name)).unwrap();
        }
        symlink(
            concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy"),
            dir.join("deploy"),
        )
        .unwrap();
    }
    format!(
        "cd {}; export HOME=$PWD PATH=$PWD:{}:$PATH KUBECONFIG={}
         cargo() {{ shift; [ $1 != install ] || naru \"$@\"; }}\n",
        dir.display(),
        control_plane_dir().display(),
        kubeconfig.display()
    )
}

/// Runs commands of the manual on a workstation, and returns their output. Panics if one fails.
#[track_caller]
pub fn run_on_workstation(kube: &KubeCluster, script: &str) -> String {
    let set_up = set_up_workstation(kube.lab(), &kube.control_plane().kubeconfig_path());
    let client = kube.lab().netns("client");
    client
        .run_shell(&format!("set -e; {set_up}{script}"))
        .unwrap()
}

pub fn scale_deployment(kube: &KubeCluster, app: &str, replicas: usize) {
    kubectl(
        kube,
        &format!("scale deployment {app} --replicas={replicas}"),
    );
}

/// Waits until the rollout of a Deployment is complete.
pub fn wait_for_rollout(kube: &KubeCluster, app: &str) {
    kubectl(
        kube,
        &format!("rollout status deployment {app} --timeout=100s"),
    );
}

/// Creates a Deployment and a LoadBalancer Service for it. Returns the Service's external IP.
pub fn deploy_and_expose(
    kube: &KubeCluster,
    app: &str,
    create_flags: &str,
    expose_flags: &str,
) -> String {
    kubectl(kube, &format!("create deployment {app} {create_flags}"));
    let command = format!("expose deployment {app} --type=LoadBalancer {expose_flags}");
    kubectl(kube, &command);
    wait_for_external_ip(kube, app)
}

/// Deploys and exposes the tutorials' `nest-server`, and waits until all its pods answer. Returns
/// the Service's URL.
pub fn deploy_nest_server(kube: &KubeCluster, replicas: usize) -> String {
    let create = format!("--image=nest-server --replicas={replicas} --port=3000");
    let ip = deploy_and_expose(kube, "nest-server", &create, "--port=80 --target-port=3000");
    let url = format!("http://{ip}/");
    wait_for_responding_pods(kube, &url, replicas);
    url
}

/// Returns the field of a Kubernetes object at the JSONPath `path`, as `kubectl get` prints it.
pub fn get_field(kube: &KubeCluster, object: &str, path: &str) -> String {
    kubectl(kube, &format!("get {object} -o jsonpath={{{path}}}"))
}

pub fn external_ip(kube: &KubeCluster, service: &str) -> String {
    let object = format!("service {service}");
    get_field(kube, &object, ".status.loadBalancer.ingress[0].ip")
}

/// Returns the pod name of the controller that holds the leader Lease.
pub fn controller_leader(kube: &KubeCluster) -> String {
    let lease = "lease naru-controller -n naru-system";
    get_field(kube, lease, ".spec.holderIdentity")
}

/// Force-deletes the pod of the leading controller. Returns the pod's name.
pub fn kill_leader(kube: &KubeCluster) -> String {
    let leader = controller_leader(kube);
    let delete = format!("delete pod {leader} -n naru-system --grace-period=0 --force");
    kubectl(kube, &delete);
    leader
}

/// Waits until a Service has an external IP, and returns that IP.
pub fn wait_for_external_ip(kube: &KubeCluster, service: &str) -> String {
    wait_until("the Service has an external IP", || {
        !external_ip(kube, service).is_empty()
    });
    external_ip(kube, service)
}

/// Starts background HTTP requests, each on a new connection, that run until they are stopped.
pub fn start_load(kube: &KubeCluster, url: &str) -> LoadGenerator {
    let options = LoadOptions {
        connections: 2,
        max_duration: Duration::from_secs(300),
        ..LoadOptions::default()
    };
    kube.lab().client().start_load(url, options)
}

/// Sends `count` requests to `url` and returns the names of the pods that answered.
pub fn responding_pods(kube: &KubeCluster, url: &str, count: usize) -> BTreeSet<String> {
    let answers = kube.lab().client().get_many(url, count).unwrap();
    let pods = answers
        .into_iter()
        .filter_map(|response| Some(response.ok()?.pod));
    pods.collect()
}

/// Asserts that no request to `url` fails, and that exactly `count` distinct pods answer.
#[track_caller]
pub fn assert_responding_pod_count(kube: &KubeCluster, url: &str, count: usize) {
    // Background load shares the round-robin counter, so each request reaches a random pod, as with
    // Maglev. This many requests miss a given pod with a probability below e^-20.
    let responses = kube.lab().client().get_many(url, 20 * count).unwrap();
    let pods: BTreeSet<String> = responses
        .into_iter()
        .map(|response| response.expect("an answer to every request").pod)
        .collect();
    assert_eq!(pods.len(), count, "{pods:?}");
}

/// Waits until exactly `count` distinct pods answer at `url`.
pub fn wait_for_responding_pods(kube: &KubeCluster, url: &str, count: usize) {
    let description = format!("{count} pods answer at {url}");
    wait_until(&description, || {
        responding_pods(kube, url, 4 * count).len() == count
    });
}

/// Returns the pod name and node name of each pod of `app` that is not terminating.
pub fn list_pods(kube: &KubeCluster, app: &str) -> Vec<(String, String)> {
    let command = format!(
        "get pods -l app={app} -o jsonpath={{range.items[*]}}{{.metadata.name}},{{.spec.nodeName}},\
         {{.metadata.deletionTimestamp}};{{end}}"
    );
    let listed = kubectl(kube, &command);
    let listed = listed.split(';').filter(|entry| !entry.is_empty());
    let fields = listed.map(|entry| entry.split(',').collect::<Vec<_>>());
    let live = fields.filter(|columns| columns[2].is_empty());
    live.map(|columns| (columns[0].to_owned(), columns[1].to_owned()))
        .collect()
}

/// Stops the load, and asserts that no request failed and at least one succeeded. Adds the request
/// counts to the run's summary under the name `walkthrough`.
#[track_caller]
pub fn assert_no_request_failed(kube: &KubeCluster, walkthrough: &str, load: LoadGenerator) {
    let tally = stop_and_report_load(walkthrough, load);
    assert_eq!(
        tally.failed,
        0,
        "{:?}\n{}",
        tally.failures,
        format_verdict_counts(kube)
    );
}

/// Stops the load and reports its request counts. Panics if no request was answered.
pub fn stop_and_report_load(walkthrough: &str, load: LoadGenerator) -> RequestStats {
    let tally = load.stop().unwrap();
    report_request_counts(walkthrough, tally.succeeded + tally.failed, tally.failed);
    assert!(
        tally.succeeded > 0,
        "no request was answered: {:?}",
        tally.failures
    );
    tally
}

/// Returns the verdict counters of all agents, which tell whether Naru or a pod refused a request.
fn format_verdict_counts(kube: &KubeCluster) -> String {
    let format_node = |node: &str| {
        let status = kube
            .agent(node)
            .and_then(|agent| agent.run_cli_json(&["status"]));
        match status {
            Ok(status) => format!("{node}: {}", status["verdicts"]),
            Err(error) => format!("{node}: {error}"),
        }
    };
    NODES.map(format_node).join("\n")
}

/// Prints the request counts of a walkthrough, and appends them to the summary file named by
/// `NARU_WALKTHROUGHS`.
pub fn report_request_counts(walkthrough: &str, sent: u64, failed: u64) {
    let line = format!("{walkthrough} {sent} {failed}");
    println!("{line}");
    append_to_summary(&line);
}

/// Prints a measurement, and appends it to the summary file named by `NARU_WALKTHROUGHS`.
pub fn report_measurement(text: &str) {
    println!("{text}");
    append_to_summary(&format!("figure {text}"));
}

fn append_to_summary(line: &str) {
    if let Some(file) = std::env::var_os("NARU_WALKTHROUGHS") {
        let file = File::options().create(true).append(true).open(file);
        writeln!(file.unwrap(), "{line}").unwrap();
    }
}

/// Returns the path of the archive of Naru's container image.
pub fn image_archive() -> PathBuf {
    let archive = std::env::var_os("NARU_IMAGE").map(PathBuf::from);
    archive.expect("NARU_IMAGE names no archive: `cargo xtask test cluster`")
}

/// Returns the directory with the Kubernetes control plane binaries.
pub fn control_plane_dir() -> PathBuf {
    let dir = std::env::var_os("NARU_CONTROLPLANE").map(PathBuf::from);
    dir.expect("NARU_CONTROLPLANE names no directory: `cargo xtask test cluster`")
}

/// Polls until `condition` is true. Panics with `description` on timeout.
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let waited = retry_until_ok(WAIT_TIMEOUT, || condition().then_some(()).ok_or(()));
    assert!(waited.is_ok(), "not within {WAIT_TIMEOUT:?}: {description}");
}
