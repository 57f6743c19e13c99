//! Findings about a host that keeps the agent from writing its state, its log or a sysctl.

use std::{
    fs::{self, File},
    os::unix::fs::OpenOptionsExt,
};

use nix::{libc::O_NONBLOCK, sys::stat::Mode, unistd::mkfifo};

use crate::support::{
    finding_queries::{extract_quoted_remedy, wait_for_own_finding, wait_until_cleared},
    scene::{self, CLIENT_ADDRESS, NODE, wait_until},
};

#[test]
fn an_unwritable_state_file_log_and_conntrack_sysctl_are_named_until_the_host_is_repaired() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let (node, pipe) = (lab.netns(NODE), lab.dir().join("log.pipe"));
    mkfifo(&pipe, Mode::S_IRWXU).unwrap();
    let open_log_reader = || {
        File::options()
            .read(true)
            .custom_flags(O_NONBLOCK)
            .open(&pipe)
            .unwrap()
    };
    let log_reader = open_log_reader();
    // A container has its sysctls read-only.
    let script = r#"mount --bind -o ro /proc/sys /proc/sys && exec "$@" >"$0" 2>&1"#;
    let launcher = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        script,
        pipe.to_str().unwrap(),
    ];
    let options = scene::agent_options(&manifests).with_launcher(launcher.map(String::from).into());
    let agent = lab.start_agent(NODE, options).unwrap();

    // The agent writes the next state under this name, and then renames it.
    let obstacle = agent.state_dir().join(".state.json.new");
    wait_until("no write is under way", || {
        fs::create_dir(&obstacle).is_ok()
    });
    drop(log_reader);
    agent
        .run_cli(&["drain", &lab.topology().pods[0].name])
        .unwrap();
    let track_connections = "iptables -A OUTPUT -m conntrack --ctstate NEW -j ACCEPT";
    node.run_shell(&format!(
        "{track_connections} && ping -c1 -W2 {CLIENT_ADDRESS}"
    ))
    .unwrap();
    wait_for_own_finding(&agent, "state-not-saved", "warning", NODE);
    wait_for_own_finding(&agent, "log-lines-lost", "warning", NODE);
    let finding = wait_for_own_finding(&agent, "conntrack-limit-low", "warning", "conntrack");

    fs::remove_dir(obstacle).unwrap();
    let _log_reader = open_log_reader();
    node.run_shell(extract_quoted_remedy(&finding)).unwrap();
    for id in ["state-not-saved", "log-lines-lost", "conntrack-limit-low"] {
        wait_until_cleared(&agent, id);
    }
}
