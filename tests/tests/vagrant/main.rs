//! Runs the kubeadm part of docs/testbed.md on the lab's nodes. Under emulation, the API server is too slow for
//! its own TLS handshakes.
//!
//! `NARU_CONTROLPLANE` is the directory with the Kubernetes binaries, `NARU_FLANNEL` that of Flannel's Go module,
//! and `NARU_PACKAGE` Naru's Debian package.
#![allow(clippy::panic, clippy::unwrap_used)]

use std::{env, fs, net::Ipv4Addr, path::PathBuf, thread, time::Duration};

use naru_lab::{
    KubeOptions, KubeProxyMode, KubeadmCluster, PodNetwork, PullableNaru, retry_until_ok,
};
use naru_tests::{naru_binary, start_page::find_code_block};

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Creates the folder that the Vagrantfile shares with the machines.
fn create_shared_folder(cluster: &KubeadmCluster) -> PathBuf {
    let shared = cluster.lab().dir().join("shared");
    let script = format!(
        "mkdir {0} && cd {0}
         cp -r {WORKSPACE}/vagrant/provision {WORKSPACE}/tests/tests/vagrant/provision.sh .
         cp $NARU_PACKAGE naru.deb
         echo 0123456789abcdef0123456789abcdef > cluster.token",
        shared.display()
    );
    cluster.lab().netns("client").run_shell(&script).unwrap();
    let settings = cluster
        .build_node_configs()
        .map(|document| format!("---\n{document}\n"));
    fs::write(shared.join("lab-settings.yaml"), settings.concat()).unwrap();
    shared
}

/// Provisions all nodes at once, as Vagrant does with libvirt.
fn provision_nodes(cluster: &KubeadmCluster) {
    let (shared, topology) = (create_shared_folder(cluster), cluster.lab().topology());
    thread::scope(|scope| {
        for node in &topology.nodes {
            let script = format!(
                "export SHARED={} CLUSTER=kubeadm ADDRESS={} CONTROL_PLANE={} PODS={} VIP=192.168.56.11
                 timeout 600 bash $SHARED/provision.sh >&2",
                shared.display(), node.address, topology.nodes[0].address, topology.cluster_cidr
            );
            scope.spawn(move || cluster.run_on_node(&node.name, &script).unwrap());
        }
    });
}

#[test]
fn the_provisioning_for_kubeadm_and_the_commands_of_the_page_lead_to_an_answer() {
    let programs = env::var_os("NARU_CONTROLPLANE").unwrap();
    let mut options = KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        pullable_naru: PullableNaru::Nothing,
        ..KubeOptions::new(naru_binary(), PathBuf::new(), programs)
    };
    options.topology.nodes.truncate(2);
    let cluster = KubeadmCluster::boot(options, Ipv4Addr::UNSPECIFIED).unwrap();
    let mut answer = String::new();
    let block = find_code_block(
        include_str!("../../../docs/testbed.md"),
        "CLUSTER=kubeadm vagrant up",
    );
    for line in block
        .lines()
        .skip_while(|line| !line.contains("vagrant up"))
    {
        if line == "CLUSTER=kubeadm vagrant up nuc01 nuc02 client" {
            provision_nodes(&cluster);
        } else if let Some(command) = line.strip_prefix("vagrant ssh nuc01 ") {
            let script = format!(
                "env -i HOME=/var/vagrant PATH=/usr/local/bin:/usr/bin timeout 300 sh {command}"
            );
            cluster.run_on_node("nuc01", &script).unwrap();
        } else if let Some(command) = line.strip_prefix("vagrant ssh client ") {
            let request = || {
                cluster
                    .lab()
                    .netns("client")
                    .run_shell(&format!("sh {command}"))
            };
            answer = retry_until_ok(Duration::from_secs(30), request).unwrap();
        } else {
            panic!("the test has no check for `{line}`");
        }
    }
    // The lab's nginx answers with the name of its pod.
    assert!(answer.starts_with("web-"), "{answer}");
}
