//! Tests the files that the packages ship with the binary: the example configuration, the
//! manual pages, the systemd unit and the scripts of an upgrade.
#![allow(clippy::unwrap_used)]
#![forbid(unsafe_code)]

use std::{fs, process::Command};

fn naru_command(args: &[&str]) -> Command {
    let mut naru = Command::new(env!("CARGO_BIN_EXE_naru"));
    naru.args(args);
    naru
}

#[test]
fn packaged_example_configuration_is_valid() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/debian/naru.yaml");
    let output = naru_command(&["check", example]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn each_command_has_a_manual_page_with_its_options_and_examples() {
    let dir = tempfile::tempdir().unwrap();
    let status = naru_command(&["man"]).arg(dir.path()).status().unwrap();
    assert!(status.success());
    let page = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    let main = page("naru.8");
    let commands = main.lines().filter_map(|line| line.strip_suffix("(8)"));
    let commands: Vec<_> = commands
        .map(|command| command.replace("\\-", "-"))
        .collect();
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
    // `-h` hides this option.
    assert!(agent.contains("The agent generates the key"), "{agent}");
    assert!(
        agent.contains("\n  naru agent --config /etc/naru/naru.yaml"),
        "{agent}"
    );
}

#[test]
fn systemd_unit_does_not_restart_an_agent_without_a_configuration_source() {
    let exit_code = |naru: &mut Command| naru.output().unwrap().status.code().unwrap();
    assert_eq!(exit_code(&mut naru_command(&["agent"])), 1);
    let code = exit_code(naru_command(&["agent"]).env("NOTIFY_SOCKET", "/nonexistent"));
    let unit = include_str!("../debian/naru.service");
    let prevented = unit
        .lines()
        .find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    let mut prevented = prevented.unwrap().split(' ');
    assert!(prevented.any(|status| status == code.to_string()), "{code}");
}

#[test]
fn the_units_run_only_naru_and_the_shell_because_the_packages_depend_on_nothing() {
    let units = [
        include_str!("../debian/naru.service"),
        include_str!("../debian/naru-programs.service"),
    ];
    let lines = units.iter().flat_map(|unit| unit.lines());
    for line in lines.filter(|line| line.starts_with("Exec")) {
        let program = line.split(['=', ' ']).nth(1).unwrap();
        assert!(["/usr/bin/naru", "/bin/sh"].contains(&program), "{line}");
    }
}

#[test]
fn both_packages_leave_the_agent_running_if_a_restart_would_shut_a_frontend() {
    // Aliases stand in for the host's commands, and a subshell for the script that both packages call.
    const STAND_INS: &str =
        "alias systemctl=echo deb-systemd-invoke=echo deb-systemd-helper=true cp=true
        alias systemd-run='sh -c \"exit $CHECK_STATUS\"'\n";
    let (_, scriptlets) = include_str!("../rpm/naru.spec")
        .split_once("\n%post\n")
        .unwrap();
    let (of_rpm, _) = scriptlets.split_once("\n%").unwrap();
    let shared = format!("(set +e\n{})", include_str!("../debian/may-restart"));
    for script in [include_str!("../debian/postinst"), of_rpm] {
        let script = script
            .replace("/run/systemd/system", "/")
            .replace("/usr/share/naru/may-restart", &shared);
        for (check_status, restarts) in [("0", true), ("1", true), ("3", false)] {
            let mut shell = Command::new("/bin/sh");
            shell.arg("-c").arg(format!("{STAND_INS}{script}"));
            let output = shell.env("CHECK_STATUS", check_status).output().unwrap();
            let commands = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{output:?}");
            assert_eq!(commands.contains("try-restart"), restarts, "{output:?}");
        }
    }
}
