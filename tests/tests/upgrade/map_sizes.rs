//! Tests changes of version together with maps of other sizes than the default.

use std::path::Path;

use naru_lab::{Algorithm, ServiceSpec};
use naru_tests::naru_binary;

use crate::{
    release_binary,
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

#[test]
fn an_upgrade_with_another_max_flows_keeps_all_connections() {
    let services = test_services();
    let testbed = UpgradeTestbed::new(&services);
    let options = |program: &Path, max_flows: &str| {
        let options = testbed.agent_options(program);
        options.args(["--max-flows", max_flows])
    };
    let old = options(&release_binary(), "16384");
    let mut agent = testbed.lab.start_agent(NODE, old.clone()).unwrap();
    let targets = testbed.wait_for_targets(&agent, &services);
    let mut traffic = Traffic::start(testbed.lab.netns("client"), &targets);
    let new = options(&naru_binary(), "65536");
    agent.restart_with(new).unwrap();
    wait_until_equal("the flow table is resized", &true, || {
        agent.read_log().contains("resized the flow table")
    });
    traffic.assert_no_broken_connections("upgrade");
    agent.restart_with(old).unwrap();
    testbed.wait_for_targets(&agent, &services);
    traffic.assert_no_broken_connections("downgrade");
}

#[test]
fn an_upgrade_and_a_downgrade_with_preallocated_maps_keep_all_connections() {
    let services = test_services();
    let testbed = UpgradeTestbed::new(&services);
    let [old, new] = [release_binary(), naru_binary()]
        .map(|program| testbed.agent_options(&program).arg("--preallocate-maps"));
    let mut agent = testbed.lab.start_agent(NODE, old.clone()).unwrap();
    let targets = testbed.wait_for_targets(&agent, &services);
    let mut traffic = Traffic::start(testbed.lab.netns("client"), &targets);
    for (step, options) in [
        ("upgrade", &new),
        ("downgrade", &old),
        ("second upgrade", &new),
    ] {
        agent.restart_with(options.clone()).unwrap();
        testbed.wait_for_targets(&agent, &services);
        traffic.assert_no_broken_connections(step);
    }
}
