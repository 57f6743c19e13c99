//! Asks the agents from the workstation.

use std::{
    io::{Read, Write},
    process::Stdio,
};

use naru_lab::KubeCluster;
use serde_json::Value;

use super::{URL, build_command, expect};
use crate::harness::{NODES, kubectl, run_on_workstation, wait_for_responding_pods, wait_until};

/// A router for the nodes but the first. No daemon answers there, so the sessions stay down.
const BGP_OBJECTS: &str = "
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: naru-system}
spec:
  myASN: 64512
  peerASN: 64513
  peerAddress: 192.168.56.1
  nodeSelectors: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [nuc01]}]}]
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: routed, namespace: naru-system}
spec: {ipAddressPools: [naru]}
";

/// Checks `--cluster` and the plugin in a healthy cluster that has the Service `nest-server`.
pub(super) fn ask_agents(kube: &KubeCluster) {
    // A node reports for up to a tick that the new Service has no backend.
    wait_until("the group has no trouble", || {
        let check = build_command(kube, "naru --cluster status --check").output();
        check.unwrap().status.success()
    });
    expect(kube, "kubectl naru services", 0, "default/nest-server");
    expect(kube, "naru --cluster owner 192.168.56.11", 0, "nuc0");
    let status = run_on_workstation(kube, "naru --cluster --node nuc02 status -o json");
    assert_eq!(
        serde_json::from_str::<Value>(&status).unwrap()["node"],
        "nuc02"
    );
    expect(
        kube,
        "naru --cluster --node nuc09 status",
        3,
        "only on nuc01, nuc02, nuc03",
    );
    expect(kube, "naru --cluster backends none", 1, "none");

    expect(
        kube,
        "kubectl naru maintenance on",
        2,
        "name it with --node",
    );
    expect(kube, "kubectl naru maintenance on --node nuc03", 0, "");
    wait_until("the group knows of the maintenance", || {
        run_on_workstation(kube, "kubectl naru status").contains("maintenance")
    });
    expect(kube, "kubectl naru maintenance off --node nuc03", 0, "");

    run_on_workstation(kube, "kubectl scale deployment nest-server --replicas=0");
    wait_until("the check fails as on a node", || {
        let check = build_command(kube, "naru --cluster status --check").output();
        check.unwrap().status.code() == Some(4)
    });
    run_on_workstation(kube, "kubectl scale deployment nest-server --replicas=3");
    wait_for_responding_pods(kube, URL, 3);

    let output = expect(
        kube,
        "kubectl -n naru-system exec ds/naru-agent -- /naru --version",
        0,
        "naru",
    );
    assert!(!output.contains("Defaulted container"));
    watch_top(kube, "");
    watch_top(kube, "--node nuc02");
    abandon_stream_of_events(kube);
    count_traffic_of_all_nodes(kube);
    list_bgp_sessions_of_all_nodes(kube);
}

fn ask_for_json(kube: &KubeCluster, words: &str) -> Value {
    let output = build_command(kube, &format!("naru --cluster {words} -o json")).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{words}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn count_traffic_of_all_nodes(kube: &KubeCluster) {
    let read_flow_counts = |words: &str| -> Vec<u64> {
        let rows = ask_for_json(kube, words);
        let rows = rows.as_array().unwrap().iter();
        let own = rows.filter(|row| row.to_string().contains("default/nest-server"));
        own.map(|row| row["flows"].as_u64().unwrap()).collect()
    };
    kube.lab().client().get_many(URL, 30).unwrap();
    for (table, row_count) in [("services", 1), ("backends nest-server", 3)] {
        // A terminating pod is a backend for a while.
        wait_until(&format!("{table} has the sum of the nodes"), || {
            let of_nodes = NODES.map(|node| read_flow_counts(&format!("--node {node} {table}")));
            let (merged, sum) = (
                read_flow_counts(table),
                of_nodes.iter().flatten().sum::<u64>(),
            );
            merged.len() == row_count && sum >= 30 && merged.iter().sum::<u64>() == sum
        });
    }
    wait_until("a flow is listed with its node", || {
        kube.lab().client().get(URL).unwrap();
        let listing = ask_for_json(kube, "flows");
        listing["flows"].as_array().unwrap().iter().any(|flow| {
            flow["frontend"] == "192.168.56.11:80" && NODES.iter().any(|node| flow["node"] == *node)
        })
    });
    wait_until("top covers all nodes", || {
        run_on_workstation(kube, "naru --cluster top --once").contains(" on 3 nodes\n")
    });
}

fn list_bgp_sessions_of_all_nodes(kube: &KubeCluster) {
    kube.apply_yaml(BGP_OBJECTS).unwrap();
    wait_until("the sessions of two nodes are listed", || {
        let sessions = ask_for_json(kube, "bgp");
        let sessions = sessions.as_array().unwrap().iter();
        let nodes = sessions.map(|session| session["node"].as_str().unwrap());
        nodes.eq(["nuc02", "nuc03"])
    });
    expect(kube, "naru --cluster --node nuc01 bgp", 0, "no BGP peers");
    wait_until("the pool names its BGPAdvertisement", || {
        run_on_workstation(kube, "naru --cluster pools").contains("routed (BGP)")
    });
    kubectl(
        kube,
        "delete -n naru-system bgppeer/router bgpadvertisement/routed",
    );
}

fn watch_top(kube: &KubeCluster, flags: &str) {
    let line = format!(
        "timeout 60 script --quiet --return /dev/null --command 'stty rows 40 cols 140; naru --cluster top {flags}'"
    );
    let mut top = build_command(kube, &line)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut screen, mut buffer) = (String::new(), [0; 4096]);
    while !screen.contains("nest-server") {
        let length = top.stdout.as_mut().unwrap().read(&mut buffer).unwrap();
        assert_ne!(length, 0, "{screen}");
        screen += &String::from_utf8_lossy(&buffer[..length]);
    }
    let mut keyboard = top.stdin.take().unwrap();
    keyboard.write_all(b"q").unwrap();
    assert!(top.wait_with_output().unwrap().status.success());
}

/// Checks that a command in the pod does not outlive the one on the workstation.
fn abandon_stream_of_events(kube: &KubeCluster) {
    let is_running = || {
        kube.run_as_node("nuc02", "pgrep -f '^/./naru events'")
            .is_ok()
    };
    let mut events = build_command(kube, "naru --cluster --node nuc02 events --follow")
        .spawn()
        .unwrap();
    wait_until("the command runs in the pod", is_running);
    events.kill().unwrap();
    events.wait().unwrap();
    wait_until("the command in the pod has ended", || !is_running());
}
