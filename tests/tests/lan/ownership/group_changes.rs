//! A pair of nodes hands its addresses over for maintenance, and while a log is stalled.

use std::{fs::File, io::Write, net::SocketAddr, os::unix::fs::OpenOptionsExt};

use naru_lab::{Agent, Cluster, LongLivedConnections};
use nix::{libc::O_NONBLOCK, sys::stat::Mode, unistd::mkfifo};

use crate::support::{
    group::{GroupBuilder, join_group, other_nodes, wait_for_stable_owner},
    scene::{
        self, URL, VIP, assert_connections_alive, assert_contains_all, cli_json, json_rows,
        string_field, wait_until,
    },
};

fn wait_for_owner_and_standby(pair: &Cluster) -> (String, String) {
    let owner = wait_for_stable_owner(pair);
    let standby = other_nodes(pair, &owner).remove(0);
    (owner, standby)
}

fn list_member_states(agent: &Agent) -> Vec<String> {
    let status = cli_json(agent, "status");
    let members = status["gossip"]["members"].as_object().unwrap().values();
    members
        .map(|member| string_field(member, "state").to_owned())
        .collect()
}

fn hold_connections(cluster: &Cluster) -> LongLivedConnections {
    let frontend = SocketAddr::from((VIP, 80));
    LongLivedConnections::open(cluster.lab().client().namespace(), frontend, 12).unwrap()
}

/// Returns the kinds of the agent's events about the VIP, and the text of the last.
fn list_moves(agent: &Agent) -> (Vec<String>, String) {
    let events = cli_json(agent, "events");
    let moves = json_rows(&events).iter();
    let moves: Vec<_> = moves
        .filter(|event| string_field(event, "subject") == VIP.to_string())
        .collect();
    let kinds = moves.iter().map(|event| string_field(event, "kind"));
    let last = string_field(moves.last().unwrap(), "text");
    (kinds.map(str::to_owned).collect(), last.to_owned())
}

#[test]
fn maintenance_moves_the_addresses_without_breaking_a_connection_and_survives_a_restart() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let (owner, standby) = wait_for_owner_and_standby(&cluster);
    let [first, second] = [&owner, &standby].map(|node| cluster.agent(node).unwrap());
    let mut connections = vec![hold_connections(&cluster)];
    first.run_cli(&["maintenance", "on"]).unwrap();
    assert_eq!(cluster.probe_arp_responders(VIP).unwrap(), [&*standby]);
    let (kinds, reason) = list_moves(first);
    assert_eq!(kinds.last().unwrap(), "lost");
    assert_contains_all(&reason, &["maintenance"]);
    assert_eq!(list_moves(second).0.last().unwrap(), "gained");
    let refusal = second.run_cli(&["maintenance", "on"]).unwrap_err();
    assert_contains_all(&refusal.to_string(), &["no other node can take"]);
    connections.push(hold_connections(&cluster));
    first.restart().unwrap();
    wait_until("the restarted node is in maintenance", || {
        list_member_states(second).contains(&"maintenance".to_owned())
    });
    assert_eq!(wait_for_stable_owner(&cluster), standby);
    assert_eq!(cli_json(first, "status")["maintenance"], true);
    first.run_cli(&["maintenance", "off"]).unwrap();
    assert_eq!(cluster.probe_arp_responders(VIP).unwrap(), [&*owner]);
    for connections in &connections {
        assert_connections_alive(connections, &[]);
    }
    second.stop().unwrap();
    wait_until("the stopped standby is listed", || {
        cli_json(first, "status")["gossip"]["stopped"] == serde_json::json!([standby])
    });
}

#[test]
fn a_standby_whose_log_reader_has_stalled_takes_over() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let (owner, standby) = wait_for_owner_and_standby(&cluster);
    let (lab, pipe) = (cluster.lab(), cluster.lab().dir().join("log.pipe"));
    mkfifo(&pipe, Mode::S_IRWXU).unwrap();
    let mut open = File::options();
    let open = open.read(true).write(true);
    let mut stalled_reader = open.custom_flags(O_NONBLOCK).open(&pipe).unwrap();
    while stalled_reader.write(b"\n").is_ok() {}
    cluster.agent(&standby).unwrap().stop().unwrap();
    let launcher = [
        "sh",
        "-c",
        r#"exec "$@" >"$0" 2>&1"#,
        pipe.to_str().unwrap(),
    ];
    let options = join_group(lab, scene::agent_options(cluster.manifests()), &[])
        .with_launcher(launcher.map(String::from).into());
    let agent = lab.start_agent(&standby, options).unwrap();
    wait_until("both nodes are ready", || {
        list_member_states(&agent) == ["ready"; 2]
    });
    cluster.agent(&owner).unwrap().stop().unwrap();
    assert_eq!(cluster.probe_arp_responders(VIP).unwrap(), [standby]);
    assert_eq!(scene::count_responses(lab, URL, 6).len(), 2);
    agent.stop().unwrap();
}
