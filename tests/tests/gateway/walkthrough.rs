//! Tests the examples of `docs/gateway.md` while RBAC roles and CRDs are upgraded, and the agents
//! and the controller restart.

use naru_lab::KubeCluster;

use crate::{
    doc_example,
    harness::{
        assert_no_request_failed, deploy_and_expose, get_field, kubectl, responding_pods,
        scale_deployment, start_default_cluster, start_load, wait_until,
    },
    install_gateway_crds,
};

const RBAC_MANIFESTS: [&str; 2] = [
    include_str!("../../../deploy/agent-rbac.yaml"),
    include_str!("../../../deploy/controller-rbac.yaml"),
];
/// The Gateway's URL. The Gateway gets the pool's second address, because a Service has the first.
const GATEWAY_URL: &str = "http://192.168.56.12/";

#[test]
fn documented_gateway_api_examples_keep_working_across_crd_upgrades_and_restarts() {
    let kube = &start_default_cluster();
    // Services work without the Gateway API CRDs, and with RBAC roles that grant no access to them.
    for role in RBAC_MANIFESTS {
        kube.apply_yaml(&role.replace("gateway.networking.k8s.io", "none.example"))
            .unwrap();
    }
    restart_agents_and_controller(kube);
    let first_ip = deploy_and_expose(kube, "plain", "--image=nginx", "--port=80");
    wait_until("a Service answers", || {
        is_reachable(kube, &format!("http://{first_ip}/"))
    });

    install_gateway_crds(kube, "NARU_GATEWAY_OLD_CRDS");
    for role in RBAC_MANIFESTS {
        kube.apply_yaml(role).unwrap();
    }
    for (app, replicas) in [("web", 2), ("canary", 1)] {
        kubectl(
            kube,
            &format!("create deployment {app} --image=nginx --replicas={replicas}"),
        );
        kubectl(kube, &format!("expose deployment {app} --port=80"));
    }
    let route = doc_example("weight: 9");
    kube.apply_yaml(doc_example("kind: GatewayClass")).unwrap();
    kube.apply_yaml(doc_example("gatewayClassName")).unwrap();
    kube.apply_yaml(&route.replace("/v1", "/v1alpha2")).unwrap();
    wait_for_programmed_reason(kube, "Programmed");
    assert_canary_split(kube, 3);
    wait_until("the Gateway has an event", || {
        kubectl(kube, "describe gateway edge").contains("nodeAssigned")
    });

    let requests = start_load(kube, GATEWAY_URL);
    // Route weights apply per Service, regardless of its number of pods.
    scale_deployment(kube, "canary", 3);
    // With the newer CRDs, the API server no longer serves v1alpha2.
    install_gateway_crds(kube, "NARU_GATEWAY_CRDS");
    kube.apply_yaml(&route.replace("weight: 9", "weight: 0"))
        .unwrap();
    wait_until("the canary gets everything", || {
        let pods = responding_pods(kube, GATEWAY_URL, 30);
        pods.len() == 3 && pods.iter().all(|pod| pod.starts_with("canary"))
    });
    kube.apply_yaml(route).unwrap();
    let observed = ".status.parents[0].conditions[0].observedGeneration";
    wait_until("the route has its status", || {
        get_field(kube, "tcproute web", observed) == "3"
    });
    // A restarted controller keeps the Gateway's address although a lower one is free, and updates
    // no Gateway API object.
    kubectl(kube, "delete service plain");
    let versions = || {
        get_field(
            kube,
            "gatewayclass,gateway,tcproute",
            ".items[*].metadata.resourceVersion",
        )
    };
    let before = versions();
    restart_agents_and_controller(kube);
    assert_eq!(
        deploy_and_expose(kube, "later", "--image=nginx", "--port=80"),
        first_ip
    );
    assert_eq!(versions(), before);
    assert_no_request_failed(kube, "gateway", requests);
    assert_canary_split(kube, 5);

    assert_gateway_can_request_address(kube, &first_ip);
    assert_gateway_works_without_replacing_kube_proxy(kube);
}

/// Asserts that a Gateway can request a specific address, and loses its address when its
/// GatewayClass is deleted.
fn assert_gateway_can_request_address(kube: &KubeCluster, ip_in_use: &str) {
    let request = |ip: &str| {
        let patch = format!(r#"{{"spec":{{"addresses":[{{"value":"{ip}"}}]}}}}"#);
        kubectl(kube, &format!("patch gateway edge --type=merge -p {patch}"));
    };
    request(ip_in_use);
    wait_for_programmed_reason(kube, "AddressNotUsable");
    request("192.168.56.13");
    wait_until("the Gateway answers at the requested address", || {
        is_reachable(kube, "http://192.168.56.13/")
    });
    kubectl(kube, "delete gatewayclass naru");
    wait_for_programmed_reason(kube, "Pending");
    assert_eq!(get_field(kube, "gateway edge", ".status.addresses[*]"), "");
    request("192.168.56.12");
    kube.apply_yaml(doc_example("kind: GatewayClass")).unwrap();
    wait_for_programmed_reason(kube, "Programmed");
}

/// Asserts that the Gateway still serves LAN clients and pods when the agents leave cluster IPs to
/// kube-proxy.
fn assert_gateway_works_without_replacing_kube_proxy(kube: &KubeCluster) {
    let path = "/spec/template/spec/containers/0/args/-";
    let patch = format!(r#"[{{"op":"add","path":"{path}","value":"--replace-kube-proxy=false"}}]"#);
    let agents = "-n naru-system daemonset/naru-agent";
    kubectl(kube, &format!("patch {agents} --type=json -p {patch}"));
    kubectl(kube, &format!("rollout status {agents} --timeout=120s"));
    scale_deployment(kube, "web", 3);
    assert_canary_split(kube, 6);
    let answer = kube
        .exec_in_pod("deployment/later", &format!("curl -sS -m 5 {GATEWAY_URL}"))
        .unwrap();
    assert!(
        answer.contains("web-") || answer.contains("canary-"),
        "{answer}"
    );
}

fn is_reachable(kube: &KubeCluster, url: &str) -> bool {
    kube.lab().client().get(url).is_ok()
}

fn restart_agents_and_controller(kube: &KubeCluster) {
    for step in ["restart", "status --timeout=120s"] {
        kubectl(
            kube,
            &format!("-n naru-system rollout {step} daemonset,deployment"),
        );
    }
}

#[track_caller]
fn wait_for_programmed_reason(kube: &KubeCluster, reason: &str) {
    let path = r#".status.conditions[?(@.type=="Programmed")].reason"#;
    wait_until(reason, || get_field(kube, "gateway edge", path) == reason);
}

/// Waits until `pod_count` pods answer, then asserts that the canary gets about 10 % of the
/// connections.
#[track_caller]
fn assert_canary_split(kube: &KubeCluster, pod_count: usize) {
    wait_until("all pods answer", || {
        is_reachable(kube, GATEWAY_URL)
            && responding_pods(kube, GATEWAY_URL, 120).len() == pod_count
    });
    let answers = kube
        .lab()
        .client()
        .get_many(GATEWAY_URL, 300)
        .unwrap()
        .into_iter();
    let answers = answers
        .collect::<Result<Vec<_>, _>>()
        .unwrap_or_else(|error| {
            let logs = "-n naru-system logs -l app=naru-agent --prefix --tail=20";
            panic!("{pod_count} pods: {error}\n{}", kubectl(kube, logs))
        });
    let canary = answers
        .iter()
        .filter(|response| response.pod.starts_with("canary"))
        .count();
    assert!((24..=36).contains(&canary), "{canary} of 300");
}
