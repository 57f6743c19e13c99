//! F: the life of a Deployment behind a cluster IP and its name.

use naru_lab::{Kube, KubeOptions, PodNetwork};

use crate::harness::{
    NODES, field, given, kubectl, load, none_failed, options, pods, report, rolled_out, scale,
    start, wait, wait_answering,
};

/// A cluster IP, reached from every node and from pods, through a life of its Deployment.
#[test]
fn f_rolling_updates_behind_a_cluster_ip() {
    // The tutorial has Flannel. Its balancer is kube-proxy, whose place Naru takes.
    let kube = start(KubeOptions {
        pod_network: PodNetwork::Flannel,
        ..options()
    });
    let create = "create deployment simple-app --image=simple-app:v1 --replicas=3 --port=5000";
    kubectl(&kube, create);
    kubectl(
        &kube,
        "expose deployment simple-app --port=80 --target-port=5000",
    );
    let ip = field(&kube, "service simple-app", ".spec.clusterIP");
    let curl = format!("curl -sS --max-time 5 -D - http://{ip}/");
    for node in NODES {
        wait("a node reaches it", || kube.shell(node, &curl).is_ok());
    }
    let (pod, _) = pods(&kube, "simple-app").remove(0);
    wait("a pod reaches it", || kube.exec(&pod, &curl).is_ok());

    // By its name too, which pods ask a DNS for that is balanced itself, over UDP and TCP.
    kube.start_dns().unwrap();
    let whole = "simple-app.default.svc.cluster.local";
    for lines in [
        "getent ahostsv4 simple-app | head -1 | cut -d' ' -f1".to_owned(),
        format!("dig +short +notcp {whole}"),
        format!("dig +short +tcp {whole}"),
    ] {
        let said = kube.exec(&pod, &lines).unwrap();
        assert_eq!(said.trim(), ip, "{lines}");
    }
    let curl_name = "curl -sS --max-time 5 http://simple-app/";
    let said = kube.exec(&pod, curl_name).unwrap();
    assert!(said.starts_with("simple-app-"), "{said}");
    let dig = format!("dig +short @10.96.0.10 {whole}");
    assert_eq!(kube.shell("nuc02", &dig).unwrap().trim(), ip);

    // From outside by an address, with requests on both ways throughout.
    kubectl(
        &kube,
        "expose deployment simple-app --name=outside --type=LoadBalancer --port=80 --target-port=5000",
    );
    let url = format!("http://{}/", given(&kube, "outside"));
    wait_answering(&kube, &url, 3);
    let requests = load(&kube, &url);
    let inside = |kube: &Kube| {
        let lines =
            format!("for i in $(seq 30); do curl -sS --max-time 5 -o /dev/null http://{ip}/; done");
        kube.shell("nuc02", &lines).unwrap();
        report("F", 30, 0);
    };
    let version = |expected: &str| {
        wait("all pods are of the version", || {
            let of = format!("x-version: {expected}");
            (0..6).all(|_| kube.shell("nuc03", &curl).unwrap().contains(&of))
        });
    };
    scale(&kube, "simple-app", 10);
    rolled_out(&kube, "simple-app");
    wait_answering(&kube, &url, 10);
    inside(&kube);
    kubectl(
        &kube,
        "set image deployment simple-app simple-app=simple-app:v2",
    );
    inside(&kube);
    rolled_out(&kube, "simple-app");
    version("v2");
    kubectl(&kube, "rollout undo deployment simple-app");
    inside(&kube);
    rolled_out(&kube, "simple-app");
    version("v1");
    scale(&kube, "simple-app", 3);
    wait_answering(&kube, &url, 3);
    inside(&kube);
    none_failed("F", requests);
}
