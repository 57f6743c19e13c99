//! Tests the shortest ways from an empty cluster to a working LoadBalancer Service.

use std::{env, fs};

use naru_lab::{KubeCluster, KubeOptions, OWN_REGISTRY, Process};

use super::{install_chart, run_helm};
use crate::harness::{default_options, deploy_nest_server, get_field, kubectl, wait_until};

const NODE: &str = "nuc01";

fn one_node_options() -> KubeOptions {
    let mut options = default_options();
    options.topology.nodes.truncate(1);
    options
}

/// Serves the registry to which `cargo xtask test` has pushed the image, on the node's loopback.
fn start_registry(kube: &KubeCluster) -> Process {
    let config = env::var("NARU_REGISTRY").expect("NARU_REGISTRY: `cargo xtask test cluster`");
    let address = format!("REGISTRY_HTTP_ADDR={OWN_REGISTRY}");
    let args = [&address, "docker-registry", "serve", &config];
    let (node, log) = (
        kube.lab().netns(NODE),
        kube.lab().dir().join("registry.log"),
    );
    let registry = node.spawn_process("env", &args, &log).unwrap();
    let query = format!("curl -fsS http://{OWN_REGISTRY}/v2/naru/tags/list");
    wait_until("the registry answers", || node.run_shell(&query).is_ok());
    registry
}

/// Removes the BPF file systems from the node's mount namespace, as on a node of kind or k3d.
fn unmount_bpffs(kube: &KubeCluster) {
    let processes = kube.node_cgroup(NODE).unwrap().procs_file();
    let processes = fs::read_to_string(processes).unwrap();
    let read_namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let is_containerd = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "containerd\n")
    };
    let pid = processes.lines().find(is_containerd).unwrap();
    assert_ne!(read_namespace(pid), read_namespace("self"));
    let unmount = "while [ $(stat -fc %T /sys/fs/bpf) = bpf_fs ]; do umount -l /sys/fs/bpf; done";
    let args = ["--mount", "--pid", "--target", pid, "sh", "-ec", unmount];
    kube.lab().netns(NODE).run("nsenter", &args).unwrap();
}

#[test]
fn chart_from_a_registry_passes_helm_test_on_a_control_plane_node_without_bpffs() {
    let kube = &KubeCluster::start(KubeOptions {
        installs_naru: false,
        ..one_node_options()
    })
    .unwrap();
    let _registry = start_registry(kube);
    unmount_bpffs(kube);
    let taint = "taint nodes --all node-role.kubernetes.io/control-plane:NoSchedule";
    kubectl(kube, taint);
    let repository = format!("--set=image.repository={OWN_REGISTRY}/naru");
    let addresses = "--set=addresses=192.168.56.11-192.168.56.13";
    install_chart(kube, &["--create-namespace", &repository, addresses]);

    if let Err(error) = run_helm(kube, &["test", "naru"]) {
        let log = kube.kubectl("logs -n naru-system naru-test");
        panic!("{error}\n{log:?}\n{}", kubectl(kube, "get pods -A"));
    }
    let log = kubectl(kube, "logs -n naru-system ds/naru-agent -c prepare-node");
    assert!(log.starts_with("mounted"), "{log}");
    wait_until("the test's Service is gone", || {
        kubectl(kube, "get services -n naru-system -o name").is_empty()
    });
    kubectl(kube, &format!("{taint}-"));
    deploy_nest_server(kube, 1);
}

#[test]
fn a_variable_gives_the_manifests_a_pool_and_a_second_load_balancer_gets_an_event() {
    let kube = &KubeCluster::start(one_node_options()).unwrap();
    kubectl(
        kube,
        "-n naru-system set env deployment/naru-controller NARU_ADDRESSES=192.168.56.11/32",
    );
    assert_eq!(deploy_nest_server(kube, 1), "http://192.168.56.11/");

    // An upgrade keeps the variable.
    let overlay = kube.lab().dir().join("naru");
    kubectl(kube, &format!("apply -k {}", overlay.display()));
    let controller = "-n naru-system deployment/naru-controller";
    let variables = get_field(kube, controller, ".spec.template.spec.containers[0].env");
    assert!(variables.contains("NARU_ADDRESSES"), "{variables}");

    // k3s' ServiceLB writes the node's address into the status.
    let status = r#"{"status":{"loadBalancer":{"ingress":[{"ip":"192.168.56.101"}]}}}"#;
    let patch = format!("patch service nest-server --subresource=status --type=merge -p {status}");
    wait_until("an Event names the remedy", || {
        kubectl(kube, &patch);
        kubectl(kube, "describe service nest-server").contains("--disable servicelb")
    });
}
