//! A node's kernel tells its peers whether only the agent has died.

use std::{thread::sleep, time::Duration};

use naru_lab::{Agent, Topology};

use crate::support::{
    group::{GroupBuilder, start_members},
    scene::{self, cli_json, json_rows, wait_until},
};

/// Returns whether `agent` lists `node` as lost, and whether as unreachable.
fn query_verdict(agent: &Agent, node: &str) -> [bool; 2] {
    let gossip = &cli_json(agent, "status")["gossip"];
    ["lost", "unreachable"].map(|list| json_rows(&gossip[list]).contains(&node.into()))
}

fn assert_kernel_tells_a_dead_agent_from_a_dead_node(topology: Topology) {
    let cluster = GroupBuilder::from_topology(topology)
        .with_pods("nest-server", 2)
        .start();
    let agents: Vec<_> = cluster.agents().collect();
    let (observer, suspect) = (agents[0], agents[1].node_name());
    let conditions = || {
        let backends = cli_json(observer, "backends");
        let rows = json_rows(&backends)
            .iter()
            .filter(|row| row["node"] == suspect);
        let conditions: Vec<_> = rows.map(|row| row["condition"].clone()).collect();
        conditions
    };
    agents[1].kill().unwrap();
    wait_until("the agent is lost", || query_verdict(observer, suspect)[0]);
    sleep(Duration::from_secs(1));
    assert_eq!(query_verdict(observer, suspect), [true, false]);
    assert!(
        !observer.read_log().contains("disappeared"),
        "{}",
        observer.read_log()
    );
    assert_eq!(conditions(), ["ready"; 2]);
    cluster.unplug_cable(suspect).unwrap();
    wait_until("the node is unreachable", || {
        query_verdict(observer, suspect)[1]
    });
    wait_until("its backends are lost", || conditions() == ["lost"; 2]);
    cluster.replug_cable(suspect).unwrap();
    wait_until("the node is up again, without its agent", || {
        query_verdict(observer, suspect) == [true, false]
    });
}

#[test]
fn arp_tells_a_dead_agent_from_a_dead_node() {
    assert_kernel_tells_a_dead_agent_from_a_dead_node(Topology::with_node_count(2));
}

#[test]
fn icmp_tells_a_dead_agent_from_a_dead_node_behind_a_router() {
    assert_kernel_tells_a_dead_agent_from_a_dead_node(Topology::routed(2));
}

#[test]
fn ndp_tells_a_dead_agent_from_a_dead_node() {
    let lab = GroupBuilder::nodes(2)
        .with_dual_stack()
        .with_pods("nest-server", 2)
        .build_hosts();
    let options = scene::agent_options(&scene::write_manifests(&lab));
    let agents = start_members(&lab, options, ["fd00::c0a8:3865", "fd00::c0a8:3866"]);
    let suspect = agents[1].node_name();
    wait_until("the nodes gossip over IPv6", || {
        cli_json(&agents[0], "status")["gossip"]["members"][suspect]["state"] == "ready"
    });
    agents[1].kill().unwrap();
    wait_until("the agent is lost", || {
        query_verdict(&agents[0], suspect)[0]
    });
    sleep(Duration::from_secs(1));
    assert_eq!(query_verdict(&agents[0], suspect), [true, false]);
    lab.unplug_cable(suspect).unwrap();
    wait_until("the node is unreachable", || {
        query_verdict(&agents[0], suspect)[1]
    });
}
