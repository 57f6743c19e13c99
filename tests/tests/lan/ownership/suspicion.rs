//! A suspicion may move a VIP, but it breaks no connection and removes no Service's last backend.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    thread::{self, sleep},
    time::Duration,
};

use naru_lab::{Agent, Cluster, LongLivedConnections, Topology, UPLINK};

use super::agreement::write_gossip_key;
use crate::support::{
    finding_queries::{wait_for_own_finding, wait_until_cleared},
    group::{GroupBuilder, start_members, wait_for_stable_owner, wait_until_all_members_are_ready},
    scene::{self, URL, VIP, assert_connections_alive, cli_json, json_rows, wait_until},
};

const DROP_INCOMING_GOSSIP: &str = "table inet deaf { chain input { type filter hook input priority 0; udp dport 7947 drop; }; }\n";

/// Returns whether `agent` lists `node` as lost, and whether as unreachable.
fn query_verdict(agent: &Agent, node: &str) -> [bool; 2] {
    let gossip = &cli_json(agent, "status")["gossip"];
    ["lost", "unreachable"].map(|list| json_rows(&gossip[list]).contains(&node.into()))
}

fn hold_connections(cluster: &Cluster) -> LongLivedConnections {
    let frontend = SocketAddr::from((VIP, 80));
    LongLivedConnections::open(cluster.lab().client().namespace(), frontend, 12).unwrap()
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

#[test]
fn a_request_waits_for_the_last_backend_of_a_service_while_its_node_is_unreachable() {
    let cluster = GroupBuilder::nodes(3).with_pods("nest-server", 1).start();
    let pod_node = cluster.lab().topology().pods[0].node.clone();
    wait_for_stable_owner(&cluster);
    cluster.unplug_cable(&pod_node).unwrap();
    for agent in cluster
        .agents()
        .filter(|agent| agent.node_name() != pod_node)
    {
        wait_until("the pod's node is unreachable", || {
            query_verdict(agent, &pod_node)[1]
        });
    }
    wait_for_stable_owner(&cluster);
    let client = cluster.lab().client().with_timeout(Duration::from_secs(12));
    thread::scope(|scope| {
        let request = scope.spawn(|| client.get(URL));
        sleep(Duration::from_millis(300));
        cluster.replug_cable(&pod_node).unwrap();
        request.join().unwrap().unwrap();
    });
}

/// Drops the incoming gossip of the owner, and then of another node.
fn assert_a_node_that_hears_no_gossip_does_no_harm(node_count: u8) {
    let cluster = GroupBuilder::nodes(node_count)
        .with_pods("nest-server", node_count.into())
        .start();
    let owner = wait_for_stable_owner(&cluster);
    let other = cluster
        .agents()
        .map(Agent::node_name)
        .find(|name| *name != owner)
        .unwrap();
    let connections = hold_connections(&cluster);
    for (deaf, witness) in [(other, &*owner), (&*owner, other)] {
        let node = cluster.lab().netns(deaf);
        node.run_with_stdin("nft", &["-f", "-"], DROP_INCOMING_GOSSIP)
            .unwrap();
        for (observer, suspect) in [(deaf, witness), (witness, deaf)] {
            wait_until(
                &format!("{observer} has lost the agent of {suspect}"),
                || query_verdict(cluster.agent(observer).unwrap(), suspect) == [true, false],
            );
            wait_for_own_finding(
                cluster.agent(observer).unwrap(),
                "node-lost",
                "warning",
                suspect,
            );
        }
        let responders =
            cluster
                .lab()
                .probe_arp_responders("client", VIP, Duration::from_millis(1500));
        assert_eq!(responders.unwrap(), [&*owner], "{deaf} is deaf");
        let standby = cluster.agent(other).unwrap();
        if deaf == other {
            wait_for_own_finding(standby, "owner-unheard", "warning", &owner);
        }
        let by_pod = scene::count_responses(cluster.lab(), URL, 6);
        assert_eq!(by_pod.len(), usize::from(node_count), "{by_pod:?}");
        node.run_shell("nft delete table inet deaf").unwrap();
        wait_until_all_members_are_ready(&cluster);
        assert_eq!(wait_for_stable_owner(&cluster), owner);
        wait_until_cleared(standby, "node-lost");
        wait_until_cleared(standby, "owner-unheard");
    }
    assert_connections_alive(&connections, &[]);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn one_of_three_nodes_that_hears_no_gossip_takes_no_vip_and_breaks_no_connection() {
    assert_a_node_that_hears_no_gossip_does_no_harm(3);
}

#[test]
fn one_of_two_nodes_that_hears_no_gossip_takes_no_vip_and_breaks_no_connection() {
    assert_a_node_that_hears_no_gossip_does_no_harm(2);
}

#[test]
fn two_owners_that_cannot_gossip_settle_on_one_when_their_link_returns() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let owner = wait_for_stable_owner(&cluster);
    cluster.lab().block_traffic(&owner).unwrap();
    wait_until("the other node takes over", || {
        cluster
            .probe_arp_responders(VIP)
            .unwrap()
            .iter()
            .any(|node| *node != owner)
    });
    let node = cluster.lab().netns(&owner);
    node.run_with_stdin("nft", &["-f", "-"], DROP_INCOMING_GOSSIP)
        .unwrap();
    cluster.lab().unblock_traffic(&owner).unwrap();
    wait_until("only the first owner answers", || {
        let responders = cluster
            .lab()
            .probe_arp_responders("client", VIP, Duration::from_secs(1));
        responders.unwrap() == [&*owner]
    });
}

#[test]
fn gossip_follows_a_new_host_address_and_a_new_key_without_a_restart() {
    let cluster = GroupBuilder::nodes(2).with_pods("nest-server", 2).start();
    let agents: Vec<_> = cluster.agents().collect();
    let key = cluster.lab().dir().join("gossip.key");
    let second_key = cluster.lab().dir().join("gossip.key.second");
    let new = "a new key that is long enough";
    // Both agents read the same files. A file is renamed into place, so that it is never read half written.
    let replace_key = |path: &Path, text: &str, changes: usize| {
        let temporary = cluster.lab().dir().join("next.key");
        write_gossip_key(&temporary, text);
        fs::rename(temporary, path).unwrap();
        wait_until("the agents have read the keys", || {
            agents
                .iter()
                .all(|agent| agent.read_log().matches("keys have changed").count() == changes)
        });
    };
    replace_key(&second_key, new, 1);
    replace_key(&key, "too short", 1);
    wait_for_own_finding(
        agents[0],
        "gossip-key-invalid",
        "warning",
        agents[0].node_name(),
    );
    replace_key(&key, new, 2);
    wait_until_cleared(agents[0], "gossip-key-invalid");
    fs::remove_file(&second_key).unwrap();
    replace_key(&key, new, 3);
    wait_until_all_members_are_ready(&cluster);

    let moved = agents[1].node_name();
    let address = cluster.lab().topology().machine_address(moved).unwrap();
    let batch = format!(
        "address del {address}/24 dev {UPLINK}\naddress add 192.168.56.112/24 dev {UPLINK}\n"
    );
    cluster.lab().netns(moved).run_ip_batch(&batch).unwrap();
    wait_until("the peer is known at its new address", || {
        cli_json(agents[0], "status")["gossip"]["members"][moved]["address"]
            == "192.168.56.112:7947"
    });
    wait_until_all_members_are_ready(&cluster);
    wait_for_stable_owner(&cluster);
}
