//! Active health checks of backends, and the health endpoints that the agent serves for the node.

mod closed_connections;
mod probes;

use std::{
    io::ErrorKind,
    net::TcpListener,
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{LoadOptions, Topology};
use serde_json::Value;

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    probe,
    scene::{
        self, NODE, NODE_ADDRESS, Scene, TCP_SERVICE, URL, VIP, find_row, json_rows, services,
        string_field, wait_until,
    },
};

/// Starts the default scene with the given health check on the TCP Service, and waits until all
/// backends are healthy.
fn start_with_health_check(check: &str) -> Scene {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let [service, _] = services();
    let service = service.with_annotation("naru.dev/health-check", check);
    manifests.write_service(&service).unwrap();
    let scene = Scene::start_agent(lab, manifests, &[]);
    wait_until("all backends are healthy", || {
        pods_in_health_state(&scene, "healthy").len() == 5
    });
    scene
}

fn tcp_backends(scene: &Scene) -> Vec<Value> {
    let mut backends = json_rows(&scene.cli_json("backends")).to_vec();
    backends.retain(|row| row["service"] == TCP_SERVICE);
    backends
}

/// Returns the names of the pods whose health state is `state`.
fn pods_in_health_state(scene: &Scene, state: &str) -> Vec<String> {
    let mut matching = tcp_backends(scene);
    matching.retain(|row| row["health"]["state"] == state);
    matching
        .iter()
        .map(|row| string_field(row, "name").to_owned())
        .collect()
}

#[test]
fn a_killed_backend_is_excluded_after_its_failure_threshold_and_restored_when_healthy() {
    let scene = start_with_health_check("http:/ interval=100ms timeout=1s rise=3 fall=3");
    for local in [true, false] {
        let victim = scene.first_pod(local).name;
        let is_in_state = |state: &str| pods_in_health_state(&scene, state).contains(&victim);
        let load = scene.client().start_load(URL, LoadOptions::default());
        sleep(Duration::from_millis(300));
        assert_eq!(load.snapshot().failed, 0, "{:?}", load.snapshot().failures);

        let died = Instant::now();
        scene.lab.pod(&victim).kill().unwrap();
        wait_until("the pod is marked unhealthy", || is_in_state("unhealthy"));
        let took = died.elapsed();
        // Detection takes three checks at 100 ms intervals.
        assert!(took > Duration::from_millis(150), "{took:?}: too soon");
        // Requests in flight may still fail.
        sleep(Duration::from_millis(300));
        let before = load.snapshot();
        let assert_no_new_failures = || {
            let tally = load.snapshot();
            assert_eq!(tally.failed, before.failed, "{:?}", tally.failures);
            tally
        };
        wait_until("requests keep succeeding", || {
            assert_no_new_failures().succeeded > before.succeeded + 200
        });
        println!("{} requests failed in {took:?}", before.failed);

        // The health state survives an agent restart, so no client request goes to the dead pod.
        scene.agent.restart().unwrap();
        assert!(is_in_state("unhealthy"));
        let table = scene.cli_text("backends");
        let words = [TCP_SERVICE, &victim, "unhealthy"];
        let row = |line: &str| words.iter().all(|word| line.contains(word));
        assert!(table.lines().any(row), "{table}");
        sleep(Duration::from_millis(500));
        assert_no_new_failures();

        scene.lab.pod(&victim).start().unwrap();
        wait_until("the pod is healthy again", || is_in_state("healthy"));
        let request_count = || load.snapshot().responses_by_pod[&victim];
        let before = request_count();
        wait_until("the pod gets requests again", || request_count() > before);
        assert_no_new_failures();
        load.stop().unwrap();
    }
}

#[test]
fn an_unresponsive_backend_is_excluded_and_clients_are_refused_when_all_are_unhealthy() {
    let scene = start_with_health_check("tcp interval=100ms timeout=100ms rise=1 fall=2");
    let silent = scene.first_pod(false).name;
    let open = scene.connect();
    scene
        .lab
        .netns(&silent)
        .run_ip_batch("link set eth0 down")
        .unwrap();
    wait_until("the silent pod is marked unhealthy", || {
        pods_in_health_state(&scene, "unhealthy") == [silent.clone()]
    });
    assert!(!scene.count_responses(50).contains_key(&silent));

    // With all backends unhealthy, clients must be refused rather than left to time out.
    for other in scene.pods().iter().filter(|pod| pod.name != silent) {
        scene.lab.pod(&other.name).kill().unwrap();
    }
    wait_until("all backends are unhealthy", || {
        pods_in_health_state(&scene, "unhealthy").len() == 5
    });
    let client = scene.lab.netns("client");
    let kind = probe::expect_failure(|| probe::connect(client, 0, probe::socket_addr(VIP, 80)));
    assert_eq!(kind, ErrorKind::ConnectionRefused);
    let services = scene.cli_json("services");
    let listed = find_row(&services, "name", TCP_SERVICE);
    assert!(listed["backends"] == 0 && listed["slots"] == 0, "{listed}");
    drop(open);

    // Removing the annotation stops the checks, and backends revert to the readiness in their
    // EndpointSlice.
    scene
        .manifests
        .write_service(&scene::services()[0])
        .unwrap();
    wait_until("the backends are no longer checked", || {
        let mut all = tcp_backends(&scene).into_iter();
        all.all(|row| row["health"].is_null() && row["condition"] == "ready")
    });
}

#[test]
fn healthz_returns_503_for_a_node_being_deleted_while_livez_stays_200() {
    let address = format!("{NODE_ADDRESS}:10256");
    let scene = Scene::with_topology(scene::topology_with_pods(1), &["--healthz", &address]);
    let http_status = |path: &str| {
        let curl = "curl -sS --max-time 5 -o /dev/null -w '%{http_code}'";
        let line = format!("{curl} http://{address}/{path}");
        scene.lab.netns("client").run_shell(&line).unwrap()
    };
    assert_eq!(
        [http_status("healthz"), http_status("livez")],
        ["200", "200"]
    );
    let node = "apiVersion: v1\nkind: Node\nmetadata: {name: NODE}\nspec:\n  taints:\n  - \
                {key: ToBeDeletedByClusterAutoscaler, effect: NoSchedule}\nstatus:\n  addresses:\n  \
                - {type: InternalIP, address: ADDRESS}\n";
    let node = node
        .replace("NODE", NODE)
        .replace("ADDRESS", &NODE_ADDRESS.to_string());
    let assert_healthz_becomes = |node: &str, code: &str| {
        scene.manifests.write_file("node.yaml", node).unwrap();
        wait_until("/healthz reflects the Node object", || {
            http_status("healthz") == code
        });
        assert_eq!(http_status("livez"), "200");
    };
    assert_healthz_becomes(&node, "503");
    let other_taint = node.replace("ToBeDeletedByClusterAutoscaler", "other");
    assert_healthz_becomes(&other_taint, "200");
    // This node's Node object is deleted while another node's exists.
    assert_healthz_becomes(&other_taint.replace(NODE, "nuc02"), "503");
}

#[test]
fn the_health_check_node_port_reports_the_number_of_local_endpoints() {
    const PORT: u16 = 30_999;
    let scene = Scene::new();
    let bind_port = || TcpListener::bind((NODE_ADDRESS, PORT)).unwrap();
    let taken = scene.node().run_inside(bind_port).unwrap();
    let [service, _] = services();
    let local = service
        .clone()
        .with_spec_field("externalTrafficPolicy", "Local");
    let local = local.with_spec_field("healthCheckNodePort", &PORT.to_string());
    scene.manifests.write_service(&local).unwrap();
    let status = || scene.status().to_string();
    let finding = wait_for_own_finding(
        &scene.agent,
        "health-port-unavailable",
        "warning",
        "default/nest-server",
    );
    assert!(
        finding.to_string().contains("192.168.56.101:30999"),
        "{finding}"
    );
    drop(taken);

    // Returns the HTTP status and the number of local endpoints, or `None` if nothing listens.
    let query = || {
        let curl = "curl -sS --max-time 5 -w '%{http_code}'";
        let line = format!("{curl} http://{NODE_ADDRESS}:{PORT}/healthz");
        let text = scene.lab.netns("client").run_shell(&line).ok()?;
        let (body, code) = text.rsplit_once('\n')?;
        let body: Value = serde_json::from_str(body).unwrap();
        assert_eq!(body["service"]["name"], "nest-server");
        Some((
            code.parse::<u16>().unwrap(),
            body["localEndpoints"].as_u64()?,
        ))
    };
    let (local_pods, remote_pods) = (scene.pods_by_locality(true), scene.pods_by_locality(false));
    wait_until("the local endpoints are reported", || {
        query() == Some((200, local_pods.len() as u64))
    });
    wait_until_cleared(&scene.agent, "health-port-unavailable");
    assert!(!status().contains("30999"), "{}", status());
    scene.set_endpoints(&remote_pods);
    wait_until("no local endpoint is reported", || {
        query() == Some((503, 0))
    });
    scene.set_endpoints(&local_pods[..1]);
    wait_until("one local endpoint is reported", || {
        query() == Some((200, 1))
    });
    scene.manifests.write_service(&service).unwrap();
    wait_until("the port is closed", || query().is_none());
}
