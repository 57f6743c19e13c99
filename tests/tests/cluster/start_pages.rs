//! Runs the commands of the start pages `docs/kubeadm.md` and `docs/k3s.md`.

use std::{net::Ipv4Addr, path::Path};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, KubeadmCluster, Lab, PodNetwork};
use naru_tests::start_page::{Step, parse_steps};

use self::how_to::Reader;
use crate::harness::{NODES, default_options, set_up_workstation};

mod how_to;

/// The lab's kubeadm clusters always have an address for the API server.
const API_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 10);

/// Runs a script on the client, which is the workstation too. That has the plugin already, so `sudo` does nothing.
fn run_script(lab: &Lab, kubeconfig: &Path, script: &str) -> naru_lab::Result<String> {
    let set_up = set_up_workstation(lab, kubeconfig);
    let script = format!("{set_up}sudo() {{ :; }}\n{script}");
    lab.netns("client").run_shell(&script)
}

/// Runs the steps of `page` that follow the creation of the cluster, for which the lab has no internet access.
fn follow_page(page: &'static str, lab: &Lab, kubeconfig: &Path) {
    let is_installation = |step: &Step| step.script.starts_with("cargo xtask install");
    let steps = parse_steps(page);
    for step in &steps[steps.iter().position(is_installation).unwrap()..] {
        step.run(|_, script| run_script(lab, kubeconfig, script));
    }
}

#[test]
fn commands_for_kubeadm_lead_to_an_answer() {
    let options = KubeOptions {
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    };
    let cluster = KubeadmCluster::boot(options, API_VIP).unwrap();
    let version = cluster.read_kubernetes_version().unwrap();
    cluster.init(NODES[0], &version).unwrap();
    for node in &NODES[1..] {
        cluster.join_as_worker(node).unwrap();
    }
    let (lab, kubeconfig) = (cluster.lab(), &cluster.kubeconfig_path());
    follow_page(include_str!("../../../docs/kubeadm.md"), lab, kubeconfig);
    let reader = Reader {
        lab,
        kubeconfig,
        url: "http://192.168.56.11/",
    };
    reader.remove_naru("naru");
    reader.install_naru("helm install");
    reader.upgrade_with_helm();
    reader.remove_naru("helm");
}

#[test]
fn commands_for_k3s_lead_to_an_answer_on_a_cluster_with_its_network_components() {
    let options = KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        network_policies: true,
        installs_naru: false,
        ..default_options()
    };
    let kube = KubeCluster::start(options).unwrap();
    let (lab, kubeconfig) = (kube.lab(), &kube.control_plane().kubeconfig_path());
    follow_page(include_str!("../../../docs/k3s.md"), lab, kubeconfig);
    let reader = Reader {
        lab,
        kubeconfig,
        url: "http://192.168.56.12/",
    };
    reader.convert_metallb_config_map();
    reader.remove_naru("naru");
    reader.install_naru("kubectl apply -k deploy");
    reader.remove_naru("kubectl");
}
