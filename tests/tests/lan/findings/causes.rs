//! The text of `naru status` has one line for each mistake, and the commands take the names that it shows.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use naru_lab::{Agent, ServiceSpec, retry_until_ok};

use super::{build_pool, is_served, replace_pool, run_check, start_with_pool};
use crate::support::{
    finding_queries::wait_for_finding,
    scene::{NODE, Scene, VIP, WAIT_TIMEOUT, assert_contains_all, wait_until},
};

const POOL: &str = "192.168.56.11-192.168.56.19";

fn build_service() -> ServiceSpec {
    ServiceSpec::new("web", VIP, 80, 3000).with_pool_address()
}

/// Waits until the status has this verdict, and a line after it with all `parts`.
#[track_caller]
fn wait_for_verdict(agent: &Agent, verdict: &str, parts: &[&str]) {
    let waited = retry_until_ok(WAIT_TIMEOUT, || {
        let status = agent.run_cli(&["status"]).unwrap();
        let lines = Vec::from_iter(status.lines());
        let is_expected = lines[0] == verdict && parts.iter().all(|part| lines[1].contains(part));
        is_expected.then_some(()).ok_or(status)
    });
    if let Err(status) = waited {
        panic!("expected {verdict} with {parts:?}:\n{status}");
    }
}

#[test]
fn a_healthy_status_is_short_and_the_commands_take_its_names() {
    let scene = start_with_pool(POOL, &build_service());
    wait_until("clients are served", || is_served(&scene.lab, VIP));
    wait_for_verdict(&scene.agent, "No problems", &[]);
    let status = scene.cli_text("status");
    let row = Vec::from_iter(status.lines().nth(3).unwrap().split_whitespace());
    assert_eq!(row, ["default/web:80", "192.168.56.11:80/tcp", NODE, "1/1"]);
    assert!(status.lines().count() < 10, "{status}");

    let run = |line: &str| scene.agent.run_cli(&Vec::from_iter(line.split(' ')));
    assert_contains_all(&run("backends default/web").unwrap(), &["default/web:80"]);
    assert_eq!(
        run("owner web").unwrap(),
        run("owner 192.168.56.11").unwrap()
    );
    assert_contains_all(
        &run("backends wep").unwrap_err().to_string(),
        &["there is no service wep"],
    );
    assert_contains_all(
        &run("explain 192.168.56.1 192.168.56.11:80").unwrap(),
        &["default/web:80"],
    );

    let mut follower = scene
        .agent
        .cli_command(&["events", "-f"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut events = BufReader::new(follower.stdout.take().unwrap()).lines();
    let first = events.next();
    replace_pool(&scene, "192.168.56.20/32");
    let second = events.next();
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert_contains_all(&first.unwrap().unwrap(), &["gained", "192.168.56.11"]);
    assert_contains_all(&second.unwrap().unwrap(), &["lost", "192.168.56.11"]);
}

#[test]
fn an_invalid_pool_service_or_route_is_one_trouble_with_its_own_remedy() {
    let scene = start_with_pool(POOL, &build_service());
    let write = |manifest: &str| scene.manifests.write_file("new.yaml", manifest).unwrap();
    let new = |name| ServiceSpec::new(name, VIP, 80, 3000).with_pool_address();

    write(
        &new("mask")
            .with_annotation("metallb.io/loadBalancerIPs", "192.168.56.12/32")
            .to_yaml(),
    );
    wait_for_verdict(
        &scene.agent,
        "1 problem",
        &["TROUBLE", "default/mask", "write it as"],
    );
    assert_eq!(run_check(&scene.agent, &[]), 4);

    let pool = "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: other}, spec: {addresses: [192.168.56.29-192.168.56.21]}}";
    let users = ["a", "b"].map(|name| {
        new(name)
            .with_annotation("metallb.io/address-pool", "other")
            .to_yaml()
    });
    write(&format!("{pool}\n---\n{}", users.join("\n---\n")));
    wait_for_verdict(
        &scene.agent,
        "1 problem",
        &["192.168.56.29", "affects default/a and 1 more"],
    );

    let objects = [
        "GatewayClass, spec: {controllerName: naru.dev/naru}",
        "Gateway, spec: {gatewayClassName: edge, listeners: [{name: http, protocol: TCP, port: 80}]}",
        "TCPRoute, spec: {parentRefs: [{name: edge}], rules: [{backendRefs: [{name: wep, port: 80}]}]}",
    ];
    write(&objects.map(|rest| format!("{{apiVersion: gateway.networking.k8s.io/v1, metadata: {{name: edge}}, kind: {rest}}}")).join("\n---\n"));
    wait_for_finding(&scene.agent, "no-owner", "warning");
    wait_for_verdict(
        &scene.agent,
        "1 problem",
        &["TCPRoute", "default/wep", "correct the name"],
    );
}

#[test]
fn forwarding_that_is_off_is_one_trouble_while_the_json_keeps_its_effects() {
    let scene = start_with_pool(POOL, &build_service());
    scene
        .node()
        .run_shell("sysctl -w net.ipv4.conf.eth0.forwarding=0")
        .unwrap();
    wait_until("a client has failed", || {
        !is_served(&scene.lab, VIP) && run_check(&scene.agent, &[]) == 4
    });
    wait_for_finding(&scene.agent, "backend-silent", "trouble");
    wait_for_verdict(
        &scene.agent,
        "1 problem",
        &["TROUBLE", "set sysctl", "forwarding-off"],
    );
}

#[test]
fn mistakes_that_cost_no_client_yet_are_one_warning_each() {
    let scene = Scene::with_apps(&["web"], 2, &build_pool(POOL), &[]);
    let expect = |parts: &[&str]| wait_for_verdict(&scene.agent, "1 warning", parts);
    scene.expose_service(
        &build_service().with_annotation("metallb.io/loadBalancerIP", "192.168.56.15"),
    );
    expect(&["setting-ineffective", "write metallb.io/loadBalancerIPs"]);
    scene.expose_service(&build_service().with_spec_field("externalIPs", "[192.168.56.15]"));
    expect(&["external-ip-unannounced", "192.168.56.15"]);

    scene.expose_service(&build_service().with_annotation("naru.dev/health-check", "tcp"));
    let pod = scene.lab.topology().pods_of_app("web").next().unwrap();
    let in_pod = |script| scene.lab.netns(&pod.name).run_shell(script).unwrap();
    in_pod("iptables -A INPUT -p tcp -j REJECT");
    expect(&["backend-unhealthy", &pod.name]);
    in_pod("iptables -F INPUT");

    let nodes = [NODE, "nuc02"].map(|name| {
        format!("{{apiVersion: v1, kind: Node, metadata: {{name: {name}}}, status: {{addresses: [{{type: InternalIP, address: 10.0.2.15}}]}}}}")
    });
    scene
        .manifests
        .write_file("nodes.yaml", &nodes.join("\n---\n"))
        .unwrap();
    expect(&["duplicate-node-address", "--node-ip"]);
}
