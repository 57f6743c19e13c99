//! Walkthroughs A (round robin over replicas) and B (node ports).

use naru_lab::{KubeOptions, KubeProxyMode, PodNetwork, RequestStats, Topology};

use crate::harness::{
    assert_no_request_failed, default_options, deploy_nest_server, get_field, kubectl, list_pods,
    responding_pods, scale_deployment, start_cluster, start_default_cluster, start_load,
    wait_for_responding_pods, wait_until,
};

/// With round robin, each of five pods answers exactly two of ten requests.
#[test]
fn tutorial_a_five_replicas_share_requests_equally_and_survive_pod_and_node_loss() {
    let kube = start_cluster(KubeOptions {
        topology: Topology::with_node_count(5),
        // The tutorial uses k3d, so this is the network setup of k3s.
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        network_policies: true,
        ..default_options()
    });
    let url = deploy_nest_server(&kube, 5);
    wait_until("all five pods get equal shares", || {
        let answers = kube.lab().client().get_many(&url, 10).unwrap();
        let tally = RequestStats::from_results(&answers);
        tally.failed == 0
            && tally.responses_by_pod.len() == 5
            && tally.responses_by_pod.values().all(|count| *count == 2)
    });

    let requests = start_load(&kube, &url);
    let (victim, _) = list_pods(&kube, "nest-server").remove(0);
    kubectl(&kube, &format!("delete pod {victim}"));
    wait_for_responding_pods(&kube, &url, 5);
    assert!(!responding_pods(&kube, &url, 20).contains(&victim));
    assert_no_request_failed(&kube, "A", requests);

    // Power off a node other than the one that runs the API server. The VIP's owner is the hardest
    // case, because it returns before its pod network does.
    let owner = get_field(
        &kube,
        "servicel2statuses -n naru-system",
        ".items[0].status.node",
    );
    let listed = list_pods(&kube, "nest-server");
    let candidates = listed.iter().filter(|(_, node)| node != "nuc01");
    let (lost_pod, node) = candidates.max_by_key(|(_, node)| *node == owner).unwrap();
    kube.power_off(node).unwrap();
    wait_until("the pod is rescheduled on another node", || {
        let current_pods = list_pods(&kube, "nest-server");
        current_pods.len() == 5 && current_pods.iter().all(|(_, pod_node)| pod_node != node)
    });
    wait_for_responding_pods(&kube, &url, 5);
    wait_until("no ServiceL2Status names the dead node", || {
        let objects = "servicel2statuses -n naru-system";
        let announcing_nodes = get_field(&kube, objects, ".items[*].status.node");
        !announcing_nodes.is_empty() && !announcing_nodes.contains(node)
    });
    let requests = start_load(&kube, &url);
    assert!(!responding_pods(&kube, &url, 100).contains(lost_pod));
    kube.power_on(node).unwrap();
    let ready = ".status.conditions[?(@.type==\"Ready\")].status";
    wait_until("the node is ready again", || {
        get_field(&kube, &format!("node {node}"), ready) == "True"
    });
    assert_no_request_failed(&kube, "A", requests);
}

/// Every node answers on the node port, and `kubectl expose` gets a port from the node port range.
#[test]
fn tutorial_b_node_port_service_is_reachable_on_every_node() {
    let kube = start_default_cluster();
    let create = "create deployment np --image=nginx --replicas=1 --port=80";
    kubectl(&kube, create);
    kube.apply_yaml(
        "apiVersion: v1
kind: Service
metadata: {name: np-svc}
spec:
  type: NodePort
  selector: {app: np}
  ports: [{port: 80, targetPort: 80, nodePort: 30000}]
",
    )
    .unwrap();
    for node in &kube.lab().topology().nodes {
        wait_for_responding_pods(&kube, &format!("http://{}:30000/", node.address), 1);
    }
    let url = "http://192.168.56.102:30000/";
    let requests = start_load(&kube, url);
    scale_deployment(&kube, "np", 3);
    wait_for_responding_pods(&kube, url, 3);
    kubectl(
        &kube,
        "expose deployment np --name=np-2 --type=NodePort --port=80",
    );
    let port = get_field(&kube, "service np-2", ".spec.ports[0].nodePort");
    let port: u16 = port.parse().unwrap();
    assert!((30000..=32767).contains(&port), "{port}");
    wait_for_responding_pods(&kube, &format!("http://192.168.56.103:{port}/"), 3);
    assert_no_request_failed(&kube, "B", requests);
}
