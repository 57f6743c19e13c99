//! Who has which address while pools change, other machines are on the LAN, and no node may announce.

use std::{thread::sleep, time::Duration};

use naru_lab::{Kube, KubeOptions};

use crate::harness::{external_ip, given, kill_leader, kubectl, options, wait};

fn pool(kube: &Kube, name: &str, addresses: &str) {
    let pool = format!(
        "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\n\
         metadata: {{name: {name}, namespace: naru-system}}\nspec: {{addresses: [{addresses}]}}\n"
    );
    kube.apply(&pool).unwrap();
    // Objects say to the second when they changed.
    sleep(Duration::from_millis(1100));
}

fn service(kube: &Kube, name: &str, annotation: &str) {
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, annotations: {{{annotation}}}}}\n\
         spec: {{type: LoadBalancer, selector: {{app: web}}, ports: [{{port: 80}}]}}\n"
    );
    kube.apply(&service).unwrap();
}

/// Waits until an event of a Service says this.
fn told(kube: &Kube, name: &str, reason: &str, what: &str) {
    let of = format!("get events -A --field-selector involvedObject.name={name},reason={reason}");
    wait(&format!("{reason} of {name}: {what}"), || {
        kubectl(kube, &of).contains(what)
    });
}

#[test]
fn addresses_stay_and_nobody_else_s_are_given() {
    let options = KubeOptions {
        controllers: 2,
        ..options()
    };
    let kube = Kube::start(options).unwrap();
    let advertisement = "apiVersion: metallb.io/v1beta1\nkind: L2Advertisement\n\
                         metadata: {name: lan, namespace: naru-system}\n";
    kube.apply(advertisement).unwrap();
    kubectl(&kube, "create deployment web --image=nginx --port=80");

    // An edit that was refused stays refused for whoever begins to give addresses out.
    pool(&kube, "a", "192.168.56.11-192.168.56.12");
    pool(&kube, "b", "192.168.56.14-192.168.56.16");
    for (name, ip) in [("two", "192.168.56.14"), ("web", "192.168.56.16")] {
        service(&kube, name, &format!("metallb.io/loadBalancerIPs: {ip}"));
        assert_eq!(given(&kube, name), ip);
    }
    pool(&kube, "a", "192.168.56.11-192.168.56.14");
    told(&kube, "a", "Invalid", "overlap");
    kill_leader(&kube);
    service(&kube, "new", "");
    assert_eq!(given(&kube, "new"), "192.168.56.15");
    assert_eq!(external_ip(&kube, "two"), "192.168.56.14");
    assert_eq!(external_ip(&kube, "web"), "192.168.56.16");
    let answers = || kube.lab().client().get("http://192.168.56.16/").is_ok();
    wait("it is served", answers);

    // The client is at .1.
    pool(&kube, "c", "192.168.56.1-192.168.56.2");
    service(&kube, "other", "metallb.io/address-pool: c");
    wait("it has the one that is free", || {
        external_ip(&kube, "other") == "192.168.56.2"
    });
    service(&kube, "asks", "metallb.io/loadBalancerIPs: 192.168.56.1");
    told(&kube, "asks", "AllocationFailed", "hardware address");

    // As kubeadm labels the only node of a cluster.
    let label = "node.kubernetes.io/exclude-from-external-load-balancers";
    kubectl(&kube, &format!("label node --all {label}="));
    told(&kube, "web", "announceFailed", "--ignore-exclude-lb");
    kubectl(&kube, &format!("label node --all {label}-"));
    wait("it is served again", answers);
}
