//! A dry run sends nothing, so a path that only real packets complete must not keep a node from announcing.

use crate::support::{
    group::{self, GroupBuilder},
    scene::{NODE, VIP, cli_json, wait_until},
};

/// Starts a host without a default route, on which `commands` have run. Returns the verdict of `naru explain` for its
/// one service, once it announces the VIP.
fn explain_after_announcement(commands: &str, service: &str) -> String {
    let lab = GroupBuilder::nodes(1).build_hosts();
    assert_eq!(
        lab.netns(NODE)
            .run_shell("ip route show default")
            .unwrap()
            .trim(),
        ""
    );
    lab.netns(NODE).run_shell(commands).unwrap();
    let config = format!("services: [{{frontend: '{VIP}:80', {service}}}]");
    let agent = lab
        .start_agent(NODE, group::write_config(&lab, &config))
        .unwrap();
    let ping = format!("ping -c1 -W1 {VIP}");
    wait_until("the VIP is announced", || {
        lab.netns("client").run_shell(&ping).is_ok()
    });
    let explained = cli_json(&agent, &format!("explain 192.168.56.1 {VIP}:80"));
    explained["verdict"].as_str().unwrap().to_owned()
}

#[test]
fn a_node_announces_although_its_backend_is_not_resolved() {
    for (mode, verdict) in [("nat", "forward_nat"), ("direct", "forward_dsr")] {
        let service = format!("mode: {mode}, backends: ['192.168.56.250:80']");
        assert_eq!(explain_after_announcement("true", &service), verdict);
    }
}

#[test]
fn a_node_announces_with_its_backend_behind_a_tunnel() {
    let commands = "ip link add tunnel0 up type vxlan id 7 remote 192.168.56.250 dstport 4789 dev eth0 \
                    && ip address add 10.9.0.1/24 dev tunnel0";
    assert_eq!(
        explain_after_announcement(commands, "backends: ['10.9.0.2:80']"),
        "forward_nat"
    );
}

#[test]
fn a_node_announces_although_a_routing_rule_needs_forwarding_and_explain_says_so() {
    let commands = "ip rule add iif eth0 lookup 100";
    assert_eq!(
        explain_after_announcement(commands, "backends: ['192.168.56.250:80']"),
        "forwarding_off"
    );
}
