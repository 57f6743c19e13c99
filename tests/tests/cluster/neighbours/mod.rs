//! Naru with the arguments of `deploy/`, beside a real pod network, kube-proxy and NetworkPolicies:
//! every kind of address from every kind of client.

mod matrix;
mod workloads;

use naru_lab::{Kube, KubeOptions, KubeProxy, PodNetwork, Topology};

use self::matrix::Matrix;
use crate::harness::options;

#[test]
fn every_address_works_on_flannel() {
    check_with_each_kube_proxy(PodNetwork::Flannel);
}

#[test]
fn every_address_works_on_the_calico_imitation() {
    check_with_each_kube_proxy(PodNetwork::CalicoImitation);
}

/// Runs the matrix in one cluster whose neighbours change, and reports all failures at the end.
fn check_with_each_kube_proxy(pod_network: PodNetwork) {
    let kube = Kube::start(KubeOptions {
        topology: Topology::nuc_without_pods().with_client(workloads::ROUTED_CLIENT),
        pod_network,
        kube_proxy: KubeProxy::Iptables,
        ..options()
    })
    .unwrap();
    workloads::create(&kube);
    let mut failures = Matrix::open(&kube).run("kube-proxy iptables, no NetworkPolicies");

    kube.enforce_network_policies().unwrap();
    workloads::create_policies(&kube);
    let matrix = Matrix::with_policies(&kube);
    failures.extend(matrix.run("kube-proxy iptables"));
    for mode in [KubeProxy::Nftables, KubeProxy::None] {
        kube.set_kube_proxy(mode).unwrap();
        failures.extend(matrix.run(&format!("kube-proxy {}", mode.name())));
    }

    // After a reboot without kube-proxy, flanneld reaches the API server only through Naru, and Naru
    // starts before the tunnel exists.
    if pod_network == PodNetwork::Flannel {
        kube.off("nuc03").unwrap();
        kube.on("nuc03").unwrap();
        workloads::wait_until_ready(&kube);
        failures.extend(Matrix::with_policies(&kube).run("kube-proxy none, after a reboot"));
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
