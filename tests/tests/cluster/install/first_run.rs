//! Tests the first installation, the runs that complete it, and the removal.

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, PodNetwork};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    ADDRESSES, URL, absent_nodes, assert_output, build_command, count_pinned_images, expect,
    list_helper_pods, list_pods_of_first_nodes, pins, questions,
};
use crate::{
    deploy::install_chart,
    harness::{
        NODES, assert_no_request_failed, default_options, deploy_nest_server, get_field, kubectl,
        run_on_workstation, start_cluster_without_naru, start_load, wait_until,
    },
};

fn start_cluster_with_flannel() -> KubeCluster {
    start_cluster_without_naru(KubeOptions {
        pod_network: PodNetwork::Flannel,
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    })
}

#[track_caller]
fn assert_untouched(kube: &KubeCluster) {
    let namespaces = kubectl(kube, "get namespaces -o name");
    assert!(
        !namespaces.contains("naru") && !namespaces.contains("metallb"),
        "{namespaces}"
    );
    assert_eq!(list_helper_pods(kube), "");
}

#[test]
fn an_installation_serves_clients_answers_questions_and_can_be_removed() {
    let kube = &start_cluster_with_flannel();
    expect(
        kube,
        "naru --cluster status",
        3,
        "`naru install` installs them",
    );
    let output = expect(
        kube,
        &format!("naru install {ADDRESSES}"),
        0,
        "kubectl expose",
    );
    assert!(output.starts_with("cluster lab (https://192.168.56.101:6443)"));
    assert_eq!(list_helper_pods(kube), "");
    for node in NODES {
        assert!(output.contains(&format!("{node}: the agent is ready")));
        assert_eq!(count_pinned_images(kube, node), 1);
        let has_warned = output.contains("ignores the pin");
        assert_eq!(pins::is_pinned_for_kubelet(kube, node), !has_warned);
    }
    assert_eq!(deploy_nest_server(kube, 3), URL);

    questions::ask_agents(kube);

    expect(kube, "naru uninstall", 0, "Naru is removed");
    assert_eq!(list_helper_pods(kube), "");
    run_on_workstation(kube, "ip neigh flush all");
    assert!(kube.lab().client().get(URL).is_err());
    for node in NODES {
        assert!(
            !kube.lab().pin_dir(node).join("naru/links").exists(),
            "{node}"
        );
        assert_eq!(count_pinned_images(kube, node), 0);
    }
    let roles = kubectl(
        kube,
        "get clusterroles,clusterrolebindings,validatingadmissionpolicies -o name",
    );
    assert!(!roles.contains("naru"), "{roles}");
    kubectl(kube, "get namespace/metallb-system service/nest-server");
    kubectl(kube, "get -n naru-system ipaddresspool naru");
    expect(kube, "naru uninstall", 0, "Naru is not installed");
}

#[test]
fn the_next_run_completes_an_interrupted_one_and_serves_a_node_that_joins_or_returns() {
    let kube = &start_cluster_without_naru(default_options());
    kube.power_off("nuc03").unwrap();
    kubectl(kube, "delete node nuc03");
    let install = format!("naru install {ADDRESSES}");
    let interrupt_when = |description, condition: &dyn Fn() -> bool| {
        let run = build_command(kube, &install).spawn().unwrap();
        wait_until(description, condition);
        kill(Pid::from_raw(run.id().cast_signed()), Signal::SIGINT).unwrap();
        assert_output(&run.wait_with_output().unwrap(), 1, "run the command again");
        assert_eq!(list_helper_pods(kube), "");
    };
    interrupt_when("a helper exists", &|| !list_helper_pods(kube).is_empty());
    interrupt_when("the DaemonSet exists", &|| {
        kube.kubectl("get -n naru-system ds/naru-agent").is_ok()
    });

    // The node has just lost power, so the API server still takes it for ready.
    kube.power_off("nuc02").unwrap();
    expect(kube, &install, 1, "nuc02");
    assert_eq!(list_helper_pods(kube), "");
    kube.boot_node("nuc02").unwrap();
    expect(kube, &install, 0, "nuc02: the agent is ready");
    assert_eq!(deploy_nest_server(kube, 2), URL);

    let (load, pods) = (start_load(kube, URL), list_pods_of_first_nodes(kube));
    kube.boot_node("nuc03").unwrap();
    wait_until("the new node lacks the image", || {
        kubectl(kube, "get pods -n naru-system").contains("ImagePull")
    });
    absent_nodes::assert_missing_agent_is_a_trouble(kube);
    expect(kube, "naru install", 0, "nuc03: the agent is ready");
    assert_eq!(list_pods_of_first_nodes(kube), pods);
    let addresses = get_field(
        kube,
        "-n naru-system ipaddresspool naru",
        ".spec.addresses[*]",
    );
    assert_eq!(addresses, "192.168.56.11-192.168.56.13");
    assert_no_request_failed(kube, "a node joins", load);
    absent_nodes::assert_deleted_node_is_forgotten(kube);
}

#[test]
fn what_cannot_work_stops_the_installation_before_any_change() {
    let kube = &start_cluster_without_naru(default_options());
    for (flags, words) in [
        ("--addresses 192.168.1.11-192.168.1.13", "192.168.56.0/24"),
        (
            "--addresses 192.168.56.100-192.168.56.110",
            "the address of nuc01",
        ),
        ("--image registry.lan/naru", "check --image"),
        ("--helper-image registry.lan/naru:1", "--helper-image"),
        ("--program /bin/sh", "shared libraries"),
        ("--context other", "get-contexts"),
    ] {
        expect(kube, &format!("naru install {flags}"), 1, words);
        assert_untouched(kube);
    }
    run_on_workstation(
        kube,
        "cp $KUBECONFIG guest.conf
         kubectl --kubeconfig guest.conf config set-credentials admin --token=$(kubectl create token default)",
    );
    expect(
        kube,
        "naru install --kubeconfig guest.conf",
        1,
        "daemonsets: create, get, list",
    );

    kubectl(
        kube,
        "label nodes --all node.kubernetes.io/exclude-from-external-load-balancers=",
    );
    expect(
        kube,
        "naru install --dry-run",
        0,
        "warning: no node may announce",
    );
    let objects = run_on_workstation(
        kube,
        "naru install --dry-run | kubectl create --dry-run=client -f -",
    );
    assert!(
        objects.contains("daemonset.apps/naru-agent")
            && objects.contains("namespace/metallb-system")
    );
    assert_untouched(kube);

    install_chart(kube, &["--create-namespace"]);
    for command in ["naru install", "naru uninstall"] {
        expect(kube, command, 1, "is managed by Helm");
    }
    assert_eq!(
        get_field(kube, "-n naru-system ds/naru-agent", ".metadata.generation"),
        "1"
    );
}
