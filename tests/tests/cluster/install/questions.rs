//! Asks the agents from the workstation.

use std::{
    io::{Read, Write},
    process::Stdio,
};

use naru_lab::KubeCluster;
use serde_json::Value;

use super::{URL, build_command, expect};
use crate::harness::{run_on_workstation, wait_for_responding_pods, wait_until};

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
    watch_top(kube);
    abandon_stream_of_events(kube);
}

fn watch_top(kube: &KubeCluster) {
    let line = "timeout 60 script --quiet --return /dev/null --command 'stty rows 40 cols 140; naru --cluster top'";
    let mut top = build_command(kube, line)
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
