//! What people are told when it cannot work: which object, and what to do about it.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use naru_lab::{Lab, ServiceSpec, Topology, UPLINK};

use crate::scene::{
    self, NODE, START, Scene, VIP, assert_says, naru_on, rows, text, wait, wait_for,
};

/// Runs a command that must end by itself with this code; gives what it complains of.
#[track_caller]
fn ends(command: &mut Command, code: i32) -> String {
    let piped = command.stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = piped.stderr(Stdio::piped()).spawn().unwrap();
    wait_for(START, "it ends", || child.try_wait().unwrap().is_some());
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    println!("{said}");
    assert_eq!(output.status.code(), Some(code), "{said}");
    said
}

/// An agent by flags.
fn agent<'a>(more: &[&'a str]) -> Vec<&'a str> {
    let vip = ["agent", "--vip", "192.168.56.11:80"];
    [&vip[..], &["--backend", "10.244.1.2:3000"], more].concat()
}

/// That it fails on the node, and says so.
#[track_caller]
fn fails(lab: &Lab, more: &[&str], words: &[&str]) {
    let said = ends(&mut naru_on(lab, NODE, &agent(more)), 1);
    assert_says(&said, words);
}

#[test]
fn without_privileges_the_missing_ones_and_sudo_are_named() {
    let lab = Lab::build(scene::class_room(1)).unwrap();
    // Where another user can run it, whatever the permissions of the target directory.
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("naru");
    fs::copy(scene::naru(), &program).unwrap();
    for path in [dir.path(), &program] {
        fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let mut command = lab.node(NODE).command("setpriv");
    command.args(["--reuid=65534", "--clear-groups", "--"]);
    command.arg(&program).args(agent(&["--interface", UPLINK]));
    let said = ends(command.arg("--state-dir").arg(dir.path()), 1);
    assert_says(&said, &["cap_bpf", "cap_net_admin", "sudo naru agent"]);
}

#[test]
fn an_interface_that_is_the_loopback_or_is_taken_or_cannot_is_named_with_the_remedy() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    let on = |name, more: &[&str], words: &[&str]| {
        fails(&lab, &[&["--interface", name], more].concat(), words);
    };
    on("lo", &[], &["loopback", "--interface"]);
    // cni0 is a bridge, whose driver has no XDP.
    let words = ["cni0", "driver", "--attach generic"];
    on("cni0", &["--attach", "native"], &words);

    lab.attach_pass(NODE, UPLINK).unwrap();
    let remedy = "ip link set dev eth0 xdp off";
    let words = ["eth0", "another XDP program", remedy];
    on(UPLINK, &[], &words);
    on(UPLINK, &["--attach", "generic"], &words);

    // The remedy is one, and nothing of the failures is in the way.
    lab.node(NODE).sh(remedy).unwrap();
    let both = ["--interface", UPLINK, "--interface", "cni0"];
    let scene = Scene::start(lab, manifests, &both);
    let status = scene.status();
    let kinds = rows(&status["attachments"]).iter();
    let kinds: Vec<_> = kinds
        .map(|it| (text(it, "interface"), &it["native"]))
        .collect();
    // By itself it takes what is sure to work.
    let generic = &false.into();
    assert_eq!(kinds, [("cni0", generic), ("eth0", generic)]);
}

#[test]
fn what_can_be_known_beforehand_is_told_before_anything_is_attached_or_pinned() {
    let lab = Lab::build(scene::class_room(1)).unwrap();
    let pins = format!("/sys/fs/bpf/naru-lab-{}-by-hand", lab.id());
    let key = lab.dir().join("gossip.key").display().to_string();
    let fails = |more: &[&str], words: &[&str]| {
        fails(&lab, &[&["--interface", UPLINK], more].concat(), words);
        assert!(!Path::new(&pins).exists(), "{more:?} left pins");
    };
    let taken = || {
        let metrics = TcpListener::bind("127.0.0.1:9100");
        (metrics.unwrap(), UdpSocket::bind("0.0.0.0:7947").unwrap())
    };
    let taken = lab.node(NODE).enter(taken).unwrap();
    let words = ["--metrics 127.0.0.1:9100", "in use", "ss -ltnp"];
    fails(&["--metrics", "127.0.0.1:9100"], &words);
    let gossip = ["--gossip-key", &key];
    fails(&gossip, &[&key, "No such file", "openssl rand"]);
    fs::write(&key, "0123456789abcdef").unwrap();
    fails(&gossip, &[&key, "chmod 600"]);
    fs::set_permissions(&key, PermissionsExt::from_mode(0o600)).unwrap();
    let words = ["192.168.56.101:7947", "in use", "--gossip-address"];
    fails(&gossip, &words);
    let words = ["--cgroup /proc", "findmnt -t cgroup2"];
    fails(&["--cgroup", "/proc"], &words);
    drop(taken);

    // What only attaching shows leaves nothing behind either: the uplink is attached to first.
    let bridge = ["--interface", "cni0", "--attach", "native"];
    fails(&bridge, &["cni0", "driver"]);
    let shown = lab.node(NODE).sh("ip -details link show eth0");
    assert!(!shown.unwrap().contains("xdp"));
    lab.attach_pass(NODE, UPLINK).unwrap();
    fails(&[], &["another XDP program"]);
}

#[test]
fn of_two_services_on_one_frontend_both_are_named_and_the_first_is_served() {
    let (lab, manifests) = scene::set_up(Topology::nuc());
    let rival = ServiceSpec::new("rival", VIP, 80, 3000);
    manifests.service(&rival).unwrap();
    let dir = manifests.dir().display().to_string();
    let words = ["nest-server", "rival", "192.168.56.11:80"];
    let check = || naru_on(&lab, NODE, &["check", &dir]).output().unwrap();
    let output = check();
    assert_eq!(output.status.code(), Some(1));
    assert_says(&String::from_utf8(output.stdout).unwrap(), &words);

    let agent = lab.agent(NODE, scene::options(&manifests)).unwrap();
    let problems = || scene::json(&agent, "status")["source"]["problems"].to_string();
    assert_says(&problems(), &words);
    scene::answers(&lab, scene::URL, 10);

    manifests.remove("rival.yaml").unwrap();
    wait("nothing is wrong", || problems() == "[]");
    assert!(check().status.success());
}

#[test]
fn a_second_agent_is_refused_and_a_question_without_agent_ends_with_3() {
    let scene = Scene::new();
    let pid = scene.agent.pid().unwrap().to_string();
    let ends = |args: &[&str], code| ends(&mut scene.agent.command(args), code);
    let said = ends(&agent(&["--interface", UPLINK]), 1);
    assert_says(&said, &["a naru agent", &pid, "--state-dir"]);
    let said = ends(&["detach"], 1);
    assert_says(&said, &["a naru agent", &pid, "stop it"]);
    scene.status();

    scene.agent.kill().unwrap();
    for question in ["status", "services", "backends", "flows"] {
        assert_says(&ends(&[question], 3), &["no naru agent", "naru agent"]);
    }
    ends(&["no-such-command"], 2);
}
