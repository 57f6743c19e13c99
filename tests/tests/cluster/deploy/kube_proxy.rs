//! Tests `--replace-kube-proxy=auto` while a real kube-proxy is restarted, removed and reinstalled.

use std::{thread::sleep, time::Duration};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, PodNetwork};
use naru_tests::start_page::find_code_block;
use serde_json::Value;

use super::two_node_options;
use crate::harness::{
    assert_no_request_failed, deploy_and_expose, get_field, kubectl, run_on_workstation,
    start_cluster, start_load, wait_for_external_ip, wait_for_rollout, wait_until,
};

/// The node under test. The control plane runs on the other node.
const NODE: &str = "nuc02";
const NODE_ADDRESS: &str = "192.168.56.102";
const DAEMON_SET: &str = "-n kube-system daemonset kube-proxy";
/// A time longer than the grace period for which the agent waits for a missing kube-proxy.
const LONGER_THAN_GRACE_PERIOD: Duration = Duration::from_secs(35);

fn service_proxy_status(kube: &KubeCluster) -> Value {
    let status = kube.agent(NODE).unwrap().run_cli_json(&["status"]);
    status.unwrap_or_default()["service_proxy"].clone()
}

fn wait_served_by(kube: &KubeCluster, proxy: &str) {
    let description = format!("{proxy} serves cluster IPs and node ports");
    wait_until(&description, || {
        service_proxy_status(kube)["served_by"] == proxy
    });
}

fn has_node_ports(kube: &KubeCluster) -> bool {
    let services = kube
        .agent(NODE)
        .unwrap()
        .run_cli_json(&["services"])
        .unwrap();
    let mut services = services.as_array().unwrap().iter();
    services.any(|service| service["node_port"].is_number())
}

/// Returns whether a port of the node answers an HTTP request from a LAN client, with any status.
fn is_port_reachable(kube: &KubeCluster, port: &str) -> bool {
    let client = kube.lab().netns(&kube.lab().topology().clients[0].name);
    let curl = format!("curl -s -m 2 http://{NODE_ADDRESS}:{port}/healthz");
    client.run_shell(&curl).is_ok()
}

/// Waits until a Service answers at its cluster IP and its node port, and until all `health_ports`
/// answer.
fn wait_reachable(kube: &KubeCluster, name: &str, health_ports: &[&str]) {
    let service = format!("service {name}");
    let curl = format!(
        "curl -sf -m 2 {}",
        get_field(kube, &service, ".spec.clusterIP")
    );
    wait_until("the cluster IP answers", || {
        kube.run_on_node(NODE, &curl).is_ok()
    });
    let node_port = get_field(kube, &service, ".spec.ports[0].nodePort");
    for port in health_ports.iter().chain([&node_port.as_str()]) {
        wait_until(&format!("port {port} answers"), || {
            is_port_reachable(kube, port)
        });
    }
}

/// Checks that the node reaches a load balancer address through kube-proxy, until the Service asks for
/// an algorithm of Naru.
fn check_translation_only_where_needed(kube: &KubeCluster) {
    let node = kube.lab().netns(NODE);
    let has_node_veth = || node.run_shell("ip link show naru-node").is_ok();
    let address = get_field(kube, "service web", ".status.loadBalancer.ingress[0].ip");
    let is_translated_by_netfilter = || {
        let curl = format!("curl -sf -m 5 -o /dev/null -w %{{local_port}} {address}");
        let port = kube.run_on_node(NODE, &curl).unwrap();
        let list = format!("conntrack --dump -p tcp --orig-dst {address} --sport {port}");
        !node.run_shell(&list).unwrap().is_empty()
    };
    assert!(is_translated_by_netfilter() && !has_node_veth());
    kubectl(kube, "annotate service web naru.dev/algorithm=maglev");
    wait_until("the node veth exists", has_node_veth);
    assert!(!is_translated_by_netfilter());
}

fn is_bound_by_kube_proxy(kube: &KubeCluster, port: &str) -> bool {
    let listeners = kube
        .lab()
        .netns(NODE)
        .run_shell(&format!("ss -Hltnp sport = :{port}"));
    listeners.unwrap().contains("kube-proxy")
}

/// Sends a DNS query from a fixed port of the node. The command runs outside the node's cgroup, so its
/// socket is like one that was connected before Naru took over.
fn is_dns_answered(kube: &KubeCluster) -> bool {
    let name = "kubernetes.default.svc.cluster.local";
    let query = format!("dig +time=1 +tries=1 -b {NODE_ADDRESS}#5353 @10.96.0.10 {name}");
    kube.lab().netns(NODE).run_shell(&query).is_ok()
}

/// Checks that the status warns of kube-proxy's rules until `flush` has run, and that an older UDP
/// socket then reaches its Service through Naru.
fn check_removal_of_old_rules(kube: &KubeCluster, flush: &str) {
    let (agent, node) = (kube.agent(NODE).unwrap(), kube.lab().netns(NODE));
    let warns = || {
        let status = agent.run_cli_json(&["status"]).unwrap();
        let mut findings = status["findings"].as_array().unwrap().iter();
        findings.any(|finding| finding["id"] == "kube-proxy-rules-left" && finding["node"] == NODE)
    };
    let entries = format!("-p udp --dst-nat -s {NODE_ADDRESS}");
    wait_until("the old rules answer", || is_dns_answered(kube));
    assert!(warns());
    node.run_shell(&format!("{flush}; conntrack -D {entries}"))
        .unwrap();
    assert!(!warns());
    wait_until("Naru answers", || is_dns_answered(kube));
    assert_eq!(
        node.run_shell(&format!("conntrack -L {entries} -d 10.96.0.10"))
            .unwrap(),
        ""
    );
}

fn reboot_node(kube: &KubeCluster) {
    kube.power_off(NODE).unwrap();
    kube.power_on(NODE).unwrap();
}

#[test]
fn naru_replaces_a_removed_kube_proxy_and_yields_when_it_is_reinstalled() {
    let kube = &start_cluster(KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        ..two_node_options()
    });
    kube.install_coredns().unwrap();
    deploy_and_expose(kube, "web", "--image=nginx", "--port=80");
    wait_for_rollout(kube, "web");
    let local = r#"--overrides={"spec":{"externalTrafficPolicy":"Local"}}"#;
    let expose_web = "expose deployment web --port=80";
    kubectl(
        kube,
        &format!("{expose_web} --name=local --type=LoadBalancer {local}"),
    );
    let health_port = get_field(kube, "service local", ".spec.healthCheckNodePort");
    let health_ports = ["10256", health_port.as_str()];
    wait_served_by(kube, "kube-proxy");
    wait_reachable(kube, "web", &health_ports);
    assert!(!has_node_ports(kube));
    check_translation_only_where_needed(kube);

    // Simulate a stuck upgrade: kube-proxy's new Pod exists, but its process does not start.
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
    sleep(LONGER_THAN_GRACE_PERIOD);
    let waiting = service_proxy_status(kube);
    assert_eq!(waiting["served_by"], "kube-proxy");
    assert!(
        waiting.to_string().contains("Pod kube-system/kube-proxy-"),
        "{waiting}"
    );

    // kube-proxy's stale rules remain, and do not cover the new Service.
    kube.stop_kube_proxy().unwrap();
    kubectl(kube, &format!("{expose_web} --name=later --type=NodePort"));
    wait_served_by(kube, "naru");
    wait_reachable(kube, "later", &health_ports);
    check_removal_of_old_rules(
        kube,
        "iptables -t nat -F KUBE-SERVICES; ip6tables -t nat -F KUBE-SERVICES; iptables -F KUBE-SERVICES",
    );

    // flanneld needs the agent, which needs the API server without its cluster IP.
    reboot_node(kube);
    assert_eq!(service_proxy_status(kube)["served_by"], "naru");
    wait_reachable(kube, "later", &health_ports);

    kube.set_kube_proxy(KubeProxyMode::Nftables).unwrap();
    wait_served_by(kube, "kube-proxy");
    wait_until("Naru stops serving node ports", || !has_node_ports(kube));
    for port in health_ports {
        assert!(is_bound_by_kube_proxy(kube, port), "{port}");
    }
    wait_reachable(kube, "later", &health_ports);

    reboot_node(kube);
    assert_eq!(service_proxy_status(kube)["served_by"], "kube-proxy");
    wait_reachable(kube, "later", &health_ports);

    wait_until("kube-proxy has rules for DNS", || is_dns_answered(kube));
    kube.stop_kube_proxy().unwrap();
    wait_served_by(kube, "naru");
    check_removal_of_old_rules(
        kube,
        "nft flush table ip kube-proxy; nft flush table ip6 kube-proxy",
    );
    kube.set_kube_proxy(KubeProxyMode::Nftables).unwrap();
    wait_served_by(kube, "kube-proxy");

    // Remove kube-proxy while the node is powered off. Powering on returns once flanneld works.
    kube.power_off(NODE).unwrap();
    kubectl(kube, &format!("delete {DAEMON_SET}"));
    kube.power_on(NODE).unwrap();
    wait_served_by(kube, "naru");
    wait_reachable(kube, "later", &health_ports);

    // Calico creates this interface in eBPF mode.
    let node = kube.lab().netns(NODE);
    node.run_ip_batch("link add bpfin.cali type veth peer name bpfout.cali\n")
        .unwrap();
    wait_served_by(kube, "calico");
    wait_until("port 10256 is released", || {
        !is_port_reachable(kube, "10256")
    });
}

#[test]
fn commands_of_the_manual_remove_kube_proxy_and_bring_it_back_without_a_failed_request() {
    let page = include_str!("../../../../docs/kube-proxy.md");
    let kube = &start_cluster(KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        ..two_node_options()
    });
    kube.install_coredns().unwrap();
    deploy_and_expose(kube, "web", "--image=nginx", "--port=80");
    wait_for_rollout(kube, "web");
    wait_reachable(kube, "web", &[]);
    let node_port = get_field(kube, "service web", ".spec.ports[0].nodePort");
    let frontends = [
        wait_for_external_ip(kube, "web"),
        format!("{NODE_ADDRESS}:{node_port}"),
    ];
    let loads = frontends.map(|frontend| {
        let url = format!("http://{frontend}/");
        wait_until(&format!("{url} answers"), || {
            kube.lab().client().get(&url).is_ok()
        });
        start_load(kube, &url)
    });
    wait_until("kube-proxy has rules for DNS", || is_dns_answered(kube));

    run_on_workstation(kube, find_code_block(page, "delete daemonset"));
    wait_served_by(kube, "naru");
    assert!(has_node_ports(kube));
    wait_until("the old rules answer", || is_dns_answered(kube));
    let flush = find_code_block(page, "KUBE-SERVICES").lines();
    for command in flush.filter(|command| !command.contains("in nftables mode")) {
        kube.lab().netns(NODE).run_shell(command).unwrap();
    }
    wait_until("Naru answers", || is_dns_answered(kube));
    wait_reachable(kube, "web", &[]);
    run_on_workstation(kube, find_code_block(page, "kubectl create"));
    wait_served_by(kube, "kube-proxy");
    wait_reachable(kube, "web", &[]);
    for (frontend, load) in ["address", "node-port"].into_iter().zip(loads) {
        assert_no_request_failed(kube, &format!("replace-kube-proxy-{frontend}"), load);
    }
}
