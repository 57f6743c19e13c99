//! Tests that the agent falls back to the API server's direct addresses, and verifies the TLS
//! certificate there.

use std::fs;

use naru_lab::AgentOptions;

use super::deploy_env::DeployEnv;
use crate::harness::{naru_binary, wait_until};

#[test]
fn agent_falls_back_to_a_saved_api_server_address_only_if_its_certificate_has_the_configured_name()
{
    let env = DeployEnv::new();
    let kubeconfig = fs::read_to_string(env.control_plane.kubeconfig_path()).unwrap();
    let options = |server: &str| {
        let file = env.lab.dir().join("agent.kubeconfig");
        fs::write(&file, kubeconfig.replace("192.168.56.101:6443", server)).unwrap();
        let options = AgentOptions::new(naru_binary()).args(["--kubernetes", "--kubeconfig"]);
        options.arg(file)
    };
    let mut agent = env
        .lab
        .start_agent("nuc02", options("192.168.56.101:6443"))
        .unwrap();
    let stored = agent.state_dir().join("api-servers.json");
    wait_until("the addresses are stored", || stored.exists());

    // Simulate a reboot, after which nothing serves the API server's cluster IP.
    agent.detach().unwrap();
    agent.restart_with(options("10.96.0.1:443")).unwrap();
    let log = agent.read_log();
    assert!(log.contains("API server at 192.168.56.101:6443"), "{log}");

    // The API server's certificate is not valid for this address.
    agent.detach().unwrap();
    let error = agent.restart_with(options("10.96.0.2:443")).unwrap_err();
    assert!(error.to_string().contains("listed"), "{error}");
}
