//! The agent judges a kernel by its features and not by its version number.

use std::fs;

use naru_lab::Topology;

use crate::support::scene::{
    NODE, Scene, agent_options, assert_round_robin, build_lab, naru_binary,
};

#[test]
fn a_kernel_that_calls_itself_5_14_is_used_with_all_its_features() {
    let (lab, manifests) = build_lab(Topology::three_nodes_five_pods());
    let release = lab.dir().join("osrelease");
    fs::write(&release, "5.14.0-570.el9.x86_64\n").unwrap();
    // The mount exists only in the agent's own mount namespace.
    let script = r#"mount --bind "$0" /proc/sys/kernel/osrelease; exec "$@""#;
    let launcher = ["unshare", "--mount", "sh", "-ec", script];
    let launcher = launcher.into_iter().chain(release.to_str());
    let options = agent_options(&manifests).with_launcher(launcher.map(String::from).collect());
    let scene = Scene {
        agent: lab.start_agent(NODE, options).unwrap(),
        manifests,
        lab,
    };
    assert_eq!(scene.status()["attachments"][0]["tc"], "tcx");
    assert_round_robin(&scene.udp_responders(20_000..20_010), scene.pods());
    let log = scene.agent.read_log();
    assert!(!log.contains("probing the kernel"), "{log}");
}

#[test]
fn an_agent_in_a_user_namespace_names_that_and_not_the_kernel() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = std::process::Command::new("unshare");
    // The namespace's root cannot enter another user's home, where the program may lie.
    agent
        .args(["--map-root-user", "--net", "--mount", "/proc/self/fd/0"])
        .stdin(fs::File::open(naru_binary()).unwrap());
    agent.args(["agent", "--vip=192.0.2.1:80", "--backend=192.0.2.2:80"]);
    agent
        .arg("--run-dir")
        .arg(dir.path())
        .arg("--state-dir")
        .arg(dir.path());
    let output = agent.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("unprivileged LXC"),
        "{output:?}"
    );
}
