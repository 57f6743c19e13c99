//! The agent falls back to the API server's own addresses, and verifies their certificates.

use std::fs;

use naru_lab::AgentOptions;

use super::deploy_env::Desk;
use crate::harness::{naru, wait};

#[test]
fn a_stored_address_is_used_only_with_a_certificate_for_the_configured_name() {
    let desk = Desk::new();
    let direct = fs::read_to_string(desk.plane.kubeconfig()).unwrap();
    let options = |server: &str| {
        let file = desk.lab.dir().join("agent.kubeconfig");
        fs::write(&file, direct.replace("192.168.56.101:6443", server)).unwrap();
        let options = AgentOptions::new(naru()).args(["--kubernetes", "--kubeconfig"]);
        options.arg(file)
    };
    let mut agent = desk
        .lab
        .agent("nuc02", options("192.168.56.101:6443"))
        .unwrap();
    let stored = agent.state_dir().join("api-servers.json");
    wait("the addresses are stored", || stored.exists());

    // As after a reboot, nothing serves the cluster IP.
    agent.detach().unwrap();
    agent.restart_with(options("10.96.0.1:443")).unwrap();
    let log = agent.log();
    assert!(log.contains("API server at 192.168.56.101:6443"), "{log}");

    // The certificate does not name this address.
    agent.detach().unwrap();
    let refusal = agent.restart_with(options("10.96.0.2:443")).unwrap_err();
    assert!(refusal.to_string().contains("listed"), "{refusal}");
}
