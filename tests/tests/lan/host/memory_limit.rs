//! An agent in a cgroup with a memory limit, as in a pod.

use naru_lab::{AgentOptions, Topology};

use crate::support::{
    finding_queries::{find_finding, wait_for_finding},
    scene::{self, NODE, URL, assert_contains_all, naru_binary, string_field, wait_until},
};

#[test]
fn the_flow_table_fits_the_limit_and_a_limit_that_a_reboot_would_break_stops_the_rollout() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options = AgentOptions::new(naru_binary())
        .with_manifests(&manifests)
        .arg("--cgroup")
        .arg(cgroup.path());
    let limit_to = |mib| {
        options
            .clone()
            .with_launcher(lab.create_memory_launcher(mib).unwrap())
    };

    let mut agent = lab.start_agent(NODE, limit_to(100)).unwrap();
    let finding = wait_for_finding(&agent, "flow-table-reduced", "hint");
    assert_contains_all(string_field(&finding, "cause"), &["100 MiB"]);
    assert_eq!(agent.run_cli(&["status", "--ready"]).unwrap(), "");
    wait_until("clients are served", || lab.client().get(URL).is_ok());

    // The inherited maps stay charged to the first cgroup, so this agent runs.
    agent.restart_with(limit_to(64)).unwrap();
    wait_for_finding(&agent, "memory-limit-low", "warning");
    let probe = agent.cli_command(&["status", "--ready"]).output().unwrap();
    assert_eq!(probe.status.code(), Some(4));
    assert_contains_all(
        &String::from_utf8_lossy(&probe.stderr),
        &["64 MiB", "raise the limit to"],
    );

    // The figure in the cause suffices for a cold start.
    let message = String::from_utf8_lossy(&probe.stderr).into_owned();
    let needed = message
        .split("needs about ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next());
    for (mib, is_reduced) in [(needed.unwrap().parse().unwrap(), true), (256, false)] {
        agent.detach().unwrap();
        agent.restart_with(limit_to(mib)).unwrap();
        agent.run_cli(&["status", "--ready"]).unwrap();
        assert_eq!(
            find_finding(&agent, "flow-table-reduced").is_some(),
            is_reduced,
            "{mib}"
        );
    }
}
