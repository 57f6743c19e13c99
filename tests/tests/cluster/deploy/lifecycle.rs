//! Installing and removing Naru on nodes with a kubelet.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf};

use naru_lab::Kube;

use super::{deployed, two_nodes};
use crate::harness::{control_plane, field, kubectl, start, wait};

const NODES: [&str; 2] = ["nuc01", "nuc02"];
const AGENTS: &str = "-n naru-system daemonset/naru-agent";
const POOL: &str = "-n naru-system ipaddresspool nginx-ip-range";
const KEY: &str = "-n naru-system secret naru-gossip";

fn pin_dir(kube: &Kube, node: &str) -> PathBuf {
    kube.agent(node).unwrap().environment()["NARU_PIN_DIR"].clone()
}

/// Returns the inodes of the nodes' pin directories. A detach removes the directory, and the BPF
/// file system does not reuse the number.
fn pins(kube: &Kube) -> [Option<u64>; 2] {
    NODES.map(|node| fs::metadata(pin_dir(kube, node)).ok().map(|dir| dir.ino()))
}

fn pids(kube: &Kube) -> [Option<u32>; 2] {
    NODES.map(|node| kube.agent(node).unwrap().pid())
}

/// Waits until every node has an agent that is none of `former`, and that knows the other node.
fn wait_for_new_agents(kube: &Kube, former: [Option<u32>; 2]) {
    wait("new agents see each other", || {
        let replaced = pids(kube).iter().all(|pid| !former.contains(pid));
        replaced
            && NODES.iter().all(|node| {
                let status = kube.agent(node).unwrap().json(&["status"]);
                status.is_ok_and(|status| {
                    let members = status["gossip"]["members"].to_string();
                    NODES.iter().all(|name| members.contains(name))
                })
            })
    });
}

fn helm(kube: &Kube, words: &[&str]) {
    let program = control_plane().join("helm").display().to_string();
    let config = format!("--kubeconfig={}", kube.plane().kubeconfig().display());
    let args = [words, &["--namespace=naru-system", &config]].concat();
    kube.lab().node(NODES[0]).run(&program, &args).unwrap();
}

#[test]
fn only_a_removal_detaches_the_programs_and_it_keeps_the_pools() {
    let kube = &start(two_nodes());
    // The lab's overlay of deploy/.
    let overlay = kube.lab().dir().join("naru").display().to_string();
    wait_for_new_agents(kube, [None; 2]);
    let (attached, key) = (pins(kube), field(kube, KEY, ".data.key"));
    assert!(attached.iter().all(Option::is_some));
    assert_eq!(key.len(), 60, "{key}");
    assert_agents_cannot_use_other_secrets(kube);

    install_foreign_crd(kube);
    let foreign = || field(kube, "crd communities.metallb.io", ".spec.versions");
    let versions = foreign();
    kubectl(kube, &format!("apply -k {overlay}"));
    kubectl(
        kube,
        "delete crd bfdprofiles.metallb.io servicel2statuses.metallb.io",
    );
    kubectl(kube, "delete pods -n naru-system -l app=naru-controller");
    // The controller looks at communities between these two.
    wait("the controller installs missing definitions", || {
        kube.kubectl("get bfdprofiles,servicel2statuses").is_ok()
    });
    assert_eq!(foreign(), versions);

    for restart in [
        format!("rollout restart {AGENTS}"),
        // This also invalidates the pods' tokens, as the removal of the service account does.
        "delete pods -n naru-system -l app=naru-agent --force --grace-period=0".to_owned(),
    ] {
        let former = pids(kube);
        kubectl(kube, &restart);
        wait_for_new_agents(kube, former);
        assert_eq!(pins(kube), attached, "{restart}");
    }
    kubectl(kube, "delete rolebinding -n naru-system naru-agent");
    kube.agent(NODES[1]).unwrap().restart().unwrap();
    assert_eq!(pins(kube), attached, "without rights");
    kubectl(kube, &format!("apply -k {overlay}"));
    kube.plane().stop_server();
    kube.agent(NODES[0]).unwrap().restart().unwrap();
    assert_eq!(pins(kube), attached, "without an API server");
    kube.plane().start_server().unwrap();
    assert_eq!(field(kube, KEY, ".data.key"), key);

    let former = pids(kube);
    kubectl(kube, &format!("rollout restart {AGENTS}"));
    wait_for_new_agents(kube, former);
    let refusal = kube.kubectl(&format!("delete -k {overlay}")).unwrap_err();
    assert!(refusal.to_string().contains("holds address"), "{refusal}");
    assert_removed(kube);

    // The lab's nodes share one cgroup root, so the chart gets the node's own part of it.
    let cgroup = "/spec/template/spec/volumes/1/hostPath/path";
    let patch = format!(r#"[{{"op":"replace","path":"{cgroup}","value":"/run/cgroup"}}]"#);
    let unscheduled = "--set=agent.nodeSelector.example=none";
    helm(
        kube,
        &["install", "naru", &deployed("helm/naru"), unscheduled],
    );
    kubectl(kube, &format!("patch {AGENTS} --type=json -p {patch}"));
    kubectl(kube, "label nodes --all example=none");
    wait_for_new_agents(kube, [None; 2]);
    helm(kube, &["uninstall", "naru"]);
    assert_removed(kube);
}

#[test]
fn deleting_a_namespace_without_pools_detaches_the_programs() {
    let kube = &Kube::start(two_nodes()).unwrap();
    wait("the namespace is deleted", || {
        // The policy refuses until the API server has noticed the pools' definition.
        kube.kubectl("delete namespace naru-system --wait=false")
            .is_ok()
    });
    wait("the programs are gone", || pins(kube) == [None; 2]);
}

fn assert_removed(kube: &Kube) {
    wait("the agents have ended", || pids(kube) == [None; 2]);
    assert_eq!(pins(kube), [None; 2]);
    for node in NODES {
        let link = kube.lab().node(node).sh("ip link show").unwrap();
        assert!(!link.contains("xdp"), "{link}");
    }
    assert!(field(kube, POOL, ".spec.addresses").contains("56.11"));
    let phase = field(kube, "namespace naru-system", ".status.phase");
    assert_eq!(phase, "Active");
}

fn assert_agents_cannot_use_other_secrets(kube: &Kube) {
    let agent = "-n naru-system --as=system:serviceaccount:naru-system:naru-agent";
    let may = |action: &str| {
        kube.kubectl(&format!("auth can-i {action} {agent}"))
            .is_ok()
    };
    assert!(may("update secret/naru-gossip"));
    for action in ["create secrets", "list secrets", "get secret/other"] {
        assert!(!may(action), "{action}");
    }
}

/// Replaces a definition with one that has the marks of MetalLB's.
fn install_foreign_crd(kube: &Kube) {
    kubectl(kube, "delete crd communities.metallb.io");
    kube.apply(
        "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: communities.metallb.io
  annotations: {controller-gen.kubebuilder.io/version: v0.17.2}
spec:
  group: metallb.io
  names: {kind: Community, plural: communities}
  scope: Namespaced
  versions:
    - name: v1beta1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, properties: {apiVersion: {type: string}}}}
",
    )
    .unwrap();
}
