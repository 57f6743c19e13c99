//! What the Debian package brings beside the program.
#![allow(clippy::unwrap_used)]
#![forbid(unsafe_code)]

use std::{fs, process::Command};

fn naru(args: &[&str]) -> Command {
    let mut naru = Command::new(env!("CARGO_BIN_EXE_naru"));
    naru.args(args);
    naru
}

#[test]
fn the_example_of_a_configuration_file_is_valid() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/debian/naru.yaml");
    let output = naru(&["check", example]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn each_command_has_a_manual_page_with_its_options_and_examples() {
    let dir = tempfile::tempdir().unwrap();
    let status = naru(&["man"]).arg(dir.path()).status().unwrap();
    assert!(status.success());
    let page = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let main = page("naru.8");
    let commands = main.lines().filter_map(|line| line.strip_suffix("(8)"));
    let commands: Vec<_> = commands.map(|it| it.replace("\\-", "-")).collect();
    assert!(commands.contains(&"naru-status".to_owned()), "{main}");
    for command in &commands {
        page(&format!("{command}.8"));
    }
    assert_eq!(
        fs::read_dir(dir.path()).unwrap().count(),
        commands.len() + 1
    );
    let agent = page("naru-agent.8").replace("\\-", "-");
    assert!(agent.contains("--gossip-key"), "{agent}");
    assert!(
        agent.contains("\n  naru agent --manifests /etc/naru/manifests"),
        "{agent}"
    );
}

#[test]
fn the_service_does_not_restart_an_agent_that_has_nothing_to_serve() {
    let ends = |naru: &mut Command| naru.output().unwrap().status.code().unwrap();
    assert_eq!(ends(&mut naru(&["agent"])), 1);
    let code = ends(naru(&["agent"]).env("NOTIFY_SOCKET", "/nonexistent"));
    let unit = include_str!("../debian/naru.service");
    let prevented = unit
        .lines()
        .find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    let mut prevented = prevented.unwrap().split(' ');
    assert!(prevented.any(|it| it == code.to_string()), "{code}");
}
