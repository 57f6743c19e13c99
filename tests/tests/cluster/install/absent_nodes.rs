//! Checks what the workstation learns about `nuc03` while that node has no agent.

use naru_lab::KubeCluster;
use serde_json::Value;

use super::{build_command, expect};
use crate::harness::{kubectl, wait_until};

/// Returns the status of the cluster, which is `null` while a busy agent does not answer in time.
fn read_status(kube: &KubeCluster) -> Value {
    let output = build_command(kube, "naru --cluster status -o json").output();
    serde_json::from_slice(&output.unwrap().stdout).unwrap_or_default()
}

fn wait_for_finding(kube: &KubeCluster, id: &str, is_expected: bool) {
    wait_until(&format!("{id} for nuc03 is {is_expected}"), || {
        let is_wanted = |finding: &Value| finding["id"] == id && finding["subject"] == "nuc03";
        let status = read_status(kube);
        let findings = status["findings"].as_array();
        findings.is_some_and(|findings| findings.iter().any(is_wanted) == is_expected)
    });
}

/// Checks a cluster without kube-proxy, which `nuc03` has joined without the image.
pub(super) fn assert_missing_agent_is_a_trouble(kube: &KubeCluster) {
    let tables = expect(kube, "naru --cluster services", 0, "default/nest-server");
    assert!(tables.contains("no answer from nuc03: its agent does not run"));
    wait_for_finding(kube, "agent-missing", true);
    let cause = "TROUBLE: node nuc03 has no running agent";
    let status = expect(kube, "naru --cluster status --check", 4, cause);
    assert!(status.contains("ImagePull") && status.contains("run `naru install`"));
    assert!(!status.contains("node-never-heard"));
}

/// Checks that `nuc03`, which has got its agent, is named once it is down, and forgotten with its Node.
pub(super) fn assert_deleted_node_is_forgotten(kube: &KubeCluster) {
    wait_for_finding(kube, "agent-missing", false);
    wait_until("nuc03 is a member", || {
        read_status(kube)["gossip"]["members"]["nuc03"].is_object()
    });
    kube.power_off("nuc03").unwrap();
    wait_for_finding(kube, "node-lost", true);
    let tables = expect(kube, "naru --cluster backends", 0, "no answer from nuc03");
    assert!(tables.contains("default/nest-server"));
    kubectl(kube, "delete node nuc03");
    wait_for_finding(kube, "node-lost", false);
    wait_until("the status does not list nuc03", || {
        let gossip = &read_status(kube)["gossip"];
        gossip.is_object() && !gossip.to_string().contains("nuc03")
    });
}
