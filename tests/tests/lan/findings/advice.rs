//! The advice to a host with a configuration file and plain servers.

use super::ROUTED_VIP;
use crate::{
    host::discovery::add_default_route,
    support::{
        finding_queries::{
            find_finding, wait_for_finding, wait_for_own_finding, wait_until_cleared,
        },
        group::{GroupBuilder, write_config},
        scene::{NODE, assert_contains_all, cli_json, string_field},
    },
};

const PLAIN_SERVER: &str = "'192.168.56.102:8080'";
const SERVER_ON_NODE: &str = "{address: '192.168.56.102:8080', node: nuc02}";

/// Returns a configuration that advertises one service by BGP. The service has these `fields`.
fn build_config(fields: &str) -> String {
    format!(
        "services: [{{frontend: '{ROUTED_VIP}:80', {fields}}}]\n\
         bgp: {{asn: 64512, routers: [{{address: 192.168.56.1, asn: 64513}}]}}"
    )
}

#[test]
fn bgp_with_plain_servers_warns_only_of_a_chosen_mode_and_asks_for_no_node_object() {
    let lab = GroupBuilder::nodes(2).build_hosts();
    add_default_route(lab.netns(NODE));
    let configure = |fields: &str| write_config(&lab, &build_config(fields));
    let default_mode = format!("backends: [{PLAIN_SERVER}]");
    let agent = lab.start_agent(NODE, configure(&default_mode)).unwrap();
    // BGP prefers `dsr`, but the user has not asked for it.
    assert_eq!(cli_json(&agent, "backends")[0]["mode"], "nat");
    assert_eq!(find_finding(&agent, "dsr-unavailable"), None);
    assert_eq!(find_finding(&agent, "ecmp-breaks-connections"), None);

    configure(&format!("mode: nat, {default_mode}"));
    wait_for_finding(&agent, "ecmp-breaks-connections", "warning");

    configure(&format!("mode: dsr, backends: [{SERVER_ON_NODE}]"));
    wait_until_cleared(&agent, "ecmp-breaks-connections");
    let finding = wait_for_own_finding(&agent, "dsr-unavailable", "warning", "nuc02");
    let remedy = string_field(&finding, "remedy");
    assert_contains_all(remedy, &["--gossip-key", "--join"]);
    assert!(!remedy.contains("Node object"), "{remedy}");

    configure(&default_mode);
    wait_until_cleared(&agent, "dsr-unavailable");
}
