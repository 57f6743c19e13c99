//! Tests installing, restarting and uninstalling Naru on nodes with a kubelet.

use std::{fs, os::unix::fs::MetadataExt, path::PathBuf};

use naru_lab::KubeCluster;

use super::{install_chart, run_helm, two_node_options};
use crate::harness::{get_field, kubectl, start_cluster, wait_until};

const NODES: [&str; 2] = ["nuc01", "nuc02"];
const AGENTS: &str = "-n naru-system daemonset/naru-agent";
const POOL: &str = "-n naru-system ipaddresspool nginx-ip-range";
const GOSSIP_SECRET: &str = "-n naru-system secret naru-gossip";

fn pin_dir(kube: &KubeCluster, node: &str) -> PathBuf {
    kube.agent(node).unwrap().cli_environment()["NARU_PIN_DIR"].clone()
}

/// Returns the inode of each node's pin directory. A detach removes the directory and bpffs does
/// not reuse inode numbers, so an unchanged inode proves that no detach happened.
fn pin_dir_inodes(kube: &KubeCluster) -> [Option<u64>; 2] {
    NODES.map(|node| fs::metadata(pin_dir(kube, node)).ok().map(|dir| dir.ino()))
}

fn agent_pids(kube: &KubeCluster) -> [Option<u32>; 2] {
    NODES.map(|node| kube.agent(node).unwrap().pid())
}

/// Waits until every node runs an agent whose PID is not in `old_pids` and that sees both nodes as
/// gossip members.
fn wait_for_new_agents(kube: &KubeCluster, old_pids: [Option<u32>; 2]) {
    wait_until("new agents see each other", || {
        let replaced = agent_pids(kube).iter().all(|pid| !old_pids.contains(pid));
        replaced
            && NODES.iter().all(|node| {
                let status = kube.agent(node).unwrap().run_cli_json(&["status"]);
                status.is_ok_and(|status| {
                    let members = status["gossip"]["members"].to_string();
                    NODES.iter().all(|name| members.contains(name))
                })
            })
    });
}

#[test]
fn restarts_keep_bpf_programs_attached_and_uninstall_detaches_them_but_keeps_address_pools() {
    let kube = &start_cluster(two_node_options());
    // The lab's Kustomize overlay of `deploy/`.
    let overlay = kube.lab().dir().join("naru").display().to_string();
    wait_for_new_agents(kube, [None; 2]);
    let (attached, key) = (
        pin_dir_inodes(kube),
        get_field(kube, GOSSIP_SECRET, ".data.key"),
    );
    assert!(attached.iter().all(Option::is_some));
    assert_eq!(key.len(), 60, "{key}");
    assert_agents_cannot_use_other_secrets(kube);

    install_foreign_crd(kube);
    let foreign_crd_versions = || get_field(kube, "crd communities.metallb.io", ".spec.versions");
    let versions = foreign_crd_versions();
    kubectl(kube, &format!("apply -k {overlay}"));
    kubectl(
        kube,
        "delete crd bfdprofiles.metallb.io servicel2statuses.metallb.io",
    );
    kubectl(kube, "delete pods -n naru-system -l app=naru-controller");
    // The controller checks the `communities` CRD between these two, so it has seen the foreign CRD
    // once both exist.
    wait_until("the controller installs missing definitions", || {
        kube.kubectl("get bfdprofiles,servicel2statuses").is_ok()
    });
    assert_eq!(foreign_crd_versions(), versions);

    for restart in [
        format!("rollout restart {AGENTS}"),
        // This also invalidates the pods' tokens, as deleting the service account does.
        "delete pods -n naru-system -l app=naru-agent --force --grace-period=0".to_owned(),
    ] {
        let old_pids = agent_pids(kube);
        kubectl(kube, &restart);
        wait_for_new_agents(kube, old_pids);
        assert_eq!(pin_dir_inodes(kube), attached, "{restart}");
    }
    kubectl(kube, "delete rolebinding -n naru-system naru-agent");
    kube.agent(NODES[1]).unwrap().restart().unwrap();
    assert_eq!(pin_dir_inodes(kube), attached, "without RBAC permissions");
    kubectl(kube, &format!("apply -k {overlay}"));
    kube.control_plane().stop_api_server();
    kube.agent(NODES[0]).unwrap().restart().unwrap();
    assert_eq!(pin_dir_inodes(kube), attached, "without an API server");
    kube.control_plane().start_api_server().unwrap();
    assert_eq!(get_field(kube, GOSSIP_SECRET, ".data.key"), key);

    let old_pids = agent_pids(kube);
    kubectl(kube, &format!("rollout restart {AGENTS}"));
    wait_for_new_agents(kube, old_pids);
    // For up to 30 s after its start, the API server denies the deletion because it has not discovered the
    // pool CRD yet.
    wait_until("the admission policy sees the pool", || {
        let deletion = kube.kubectl("delete namespace naru-system --dry-run=server");
        deletion.is_err_and(|error| error.to_string().contains("holds address"))
    });
    let error = kube.kubectl(&format!("delete -k {overlay}")).unwrap_err();
    assert!(error.to_string().contains("holds address"), "{error}");
    assert_uninstalled_with_pools_kept(kube);

    install_chart(kube, &[]);
    wait_for_new_agents(kube, [None; 2]);
    run_helm(kube, &["uninstall", "naru"]).unwrap();
    assert_uninstalled_with_pools_kept(kube);
}

#[test]
fn deleting_narus_namespace_detaches_the_bpf_programs_if_it_holds_no_address_pools() {
    let kube = &KubeCluster::start(two_node_options()).unwrap();
    wait_until("the namespace is deleted", || {
        // The admission policy denies the deletion until the API server has discovered the pool
        // CRD.
        kube.kubectl("delete namespace naru-system --wait=false")
            .is_ok()
    });
    wait_until("the programs are gone", || {
        pin_dir_inodes(kube) == [None; 2]
    });
}

fn assert_uninstalled_with_pools_kept(kube: &KubeCluster) {
    wait_until("the agents have exited", || agent_pids(kube) == [None; 2]);
    assert_eq!(pin_dir_inodes(kube), [None; 2]);
    for node in NODES {
        let link = kube.lab().netns(node).run_shell("ip link show").unwrap();
        assert!(!link.contains("xdp"), "{link}");
    }
    assert!(get_field(kube, POOL, ".spec.addresses").contains("56.11"));
    let phase = get_field(kube, "namespace naru-system", ".status.phase");
    assert_eq!(phase, "Active");
}

fn assert_agents_cannot_use_other_secrets(kube: &KubeCluster) {
    let agent = "-n naru-system --as=system:serviceaccount:naru-system:naru-agent";
    let is_allowed = |action: &str| {
        kube.kubectl(&format!("auth can-i {action} {agent}"))
            .is_ok()
    };
    assert!(is_allowed("update secret/naru-gossip"));
    for action in ["create secrets", "list secrets", "get secret/other"] {
        assert!(!is_allowed(action), "{action}");
    }
}

/// Replaces the `communities` CRD with one that is annotated like MetalLB's own.
fn install_foreign_crd(kube: &KubeCluster) {
    kubectl(kube, "delete crd communities.metallb.io");
    kube.apply_yaml(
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
