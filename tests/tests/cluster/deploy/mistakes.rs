//! Tests the mistakes of an administrator on nodes with a kubelet: bad updates, and edits of the pool.

use std::{thread::sleep, time::Duration};

use naru_lab::KubeCluster;

use super::two_node_options;
use crate::harness::{
    external_ip, get_field, kubectl, start_cluster, wait_for_external_ip, wait_until,
};

const AGENTS: &str = "-n naru-system daemonset/naru-agent";
const CONTROLLERS: &str = "-n naru-system deployment/naru-controller";
const OTHER_POOL: &str = "{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, \
    metadata: {name: other, namespace: naru-system}, spec: {addresses: [192.168.56.60/30]}}";

fn wait_for_rollout_of(kube: &KubeCluster, workload: &str) {
    kubectl(kube, &format!("rollout status {workload} --timeout=200s"));
}

fn list_readiness(kube: &KubeCluster) -> String {
    get_field(
        kube,
        "pods -n naru-system -l app=naru-agent",
        ".items[*].status.containerStatuses[0].ready",
    )
}

#[test]
fn a_bad_update_stops_at_the_first_node_and_nothing_else_makes_an_agent_unready() {
    let kube = &start_cluster(two_node_options());
    let broken = "{apiVersion: v1, kind: Service, metadata: {name: broken, annotations: {naru.dev/mode: typo}}, \
                  spec: {type: LoadBalancer, ports: [{port: 80}]}}";
    kube.apply_yaml(broken).unwrap();
    wait_for_rollout_of(kube, AGENTS);

    for (field, update, explanation) in [
        ("env", "NARU_DEFAULT_MODE=typo", "invalid value 'typo'"),
        (
            "resources",
            "-c agent --requests=memory=32Mi --limits=memory=64Mi",
            "raise the limit to",
        ),
    ] {
        kubectl(kube, &format!("set {field} {AGENTS} {update}"));
        wait_until(explanation, || {
            // The command fails if a pod goes away while it runs.
            let pods =
                kube.kubectl("-n naru-system describe pods -l app=naru-agent --show-events=true");
            pods.is_ok_and(|pods| pods.contains(explanation))
        });
        assert!(
            kube.kubectl(&format!("rollout status {AGENTS} --timeout=15s"))
                .is_err()
        );
        assert_eq!(
            get_field(kube, AGENTS, ".status.updatedNumberScheduled"),
            "1"
        );
        assert_eq!(get_field(kube, AGENTS, ".status.numberReady"), "1");
        kubectl(kube, &format!("rollout undo {AGENTS}"));
        wait_for_rollout_of(kube, AGENTS);
    }

    kubectl(
        kube,
        &format!("set resources -c agent --requests=memory=32Mi --limits=memory=100Mi {AGENTS}"),
    );
    wait_for_rollout_of(kube, AGENTS);
    kube.control_plane().stop_api_server();
    sleep(Duration::from_secs(10));
    kube.control_plane().start_api_server().unwrap();
    assert_eq!(list_readiness(kube), "true true");

    // A start after a reboot creates the maps within the limit.
    kube.power_off("nuc02").unwrap();
    kube.power_on("nuc02").unwrap();
    wait_until("the agent has started again", || {
        let status = kube.agent("nuc02").unwrap().run_cli_json(&["status"]);
        status.is_ok_and(|status| status.to_string().contains("flow-table-reduced"))
    });
}

#[test]
fn services_keep_their_addresses_through_edits_of_the_pool_and_a_reinstallation() {
    let kube = &KubeCluster::start(two_node_options()).unwrap();
    let set_addresses = |change: &str| {
        kubectl(
            kube,
            &format!("set env {CONTROLLERS} NARU_ADDRESSES{change}"),
        );
        wait_for_rollout_of(kube, CONTROLLERS);
    };
    let edit_pool = |range: &str| {
        let patch = format!(r#"{{"spec":{{"addresses":["{range}"]}}}}"#);
        kubectl(
            kube,
            &format!("-n naru-system patch ipaddresspool naru --type=merge -p {patch}"),
        );
    };
    let names = ["traefik", "pihole", "jellyfin"];
    let list_addresses = || names.map(|name| external_ip(kube, name));
    set_addresses("=192.168.56.20-192.168.56.29");
    for name in names {
        kubectl(
            kube,
            &format!("create service loadbalancer {name} --tcp=80"),
        );
        wait_for_external_ip(kube, name);
    }
    let original = list_addresses();

    edit_pool("192.168.56.40-192.168.56.49");
    let is_renumbered = || {
        list_addresses()
            .iter()
            .all(|ip| ip.starts_with("192.168.56.4"))
    };
    wait_until("the Services have the edit's addresses", is_renumbered);
    kubectl(kube, &format!("rollout restart {CONTROLLERS}"));
    wait_for_rollout_of(kube, CONTROLLERS);
    sleep(Duration::from_secs(3));
    assert!(is_renumbered(), "the restart has undone the edit");
    set_addresses("=192.168.56.20-192.168.56.49");
    wait_until("the Services have their first addresses", || {
        list_addresses() == original
    });

    kubectl(kube, "-n naru-system delete ipaddresspool naru");
    set_addresses("-");
    sleep(Duration::from_secs(3));
    assert_eq!(list_addresses(), original);

    // The new controller must not hand out another pool's addresses before it has created its own.
    kubectl(kube, &format!("scale {CONTROLLERS} --replicas=0"));
    wait_until("no controller runs", || {
        !kubectl(kube, "-n naru-system get pods").contains("naru-controller")
    });
    kube.apply_yaml(OTHER_POOL).unwrap();
    set_addresses("=192.168.56.20-192.168.56.29");
    kubectl(kube, &format!("scale {CONTROLLERS} --replicas=1"));
    wait_for_rollout_of(kube, CONTROLLERS);
    let read_log = || kubectl(kube, &format!("logs {CONTROLLERS}"));
    wait_until("the controller leads", || {
        read_log().contains("assigning addresses")
    });
    sleep(Duration::from_secs(3));
    assert_eq!(list_addresses(), original);
    let log = read_log();
    assert!(
        !log.contains("192.168.56.6") && !log.contains("is ignored"),
        "{log}"
    );
}
