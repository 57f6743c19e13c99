//! Tests how nodes signal to upstream devices: `healthCheckNodePort` for external load balancers,
//! and BGP for routers.

use std::collections::BTreeSet;

use naru_lab::KubeCluster;
use serde_json::Value;

use crate::{
    bgp,
    harness::{
        get_field, kubectl, list_pods, scale_deployment, start_default_cluster,
        wait_for_external_ip, wait_until,
    },
};

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: web}
  ports: [{name: http, port: 80}, {name: alt, port: 8080, targetPort: 80}]
";

#[test]
fn health_check_node_port_returns_200_only_on_nodes_with_local_endpoints() {
    let kube = start_default_cluster();
    bgp::grant_access_to_password_secrets(&kube);
    kubectl(
        &kube,
        "create deployment web --image=nginx --replicas=1 --port=80",
    );
    kube.apply_yaml(SERVICE).unwrap();
    wait_for_external_ip(&kube, "web");
    let port = get_field(&kube, "service web", ".spec.healthCheckNodePort");
    for replicas in [1, 3, 2] {
        kubectl(
            &kube,
            &format!("scale deployment web --replicas={replicas}"),
        );
        wait_until("exactly the nodes with pods report local endpoints", || {
            let pods = list_pods(&kube, "web");
            let nodes_with_pods: BTreeSet<_> = pods.iter().map(|pod| pod.1.clone()).collect();
            pods.len() == replicas && query_health_ports(&kube, &port) == (nodes_with_pods, 3)
        });
    }
    scale_deployment(&kube, "web", 0);
    wait_until("no node reports local endpoints", || {
        query_health_ports(&kube, &port) == (BTreeSet::new(), 3)
    });

    let patch = r#"patch service web -p {"spec":{"externalTrafficPolicy":"Cluster"}}"#;
    kubectl(&kube, patch);
    wait_until("the health check port is closed on all nodes", || {
        query_health_ports(&kube, &port) == (BTreeSet::new(), 0)
    });

    bgp::assert_router_learns_vip(&kube);
}

/// Queries the `healthCheckNodePort` of every node. Returns the nodes that report local endpoints,
/// and the number of nodes that responded.
fn query_health_ports(kube: &KubeCluster, port: &str) -> (BTreeSet<String>, usize) {
    let mut with_endpoints = BTreeSet::new();
    let mut responding = 0;
    for node in &kube.lab().topology().nodes {
        let curl = "curl -sS --max-time 5 -w '%{http_code}'";
        let command = format!("{curl} http://{}:{port}/healthz", node.address);
        // curl fails if the port is closed.
        let Ok(text) = kube.lab().netns("client").run_shell(&command) else {
            continue;
        };
        let (body, code) = text.trim().rsplit_once('\n').unwrap();
        let body: Value = serde_json::from_str(body).unwrap();
        assert_eq!(body["service"]["namespace"], "default");
        assert_eq!(body["service"]["name"], "web");
        let has_endpoints = body["localEndpoints"].as_u64().unwrap() > 0;
        assert_eq!(code, if has_endpoints { "200" } else { "503" }, "{body}");
        responding += 1;
        if has_endpoints {
            with_endpoints.insert(node.name.clone());
        }
    }
    (with_endpoints, responding)
}
