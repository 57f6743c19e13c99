//! Tests the warning about an address that no other host can take over.

use super::{FAST, HOSTS, has_address, start_nginx};
use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, PAIR_ADDRESSES, start_members, write_config},
    scene::{VIP, assert_contains_all, string_field, wait_until},
};

#[test]
fn both_hosts_warn_while_the_standby_fails_its_check_unless_that_is_intended() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    let [first_nginx, _second_nginx] = HOSTS.map(|host| start_nginx(&lab, host, "listen 8080;"));
    let configure = |standby_fails_checks: bool| {
        let config = format!(
            "floating_addresses:
- addresses: [{VIP}]
  priority: {{nuc01: 150, nuc02: 100}}
  health_checks: [{{check: tcp, port: 8080, {FAST}}}]
  standby_fails_checks: {standby_fails_checks}"
        );
        write_config(&lab, &config).args(["--metrics", "127.0.0.1:7948"])
    };
    let agents = start_members(&lab, configure(false), PAIR_ADDRESSES);
    let wait_for_gauge = |value: u8| {
        let row = format!("\nnaru_address_without_standby{{ip=\"{VIP}\"}} {value}\n");
        wait_until(&format!("both hosts have {row}"), || {
            HOSTS.iter().all(|host| {
                let metrics = lab
                    .netns(host)
                    .run_shell("curl -sS http://127.0.0.1:7948/metrics");
                metrics.is_ok_and(|metrics| metrics.contains(&row))
            })
        });
    };
    wait_until("the first host has the address", || {
        has_address(&lab, "nuc01", &VIP.to_string())
    });
    wait_for_gauge(0);

    first_nginx.kill().unwrap();
    for agent in &agents {
        let finding = wait_for_own_finding(agent, "no-standby", "warning", VIP);
        assert_contains_all(
            string_field(&finding, "cause"),
            &[
                "from nuc02, because nuc01 fails",
                "health check 1",
                "refused",
            ],
        );
    }
    wait_for_gauge(1);

    configure(true);
    wait_until_cleared(&agents[1], "no-standby");
    wait_for_gauge(0);

    // The setting excuses only the checks.
    lab.unplug_cable("nuc01").unwrap();
    let finding = wait_for_own_finding(&agents[1], "no-standby", "warning", VIP);
    assert_contains_all(string_field(&finding, "cause"), &["nuc01 does not answer"]);
    lab.replug_cable("nuc01").unwrap();
    wait_until_cleared(&agents[1], "no-standby");
}
