//! Tests Naru, configured as in `deploy/`, together with a real pod network, kube-proxy and
//! NetworkPolicies. Every kind of client connects to every kind of Service address.

mod matrix;
mod workloads;

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, PodNetwork, Topology};

use self::matrix::ConnectivityMatrix;
use crate::harness::default_options;

#[test]
fn all_service_addresses_are_reachable_on_flannel_in_each_kube_proxy_mode() {
    check_with_each_kube_proxy(PodNetwork::Flannel);
}

#[test]
fn all_service_addresses_are_reachable_on_simulated_calico_in_each_kube_proxy_mode() {
    check_with_each_kube_proxy(PodNetwork::CalicoImitation);
}

/// Runs the connectivity matrix in one cluster, first without NetworkPolicies and then with them in
/// each kube-proxy mode. Reports all failures at the end.
fn check_with_each_kube_proxy(pod_network: PodNetwork) {
    let kube = KubeCluster::start(KubeOptions {
        topology: Topology::three_nodes_no_pods().with_client(workloads::ROUTED_CLIENT),
        pod_network,
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    })
    .unwrap();
    workloads::create_workloads(&kube);
    let mut failures = ConnectivityMatrix::without_policies(&kube)
        .run_all("kube-proxy iptables, no NetworkPolicies");

    kube.enforce_network_policies().unwrap();
    workloads::create_policies(&kube);
    let matrix = ConnectivityMatrix::with_policies(&kube);
    failures.extend(matrix.run_all("kube-proxy iptables"));
    for mode in [KubeProxyMode::Nftables, KubeProxyMode::None] {
        kube.set_kube_proxy(mode).unwrap();
        failures.extend(matrix.run_all(&format!("kube-proxy {}", mode.name())));
    }

    // After a reboot without kube-proxy, flanneld reaches the API server only through Naru, and Naru
    // starts before the tunnel exists.
    if pod_network == PodNetwork::Flannel {
        kube.power_off("nuc03").unwrap();
        kube.power_on("nuc03").unwrap();
        workloads::wait_until_ready(&kube);
        failures.extend(
            ConnectivityMatrix::with_policies(&kube).run_all("kube-proxy none, after a reboot"),
        );
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
