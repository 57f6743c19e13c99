//! Tests that `naru install` takes over and upgrades an installation under traffic.

use std::{env, path::PathBuf};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, PullableNaru};

use super::{
    ADDRESSES, URL, count_pinned_images, expect, list_helper_pods, list_pods_of_first_nodes,
};
use crate::harness::{
    NODES, assert_no_request_failed, default_options, deploy_nest_server, get_field, kubectl,
    run_on_workstation, start_load,
};

const AGENTS: &str = "-n naru-system daemonset naru-agent";

#[test]
fn the_manifests_of_the_latest_release_are_upgraded_in_place_without_a_failed_request() {
    let release = env::var_os("NARU_LATEST_RELEASE").map(PathBuf::from);
    let release =
        release.expect("NARU_LATEST_RELEASE names no directory: `cargo xtask test cluster`");
    let kube = &KubeCluster::start(KubeOptions {
        installs_naru: false,
        pullable_naru: PullableNaru::Release {
            tag: "0.6.0",
            program: release.join("naru"),
        },
        ..default_options()
    })
    .unwrap();
    run_on_workstation(
        kube,
        &format!(
            "sed 's/^\\( *- \\)--kubernetes$/&\\n\\1--no-preempt/' {}/naru.yaml | kubectl apply -f -
             kubectl -n naru-system set env deployment/naru-controller NARU_ADDRESSES=192.168.56.11-192.168.56.13
             kubectl -n naru-system rollout status deployment/naru-controller --timeout=200s
             kubectl rollout status {AGENTS} --timeout=200s",
            release.display()
        ),
    );
    assert_eq!(deploy_nest_server(kube, 3), URL);
    expect(kube, "naru --cluster services", 0, "default/nest-server");
    let read_kept_values = || {
        [
            (AGENTS, ".metadata.uid"),
            (AGENTS, ".spec.template.spec.containers[0].args"),
            ("-n naru-system secret naru-gossip", ".data.key"),
            ("-n naru-system ipaddresspool naru", ".spec.addresses"),
        ]
        .map(|(object, path)| get_field(kube, object, path))
    };
    let kept = read_kept_values();
    assert!(
        kept[1].contains("--no-preempt") && !kept[2].is_empty(),
        "{kept:?}"
    );

    let (load, pods) = (start_load(kube, URL), list_pods_of_first_nodes(kube));
    expect(
        kube,
        "naru install --image registry.lan/naru:none",
        1,
        "nothing was changed",
    );
    assert_eq!(list_pods_of_first_nodes(kube), pods);
    expect(kube, "naru install", 0, "Naru is up to date");
    let images = get_field(
        kube,
        "-n naru-system pods -l app=naru-agent",
        ".items[*].spec.containers[0].image",
    );
    assert_eq!(images.matches("naru.invalid/naru:").count(), 3);
    assert!(
        !images.split(' ').any(|image| image.ends_with(":0.6.0")),
        "{images}"
    );
    assert_eq!(read_kept_values(), kept);
    expect(kube, "naru uninstall", 1, "Bring kube-proxy back first");
    assert_no_request_failed(kube, "upgrade from 0.6.0", load);

    // A program with another content is another version.
    run_on_workstation(kube, "cp naru next && echo >> next");
    kube.power_off("nuc03").unwrap();
    let pods = list_pods_of_first_nodes(kube);
    expect(kube, "./next install", 1, "nuc03 is down");
    assert_eq!(list_helper_pods(kube), "");
    let agents = |pods: &str| {
        pods.lines()
            .filter(|line| line.starts_with("naru-agent"))
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    assert_eq!(agents(&list_pods_of_first_nodes(kube)), agents(&pods));
    kube.power_on("nuc03").unwrap();
    expect(kube, "./next install", 0, "nuc03: the agent is ready");
    assert_eq!(NODES.map(|node| count_pinned_images(kube, node)), [2; 3]);
}

#[test]
fn an_image_from_a_registry_and_edited_options_are_kept_by_the_next_run() {
    let mut options = KubeOptions {
        installs_naru: false,
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    };
    options.topology.nodes.truncate(1);
    let kube = &KubeCluster::start(options).unwrap();
    let pod = ".spec.template.spec.containers[0]";
    expect(
        kube,
        &format!("naru install {ADDRESSES} --image registry.lan/naru"),
        0,
        "the agent is ready",
    );
    assert_eq!(count_pinned_images(kube, NODES[0]), 0);
    kubectl(kube, &format!("set env {AGENTS} NARU_DEFAULT_MODE=dsr"));
    let container = get_field(kube, AGENTS, pod);
    assert!(
        container.contains("registry.lan/naru:") && container.contains("dsr"),
        "{container}"
    );
    expect(
        kube,
        "naru install --addresses 192.168.56.20/31",
        0,
        "controller: ready",
    );
    assert_eq!(get_field(kube, AGENTS, pod), container);
    assert_eq!(deploy_nest_server(kube, 1), "http://192.168.56.20/");
}
