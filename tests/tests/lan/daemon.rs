//! The agent as a service: what it tells systemd, what signals do, what the package has it run.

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

use crate::scene::{self, NODE, PATIENCE, START, Scene, naru_on, rows, wait, wait_for};

#[test]
fn a_hangup_has_the_source_read_anew_and_the_service_manager_is_told_of_each_step() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    let path = lab.dir().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(PATIENCE)).unwrap();
    let is_told = |expected: &str| {
        let mut buffer = [0; 256];
        let length = manager.recv(&mut buffer).unwrap();
        assert_eq!(String::from_utf8_lossy(&buffer[..length]).trim(), expected);
    };
    let options = scene::options(&manifests).env("NOTIFY_SOCKET", path);
    let scene = Scene {
        agent: lab.agent(NODE, options).unwrap(),
        manifests,
        lab,
    };
    is_told("READY=1");
    let pid = scene.agent.pid();

    let refusals = || scene.agent.log().matches("WARN nest-server.yaml:1").count();
    // With a service that was valid.
    let broken = scene.manifests.dir().join("nest-server.yaml");
    let valid = fs::read(&broken).unwrap();
    fs::write(&broken, "kind: [").unwrap();
    wait("the broken manifest is refused", || refusals() == 1);
    scene.agent.reload().unwrap();
    is_told("RELOADING=1");
    is_told("READY=1");
    assert_eq!(refusals(), 2, "it is read once more, as it has not changed");
    let services = scene.json("services");
    assert_eq!(rows(&services).len(), 2, "nothing is lost by that");
    fs::write(&broken, valid).unwrap();
    wait("later changes are followed", || {
        scene.status()["source"]["problems"] == json!([])
    });

    assert_eq!(scene.agent.pid(), pid);
    scene.agent.stop().unwrap();
    is_told("STOPPING=1");
    let log = scene.agent.log();
    assert!(!log.contains('\x1b'), "colours in a file: {log}");
}

/// An agent as one types it, on the node.
fn agent(lab: &Lab, args: &str) -> Child {
    let args: Vec<&str> = ["agent"].into_iter().chain(args.split(' ')).collect();
    let mut command = naru_on(lab, NODE, &args);
    command.stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn the_arguments_of_the_package_serve_by_the_interface_of_the_default_route() {
    let lab = Lab::build(scene::class_room(1)).unwrap();
    lab.node(NODE)
        .ip("route add default via 192.168.56.1")
        .unwrap();
    let file = include_str!("../../../crates/naru/debian/naru.env");
    let mut lines = file.lines();
    let args = lines.find_map(|it| it.strip_prefix("NARU_ARGS=\"")?.strip_suffix('"'));
    let manifests = lab.dir().join("manifests");
    fs::create_dir(&manifests).unwrap();
    let manifests = manifests.display().to_string();
    let args = args.unwrap().replace("/etc/naru/manifests", &manifests);
    let mut agent = agent(&lab, &args);
    wait_for(START, "it serves by the uplink", || {
        assert!(agent.try_wait().unwrap().is_none(), "it has ended");
        let output = naru_on(&lab, NODE, &["status", "-o", "json"]).output();
        let status = serde_json::from_slice::<Value>(&output.unwrap().stdout);
        status.is_ok_and(|it| it["attachments"][0]["interface"] == UPLINK)
    });
    agent.kill().unwrap();
    agent.wait().unwrap();
    let detached = naru_on(&lab, NODE, &["detach"]).output().unwrap();
    assert!(detached.status.success(), "{detached:?}");
}

#[test]
fn an_agent_that_waits_for_a_cluster_ends_when_it_is_told_to() {
    let lab = Lab::build(scene::class_room(1)).unwrap();
    let file = lab.dir().join("kubeconfig");
    // Nobody has this address.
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
    let mut agent = agent(&lab, &args);
    let lock = lab.dir().join("by-hand/agent.lock");
    wait_for(START, "it has started", || lock.exists());
    let pid = Pid::from_raw(agent.id().try_into().unwrap());
    kill(pid, Signal::SIGTERM).unwrap();
    wait("it ends", || agent.try_wait().unwrap().is_some());
    assert!(agent.wait().unwrap().success());
}
