//! The agent as a system daemon: systemd notifications, signal handling, and the arguments in the
//! Debian package.

use std::{
    fs,
    os::unix::net::UnixDatagram,
    process::{Child, Stdio},
};

use naru_lab::{Lab, UPLINK};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use crate::support::scene::{
    self, NODE, START_TIMEOUT, Scene, WAIT_TIMEOUT, json_rows, naru_command, wait_until,
    wait_with_timeout,
};

#[test]
fn sighup_reloads_the_manifests_and_systemd_is_notified_of_each_state() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let path = lab.dir().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let assert_notified = |expected: &str| {
        let mut buffer = [0; 256];
        let length = manager.recv(&mut buffer).unwrap();
        assert_eq!(String::from_utf8_lossy(&buffer[..length]).trim(), expected);
    };
    let options = scene::agent_options(&manifests).env("NOTIFY_SOCKET", path);
    let scene = Scene {
        agent: lab.start_agent(NODE, options).unwrap(),
        manifests,
        lab,
    };
    assert_notified("READY=1");
    let pid = scene.agent.pid();

    let refusals = || {
        scene
            .agent
            .read_log()
            .matches("WARN nest-server.yaml:1")
            .count()
    };
    // Corrupt the manifest of a Service that was valid.
    let broken = scene.manifests.dir().join("nest-server.yaml");
    let valid = fs::read(&broken).unwrap();
    fs::write(&broken, "kind: [").unwrap();
    wait_until("the broken manifest is refused", || refusals() == 1);
    scene.agent.reload().unwrap();
    assert_notified("RELOADING=1");
    assert_notified("READY=1");
    // Another thread writes the log, so the line may follow the notification.
    wait_until("SIGHUP has reread the unchanged file", || refusals() == 2);
    let services = scene.cli_json("services");
    assert_eq!(
        json_rows(&services).len(),
        2,
        "the reload must keep both Services"
    );
    fs::write(&broken, valid).unwrap();
    wait_until("later changes are still applied", || {
        scene.status()["source"]["problems"] == json!([])
    });

    assert_eq!(scene.agent.pid(), pid);
    scene.agent.stop().unwrap();
    assert_notified("STOPPING=1");
    let log = scene.agent.read_log();
    assert!(!log.contains('\x1b'), "ANSI colours in a log file: {log}");
}

/// Spawns `naru agent` on the node with the space-separated `args`, without the lab's default
/// flags.
fn spawn_agent(lab: &Lab, args: &str) -> Child {
    let args: Vec<&str> = ["agent"].into_iter().chain(args.split(' ')).collect();
    let mut command = naru_command(lab, NODE, &args);
    command.stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn an_agent_without_further_arguments_attaches_to_the_default_route_interface() {
    let lab = Lab::build(scene::topology_with_pods(1)).unwrap();
    lab.netns(NODE)
        .run_ip_batch("route add default via 192.168.56.1")
        .unwrap();
    let manifests = lab.dir().join("manifests");
    fs::create_dir(&manifests).unwrap();
    let args = format!("--manifests {}", manifests.display());
    let mut agent = spawn_agent(&lab, &args);
    wait_with_timeout(START_TIMEOUT, "the agent is attached to the uplink", || {
        assert!(agent.try_wait().unwrap().is_none(), "the agent has exited");
        let output = naru_command(&lab, NODE, &["status", "-o", "json"]).output();
        let status = serde_json::from_slice::<Value>(&output.unwrap().stdout);
        status.is_ok_and(|status| status["attachments"][0]["interface"] == UPLINK)
    });
    agent.kill().unwrap();
    agent.wait().unwrap();
    let detached = naru_command(&lab, NODE, &["detach"]).output().unwrap();
    assert!(detached.status.success(), "{detached:?}");
}

#[test]
fn an_agent_waiting_for_an_unreachable_api_server_exits_cleanly_on_sigterm() {
    let lab = Lab::build(scene::topology_with_pods(1)).unwrap();
    let file = lab.dir().join("kubeconfig");
    // No host in the lab has the API server's address.
    let config = "
clusters: [{name: c, cluster: {server: 'https://192.168.56.250:6443'}}]
contexts: [{name: c, context: {cluster: c, user: u}}]
users: [{name: u, user: {token: t}}]
current-context: c
";
    fs::write(&file, config).unwrap();
    let args = format!(
        "--kubernetes --kubeconfig {} --interface {UPLINK}",
        file.display()
    );
    let mut agent = spawn_agent(&lab, &args);
    let lock = lab.dir().join("by-hand/agent.lock");
    wait_with_timeout(START_TIMEOUT, "the agent has started", || lock.exists());
    let pid = Pid::from_raw(agent.id().try_into().unwrap());
    kill(pid, Signal::SIGTERM).unwrap();
    wait_until("the agent exits", || agent.try_wait().unwrap().is_some());
    assert!(agent.wait().unwrap().success());
}
