//! Findings about a valid configuration that the host contradicts.

use crate::support::{
    finding_queries::{wait_for_finding, wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, write_config},
    scene::{NODE, VIP, assert_contains_all, string_field},
};

#[test]
fn a_foreign_copy_a_misspelt_node_and_a_broken_check_of_a_floating_address_are_named_until_corrected()
 {
    let lab = GroupBuilder::nodes(1).build_hosts();
    let change_address = |action: &str| {
        let command = format!("address {action} {VIP}/24 dev eth0");
        lab.netns(NODE).run_ip_batch(&command).unwrap();
    };
    change_address("add");
    let check = lab.write_program("check", "#!/missing/sh\n").unwrap();
    let configure = |node: &str| {
        let config = format!(
            "floating_addresses: [{{addresses: [{VIP}], priority: {{{node}: 2}}, \
             health_checks: [{{command: [{}], interval: 200ms}}]}}]",
            check.display()
        );
        write_config(&lab, &config)
    };
    let agent = lab.start_agent(NODE, configure("nuc1")).unwrap();

    let finding = wait_for_own_finding(&agent, "priority-omits-node", "warning", VIP);
    assert_contains_all(string_field(&finding, "remedy"), &[NODE]);
    configure(NODE);
    wait_until_cleared(&agent, "priority-omits-node");

    wait_for_own_finding(&agent, "floating-address-foreign", "warning", VIP);
    change_address("del");
    wait_until_cleared(&agent, "floating-address-foreign");

    let finding = wait_for_finding(&agent, "check-cannot-run", "warning");
    assert_contains_all(string_field(&finding, "cause"), &[check.to_str().unwrap()]);
    lab.write_program("check", "#!/bin/sh\n").unwrap();
    wait_until_cleared(&agent, "check-cannot-run");
}
