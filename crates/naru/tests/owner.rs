//! Checks the election order of `naru owner --offline` against an independent SHA-256
//! implementation.
#![allow(clippy::unwrap_used)]
#![forbid(unsafe_code)]

use std::{
    io::Write,
    process::{Command, Stdio},
};

/// Returns the SHA-256 hash of `text` in hexadecimal, computed by coreutils' `sha256sum`.
fn sha256(text: &str) -> String {
    let mut command = Command::new("sha256sum");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(text.as_bytes()).unwrap();
    drop(input);
    let output = child.wait_with_output().unwrap().stdout;
    String::from_utf8(output).unwrap()[..64].to_owned()
}

/// Runs `naru owner --offline`, and returns the owner and all nodes in election order.
fn run_offline_election(ip: &str, nodes: &[String]) -> (String, Vec<String>) {
    let mut naru = Command::new(env!("CARGO_BIN_EXE_naru"));
    naru.args(["owner", ip, "--offline", "-o", "json", "--nodes"]);
    let output = naru.arg(nodes.join(",")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let name = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let candidates = report["order"].as_array().unwrap();
    let order = candidates
        .iter()
        .map(|candidate| name(&candidate["node"]))
        .collect();
    (name(&report["owner"]), order)
}

#[test]
fn vip_election_ranks_nodes_by_the_sha256_of_node_name_and_vip() {
    for count in [1, 3, 7] {
        let nodes: Vec<String> = (1..=count).map(|n| format!("node-{n}.example")).collect();
        for ip in ["192.0.2.1", "10.0.0.240", "2001:db8::1", "fd00:0:0:1::a"] {
            let mut expected = nodes.clone();
            expected.sort_by_key(|node| sha256(&format!("{node}#{ip}")));
            let (owner, order) = run_offline_election(ip, &nodes);
            assert_eq!(order, expected, "{ip}");
            assert_eq!(owner, expected[0]);
            // The order of the nodes on the command line does not matter.
            let reversed: Vec<String> = nodes.iter().rev().cloned().collect();
            assert_eq!(run_offline_election(ip, &reversed).1, expected);
        }
    }
}
