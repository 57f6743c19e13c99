//! Tests `naru install`, `naru uninstall` and `naru --cluster` from a workstation that has only a kubeconfig.

use std::process::{Command, Output, Stdio};

use naru_lab::KubeCluster;

use crate::harness::{
    NODES, default_options, kubectl, set_up_workstation, start_cluster_without_naru, wait_until,
};

mod absent_nodes;
mod addresses;
mod first_run;
mod pins;
mod questions;
mod upgrade;

const ADDRESSES: &str = "--addresses 192.168.56.11-192.168.56.13";
const URL: &str = "http://192.168.56.11/";

/// Returns a command that becomes `line` on the workstation, so that signals reach the program itself.
fn build_command(kube: &KubeCluster, line: &str) -> Command {
    let set_up = set_up_workstation(kube.lab(), &kube.control_plane().kubeconfig_path());
    let mut command = kube.lab().netns("client").command("sh");
    command.args(["-c", &format!("{set_up}exec {line}")]);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Asserts that a command has ended with `status` and has printed `words`. Returns all that it has printed.
#[track_caller]
fn assert_output(output: &Output, status: i32, words: &str) -> String {
    let text = String::from_utf8_lossy(&[&*output.stderr, &output.stdout].concat()).into_owned();
    println!("{text}");
    assert_eq!(output.status.code(), Some(status), "{text}");
    assert!(text.contains(words), "no `{words}` in:\n{text}");
    text
}

#[track_caller]
fn expect(kube: &KubeCluster, line: &str, status: i32, words: &str) -> String {
    println!("$ {line}");
    assert_output(&build_command(kube, line).output().unwrap(), status, words)
}

fn list_helper_pods(kube: &KubeCluster) -> String {
    kubectl(
        kube,
        "get pods --all-namespaces -l app=naru-install -o name",
    )
}

/// Returns the names of Naru's pods on the first two nodes, with their restarts.
fn list_pods_of_first_nodes(kube: &KubeCluster) -> String {
    let columns = "NAME:.metadata.name,RESTARTS:.status.containerStatuses[0].restartCount";
    let selector = format!("--field-selector spec.nodeName!={}", NODES[2]);
    kubectl(
        kube,
        &format!("get pods -n naru-system {selector} -o custom-columns={columns}"),
    )
}

fn count_pinned_images(kube: &KubeCluster, node: &str) -> usize {
    let images = kube.run_as_node(node, "ctr -n k8s.io images list").unwrap();
    let own = images
        .lines()
        .filter(|line| line.starts_with("naru.invalid/"));
    own.filter(|line| line.contains("pinned=pinned")).count()
}

/// The other tests rely on this: their agents would otherwise attach programs to the whole host.
#[test]
fn a_pod_that_mounts_the_root_cgroup_gets_that_of_its_node() {
    let mut options = default_options();
    options.topology.nodes.truncate(1);
    let kube = &start_cluster_without_naru(options);
    let pod = "
apiVersion: v1
kind: Pod
metadata: {name: probe}
spec:
  containers: [{name: probe, image: busybox, args: [sleep, '600'], volumeMounts: [{name: cgroup, mountPath: /mnt}]}]
  volumes: [{name: cgroup, hostPath: {path: /sys/fs/cgroup, type: Directory}}]
";
    wait_until("the namespace has its account", || {
        kube.apply_yaml(pod).is_ok()
    });
    kubectl(kube, "wait pod probe --for=condition=Ready --timeout=100s");
    assert_eq!(
        kube.exec_in_pod("probe", "stat -c %d:%i /mnt").unwrap(),
        kube.run_as_node(NODES[0], "stat -c %d:%i /run/cgroup")
            .unwrap()
    );
}
