//! Counts how often upgrades, restarts and downgrades give the network driver an XDP program.

use naru_tests::{naru_binary, xdp::DriverAttachment};

use crate::{
    Release,
    testbed::{UpgradeTestbed, pool_service},
};

const NODE: &str = "nuc01";

pub fn count_driver_attachments(release: Release) {
    let services = [pool_service("web")];
    let testbed = UpgradeTestbed::new(&services);
    let (old, new) = (release.binary_path(), naru_binary());
    let options = |program| testbed.agent_options(program).args(["--attach", "native"]);
    let mut agent = testbed.lab.start_agent(NODE, options(&old)).unwrap();
    let pin_dir = agent.pin_dir().to_owned();
    let mut attachment = DriverAttachment::read_from_pins(&pin_dir);
    for (step, program, changes_version) in [
        ("upgrade", &new, true),
        ("restart", &new, false),
        ("second restart", &new, false),
        ("downgrade", &old, true),
        ("second upgrade", &new, true),
        ("third restart", &new, false),
    ] {
        agent.restart_with(options(program)).unwrap();
        testbed.wait_for_targets(&agent, &services);
        let previous = attachment;
        attachment = DriverAttachment::read_from_pins(&pin_dir);
        let involves_driver = changes_version && !release.has_dispatcher;
        assert_eq!(attachment != previous, involves_driver, "{step}");
        let has_dispatcher = *program == new || release.has_dispatcher;
        assert_eq!(pin_dir.join("v0").exists(), has_dispatcher, "{step}");
    }

    agent.stop().unwrap();
    let mut detach = testbed.lab.netns(NODE).command(&old);
    let output = detach.arg("detach").envs(agent.cli_environment()).output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    assert!(!pin_dir.exists(), "the release's `naru detach` leaves pins");
}
