//! Findings of an agent whose source is an API server. A mock stands in for the real one, which only
//! the `cluster` tier has.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    thread::sleep,
    time::Duration,
};

use naru_lab::{AgentOptions, BackgroundTask, Lab, NetNs};
use serde_json::{Value, json};

use crate::support::{
    finding_queries::{
        extract_quoted_remedy, find_finding, wait_for_own_finding, wait_until_cleared,
    },
    group::{GroupBuilder, write_file},
    scene::{NODE, SMALL_FLOW_TABLE_ARGS, VIP, assert_contains_all, naru_binary, string_field},
};

const API_SERVER_ADDRESS: &str = "127.0.0.1:6443";

/// Starts an API server that lists one Service, and no object of any other kind. Its watches stay silent.
fn start_api_server(node: &NetNs, service: Value) -> BackgroundTask<()> {
    let listener = node.run_inside(|| TcpListener::bind(API_SERVER_ADDRESS));
    let listener = listener.unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    BackgroundTask::spawn(node, (), move |shared| {
        let mut connections = Vec::new();
        while !shared.is_stop_requested() {
            match listener.accept() {
                // The agent may give up a request, and then repeats it.
                Ok((stream, _)) => connections.extend(answer_request(stream, &service)),
                Err(_) => sleep(Duration::from_millis(5)),
            }
        }
        Ok(())
    })
}

/// Answers one request. Returns the connection, which must stay open if it is a watch.
fn answer_request(mut stream: TcpStream, service: &Value) -> io::Result<TcpStream> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let header: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let request = header.first().ok_or(io::ErrorKind::UnexpectedEof)?;
    write!(stream, "HTTP/1.0 200 OK\r\n")?;
    if request.contains("watch=true") {
        write!(stream, "\r\n")?;
    } else {
        let items = Vec::from_iter(request.contains("/services?").then_some(service));
        let body = json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string();
        write!(stream, "Content-Length: {}\r\n\r\n{body}", body.len())?;
    }
    Ok(stream)
}

fn build_options(lab: &Lab, replace_kube_proxy: &str) -> AgentOptions {
    let kubeconfig = json!({
        "current-context": "lab",
        "contexts": [{"name": "lab", "context": {"cluster": "lab"}}],
        "clusters": [{"name": "lab", "cluster": {"server": format!("http://{API_SERVER_ADDRESS}")}}],
    });
    AgentOptions::new(naru_binary())
        .args(SMALL_FLOW_TABLE_ARGS)
        .args([
            "--kubernetes",
            "--replace-kube-proxy",
            replace_kube_proxy,
            "--kubeconfig",
        ])
        .arg(write_file(lab, "kubeconfig", &kubeconfig.to_string()))
}

#[test]
fn mode_announce_is_reported_on_a_node_without_another_service_proxy() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "default", "name": "web", "resourceVersion": "1"},
        "spec": {"clusterIP": "10.96.0.80", "externalIPs": [VIP], "ports": [{"port": 80}]},
    });
    let _api_server = start_api_server(lab.netns(NODE), service);
    let announcing = |replaces| build_options(&lab, replaces).env("NARU_DEFAULT_MODE", "announce");
    let mut agent = lab.start_agent(NODE, announcing("true")).unwrap();
    let finding = wait_for_own_finding(&agent, "no-service-proxy", "warning", NODE);
    assert_contains_all(
        string_field(&finding, "cause"),
        &["default/web:80", "forwards"],
    );
    // A Service without a backend is no reason to hold a rollout up.
    agent.run_cli(&["status", "--ready"]).unwrap();

    agent.restart_with(announcing("false")).unwrap();
    wait_for_own_finding(&agent, "no-service-proxy", "warning", NODE);
    let _kube_proxys_port = lab
        .netns(NODE)
        .run_inside(|| TcpListener::bind("127.0.0.1:10249"))
        .unwrap();
    wait_until_cleared(&agent, "no-service-proxy");
}

#[test]
fn a_service_without_pods_is_told_of_its_selector_and_rules_of_kube_proxy_are_named_until_flushed()
{
    let lab = GroupBuilder::nodes(1).build_hosts();
    let (node, cgroup) = (lab.netns(NODE), lab.create_cgroup(NODE).unwrap());
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "default", "name": "web", "resourceVersion": "1"},
        "spec": {"clusterIP": "10.96.0.80", "externalIPs": [VIP], "selector": {"app": "misspelt"}, "ports": [{"port": 80}]},
    });
    let _api_server = start_api_server(node, service);
    let options = build_options(&lab, "true")
        .arg("--cgroup")
        .arg(cgroup.path());
    let agent = lab.start_agent(NODE, options).unwrap();

    // Kubernetes writes the EndpointSlices, so the user has none to correct.
    let finding = wait_for_own_finding(&agent, "no-backend", "trouble", "default/web:80");
    assert_contains_all(string_field(&finding, "remedy"), &["selector"]);
    assert!(!finding.to_string().contains("EndpointSlice"), "{finding}");

    assert_eq!(find_finding(&agent, "kube-proxy-rules-left"), None);
    for add_rules in [
        "nft 'table ip kube-proxy { chain services { ip daddr 10.96.0.80 counter; }; }'",
        "nft add table ip6 nat && iptables-nft -t nat -N KUBE-SERVICES && iptables-nft -t nat -A KUBE-SERVICES -d 10.96.0.80",
        "iptables-legacy -t nat -N KUBE-SERVICES && iptables-legacy -t nat -A KUBE-SERVICES -d 10.96.0.80",
    ] {
        node.run_shell(add_rules).unwrap();
        let finding = wait_for_own_finding(&agent, "kube-proxy-rules-left", "warning", NODE);
        node.run_shell(extract_quoted_remedy(&finding)).unwrap();
        wait_until_cleared(&agent, "kube-proxy-rules-left");
    }
}

#[test]
fn an_invalid_service_and_a_lost_api_server_are_findings() {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "default", "name": "web", "resourceVersion": "1"},
        "spec": {"type": "LoadBalancer", "loadBalancerIP": "0.0.0.0", "ports": [{"port": 80}]},
    });
    let api_server = start_api_server(lab.netns(NODE), service);
    let agent = lab.start_agent(NODE, build_options(&lab, "false")).unwrap();
    let finding = wait_for_own_finding(&agent, "no-address", "trouble", "default/web");
    assert_contains_all(string_field(&finding, "remedy"), &["use a unicast address"]);
    drop(api_server);
    wait_for_own_finding(&agent, "source-unreachable", "warning", "the cluster");
}
