//! The real kubeadm with three control-plane nodes and no worker, Naru's address for the API server,
//! and the manifest of a release.

use std::{net::Ipv4Addr, time::Duration};

use naru_lab::{KubeOptions, KubeProxyMode, KubeadmCluster, LoadOptions, retry_until_ok};

use crate::harness::{NODES, default_options, naru_binary, stop_and_report_load};

const API_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 10);
const WEB_VIP: &str = "192.168.56.11";
const WEB_URL: &str = "http://192.168.56.11/";
const WEB_CLUSTER_IP: &str = "10.96.0.80";
/// The timeout of every wait. Three control planes start at once after a power failure.
const TIMEOUT: Duration = Duration::from_secs(240);

#[track_caller]
fn kubectl(cluster: &KubeadmCluster, args: &str) -> String {
    retry_until_ok(TIMEOUT, || cluster.kubectl(args)).unwrap()
}

/// Sets up a cluster as the manual says, with a web server behind [`WEB_URL`]. Its version is the first
/// patch release, so that kubeadm's own version is an upgrade.
fn start_cluster(kube_proxy: KubeProxyMode) -> KubeadmCluster {
    let options = KubeOptions {
        kube_proxy,
        ..default_options()
    };
    let cluster = KubeadmCluster::boot(options, API_VIP).unwrap();
    let version = cluster.read_kubernetes_version().unwrap();
    let (minor_version, _) = version.rsplit_once('.').unwrap();
    cluster
        .init(NODES[0], &format!("{minor_version}.0"))
        .unwrap();
    for node in &NODES[1..] {
        cluster.join(node).unwrap();
    }
    cluster.install_naru().unwrap();
    let controller = "-n naru-system deployment/naru-controller";
    for command in [
        &format!("set env {controller} NARU_ADDRESSES={WEB_VIP}/32"),
        &format!("rollout status {controller} --timeout=60s"),
        "-n naru-system rollout status daemonset/naru-agent --timeout=60s",
        // CoreDNS is ready once it has reached the API server's cluster IP.
        "-n kube-system rollout status deployment/coredns --timeout=60s",
        "taint nodes --all node-role.kubernetes.io/control-plane-",
        "label nodes --all node.kubernetes.io/exclude-from-external-load-balancers-",
        "create deployment web --image=nginx --replicas=3 --port=80",
        &format!("expose deployment web --type=LoadBalancer --cluster-ip={WEB_CLUSTER_IP}"),
        "rollout status deployment/web --timeout=60s",
    ] {
        kubectl(&cluster, command);
    }
    wait_until_served(&cluster, &NODES);
    cluster
}

fn fetch_on_node(cluster: &KubeadmCluster, node: &str, ip: &str) -> naru_lab::Result<String> {
    cluster.run_on_node(node, &format!("curl -sSf --max-time 2 http://{ip}/"))
}

/// Waits until the client reaches the API server and the web server, and `nodes` reach the cluster IP.
#[track_caller]
fn wait_until_served(cluster: &KubeadmCluster, nodes: &[&str]) {
    kubectl(cluster, "get --raw=/readyz --request-timeout=5s");
    retry_until_ok(TIMEOUT, || cluster.lab().client().get(WEB_URL)).unwrap();
    for node in nodes {
        retry_until_ok(TIMEOUT, || fetch_on_node(cluster, node, WEB_CLUSTER_IP)).unwrap();
    }
}

fn find_owner_of_api_vip(cluster: &KubeadmCluster) -> &'static str {
    let naru = naru_binary();
    let status = format!(
        "{} --run-dir /run/naru-api-server status -o json",
        naru.display()
    );
    let announces = |node: &&str| {
        let status = cluster.run_on_node(node, &status).unwrap();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status["announced"][0]["vip"] == API_VIP.to_string()
    };
    retry_until_ok(TIMEOUT, || NODES.into_iter().find(announces).ok_or(())).unwrap()
}

/// Asserts that a node outside the cluster delivers packets for the Service's addresses to its own
/// stack, as the next cluster would need.
fn assert_addresses_are_left_alone(cluster: &KubeadmCluster, node: &str) {
    let lab = cluster.lab();
    let (client, address) = (
        &lab.topology().clients[0].name,
        lab.topology().machine_address(node).unwrap(),
    );
    let change_addresses = |verb: &str| {
        let addresses = [WEB_CLUSTER_IP, WEB_VIP];
        let addresses = addresses.map(|ip| format!("address {verb} {ip}/32 dev lo\n"));
        let route = format!("route {verb} {WEB_VIP} via {address}\n");
        lab.netns(node).run_ip_batch(&addresses.concat()).unwrap();
        lab.netns(client).run_ip_batch(&route).unwrap();
    };
    change_addresses("add");
    // The old programs would lead to the pods on the other nodes, which still answer.
    let from_node = fetch_on_node(cluster, node, WEB_CLUSTER_IP);
    let from_client = lab.netns(client).run("curl", &["-sS", "-m2", WEB_URL]);
    for outcome in [from_node, from_client] {
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("(7) Failed to connect"), "{error}");
    }
    change_addresses("del");
}

#[test]
fn without_kube_proxy_a_cluster_survives_a_reset_a_dead_owner_and_a_cold_start() {
    let cluster = &start_cluster(KubeProxyMode::None);

    let node = NODES[2];
    // kubeadm empties etcd's directory before it stops the kubelet, so etcd may write there again.
    let reset = "kubeadm reset --force; rm -rf /var/lib/etcd/member";
    cluster.run_on_node(node, reset).unwrap();
    kubectl(cluster, &format!("delete node {node}"));
    assert_addresses_are_left_alone(cluster, node);
    cluster.join(node).unwrap();
    wait_until_served(cluster, &NODES);

    let owner = find_owner_of_api_vip(cluster);
    let others: Vec<&str> = NODES.into_iter().filter(|node| *node != owner).collect();
    cluster.power_off(owner).unwrap();
    kubectl(
        cluster,
        "create namespace after-failover --request-timeout=20s",
    );
    wait_until_served(cluster, &others);

    for node in others {
        cluster.power_off(node).unwrap();
    }
    for node in NODES {
        cluster.power_on(node).unwrap();
    }
    wait_until_served(cluster, &NODES);
}

#[test]
fn with_kube_proxy_kubeadm_upgrade_fails_no_request_to_a_service() {
    let cluster = &start_cluster(KubeProxyMode::Iptables);
    let options = LoadOptions {
        connections: 1,
        max_duration: Duration::from_secs(1200),
        request_delay: Duration::from_millis(50),
        ..LoadOptions::default()
    };
    let load = cluster.lab().client().start_load(WEB_URL, options);
    let version = cluster.read_kubernetes_version().unwrap();
    let ignored = "--ignore-preflight-errors=ContainerRuntimeVersion,SystemVerification";
    let apply = format!("kubeadm upgrade apply {version} --yes {ignored}");
    cluster.run_on_node(NODES[0], &apply).unwrap();
    for node in &NODES[1..] {
        let upgrade = format!("kubeadm upgrade node {ignored}");
        cluster.run_on_node(node, &upgrade).unwrap();
    }
    kubectl(
        cluster,
        "-n kube-system rollout status daemonset/kube-proxy --timeout=60s",
    );
    let images = kubectl(
        cluster,
        "-n kube-system get pods -o jsonpath={..spec.containers[*].image}",
    );
    for program in ["kube-apiserver", "kube-proxy"] {
        let count = images.matches(&format!("{program}:{version}")).count();
        assert_eq!(count, NODES.len(), "{images}");
    }
    wait_until_served(cluster, &NODES);
    let tally = stop_and_report_load("kubeadm upgrade", load);
    assert_eq!(tally.failed, 0, "{:?}", tally.failures);
}
