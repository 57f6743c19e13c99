//! Tests changes of version together with maps whose size the releases do not expect.

use std::path::Path;

use naru_lab::{Agent, Algorithm, ServiceSpec};
use naru_tests::naru_binary;

use crate::{
    Release,
    testbed::{UpgradeTestbed, pool_service, wait_until_equal},
    traffic::Traffic,
};

const NODE: &str = "nuc01";

fn test_services() -> [ServiceSpec; 2] {
    [
        pool_service("round-robin"),
        pool_service("maglev").with_algorithm(Algorithm::Maglev),
    ]
}

fn wait_for_status(agent: &Agent, pointer: &str, expected: u64) {
    wait_until_equal(pointer, &Some(expected), || {
        let status = agent.run_cli_json(&["status"]).unwrap();
        status.pointer(pointer)?.as_u64()
    });
}

/// Upgrades to an agent with another `--max-flows`, which resizes the release's flow tables.
pub fn upgrade_with_another_max_flows(release: Release) {
    let services = test_services();
    let testbed = UpgradeTestbed::new(&services);
    let options = |program: &Path, max_flows: &str| {
        let options = testbed.agent_options(program);
        options.args(["--max-flows", max_flows])
    };
    let old = options(&release.binary_path(), "16384");
    let mut agent = testbed.lab.start_agent(NODE, old.clone()).unwrap();
    let targets = testbed.wait_for_targets(&agent, &services);
    let mut traffic = Traffic::start(testbed.lab.netns("client"), &targets);
    let new = options(&naru_binary(), "65536");
    agent.restart_with(new).unwrap();
    wait_until_equal("the flow table is resized", &true, || {
        agent.read_log().contains("resized the flow table")
    });
    traffic.assert_no_broken_connections("upgrade", &[]);
    agent.restart_with(old).unwrap();
    testbed.wait_for_targets(&agent, &services);
    if release.connections_survive_downgrade {
        traffic.assert_no_broken_connections("downgrade", &[]);
    }
}

/// Downgrades a node that started with small maps: first directly, which loses the connections, and
/// then after a restart with `--preallocate-maps`, which keeps them.
pub fn downgrade_from_small_maps(release: Release) {
    let services = test_services();
    let testbed = UpgradeTestbed::new(&services);
    let (old, new) = (
        testbed.agent_options(&release.binary_path()),
        testbed.agent_options(&naru_binary()),
    );
    let mut agent = testbed.lab.start_agent(NODE, new.clone()).unwrap();
    wait_for_status(&agent, "/abi", 11);
    agent.restart_with(old.clone()).unwrap();
    let targets = testbed.wait_for_targets(&agent, &services);
    assert!(!agent.pin_dir().join("v11").exists());
    Traffic::start(testbed.lab.netns("client"), &targets)
        .assert_no_broken_connections("direct downgrade", &[]);

    agent.detach().unwrap();
    agent.restart_with(new.clone()).unwrap();
    let targets = testbed.wait_for_targets(&agent, &services);
    let mut traffic = Traffic::start(testbed.lab.netns("client"), &targets);
    agent.restart_with(new.arg("--preallocate-maps")).unwrap();
    wait_for_status(&agent, "/abi", 10);
    traffic.assert_no_broken_connections("preallocation", &[]);
    agent.restart_with(old).unwrap();
    testbed.wait_for_targets(&agent, &services);
    if release.connections_survive_downgrade {
        traffic.assert_no_broken_connections("prepared downgrade", &[]);
    }
}
