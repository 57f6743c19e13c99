//! Tests that a change of version leaves the network driver its XDP program.

use naru_tests::{naru_binary, xdp::DriverAttachment};

use crate::{
    release_binary,
    testbed::{UpgradeTestbed, pool_service},
};

const NODE: &str = "nuc01";

#[test]
fn no_upgrade_restart_or_downgrade_gives_the_driver_a_program() {
    let services = [pool_service("web")];
    let testbed = UpgradeTestbed::new(&services);
    let (old, new) = (release_binary(), naru_binary());
    let options = |program| testbed.agent_options(program).args(["--attach", "native"]);
    let mut agent = testbed.lab.start_agent(NODE, options(&old)).unwrap();
    let pin_dir = agent.pin_dir().to_owned();
    let attachment = DriverAttachment::read_from_pins(&pin_dir);
    for (step, program) in [
        ("upgrade", &new),
        ("restart", &new),
        ("downgrade", &old),
        ("second upgrade", &new),
    ] {
        agent.restart_with(options(program)).unwrap();
        testbed.wait_for_targets(&agent, &services);
        assert!(
            DriverAttachment::read_from_pins(&pin_dir) == attachment,
            "{step}"
        );
    }

    agent.stop().unwrap();
    let mut detach = testbed.lab.netns(NODE).command(&old);
    let output = detach.arg("detach").envs(agent.cli_environment()).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    assert!(!pin_dir.exists(), "the release's `naru detach` leaves pins");
}
