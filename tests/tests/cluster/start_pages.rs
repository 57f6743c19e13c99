//! Runs the commands of the start pages `docs/kubeadm.md` and `docs/k3s.md`.

use std::{fs, net::Ipv4Addr, path::Path};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, KubeadmCluster, Lab, PodNetwork};
use naru_tests::start_page::{CLIENT, WORKSTATION, parse_steps};

use self::how_to::Reader;
use crate::harness::{NODES, control_plane_dir, default_options};

mod how_to;

const DEPLOY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
/// The lab's kubeadm clusters always have an address for the API server.
const API_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 10);

/// Copies `deploy/` into a working directory. The lab's nodes share one cgroup root, so the copy's
/// DaemonSets mount only the node's own subtree.
fn prepare_working_dir(lab: &Lab) {
    let dir = lab.dir().join("work");
    let script = format!(
        "mkdir {0} && cd {0} && cp -rL {DEPLOY_DIR} deploy && cp deploy/single/naru.yaml .",
        dir.display()
    );
    lab.netns("client").run_shell(&script).unwrap();
    for file in ["naru.yaml", "deploy/helm/naru/templates/agent.yaml"] {
        let manifest = fs::read_to_string(dir.join(file)).unwrap();
        let confined = manifest.replace("path: /sys/fs/cgroup,", "path: /run/cgroup,");
        assert_ne!(confined, manifest, "{file} has an unknown cgroup volume");
        fs::write(dir.join(file), confined).unwrap();
    }
}

/// Runs a script with `kubectl` and `helm` in the working directory. `cargo` does nothing, because
/// the lab's registry serves Naru's image under any name that ends in `naru`.
fn run_script(
    lab: &Lab,
    kubeconfig: &Path,
    machine: &str,
    script: &str,
) -> naru_lab::Result<String> {
    let netns = match machine {
        CLIENT | WORKSTATION => "client",
        node => node,
    };
    lab.netns(netns).run_shell(&format!(
        "cd {}/work
         export HOME=$PWD PATH={}:$PATH KUBECONFIG={}
         cargo() {{ :; }}
         {script}",
        lab.dir().display(),
        control_plane_dir().display(),
        kubeconfig.display()
    ))
}

#[test]
fn commands_for_kubeadm_lead_to_an_answer() {
    let options = KubeOptions {
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    };
    let cluster = KubeadmCluster::boot(options, API_VIP).unwrap();
    let steps = parse_steps(include_str!("../../../docs/kubeadm.md"));
    // The lab has no internet access, so it runs `kubeadm init` with its own pod network.
    let (init, steps) = steps.split_first().unwrap();
    assert!(init.script.starts_with("kubeadm init"), "{init:?}");
    let version = cluster.read_kubernetes_version().unwrap();
    cluster.init(NODES[0], &version).unwrap();

    let (lab, read_config) = (cluster.lab(), "cat /etc/kubernetes/admin.conf");
    let kubeconfig = lab.dir().join("workstation.conf");
    fs::write(
        &kubeconfig,
        cluster.run_on_node(NODES[0], read_config).unwrap(),
    )
    .unwrap();
    prepare_working_dir(lab);
    for step in steps {
        step.run(|machine, script| run_script(lab, &kubeconfig, machine, script));
    }
    let reader = Reader {
        lab,
        kubeconfig: &kubeconfig,
        url: "http://192.168.56.11/",
    };
    reader.upgrade_with_helm();
    reader.remove_naru("helm");
}

#[test]
fn commands_for_k3s_lead_to_an_answer_on_a_cluster_with_its_network_components() {
    let mut options = KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        network_policies: true,
        installs_naru: false,
        ..default_options()
    };
    options.topology.nodes.truncate(1);
    let kube = KubeCluster::start(options).unwrap();
    let kubeconfig = kube.control_plane().kubeconfig_path();
    prepare_working_dir(kube.lab());
    let steps = parse_steps(include_str!("../../../docs/k3s.md"));
    // The steps before these install k3s and import the image.
    let steps = steps
        .iter()
        .skip_while(|step| !step.script.starts_with("kubectl"));
    let steps: Vec<_> = steps.collect();
    assert!(!steps.is_empty());
    for step in steps {
        step.run(|machine, script| run_script(kube.lab(), &kubeconfig, machine, script));
    }
    let reader = Reader {
        lab: kube.lab(),
        kubeconfig: &kubeconfig,
        url: "http://192.168.56.12/",
    };
    reader.convert_metallb_config_map();
    reader.remove_naru("kubectl");
}
