//! Mode `dsr` where the backend's node cannot reply straight to the client.

use std::{thread::sleep, time::Duration};

use naru_lab::Agent;

use super::{CLIENT, FAR, Hosts, SERVER};
use crate::support::{
    finding_queries::find_finding,
    scene::{NATIVE_XDP_ARGS, NODE, VIP, string_field, wait_until},
};

const OWNER_ADDRESS: &str = "192.168.56.101";
const CLIENT_ADDRESS: &str = "192.168.56.1";

impl Hosts {
    fn start_pair_with_remote_dsr_backend(&self, args: &[&str]) -> [Agent; 2] {
        let agents = self.start_pair_with(
            &format!("{{frontend: '{VIP}:80', mode: dsr, backends: ['192.168.56.102:8080']}}"),
            args,
        );
        wait_until("the first node takes the address", || {
            agents[1].run_cli(&["maintenance", "on"]).is_ok()
        });
        self.wait_until_seen_as(CLIENT, CLIENT_ADDRESS);
        agents
    }

    fn is_seen_as(&self, client: &str, source: &str) -> bool {
        self.ask(client, &format!("tcp {VIP} 80 9"))
            .is_some_and(|answer| answer.ends_with(source))
    }

    #[track_caller]
    fn wait_until_seen_as(&self, client: &str, source: &str) {
        wait_until(&format!("the server sees {client} as {source}"), || {
            self.is_seen_as(client, source)
        });
    }
}

#[track_caller]
fn wait_for_explanation(agent: &Agent, text: &str) {
    wait_until(text, || {
        find_finding(agent, "dsr-unavailable")
            .is_some_and(|finding| string_field(&finding, "cause").contains(text))
    });
}

#[test]
fn dsr_falls_back_while_the_backends_node_has_no_route_to_a_client_but_not_for_a_ban() {
    let hosts = Hosts::build();
    hosts.run(
        FAR,
        &format!("ip address add 10.9.0.2/32 dev eth0; ip route add {VIP} dev eth0 src 10.9.0.2"),
    );
    let add_route = "ip route add 10.9.0.0/24 via 192.168.56.103";
    hosts.run(NODE, add_route);
    hosts.run(
        SERVER,
        "ip route flush exact 0/0; ip route add unreachable 10.9.0.2",
    );
    let agents = hosts.start_pair_with_remote_dsr_backend(&[]);
    assert!(!hosts.is_seen_as(FAR, ""));
    sleep(Duration::from_secs(3));
    assert!(hosts.is_seen_as(CLIENT, CLIENT_ADDRESS));

    hosts.run(SERVER, "ip route del unreachable 10.9.0.2");
    hosts.wait_until_seen_as(FAR, OWNER_ADDRESS);
    wait_for_explanation(&agents[0], "no route to the client 10.9.0.2");
    hosts.run(SERVER, add_route);
    hosts.wait_until_seen_as(FAR, "10.9.0.2");
}

#[test]
fn dsr_falls_back_only_while_the_backends_node_may_not_send_from_the_vip() {
    let hosts = Hosts::build();
    let port = hosts.lab.switch_port_name(SERVER).unwrap();
    let admit_sources = |sources: &str| {
        let chain = format!(
            "type filter hook ingress device \"{port}\" priority 0; ip saddr != {{ {sources} }} drop"
        );
        hosts.run(
            "lan",
            &format!(
                "nft 'flush ruleset netdev; table netdev switch {{ chain port {{ {chain}; }}; }}'"
            ),
        );
    };
    let with_vip = format!("192.168.56.102, {VIP}");
    admit_sources(&with_vip);
    let agents = hosts.start_pair_with_remote_dsr_backend(&NATIVE_XDP_ARGS[..]);
    admit_sources("192.168.56.102");
    hosts.wait_until_seen_as(CLIENT, OWNER_ADDRESS);
    wait_for_explanation(&agents[1], &format!("frames from {VIP}"));
    admit_sources(&with_vip);
    hosts.wait_until_seen_as(CLIENT, CLIENT_ADDRESS);
}
