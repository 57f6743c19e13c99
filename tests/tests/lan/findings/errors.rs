//! Error messages for setups that cannot work: they must name the cause and the remedy.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Stdio},
};

use naru_lab::{Lab, ServiceSpec, Topology, UPLINK};

use crate::support::scene::{
    self, NODE, START_TIMEOUT, Scene, VIP, assert_contains_all, json_rows, naru_command,
    string_field, wait_until, wait_with_timeout,
};

/// Runs a command, asserts that it exits by itself with `code`, and returns its stderr.
#[track_caller]
fn run_expecting_exit_code(command: &mut Command, code: i32) -> String {
    let piped = command.stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = piped.stderr(Stdio::piped()).spawn().unwrap();
    wait_with_timeout(START_TIMEOUT, "the command exits", || {
        child.try_wait().unwrap().is_some()
    });
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    println!("{stderr}");
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    stderr
}

/// Returns the arguments for an agent whose VIP and backend are given by flags.
fn agent_args<'a>(extra_args: &[&'a str]) -> Vec<&'a str> {
    let vip = ["agent", "--vip", "192.168.56.11:80"];
    [&vip[..], &["--backend", "10.244.1.2:3000"], extra_args].concat()
}

/// Asserts that the agent exits with code 1 on the node, and that its error contains all of
/// `expected`.
#[track_caller]
fn assert_agent_fails(lab: &Lab, extra_args: &[&str], expected: &[&str]) {
    let stderr = run_expecting_exit_code(&mut naru_command(lab, NODE, &agent_args(extra_args)), 1);
    assert_contains_all(&stderr, expected);
}

#[test]
fn an_unprivileged_agent_lists_the_missing_capabilities_and_suggests_sudo() {
    let lab = Lab::build(scene::topology_with_pods(1)).unwrap();
    // Copy the binary to where another user can run it, whatever the permissions of the target
    // directory.
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("naru");
    fs::copy(scene::naru_binary(), &program).unwrap();
    for path in [dir.path(), &program] {
        fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let mut command = lab.netns(NODE).command("setpriv");
    command.args(["--reuid=65534", "--clear-groups", "--"]);
    command
        .arg(&program)
        .args(agent_args(&["--interface", UPLINK]));
    let stderr = run_expecting_exit_code(command.arg("--state-dir").arg(dir.path()), 1);
    assert_contains_all(&stderr, &["cap_bpf", "cap_net_admin", "sudo naru agent"]);
}

#[test]
fn attaching_to_an_unusable_interface_fails_with_the_reason_and_a_remedy() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let assert_fails_on = |name, extra_args: &[&str], expected: &[&str]| {
        assert_agent_fails(
            &lab,
            &[&["--interface", name], extra_args].concat(),
            expected,
        );
    };
    assert_fails_on("lo", &[], &["loopback", "--interface"]);
    // cni0 is a bridge, and the bridge driver has no native XDP.
    let expected = ["cni0", "driver", "--attach tc"];
    assert_fails_on("cni0", &["--attach", "native"], &expected);

    lab.attach_xdp_pass(NODE, UPLINK).unwrap();
    let remedy = "ip link set dev eth0 xdp off";
    let expected = ["eth0", "another XDP program", remedy];
    assert_fails_on(UPLINK, &["--attach", "native"], &expected);

    // The suggested remedy works, and the failed attempts left nothing that blocks the next agent.
    lab.netns(NODE).run_shell(remedy).unwrap();
    let both = ["--interface", UPLINK, "--interface", "cni0"];
    let scene = Scene::start_agent(lab, manifests, &both);
    let status = scene.status();
    let kinds = json_rows(&status["attachments"]).iter();
    let kinds: Vec<_> = kinds
        .map(|row| (string_field(row, "interface"), &row["tc_only"]))
        .collect();
    // In automatic mode the agent uses TC alone here, which is certain to work.
    let tc_only = &true.into();
    assert_eq!(kinds, [("cni0", tc_only), ("eth0", tc_only)]);
}

#[test]
fn a_failed_start_explains_the_cause_and_leaves_nothing_attached_or_pinned() {
    let lab = Lab::build(scene::topology_with_pods(1)).unwrap();
    let pins = format!("/sys/fs/bpf/naru-lab-{}-by-hand", lab.id());
    let key = lab.dir().join("gossip.key").display().to_string();
    let assert_fails_cleanly = |extra_args: &[&str], expected: &[&str]| {
        assert_agent_fails(
            &lab,
            &[&["--interface", UPLINK], extra_args].concat(),
            expected,
        );
        assert!(!Path::new(&pins).exists(), "{extra_args:?} left pins");
    };
    let bind_ports = || {
        let metrics = TcpListener::bind("127.0.0.1:9100");
        (metrics.unwrap(), UdpSocket::bind("0.0.0.0:7947").unwrap())
    };
    let sockets = lab.netns(NODE).run_inside(bind_ports).unwrap();
    let expected = ["--metrics 127.0.0.1:9100", "in use", "ss -ltnp"];
    assert_fails_cleanly(&["--metrics", "127.0.0.1:9100"], &expected);
    let gossip = ["--gossip-key", &key];
    assert_fails_cleanly(&gossip, &[&key, "No such file", "openssl rand"]);
    fs::write(&key, "0123456789abcdef").unwrap();
    assert_fails_cleanly(&gossip, &[&key, "chmod 600"]);
    fs::set_permissions(&key, PermissionsExt::from_mode(0o600)).unwrap();
    let expected = ["192.168.56.101:7947", "in use", "--gossip-address"];
    assert_fails_cleanly(&gossip, &expected);
    let expected = ["--cgroup /proc", "findmnt -t cgroup2"];
    assert_fails_cleanly(&["--cgroup", "/proc"], &expected);
    drop(sockets);

    // A failure during attachment leaves nothing behind either, although the uplink was attached
    // first.
    lab.netns(NODE)
        .run_ip_batch("link add taken0 up type veth")
        .unwrap();
    lab.attach_xdp_pass(NODE, "taken0").unwrap();
    let second_card = ["--interface", "taken0", "--attach", "native"];
    assert_fails_cleanly(&second_card, &["taken0", "another XDP program"]);
    assert_agent_fails(
        &lab,
        &["--interface", "cni0", "--attach", "native"],
        &["cni0", "driver"],
    );
    let shown = lab.netns(NODE).run_shell("ip -details link show eth0");
    assert!(!shown.unwrap().contains("xdp"));
    lab.attach_xdp_pass(NODE, UPLINK).unwrap();
    assert_fails_cleanly(&["--attach", "native"], &["another XDP program"]);
}

#[test]
fn two_services_with_the_same_vip_and_port_are_both_reported_and_the_first_is_served() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let rival = ServiceSpec::new("rival", VIP, 80, 3000);
    manifests.write_service(&rival).unwrap();
    let dir = manifests.dir().display().to_string();
    let expected = ["nest-server", "rival", "192.168.56.11:80"];
    let check = || naru_command(&lab, NODE, &["check", &dir]).output().unwrap();
    let output = check();
    assert_eq!(output.status.code(), Some(1));
    assert_contains_all(&String::from_utf8(output.stdout).unwrap(), &expected);

    let agent = lab
        .start_agent(NODE, scene::agent_options(&manifests))
        .unwrap();
    let problems = || scene::cli_json(&agent, "status")["source"]["problems"].to_string();
    assert_contains_all(&problems(), &expected);
    scene::count_responses(&lab, scene::URL, 10);

    manifests.remove_file("rival.yaml").unwrap();
    wait_until("no problem is reported", || problems() == "[]");
    assert!(check().status.success());
}

#[test]
fn a_second_agent_is_refused_and_queries_without_an_agent_exit_with_code_3() {
    let scene = Scene::new();
    let pid = scene.agent.pid().unwrap().to_string();
    let run_cli =
        |args: &[&str], code| run_expecting_exit_code(&mut scene.agent.cli_command(args), code);
    let stderr = run_cli(&agent_args(&["--interface", UPLINK]), 1);
    assert_contains_all(&stderr, &["a naru agent", &pid, "--state-dir"]);
    let stderr = run_cli(&["detach"], 1);
    assert_contains_all(&stderr, &["a naru agent", &pid, "stop it"]);
    scene.status();

    scene.agent.kill().unwrap();
    for query in ["status", "services", "backends", "flows"] {
        assert_contains_all(&run_cli(&[query], 3), &["no naru agent", "naru agent"]);
    }
    run_cli(&["no-such-command"], 2);
}
