//! Walkthrough F: scaling, updating and rolling back a Deployment behind a cluster IP and its DNS
//! name.

use naru_lab::{KubeCluster, KubeOptions, PodNetwork};

use crate::harness::{
    NODES, assert_no_request_failed, default_options, get_field, kubectl, list_pods,
    report_request_counts, scale_deployment, start_cluster, start_load, wait_for_external_ip,
    wait_for_responding_pods, wait_for_rollout, wait_until,
};

/// A cluster IP stays reachable from nodes and pods while its Deployment is scaled, updated and
/// rolled back.
#[test]
fn tutorial_f_rolling_update_and_rollback_behind_a_cluster_ip_fail_no_request() {
    // The tutorial uses Flannel and kube-proxy. Here Naru replaces kube-proxy.
    let kube = start_cluster(KubeOptions {
        pod_network: PodNetwork::Flannel,
        ..default_options()
    });
    let create = "create deployment simple-app --image=simple-app:v1 --replicas=3 --port=5000";
    kubectl(&kube, create);
    kubectl(
        &kube,
        "expose deployment simple-app --port=80 --target-port=5000",
    );
    let ip = get_field(&kube, "service simple-app", ".spec.clusterIP");
    let curl = format!("curl -sS --max-time 5 -D - http://{ip}/");
    for node in NODES {
        wait_until("a node reaches the cluster IP", || {
            kube.run_on_node(node, &curl).is_ok()
        });
    }
    let (pod, _) = list_pods(&kube, "simple-app").remove(0);
    wait_until("a pod reaches the cluster IP", || {
        kube.exec_in_pod(&pod, &curl).is_ok()
    });

    // Pods also reach the Service by name. The cluster DNS is itself load-balanced, over UDP and
    // TCP.
    kube.install_coredns().unwrap();
    let fqdn = "simple-app.default.svc.cluster.local";
    for script in [
        "getent ahostsv4 simple-app | head -1 | cut -d' ' -f1".to_owned(),
        format!("dig +short +notcp {fqdn}"),
        format!("dig +short +tcp {fqdn}"),
    ] {
        let output = kube.exec_in_pod(&pod, &script).unwrap();
        assert_eq!(output.trim(), ip, "{script}");
    }
    let curl_name = "curl -sS --max-time 5 http://simple-app/";
    let output = kube.exec_in_pod(&pod, curl_name).unwrap();
    assert!(output.starts_with("simple-app-"), "{output}");
    let dig = format!("dig +short @10.96.0.10 {fqdn}");
    assert_eq!(kube.run_on_node("nuc02", &dig).unwrap().trim(), ip);

    // Add a LoadBalancer Service. From here on, send requests from both outside and inside the
    // cluster.
    kubectl(
        &kube,
        "expose deployment simple-app --name=outside --type=LoadBalancer --port=80 --target-port=5000",
    );
    let url = format!("http://{}/", wait_for_external_ip(&kube, "outside"));
    wait_for_responding_pods(&kube, &url, 3);
    let requests = start_load(&kube, &url);
    let request_from_inside = |kube: &KubeCluster| {
        let script =
            format!("for i in $(seq 30); do curl -sS --max-time 5 -o /dev/null http://{ip}/; done");
        kube.run_on_node("nuc02", &script).unwrap();
        report_request_counts("F", 30, 0);
    };
    let wait_for_version = |expected: &str| {
        wait_until("all pods run the expected version", || {
            let header = format!("x-version: {expected}");
            (0..6).all(|_| kube.run_on_node("nuc03", &curl).unwrap().contains(&header))
        });
    };
    scale_deployment(&kube, "simple-app", 10);
    wait_for_rollout(&kube, "simple-app");
    wait_for_responding_pods(&kube, &url, 10);
    request_from_inside(&kube);
    kubectl(
        &kube,
        "set image deployment simple-app simple-app=simple-app:v2",
    );
    request_from_inside(&kube);
    wait_for_rollout(&kube, "simple-app");
    wait_for_version("v2");
    kubectl(&kube, "rollout undo deployment simple-app");
    request_from_inside(&kube);
    wait_for_rollout(&kube, "simple-app");
    wait_for_version("v1");
    scale_deployment(&kube, "simple-app", 3);
    wait_for_responding_pods(&kube, &url, 3);
    request_from_inside(&kube);
    assert_no_request_failed(&kube, "F", requests);
}
