//! Three API servers behind the address of `naru api-server-manifest`, with kubelets that know only
//! that address, and with the DaemonSet on the same nodes.
//!
//! Under loops of `kubectl get` and open watches, the test cuts a server off from etcd, kills a
//! server, and switches off the owner. Watches and later requests must end within a second after
//! the checks have noticed. kubectl itself pauses for a second before it repeats a reset request.

use std::{
    fs,
    net::Ipv4Addr,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use naru_lab::{KubeCluster, KubeOptions, Process, retry_until_ok};
use naru_tests::start_page::{find_code_block, find_inline_code};

use crate::harness::{
    NODES, WAIT_TIMEOUT, control_plane_dir, default_options, deploy_nest_server, kubectl,
    naru_binary, run_on_workstation, start_cluster,
};

const VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 10);
const CLIENT: &str = "client";
/// The longest wait of a request after the health check has noticed a fault.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// The pause after which `kubectl get` repeats a request whose connection was reset.
const KUBECTL_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The age from which a connection is known to the next owner of the address.
const REPLICATION_DELAY: Duration = Duration::from_millis(500);

/// One run of `kubectl get`.
#[derive(Debug)]
struct Request {
    started_at: Instant,
    ended_at: Instant,
    outcome: Result<(), String>,
}

/// Stops the loops of `kubectl get`, also if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn server_of(kube: &KubeCluster, node: &str) -> String {
    format!(
        "{}:6443",
        kube.lab().topology().machine_address(node).unwrap()
    )
}

/// Returns a shell script that runs `kubectl` as a process of `machine`.
fn kubectl_script(kube: &KubeCluster, machine: &str, args: &str) -> String {
    let join_cgroup = kube.node_cgroup(machine).map_or(String::new(), |cgroup| {
        format!("echo $$ > {}", cgroup.procs_file().display())
    });
    format!(
        "{join_cgroup}\nexec {}/kubectl --kubeconfig {} --cache-dir {}/cache {args}",
        control_plane_dir().display(),
        kube.control_plane().kubeconfig_path().display(),
        kube.lab().dir().display(),
    )
}

fn get_nodes(kube: &KubeCluster, machine: &str) -> Request {
    let script = kubectl_script(kube, machine, "get nodes --request-timeout=20s");
    let started_at = Instant::now();
    let outcome = kube.lab().netns(machine).run_shell(&script);
    Request {
        started_at,
        ended_at: Instant::now(),
        outcome: outcome.map(drop).map_err(|error| error.to_string()),
    }
}

fn find_owner(kube: &KubeCluster) -> &'static str {
    let announces = |node: &&str| {
        let status = kube
            .api_server_agent(node)
            .unwrap()
            .run_cli_json(&["status"]);
        status.is_ok_and(|status| status["announced"][0]["vip"] == VIP.to_string())
    };
    NODES.into_iter().find(announces).expect("an owner")
}

/// Returns whether the agent of `node` considers the API server of `server_node` healthy. It reads
/// the log, because `naru backends` is too slow on a busy machine to tell when that has changed.
fn is_healthy(kube: &KubeCluster, node: &str, server_node: &str) -> bool {
    let log = kube.read_api_server_agent_log(node).unwrap();
    let server = server_of(kube, server_node);
    let last_change = |change| log.rfind(&format!("{server} is {change}"));
    last_change("healthy again") >= last_change("unhealthy")
}

fn wait_until_all_are_healthy(kube: &KubeCluster) {
    for (node, server_node) in NODES
        .iter()
        .flat_map(|node| NODES.map(|other| (node, other)))
    {
        let is_up = || {
            is_healthy(kube, node, server_node)
                .then_some(())
                .ok_or(server_node)
        };
        retry_until_ok(WAIT_TIMEOUT, is_up).unwrap();
    }
}

/// Opens watches from `machine` until one reaches the API server of `server_node`.
fn open_watch(kube: &KubeCluster, machine: &str, server_node: &str) -> Process {
    let (namespace, server) = (kube.lab().netns(machine), server_of(kube, server_node));
    let script = kubectl_script(kube, machine, "get namespaces --watch");
    for _ in 0..30 {
        let log = kube
            .lab()
            .dir()
            .join(format!("watch-{machine}-{server_node}.log"));
        fs::write(&log, "").unwrap();
        let watch = namespace
            .spawn_process("sh", &["-ec", &script], &log)
            .unwrap();
        wait_for_output(&watch, "default");
        let pid = watch.pid().unwrap();
        let socket = namespace
            .run_shell(&format!("ss -Htnp | grep pid={pid},"))
            .unwrap();
        let addresses: Vec<&str> = socket.split_whitespace().skip(3).take(2).collect();
        let owner = kube.api_server_agent(find_owner(kube)).unwrap();
        let flows = owner.run_cli_json(&["flows"]).unwrap();
        let mut flows = flows["flows"].as_array().unwrap().iter();
        if addresses[1] == server
            || flows.any(|flow| flow["client"] == addresses[0] && flow["backend"] == server)
        {
            return watch;
        }
    }
    panic!("no watch from {machine} has reached {server}");
}

#[track_caller]
fn wait_for_output(watch: &Process, text: &str) {
    let has_text = || {
        Some(watch.read_log())
            .filter(|log| !log.contains(text))
            .map_or(Ok(()), Err)
    };
    retry_until_ok(Duration::from_secs(10), has_text).unwrap();
}

/// Waits until the other nodes' checks have noticed the failure of `victim`. Returns the last time
/// at which one had not, so the true time is a little later.
fn wait_until_noticed(kube: &KubeCluster, victim: &str, injected_at: Instant) -> Instant {
    let mut unnoticed_at = injected_at;
    for node in NODES.into_iter().filter(|node| *node != victim) {
        while let asked_at = Instant::now()
            && is_healthy(kube, node, victim)
        {
            assert!(
                injected_at.elapsed() < WAIT_TIMEOUT,
                "{node} has not noticed"
            );
            unnoticed_at = asked_at;
            sleep(Duration::from_millis(10));
        }
    }
    unnoticed_at
}

/// Injects a fault of `victim` under a loop of `kubectl get` and an open watch, both on the client
/// and on the node `bystander`, and asserts that nothing waits once the checks have noticed.
fn assert_nothing_waits(
    kube: &KubeCluster,
    (victim, bystander): (&str, &str),
    fault: &str,
    inject: impl FnOnce() + Send,
) {
    wait_until_all_are_healthy(kube);
    let is_owner_lost = find_owner(kube) == victim;
    let watches = [CLIENT, bystander].map(|machine| open_watch(kube, machine, victim));
    let is_stopped = &AtomicBool::new(false);
    let repeat_get = |machine| {
        let mut requests = Vec::new();
        while !is_stopped.load(Ordering::Relaxed) {
            requests.push(get_nodes(kube, machine));
            sleep(Duration::from_millis(100));
        }
        requests
    };
    thread::scope(|scope| {
        let stop_loops = StopOnDrop(is_stopped);
        let loops = [CLIENT, bystander].map(|machine| scope.spawn(move || repeat_get(machine)));
        sleep(2 * REPLICATION_DELAY);
        assert!(watches.iter().all(Process::is_running));
        let injected_at = Instant::now();
        scope.spawn(inject);
        let noticed_at = wait_until_noticed(kube, victim, injected_at);
        let settled_at = Instant::now();
        for watch in &watches {
            let time_left = MAX_WAIT.saturating_sub(noticed_at.elapsed());
            watch.wait_for_exit(time_left).expect(fault);
        }
        let watches_ended_after = noticed_at.elapsed();
        sleep(3 * MAX_WAIT);
        drop(stop_loops);
        let requests = loops.map(|thread| thread.join().unwrap());
        for requests in &requests {
            assert!(
                requests
                    .iter()
                    .any(|request| request.started_at > settled_at)
            );
        }
        let mut longest_wait = Duration::ZERO;
        for request in requests.iter().flatten() {
            let wait = request.ended_at - request.started_at.max(noticed_at);
            let is_unreplicated = request.started_at + REPLICATION_DELAY > injected_at
                && request.started_at < injected_at;
            if request.started_at > settled_at {
                assert!(
                    request.outcome.is_ok() && wait < MAX_WAIT,
                    "{fault}: {request:?}"
                );
            } else if !(is_owner_lost && is_unreplicated) {
                assert!(
                    wait < MAX_WAIT + KUBECTL_RETRY_PAUSE,
                    "{fault}: {request:?}"
                );
            }
            longest_wait = longest_wait.max(wait);
        }
        let failed = requests
            .iter()
            .flatten()
            .filter(|request| request.outcome.is_err());
        println!(
            "{fault}: noticed after {:.2?}; from then, the watches ended within \
             {watches_ended_after:.2?} and kubectl get within {longest_wait:.2?}; {} of {} failed",
            noticed_at - injected_at,
            failed.count(),
            requests.iter().flatten().count(),
        );
    });
}

#[track_caller]
fn assert_kubelet_renews_lease(kube: &KubeCluster, node: &str) {
    let get = format!("-n kube-node-lease get lease {node} -o jsonpath={{.spec.renewTime}}");
    let before = kubectl(kube, &get);
    let is_renewed = || (kubectl(kube, &get) != before).then_some(()).ok_or(node);
    retry_until_ok(Duration::from_secs(10), is_renewed).unwrap();
}

fn assert_k3s_manifest_is_valid(kube: &KubeCluster) {
    let file = kube.lab().dir().join("k3s.yaml");
    let status = Command::new(naru_binary())
        .args("api-server-manifest k3s --vip fd00::10 --server fd00::1,fd00::2".split(' '))
        .args(["--", "--metrics=[::1]:7950"])
        .stdout(Stdio::from(fs::File::create(&file).unwrap()))
        .status();
    assert!(status.unwrap().success());
    kubectl(
        kube,
        &format!("apply --dry-run=server -f {}", file.display()),
    );
}

/// Runs the commands of docs/api-server.md that print the manifests and show the servers' health.
fn run_commands_of_manual(kube: &KubeCluster) {
    let page = include_str!("../../../docs/api-server.md");
    for tool in ["kubeadm", "k3s"] {
        let script = format!(
            "naru() {{ {} \"$@\"; }}\n{}kubectl apply --dry-run=server -f naru-api-server.yaml",
            naru_binary().display(),
            find_code_block(page, &format!("api-server-manifest {tool}"))
        );
        run_on_workstation(kube, &script);
    }
    let backends = run_on_workstation(kube, find_inline_code(page, "kubectl -n kube-system exec"));
    for node in &kube.lab().topology().nodes {
        assert!(backends.contains(&node.address.to_string()), "{backends}");
    }
}

#[test]
fn no_request_waits_when_a_server_is_unready_or_stops_or_the_owner_is_switched_off() {
    let kube = &start_cluster(KubeOptions {
        api_server_vip: Some(VIP),
        ..default_options()
    });
    assert_k3s_manifest_is_valid(kube);
    let url = deploy_nest_server(kube, 2);
    for machine in NODES.into_iter().chain([CLIENT]) {
        get_nodes(kube, machine).outcome.unwrap();
    }
    let pods = kubectl(kube, "-n kube-system get pods -l app=naru-api-server");
    assert_eq!(pods.matches("Running").count(), 3, "{pods}");
    run_commands_of_manual(kube);
    let owner = find_owner(kube);
    let others: Vec<&str> = NODES.into_iter().filter(|node| *node != owner).collect();
    let (victim, bystander) = (others[0], others[1]);

    // Without etcd, the server keeps its connections open and answers no request.
    let nft = |command: &str| kube.lab().netns(victim).run("nft", &[command]).unwrap();
    assert_nothing_waits(kube, (victim, owner), "unready", || {
        nft(
            "table ip fault { chain out { type filter hook output priority 0; tcp dport 2379 drop; }; }",
        );
    });
    nft("delete table ip fault");

    assert_nothing_waits(kube, (victim, bystander), "stopped", || {
        kube.stop_api_server_on(victim).unwrap();
    });
    kube.start_api_server_on(victim).unwrap();

    wait_until_all_are_healthy(kube);
    let unaffected_watch = open_watch(kube, CLIENT, bystander);
    assert_nothing_waits(kube, (owner, bystander), "switched off", || {
        kube.power_off(owner).unwrap();
    });
    kubectl(kube, "create namespace after-failover");
    wait_for_output(&unaffected_watch, "after-failover");
    for node in others {
        assert_kubelet_renews_lease(kube, node);
    }
    let curl = format!("curl -sSf --max-time 2 {url}");
    retry_until_ok(WAIT_TIMEOUT, || kube.lab().netns(CLIENT).run_shell(&curl)).unwrap();
}
