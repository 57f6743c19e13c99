//! A change of the forwarding mode, host by host, where the servers are the hosts themselves.

use naru_simulation::{Host, ManualClient, seed};

use super::support::{
    ask, identify, open_answered_connection, query_backends, wait_for, wait_until_owned_by,
    wait_until_ready,
};
use crate::group::{Group, PORT_ON_NODES, VIP, WEB};

crate::list_tests! {
    open_connections_survive_each_change_of_the_mode: 2,
    a_host_that_has_left_mode_dsr_serves_the_clients_of_an_owner_that_does_not_know_yet: 1,
}

/// Two hosts with a server each, which their files list without a `node`.
struct Pair {
    group: Group,
    owner: Host,
    peer: Host,
    algorithm: &'static str,
}

impl Pair {
    /// Starts the hosts in mode `dsr`. The peer announces nothing, so the address stays on the owner.
    fn start(algorithm: &'static str) -> Self {
        let group = Group::new(2);
        let mut pair = Self {
            owner: group.nodes[0],
            peer: group.nodes[1],
            group,
            algorithm,
        };
        pair.write_setting(pair.owner, "mode: dsr");
        pair.write_setting(pair.peer, "mode: dsr");
        pair.group.start_agent(pair.owner);
        pair.group.options.push("--no-announce".to_owned());
        pair.group.start_agent(pair.peer);
        wait_until_ready(&[pair.owner]);
        wait_until_owned_by(&pair.group, VIP, pair.owner);
        wait_for_remote_mode(pair.owner, "dsr");
        wait_for_remote_mode(pair.peer, "dsr");
        pair
    }

    fn write_setting(&self, node: Host, setting: &str) {
        let backends = [self.owner, self.peer].map(|host| format!("{}:{PORT_ON_NODES}", host.ip()));
        let config = format!(
            "services: [{{frontend: '{WEB}', backends: {backends:?}, algorithm: {}, {setting}}}]",
            self.algorithm
        );
        self.group.configure_node(node, &config);
    }

    /// Opens enough connections to reach both servers.
    #[track_caller]
    fn open_connections(&self) -> Vec<ManualClient> {
        let connections =
            Vec::from_iter((0..32).map(|_| open_answered_connection(&self.group, WEB)));
        let servers = query_servers(&connections);
        assert!(
            servers.contains(&identify(self.owner)) && servers.contains(&identify(self.peer)),
            "{servers:?}"
        );
        connections
    }
}

#[track_caller]
fn wait_for_remote_mode(node: Host, mode: &str) {
    wait_for(&format!("{} uses {mode}", node.name()), || {
        let backends = query_backends(node);
        backends
            .iter()
            .any(|backend| backend.forwarding_mode == mode)
    });
}

fn query_servers(connections: &[ManualClient]) -> Vec<u8> {
    let query = |connection| ask(connection).unwrap_or_else(|| panic!("{}", connection.record()));
    connections.iter().map(query).collect()
}

fn open_connections_survive_each_change_of_the_mode() {
    let pair = Pair::start(["round-robin", "maglev"][seed() as usize % 2]);
    let mut connections = Vec::new();
    for (setting, mode) in [
        ("mode: nat", "nat"),
        ("mode: dsr", "dsr"),
        ("snat_source: vip", "nat"),
        ("mode: dsr", "dsr"),
    ] {
        connections.extend(pair.open_connections());
        let servers = query_servers(&connections);
        for node in [pair.owner, pair.peer] {
            pair.write_setting(node, setting);
        }
        for node in [pair.owner, pair.peer] {
            wait_for_remote_mode(node, mode);
        }
        assert_eq!(query_servers(&connections), servers, "{setting}");
    }
}

fn a_host_that_has_left_mode_dsr_serves_the_clients_of_an_owner_that_does_not_know_yet() {
    let pair = Pair::start("round-robin");
    pair.open_connections();

    pair.owner.set_agent_paused(true);
    pair.write_setting(pair.peer, "mode: nat");
    wait_for_remote_mode(pair.peer, "nat");
    pair.open_connections();
}
