//! Reporting of outages: at the top of `naru status`, in metrics, and to the `--notify` program.

use std::{
    fs,
    net::UdpSocket,
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, Instant},
};

use naru_lab::{Endpoint, Protocol, ServiceSpec, UPLINK};

use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, wait_for_stable_owner},
    probe,
    scene::{self, NODE, Scene, TCP_SERVICE, VIP, json_rows, services, wait_until},
};

const STILL_BALANCING_MESSAGE: &str = "the kernel keeps balancing";

/// Runs `naru status` and returns its exit code and its combined stdout and stderr.
fn run_status(scene: &Scene, args: &[&str]) -> (i32, String) {
    let mut command = scene.agent.cli_command(&[&["status"], args].concat());
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    let code = output.status.code().unwrap();
    (code, String::from_utf8(text).unwrap())
}

#[test]
fn status_and_metrics_report_a_service_without_backends_and_an_unannounced_vip() {
    let scene = Scene::with_topology(
        scene::topology_with_pods(2),
        &["--metrics", "127.0.0.1:7948"],
    );
    let check = || run_status(&scene, &["--check"]);
    assert_eq!(check().0, 0);
    scene.set_endpoints::<Endpoint>([]);
    let (code, text) = check();
    let problem =
        "2 problems\nTROUBLE: default/nest-datagrams:80 has no backend that takes connections";
    assert!(code == 4 && text.starts_with(problem), "{code}: {text}");
    wait_for_own_finding(&scene.agent, "no-backend", "trouble", TCP_SERVICE);
    let metric = |row: String| {
        let metrics = scene
            .node()
            .run_shell("curl -sS http://127.0.0.1:7948/metrics");
        metrics.unwrap().contains(&format!("\n{row}\n"))
    };
    let without_backend_is = |value: u8| {
        let name = "naru_service_without_backend";
        metric(format!("{name}{{service=\"{TCP_SERVICE}\"}} {value}"))
    };
    assert!(without_backend_is(1));

    // With `externalTrafficPolicy: Local`, having only remote pods is no problem: their nodes serve
    // the Service.
    scene.set_endpoints(&scene.pods_by_locality(false));
    let local = |service: ServiceSpec| service.with_spec_field("externalTrafficPolicy", "Local");
    scene.update_services(local, |row| row["backends"] == 0);
    assert!(without_backend_is(0));
    for service in services() {
        scene.manifests.write_service(&service).unwrap();
    }
    scene.set_endpoints(scene.pods());
    assert_eq!(check().0, 0);
    wait_until_cleared(&scene.agent, "no-backend");

    // Take the uplink down, so that no node announces the VIP.
    let link = |state: &str| {
        let line = format!("link set {UPLINK} {state}");
        scene.node().run_ip_batch(&line).unwrap();
    };
    let unanswered = |value: u8| metric(format!("naru_address_unanswered{{ip=\"{VIP}\"}} {value}"));
    wait_until("the VIP is announced", || unanswered(0));
    link("down");
    wait_until("the unannounced VIP is reported", || check().0 == 4);
    let (code, text) = run_status(&scene, &[]);
    let problem =
        format!("TROUBLE: interface {UPLINK} is down, so this node cannot announce {VIP}");
    assert!(code == 0 && text.contains(&problem), "{code}: {text}");
    assert_eq!(text.matches("TROUBLE").count(), 1, "{text}");
    let problems = scene.status()["troubles"].take();
    let kinds: Vec<_> = json_rows(&problems)
        .iter()
        .map(|problem| &problem["kind"])
        .collect();
    assert_eq!(kinds, ["unanswered"]);
    wait_for_own_finding(&scene.agent, "no-owner", "trouble", VIP);
    assert!(unanswered(1));
    link("up");
    wait_until("the VIP is announced again", || unanswered(0));
    wait_until_cleared(&scene.agent, "no-owner");
}

#[test]
fn status_reports_a_gateway_that_is_not_accepted_or_has_no_backend_of_an_ip_family() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let write_gateway = |address: &str, source_range: &str| {
        let objects = format!(
            "apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {{name: lan}}
spec: {{addresses: [192.168.56.11-192.168.56.12, 'fd00::12/128']}}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {{name: lan}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {{name: naru}}
spec: {{controllerName: naru.dev/naru}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: edge
  annotations: {{service.beta.kubernetes.io/load-balancer-source-ranges: '{source_range}'}}
spec:
  gatewayClassName: naru
  addresses: [{{value: 192.168.56.12}}, {address}]
  listeners: [{{name: web, protocol: TCP, port: 80}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {{name: web}}
spec: {{parentRefs: [{{name: edge}}], rules: [{{backendRefs: [{{name: nest-server, port: 80}}]}}]}}
"
        );
        scene.manifests.write_file("edge.yaml", &objects).unwrap();
    };
    let wait_for_trouble = |id: &str, subject: &str| {
        let finding = wait_for_own_finding(&scene.agent, id, "trouble", subject);
        assert_eq!(run_status(&scene, &["--check"]).0, 4);
        finding
    };
    write_gateway("{value: 'fd00::12'}", "192.168.56.0/24,fd00::/64");
    let finding = wait_for_trouble("no-backend", "default/gateway/edge:web");
    scene::assert_contains_all(scene::string_field(&finding, "cause"), &["IPv6"]);
    write_gateway("", "192.168.56.0/33");
    wait_for_trouble("gateway-not-accepted", "Gateway default/edge");
    write_gateway("", "192.168.56.0/24");
    wait_until_cleared(&scene.agent, "gateway-not-accepted");
    wait_until("the Gateway is served without trouble", || {
        scene.client().get("http://192.168.56.12/").is_ok()
            && run_status(&scene, &["--check"]).0 == 0
    });
}

#[test]
fn status_promptly_reports_a_hung_or_dead_agent_while_the_datapath_keeps_forwarding() {
    let scene = Scene::new();
    scene.client().resolve_mac(VIP.into()).unwrap();
    scene.agent.pause().unwrap();
    let remedy = format!("kill -CONT {}", scene.agent.pid().unwrap());
    for (args, expected) in [(&[][..], 1), (&["--check"], 5)] {
        let started = Instant::now();
        let (code, text) = run_status(&scene, args);
        // `naru status` gives up sooner than the other commands, which wait for 30 s.
        assert!(started.elapsed() < Duration::from_secs(30), "{text}");
        assert_eq!(code, expected, "{text}");
        assert!(
            text.contains(STILL_BALANCING_MESSAGE) && text.contains(&remedy),
            "{text}"
        );
    }
    scene.count_responses(10);
    scene.agent.resume().unwrap();
    wait_until("the agent responds again", || {
        run_status(&scene, &["--check"]).0 == 0
    });

    scene.agent.kill().unwrap();
    let (code, text) = run_status(&scene, &["--check"]);
    assert!(
        code == 3 && text.contains(STILL_BALANCING_MESSAGE),
        "{code}: {text}"
    );
    scene.count_responses(10);
    scene.agent.detach().unwrap();
    let (code, text) = run_status(&scene, &[]);
    assert!(
        code == 3 && !text.contains(STILL_BALANCING_MESSAGE),
        "{code}: {text}"
    );
}

/// Writes a `--notify` script into `dir` that logs its calls. Returns the script's path and a
/// function that counts the calls matching a line `<node> <event> <subject>`.
fn create_notify_script(dir: &Path) -> (String, impl Fn(&str) -> usize + use<>) {
    let (program, log) = (dir.join("notify"), dir.join("told"));
    let file = log.display();
    let script = format!("#!/bin/sh\necho \"$NARU_NODE $1 $2\" >> {file}\n");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let count_calls = move |line: &str| {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.lines().filter(|logged| *logged == line).count()
    };
    (program.display().to_string(), count_calls)
}

#[test]
fn the_script_given_by_the_notify_flag_runs_when_vips_and_services_go_up_or_down() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let dir = tempfile::tempdir().unwrap();
    let (program, count_calls) = create_notify_script(dir.path());
    let scene = Scene::start_agent(lab, manifests, &["--notify", &program]);
    let wait_for_event = |event: &str, times: usize| {
        wait_until(&format!("{event}, {times} times"), || {
            count_calls(&format!("{NODE} {event}")) == times
        });
    };
    wait_for_event("address-gained 192.168.56.11", 1);
    scene.set_endpoints::<Endpoint>([]);
    wait_for_event("service-down default/nest-server:80", 1);
    wait_for_event("address-lost 192.168.56.11", 1);
    scene.set_endpoints(scene.pods());
    wait_for_event("service-up default/nest-server:80", 1);
    wait_for_event("address-gained 192.168.56.11", 2);
    // Restarting and stopping the agent cause no further notifications.
    scene.agent.restart().unwrap();
    scene.agent.stop().unwrap();
    wait_for_event("address-gained 192.168.56.11", 2);
    wait_for_event("address-lost 192.168.56.11", 1);
}

#[test]
fn the_old_and_the_new_owner_of_a_moving_vip_both_run_the_script_given_by_the_notify_flag() {
    let dir = tempfile::tempdir().unwrap();
    let (program, count_calls) = create_notify_script(dir.path());
    let cluster = GroupBuilder::tutorial()
        .with_agent_args(["--notify", &program])
        .start();
    let owner = wait_for_stable_owner(&cluster);
    let times = |node: &str, event: &str| count_calls(&format!("{node} address-{event} {VIP}"));
    wait_until("the owner has notified address-gained", || {
        times(&owner, "gained") > 0
    });
    let lost = times(&owner, "lost");
    let gained = ["nuc01", "nuc02", "nuc03"].map(|node| (node, times(node, "gained")));
    cluster.agent(&owner).unwrap().stop().unwrap();
    // An agent completes its pending notifications before it exits.
    assert_eq!(times(&owner, "lost"), lost + 1);
    let next = wait_for_stable_owner(&cluster);
    assert_ne!(next, owner);
    wait_until("the new owner has notified address-gained", || {
        gained
            .iter()
            .any(|(node, before)| *node == next && times(node, "gained") > *before)
    });
}

#[test]
fn a_dns_server_that_has_never_replied_is_in_trouble_but_a_syslog_server_is_not() {
    let scene = Scene::with_topology(scene::topology_with_pods(1), &[]);
    let pod = scene.lab.netns(&scene.pods()[0].name);
    let _silent_servers = [("dns", 53), ("syslog", 514)].map(|(name, port)| {
        let service = ServiceSpec::new(name, VIP, port, port).with_protocol(Protocol::Udp);
        scene
            .manifests
            .write_endpoints(&service, scene.pods())
            .unwrap();
        scene.manifests.write_service(&service).unwrap();
        let server = pod.run_inside(|| UdpSocket::bind(("0.0.0.0", port)));
        server.unwrap().unwrap()
    });
    let send_datagrams = || {
        for port in [514, 53] {
            let (to, timeout) = (probe::socket_addr(VIP, port), Duration::from_millis(100));
            assert!(probe::query_udp_in_current_netns(0, to, timeout).is_err());
        }
    };
    let mut status = (0, String::new());
    wait_until("the status reports the DNS server", || {
        scene
            .lab
            .netns("client")
            .run_inside(send_datagrams)
            .unwrap();
        status = run_status(&scene, &["--check"]);
        status.1.contains("TROUBLE: clients of default/dns:53 fail")
    });
    assert!(
        status.0 == 4 && !status.1.contains("clients of default/syslog"),
        "{status:?}"
    );
}

#[test]
fn a_single_slow_client_whose_attempts_are_spread_over_the_backends_is_reported() {
    let scene = Scene::new();
    for pod in scene.pods() {
        let drop = "iptables -A INPUT -p tcp -j DROP";
        scene.lab.netns(&pod.name).run_shell(drop).unwrap();
    }
    let (client, to) = (scene.lab.netns("client"), probe::socket_addr(VIP, 80));
    // Each attempt goes to another backend, and repeats its SYN once.
    for _ in 0..4 {
        probe::connect_with_timeout(client, 0, to, Duration::from_millis(1_400)).unwrap_err();
    }
    let (_, status) = run_status(&scene, &[]);
    assert!(status.contains("recent attempts"), "{status}");
}
