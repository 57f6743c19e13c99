//! The examples of `docs/gateway.md`, while roles, CRDs, agents and the controller change.

use naru_lab::Kube;

use crate::{
    example, install,
    scenario::{answering, class_room, expose, field, kubectl, load, none_failed, scale, wait},
};

const ROLES: [&str; 2] = [
    include_str!("../../../deploy/agent-rbac.yaml"),
    include_str!("../../../deploy/controller-rbac.yaml"),
];
/// The pool's second address: a Service has the first.
const URL: &str = "http://192.168.56.12/";

#[test]
fn the_examples_work_through_upgrades() {
    let kube = &class_room();
    // Services work without the CRDs, and with roles that do not name them.
    for role in ROLES {
        kube.apply(&role.replace("gateway.networking.k8s.io", "none.example"))
            .unwrap();
    }
    restart(kube);
    let first = expose(kube, "plain", "--image=nginx", "--port=80");
    wait("a Service answers", || {
        answers(kube, &format!("http://{first}/"))
    });

    install(kube, "NARU_GATEWAY_OLD_CRDS");
    for role in ROLES {
        kube.apply(role).unwrap();
    }
    for (app, replicas) in [("web", 2), ("canary", 1)] {
        kubectl(
            kube,
            &format!("create deployment {app} --image=nginx --replicas={replicas}"),
        );
        kubectl(kube, &format!("expose deployment {app} --port=80"));
    }
    let route = example("weight: 9");
    kube.apply(example("kind: GatewayClass")).unwrap();
    kube.apply(example("gatewayClassName")).unwrap();
    kube.apply(&route.replace("/v1", "/v1alpha2")).unwrap();
    programmed(kube, "Programmed");
    split(kube, 3);
    wait("the Gateway has an event", || {
        kubectl(kube, "describe gateway edge").contains("nodeAssigned")
    });

    let requests = load(kube, URL);
    // The weights hold for Services, whatever the number of their pods.
    scale(kube, "canary", 3);
    // From here on, v1alpha2 is not served.
    install(kube, "NARU_GATEWAY_CRDS");
    kube.apply(&route.replace("weight: 9", "weight: 0"))
        .unwrap();
    wait("the canary gets everything", || {
        let pods = answering(kube, URL, 30);
        pods.len() == 3 && pods.iter().all(|it| it.starts_with("canary"))
    });
    kube.apply(route).unwrap();
    let observed = ".status.parents[0].conditions[0].observedGeneration";
    wait("the route has its status", || {
        field(kube, "tcproute web", observed) == "3"
    });
    // A new controller keeps the address, although a lower one is free, and writes nothing.
    kubectl(kube, "delete service plain");
    let versions = || {
        field(
            kube,
            "gatewayclass,gateway,tcproute",
            ".items[*].metadata.resourceVersion",
        )
    };
    let before = versions();
    restart(kube);
    assert_eq!(expose(kube, "later", "--image=nginx", "--port=80"), first);
    assert_eq!(versions(), before);
    none_failed("gateway", requests);
    split(kube, 5);

    addresses(kube, &first);
    beside_kube_proxy(kube);
}

/// A Gateway can request an address, and it loses the address with its class.
fn addresses(kube: &Kube, taken: &str) {
    let request = |ip: &str| {
        let patch = format!(r#"{{"spec":{{"addresses":[{{"value":"{ip}"}}]}}}}"#);
        kubectl(kube, &format!("patch gateway edge --type=merge -p {patch}"));
    };
    request(taken);
    programmed(kube, "AddressNotUsable");
    request("192.168.56.13");
    wait("it has moved", || answers(kube, "http://192.168.56.13/"));
    kubectl(kube, "delete gatewayclass naru");
    programmed(kube, "Pending");
    assert_eq!(field(kube, "gateway edge", ".status.addresses[*]"), "");
    request("192.168.56.12");
    kube.apply(example("kind: GatewayClass")).unwrap();
    programmed(kube, "Programmed");
}

/// Agents that leave the backends' cluster IPs to kube-proxy still serve the LAN and the pods.
fn beside_kube_proxy(kube: &Kube) {
    let path = "/spec/template/spec/containers/0/args/-";
    let patch = format!(r#"[{{"op":"add","path":"{path}","value":"--replace-kube-proxy=false"}}]"#);
    let agents = "-n naru-system daemonset/naru-agent";
    kubectl(kube, &format!("patch {agents} --type=json -p {patch}"));
    kubectl(kube, &format!("rollout status {agents} --timeout=120s"));
    scale(kube, "web", 3);
    split(kube, 6);
    let answer = kube
        .exec("deployment/later", &format!("curl -sS -m 5 {URL}"))
        .unwrap();
    assert!(
        answer.contains("web-") || answer.contains("canary-"),
        "{answer}"
    );
}

fn answers(kube: &Kube, url: &str) -> bool {
    kube.lab().client().get(url).is_ok()
}

fn restart(kube: &Kube) {
    for step in ["restart", "status --timeout=120s"] {
        kubectl(
            kube,
            &format!("-n naru-system rollout {step} daemonset,deployment"),
        );
    }
}

#[track_caller]
fn programmed(kube: &Kube, reason: &str) {
    let path = r#".status.conditions[?(@.type=="Programmed")].reason"#;
    wait(reason, || field(kube, "gateway edge", path) == reason);
}

/// Waits until so many pods answer. Then the canary must get a tenth of the connections.
#[track_caller]
fn split(kube: &Kube, pods: usize) {
    wait("all pods answer", || {
        answers(kube, URL) && answering(kube, URL, 120).len() == pods
    });
    let answers = kube.lab().client().many(URL, 300).unwrap().into_iter();
    let answers = answers
        .collect::<Result<Vec<_>, _>>()
        .unwrap_or_else(|error| {
            let logs = "-n naru-system logs -l app=naru-agent --prefix --tail=20";
            panic!("{pods} pods: {error}\n{}", kubectl(kube, logs))
        });
    let canary = answers
        .iter()
        .filter(|it| it.pod.starts_with("canary"))
        .count();
    assert!((24..=36).contains(&canary), "{canary} of 300");
}
