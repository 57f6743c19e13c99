//! Tests that no later command takes an address away by surprise.

use std::{env, thread::sleep, time::Duration};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode};
use naru_tests::start_page::find_code_block;

use super::{ADDRESSES, URL, build_command, expect};
use crate::{
    deploy::two_node_options,
    harness::{
        assert_no_request_failed, deploy_nest_server, external_ip, get_field, kubectl,
        run_on_workstation, start_cluster_without_naru, start_load, wait_until,
    },
};

const METALLB_PAGE: &str = include_str!("../../../../docs/metallb.md");
const AGENTS: &str = "-n naru-system daemonset/naru-agent";
const CONTROLLERS: &str = "-n naru-system deployment/naru-controller";
const POOL: &str = "-n naru-system ipaddresspool/naru";
const OTHER_POOL: &str = "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, \
    metadata: {name: other, namespace: metallb-system}, spec: {addresses: [192.168.56.40/30]}}";
const OTHER_ADDRESSES: &str = "--addresses 192.168.56.21-192.168.56.23";

/// Installs Naru beside kube-proxy, and gives a Service the address of [`URL`].
fn start_used_cluster() -> KubeCluster {
    let kube = start_cluster_without_naru(KubeOptions {
        kube_proxy: KubeProxyMode::Iptables,
        ..two_node_options()
    });
    expect(
        &kube,
        &format!("naru install {ADDRESSES}"),
        0,
        "Naru is installed",
    );
    assert_eq!(deploy_nest_server(&kube, 2), URL);
    kube
}

/// Asserts that the Service still has its first address, and that a new client reaches it.
#[track_caller]
fn assert_served(kube: &KubeCluster) {
    run_on_workstation(kube, "ip neigh flush all");
    wait_until("a new client is served", || {
        assert_eq!(external_ip(kube, "nest-server"), "192.168.56.11");
        kube.lab().client().get(URL).is_ok()
    });
}

fn restart(kube: &KubeCluster, workload: &str) {
    kubectl(kube, &format!("rollout restart {workload}"));
    kubectl(kube, &format!("rollout status {workload} --timeout=200s"));
}

/// Waits until the status of the first node has, or lacks, the finding about deleted definitions.
fn wait_for_finding(kube: &KubeCluster, is_expected: bool) {
    wait_until(&format!("the finding's presence is {is_expected}"), || {
        let command = "naru --cluster status --node nuc01 -o json";
        let output = build_command(kube, command).output().unwrap();
        let status = String::from_utf8_lossy(&output.stdout);
        !status.is_empty() && status.contains("definition-deleted") == is_expected
    });
}

fn create_other_pool_and_wait_for_controller(kube: &KubeCluster) {
    // The controller may still be installing the definition.
    wait_until("the pool is created", || {
        kube.apply_yaml(OTHER_POOL).is_ok()
    });
    wait_until("a controller has seen that pool", || {
        !get_field(kube, "-n metallb-system ipaddresspool/other", ".status").is_empty()
    });
}

fn refuse_losses_and_overlaps(kube: &KubeCluster) {
    kube.apply_yaml(OTHER_POOL).unwrap();
    let read_state = || {
        [(CONTROLLERS, ".metadata.generation"), (POOL, ".spec")]
            .map(|(object, path)| get_field(kube, object, path))
    };
    let before = read_state();
    let keeping = "--addresses 192.168.56.11-192.168.56.13,192.168.56.21-192.168.56.23";
    for command in ["naru install", "naru install --dry-run"] {
        let output = expect(kube, &format!("{command} {OTHER_ADDRESSES}"), 1, keeping);
        assert!(output.contains("Service default/nest-server (192.168.56.11)"));
        let overlap = format!("{command} --force --addresses 192.168.56.11-192.168.56.40");
        expect(kube, &overlap, 1, "of the pool metallb-system/other");
    }
    let dry_run = format!("naru install --dry-run {keeping}");
    expect(
        kube,
        &dry_run,
        0,
        "--addresses is in a network of the nodes",
    );
    assert_eq!(read_state(), before);
    expect(
        kube,
        &format!("naru install {keeping}"),
        0,
        "controller: ready",
    );
    assert!(get_field(kube, POOL, ".spec.addresses").contains("192.168.56.21"));
}

fn recover_from_deleted_definitions(kube: &KubeCluster) {
    let load = start_load(kube, URL);
    run_on_workstation(kube, "naru crds | kubectl delete -f -");
    wait_for_finding(kube, true);
    let output = expect(
        kube,
        "naru install",
        0,
        "restored the definition ipaddresspools",
    );
    assert!(output.contains("with --addresses 192.168.56.11-192.168.56.11"));
    assert_no_request_failed(kube, "deleted definitions", load);

    // Neither a new controller nor a new agent may take the returning pool for the only one.
    restart(kube, CONTROLLERS);
    restart(kube, AGENTS);
    create_other_pool_and_wait_for_controller(kube);
    assert_served(kube);
    wait_for_finding(kube, true);

    expect(
        kube,
        &format!("naru install {ADDRESSES}"),
        0,
        "controller: ready",
    );
    wait_for_finding(kube, false);
    assert_served(kube);
}

fn give_up_addresses_on_purpose(kube: &KubeCluster) {
    let wait_for_address = |ip: &str| {
        wait_until(&format!("the Service has {ip}"), || {
            external_ip(kube, "nest-server") == ip
        });
    };
    let force = format!("naru install {OTHER_ADDRESSES} --force");
    expect(
        kube,
        &force,
        0,
        "no pool will have the address of Service default/nest-server",
    );
    wait_for_address("192.168.56.21");

    kubectl(kube, &format!("delete {POOL}"));
    wait_for_address("192.168.56.40");
    restart(kube, CONTROLLERS);
    expect(kube, "naru install", 0, "Naru is up to date");
    sleep(Duration::from_secs(3));
    assert_eq!(
        kubectl(kube, "get ipaddresspools -n naru-system -o name").trim(),
        ""
    );
}

fn uninstall_only_with_consent(kube: &KubeCluster) {
    let on_terminal = |answer: &str, flags: &str| {
        format!("sh -c 'echo {answer} | script -qec \"naru uninstall {flags}\" /dev/null'")
    };
    let service = "Service default/nest-server (192.168.56.40)";
    let output = expect(kube, "naru uninstall --dry-run", 0, service);
    assert!(output.contains("would delete DaemonSet naru-system/naru-agent"));
    let output = expect(
        kube,
        &on_terminal("n", ""),
        1,
        "Remove Naru from the cluster lab",
    );
    assert!(output.contains(service));
    kubectl(kube, &format!("get {AGENTS}"));
    expect(kube, &on_terminal("n", "--yes"), 0, "Naru is removed");
}

#[test]
fn an_address_is_lost_only_on_request() {
    let kube = &start_used_cluster();
    refuse_losses_and_overlaps(kube);
    recover_from_deleted_definitions(kube);
    give_up_addresses_on_purpose(kube);
    uninstall_only_with_consent(kube);
}

#[test]
fn an_address_stays_if_the_definitions_are_deleted_while_no_controller_leads() {
    let kube = &start_used_cluster();
    kubectl(kube, &format!("scale {CONTROLLERS} --replicas=0"));
    wait_until("no controller runs", || {
        kubectl(
            kube,
            "get pods -n naru-system -l app=naru-controller -o name",
        )
        .is_empty()
    });
    run_on_workstation(kube, "naru crds | kubectl delete -f -");
    kubectl(kube, &format!("scale {CONTROLLERS} --replicas=1"));
    create_other_pool_and_wait_for_controller(kube);
    assert_served(kube);
}

#[test]
fn metallbs_chart_is_installed_after_a_removal_and_its_release_is_retired_as_the_manual_says() {
    let kube = &start_used_cluster();
    let metallb = env::var("NARU_METALLB").expect("NARU_METALLB: `cargo xtask test cluster`");
    // Helm takes the chart's name in the repository for this directory. The lab has no image of FRR.
    run_on_workstation(
        kube,
        &format!("mkdir metallb; cp -r {metallb}/chart metallb/metallb"),
    );
    let install_metallb = find_code_block(METALLB_PAGE, "helm install metallb").replace(
        "metallb/metallb",
        "metallb/metallb --set frrk8s.enabled=false",
    );

    expect(kube, "naru uninstall", 0, "Naru is removed");
    run_on_workstation(kube, find_code_block(METALLB_PAGE, "own-pools.yaml"));
    run_on_workstation(kube, &install_metallb);
    assert_served(kube);

    // A release with the chart's defaults owns the definitions, and takes them along when it is uninstalled.
    run_on_workstation(
        kube,
        "helm upgrade metallb metallb/metallb --namespace metallb-system --reuse-values \
         --set crds.enabled=true --take-ownership --force-conflicts --wait",
    );
    expect(kube, "naru install", 0, "MetalLB still runs");
    run_on_workstation(
        kube,
        find_code_block(METALLB_PAGE, "helm uninstall metallb"),
    );
    wait_for_finding(kube, false);
    assert_served(kube);
    kubectl(
        kube,
        "get -n metallb-system ipaddresspool/naru l2advertisement/naru",
    );
    assert_eq!(
        run_on_workstation(kube, "helm list --all-namespaces --short").trim(),
        ""
    );
}
