//! `--replace-kube-proxy=auto` while a real kube-proxy restarts, is removed and returns.

use std::{thread::sleep, time::Duration};

use naru_lab::{Kube, KubeOptions, KubeProxy, PodNetwork};
use serde_json::Value;

use super::two_nodes;
use crate::harness::{expose, field, kubectl, rolled_out, start, wait};

/// The node that is observed. The control plane runs on the other one.
const NODE: &str = "nuc02";
const ADDRESS: &str = "192.168.56.102";
const DAEMON_SET: &str = "-n kube-system daemonset kube-proxy";
/// Longer than an absent kube-proxy is waited for.
const BEYOND_GRACE: Duration = Duration::from_secs(35);

fn service_proxy(kube: &Kube) -> Value {
    let status = kube.agent(NODE).unwrap().json(&["status"]);
    status.unwrap_or_default()["service_proxy"].clone()
}

fn wait_served_by(kube: &Kube, holder: &str) {
    let what = format!("{holder} serves cluster IPs and node ports");
    wait(&what, || service_proxy(kube)["served_by"] == holder);
}

fn has_node_ports(kube: &Kube) -> bool {
    let services = kube.agent(NODE).unwrap().json(&["services"]).unwrap();
    let mut services = services.as_array().unwrap().iter();
    services.any(|service| service["node_port"].is_number())
}

/// Requests a port of the node from a client on the LAN. Any HTTP status counts as an answer.
fn answers(kube: &Kube, port: &str) -> bool {
    let client = kube.lab().node(&kube.lab().topology().clients[0].name);
    let curl = format!("curl -s -m 2 http://{ADDRESS}:{port}/healthz");
    client.sh(&curl).is_ok()
}

/// Waits until a Service answers at its cluster IP and its node port, and the health ports do.
fn wait_reachable(kube: &Kube, name: &str, health_ports: &[&str]) {
    let service = format!("service {name}");
    let curl = format!("curl -sf -m 2 {}", field(kube, &service, ".spec.clusterIP"));
    wait("the cluster IP answers", || kube.shell(NODE, &curl).is_ok());
    let node_port = field(kube, &service, ".spec.ports[0].nodePort");
    for port in health_ports.iter().chain([&node_port.as_str()]) {
        wait(&format!("port {port} answers"), || answers(kube, port));
    }
}

fn is_bound_by_kube_proxy(kube: &Kube, port: &str) -> bool {
    let listeners = kube
        .lab()
        .node(NODE)
        .sh(&format!("ss -Hltnp sport = :{port}"));
    listeners.unwrap().contains("kube-proxy")
}

fn reboot(kube: &Kube) {
    kube.off(NODE).unwrap();
    kube.on(NODE).unwrap();
}

#[test]
fn naru_takes_over_from_a_removed_kube_proxy_and_gives_back() {
    let kube = &start(KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxy::Iptables,
        ..two_nodes()
    });
    expose(kube, "web", "--image=nginx", "--port=80");
    rolled_out(kube, "web");
    let local = r#"--overrides={"spec":{"externalTrafficPolicy":"Local"}}"#;
    let expose_web = "expose deployment web --port=80";
    kubectl(
        kube,
        &format!("{expose_web} --name=local --type=LoadBalancer {local}"),
    );
    let health_port = field(kube, "service local", ".spec.healthCheckNodePort");
    let health_ports = ["10256", health_port.as_str()];
    wait_served_by(kube, "kube-proxy");
    wait_reachable(kube, "web", &health_ports);
    assert!(!has_node_ports(kube));

    // An upgrade that hangs: kube-proxy's new Pod exists, but its program does not start.
    let command =
        r#"[{"op":"add","path":"/spec/template/spec/containers/0/command","value":["/none"]}]"#;
    kubectl(
        kube,
        &format!("patch {DAEMON_SET} --type=json -p {command}"),
    );
    kubectl(
        kube,
        &format!(
            "delete pods -n kube-system --field-selector=spec.nodeName={NODE} -l k8s-app=kube-proxy"
        ),
    );
    sleep(BEYOND_GRACE);
    let waiting = service_proxy(kube);
    assert_eq!(waiting["served_by"], "kube-proxy");
    assert!(
        waiting.to_string().contains("Pod kube-system/kube-proxy-"),
        "{waiting}"
    );

    // kube-proxy's rules stay, and do not know the new Service.
    kube.stop_kube_proxy().unwrap();
    kubectl(kube, &format!("{expose_web} --name=later --type=NodePort"));
    wait_served_by(kube, "naru");
    wait_reachable(kube, "later", &health_ports);

    // flanneld needs the agent, which needs the API server without its cluster IP.
    reboot(kube);
    assert_eq!(service_proxy(kube)["served_by"], "naru");
    wait_reachable(kube, "later", &health_ports);

    kube.set_kube_proxy(KubeProxy::Nftables).unwrap();
    wait_served_by(kube, "kube-proxy");
    wait("the node ports are returned", || !has_node_ports(kube));
    for port in health_ports {
        assert!(is_bound_by_kube_proxy(kube, port), "{port}");
    }
    wait_reachable(kube, "later", &health_ports);

    reboot(kube);
    assert_eq!(service_proxy(kube)["served_by"], "kube-proxy");
    wait_reachable(kube, "later", &health_ports);

    // kube-proxy is removed while the node is off. `on` returns once flanneld works.
    kube.off(NODE).unwrap();
    kubectl(kube, &format!("delete {DAEMON_SET}"));
    kube.on(NODE).unwrap();
    wait_served_by(kube, "naru");
    wait_reachable(kube, "later", &health_ports);

    // Calico creates this interface in eBPF mode.
    let node = kube.lab().node(NODE);
    node.ip("link add bpfin.cali type veth peer name bpfout.cali\n")
        .unwrap();
    wait_served_by(kube, "calico");
    wait("port 10256 is released", || !answers(kube, "10256"));
}
