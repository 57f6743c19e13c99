//! What nodes tell those before them: load balancers that ask which node has pods of a Service, and
//! routers.

use std::collections::BTreeSet;

use naru_lab::Kube;
use serde_json::Value;

use crate::{
    bgp,
    harness::{class_room, field, given, kubectl, pods, scale, wait},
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
fn nodes_with_pods_of_their_own_say_so_at_the_health_check_node_port() {
    let kube = class_room();
    bgp::allow_passwords(&kube);
    kubectl(
        &kube,
        "create deployment web --image=nginx --replicas=1 --port=80",
    );
    kube.apply(SERVICE).unwrap();
    given(&kube, "web");
    let port = field(&kube, "service web", ".spec.healthCheckNodePort");
    for replicas in [1, 3, 2] {
        kubectl(
            &kube,
            &format!("scale deployment web --replicas={replicas}"),
        );
        wait("those with pods say so, and all others that not", || {
            let pods = pods(&kube, "web");
            let theirs: BTreeSet<_> = pods.iter().map(|it| it.1.clone()).collect();
            pods.len() == replicas && said(&kube, &port) == (theirs, 3)
        });
    }
    scale(&kube, "web", 0);
    wait("nobody has any", || {
        said(&kube, &port) == (BTreeSet::new(), 3)
    });

    let patch = r#"patch service web -p {"spec":{"externalTrafficPolicy":"Cluster"}}"#;
    kubectl(&kube, patch);
    wait("nobody listens there any more", || {
        said(&kube, &port) == (BTreeSet::new(), 0)
    });

    bgp::learn(&kube);
}

/// The nodes that have pods by what they say, and how many nodes say anything.
fn said(kube: &Kube, port: &str) -> (BTreeSet<String>, usize) {
    let mut have = BTreeSet::new();
    let mut say = 0;
    for node in &kube.lab().topology().nodes {
        let curl = "curl -sS --max-time 5 -w '%{http_code}'";
        let line = format!("{curl} http://{}:{port}/healthz", node.address);
        // Where nothing listens curl fails.
        let Ok(text) = kube.lab().node("client").sh(&line) else {
            continue;
        };
        let (body, code) = text.trim().rsplit_once('\n').unwrap();
        let body: Value = serde_json::from_str(body).unwrap();
        assert_eq!(body["service"]["namespace"], "default");
        assert_eq!(body["service"]["name"], "web");
        let some = body["localEndpoints"].as_u64().unwrap() > 0;
        assert_eq!(code, if some { "200" } else { "503" }, "{body}");
        say += 1;
        if some {
            have.insert(node.name.clone());
        }
    }
    (have, say)
}
