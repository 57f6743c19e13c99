//! `naru-lab lab`: a persistent LAN that exists until it is taken down. Needs root.
//!
//! This is a single test because only one lab of a given name can exist at a time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use naru_lab::leftover_resources;
use naru_tests::naru_binary;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

fn run_lab_command(args: &[&str]) -> Output {
    let program = std::env::var_os("NARU_LAB_BIN").map(PathBuf::from);
    let program = program.unwrap_or_else(|| naru_binary().with_file_name("naru-lab"));
    let mut command = Command::new(program);
    command.arg("lab").arg("--naru").arg(naru_binary());
    // Use the `vxlan` lab, because a developer may have the default lab running.
    command.args(["--lab", "vxlan"]).args(args);
    command.output().unwrap()
}

fn run_expecting_success(args: &[&str]) -> String {
    let output = run_lab_command(args);
    let stdout = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{args:?}: {stdout}{errors}");
    stdout
}

fn run_expecting_failure(args: &[&str]) -> String {
    let output = run_lab_command(args);
    assert!(!output.status.success(), "{args:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Reads one field from a lab's JSON state file in `/run/naru-lab`.
fn read_state_field(file: &str, name: &str) -> Value {
    let text = fs::read_to_string(Path::new("/run/naru-lab").join(file)).unwrap();
    serde_json::from_str::<Value>(&text).unwrap()[name].take()
}

#[test]
fn a_lab_created_by_lab_up_accepts_commands_and_fault_injection_until_lab_down() {
    let up = ["up", "vxlan", "--nodes", "2", "--static-owner"];
    let stdout = run_expecting_success(&up);
    assert!(stdout.contains("lab exec client curl"), "{stdout}");
    assert!(run_expecting_failure(&up).contains("a lab vxlan already exists"));
    let id = || {
        read_state_field("up-vxlan.json", "id")
            .as_str()
            .unwrap()
            .to_owned()
    };
    let first = id();

    // `naru status` reaches each node's own agent without directory flags.
    for node in ["nuc01", "nuc02"] {
        let status = run_expecting_success(&["exec", node, "naru", "status", "-o", "json"]);
        let status: Value = serde_json::from_str(&status).unwrap();
        assert_eq!(status["node"], node);
    }
    let curl = ["exec", "client", "curl", "-sm", "3", "192.168.56.11"];
    assert!(run_expecting_success(&curl).starts_with("nest-server-"));
    let unknown = "nuc09 is not in lab vxlan: client, ";
    assert!(run_expecting_failure(&["exec", "nuc09", "true"]).contains(unknown));
    // `exec` passes on the command's exit status.
    let exit = run_lab_command(&["exec", "nuc01", "sh", "-c", "exit 7"]);
    assert_eq!(exit.status.code(), Some(7));

    let row = |node: &str| {
        let status = run_expecting_success(&["status"]);
        let row = status.lines().find(|line| line.trim().starts_with(node));
        row.unwrap().to_owned()
    };
    assert!(row("nuc01").contains("runs, pid"));
    run_expecting_success(&["cut", "nuc02"]);
    assert!(row("nuc02").contains("out"));
    run_expecting_success(&["heal", "nuc02"]);
    assert!(row("nuc02").contains("in"));
    run_expecting_success(&["off", "nuc01"]);
    assert!(row("nuc01").contains("no power"));
    assert!(row("nest-server").contains("nobody"));
    assert!(!run_lab_command(&curl).status.success());
    assert!(run_expecting_failure(&["heal", "nuc01"]).contains("no power"));
    run_expecting_success(&["on", "nuc01"]);
    assert!(run_expecting_success(&curl).starts_with("nest-server-"));
    assert!(!run_expecting_success(&["logs", "nuc01"]).is_empty());

    run_expecting_success(&["down"]);
    assert!(leftover_resources(&first).unwrap().is_empty());
    assert!(run_expecting_failure(&["status"]).contains("there is no lab"));

    // `down` also removes a lab whose supervising process was killed.
    run_expecting_success(&up);
    let id = id();
    let pid = read_state_field(&format!("{id}.json"), "pid")
        .as_i64()
        .unwrap();
    let pid = i32::try_from(pid).unwrap();
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    while !run_expecting_failure(&["status"]).contains("has died") {}
    assert!(leftover_resources(&id).unwrap().len() > 5);
    assert!(run_expecting_success(&["down"]).contains("removed the rest"));
    assert!(leftover_resources(&id).unwrap().is_empty());
}
