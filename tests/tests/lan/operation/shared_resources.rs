//! One Service or client cannot use up the health checks, HTTP connections or file descriptors of
//! the others.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream},
    thread::sleep,
    time::Duration,
};

use naru_lab::ServiceSpec;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::json;

use crate::support::{
    finding_queries::{find_finding, wait_until_cleared},
    group::{GroupBuilder, write_config},
    scene::{
        self, CLIENT_ADDRESS, NODE_ADDRESS, Scene, TCP_SERVICE, VIP, cli_json, json_rows, services,
        wait_until,
    },
};

/// Starts an agent with one pod, which is checked every 100 ms, and waits until it is healthy.
fn start_with_checked_pod(args: &[&str]) -> Scene {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let [service, _] = services();
    let service = service.with_annotation("naru.dev/health-check", "tcp interval=100ms fall=2");
    manifests.write_service(&service).unwrap();
    let scene = Scene::start_agent(lab, manifests, args);
    wait_until("the pod is healthy", || pod_health(&scene) == "healthy");
    scene
}

fn pod_health(scene: &Scene) -> serde_json::Value {
    scene::find_row(&scene.cli_json("backends"), "service", TCP_SERVICE)["health"]["state"].clone()
}

#[test]
fn a_dead_backend_is_detected_while_silent_endpoints_of_another_service_hold_all_checks() {
    let scene = start_with_checked_pod(&[]);
    // The client does not forward packets, so these endpoints never answer.
    let route = format!("route add 10.245.0.0/16 via {CLIENT_ADDRESS}");
    scene.node().run_ip_batch(&route).unwrap();
    let silent = ServiceSpec::new("silent", Ipv4Addr::new(192, 168, 56, 12), 80, 80)
        .with_annotation("naru.dev/health-check", "tcp timeout=1m");
    scene.manifests.write_service(&silent).unwrap();
    let endpoints =
        (0..1100).map(|n| json!({"addresses": [format!("10.245.{}.{}", n / 200, n % 200 + 1)]}));
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "silent", "labels": {"kubernetes.io/service-name": "silent"}},
        "addressType": "IPv4",
        "ports": [{"port": 80}],
        "endpoints": endpoints.collect::<Vec<_>>(),
    });
    scene
        .manifests
        .write_file("slice.json", &slice.to_string())
        .unwrap();
    let count_pending_checks = || {
        let sockets = scene
            .node()
            .run_shell("ss -Htn state syn-sent dst 10.245.0.0/16");
        sockets.unwrap().lines().count()
    };
    wait_until("the silent endpoints hold the slots", || {
        count_pending_checks() > 1000
    });

    scene.lab.pod(&scene.pods()[0].name).kill().unwrap();
    wait_until("the pod is unhealthy", || pod_health(&scene) == "unhealthy");
    assert!(count_pending_checks() < 1050);
    let backends = scene.cli_json("backends");
    let unhealthy = json_rows(&backends)
        .iter()
        .filter(|row| row["health"]["state"] == "unhealthy");
    assert_eq!(unhealthy.count(), 1, "a preempted check is no failure");
}

#[test]
fn a_lack_of_file_descriptors_is_reported_and_does_not_count_against_a_backend_or_a_hook() {
    let scene = start_with_checked_pod(&[]);
    let set_soft_limit = |limit: u32| {
        let command = format!(
            "prlimit --pid {} --nofile={limit}:",
            scene.agent.pid().unwrap()
        );
        scene.node().run_shell(&command).unwrap();
    };
    // The agent cannot answer `naru status` without file descriptors.
    let check_failure = "[check-cannot-run]";
    set_soft_limit(8);
    wait_until("the checks of the backend and of the hooks fail", || {
        let log = scene.agent.read_log();
        let is_hook_failure = |line: &str| line.contains("hooks") && line.contains("[task-failed]");
        log.contains(check_failure) && log.lines().any(is_hook_failure)
    });
    // More checks fail than `fall` allows.
    sleep(Duration::from_millis(500));
    set_soft_limit(1024);
    assert!(find_finding(&scene.agent, "check-cannot-run").is_some());
    let log = scene.agent.read_log();
    assert!(!log.contains("is unhealthy"), "{log}");
    assert!(!log.contains("were removed"), "{log}");
    assert_eq!(log.matches(check_failure).count(), 1, "{log}");
    // A resize may have failed too, and is only repeated after 30 s.
    wait_until("the hooks are checked again", || {
        let status = scene.status();
        let mut findings = json_rows(&status["findings"]).iter();
        !findings.any(|finding| finding["id"] == "task-failed" && finding["subject"] == "hooks")
    });
}

#[test]
fn an_edit_during_a_lack_of_file_descriptors_takes_effect_afterwards() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let write_frontend = |port: u16| {
        let service = format!("{{frontend: '{VIP}:{port}', backends: ['{CLIENT_ADDRESS}:8080']}}");
        write_config(&lab, &format!("services: [{service}]"))
    };
    let agent = lab.start_agent("nuc01", write_frontend(80)).unwrap();
    let set_soft_limit = |limit: u32| {
        let command = format!("prlimit --pid {} --nofile={limit}:", agent.pid().unwrap());
        lab.netns("nuc01").run_shell(&command).unwrap();
    };
    set_soft_limit(3);
    write_frontend(81);
    wait_until("the edit is refused", || {
        agent.read_log().contains("refused;")
    });
    set_soft_limit(1024);
    wait_until("the edit is in effect", || {
        cli_json(&agent, "services")[0]["frontends"][0] == format!("{VIP}:81/tcp")
    });
    wait_until_cleared(&agent, "config-rejected");
}

#[test]
fn all_http_ports_answer_while_idle_clients_hold_more_connections_than_the_agent_keeps() {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    let (healthz, metrics) = (
        format!("{NODE_ADDRESS}:10256"),
        format!("{NODE_ADDRESS}:7948"),
    );
    let scene = start_with_checked_pod(&["--healthz", &healthz, "--metrics", &metrics]);
    let ports = [(10256, "/healthz"), (7948, "/metrics")];
    let connect = |port: u16| TcpStream::connect((NODE_ADDRESS, port)).unwrap();
    let hold_and_query = || {
        let mut idle = Vec::new();
        for (port, _) in ports {
            idle.extend((0..600).map(|_| connect(port)));
            // A client that has sent half a request also counts as idle.
            idle.last().unwrap().write_all(b"GET /").unwrap();
        }
        for (port, path) in ports {
            let (mut stream, mut response) = (connect(port), String::new());
            stream
                .set_read_timeout(Some(Duration::from_secs(5)))
                .unwrap();
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.starts_with("HTTP/1.0 200 "), "{response}");
        }
        idle
    };
    let _idle = scene
        .lab
        .netns("client")
        .run_inside(hold_and_query)
        .unwrap();
    let open = format!("ss -Htn state established dst {CLIENT_ADDRESS}");
    assert!(scene.node().run_shell(&open).unwrap().lines().count() <= 1024);
}
