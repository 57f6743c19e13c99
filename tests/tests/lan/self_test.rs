//! An address that fails its self-test moves only to a node that passes it.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{Arping, Cluster, Topology};

use crate::{
    failover,
    scene::{VIP, cluster_options, wait_for},
};

/// A healthy address is tested every ten seconds, and a failure needs two more rounds.
const NOTICED: Duration = Duration::from_secs(40);

const FIREWALL: &str = "add table ip broken
    add chain ip broken forward { type filter hook forward priority -10; }
    add rule ip broken forward tcp dport 3000 tcp sport 1-9 drop";

#[test]
fn an_address_that_fails_everywhere_stays_until_another_node_passes() {
    let cluster = Cluster::start(Topology::nuc(), &cluster_options()).unwrap();
    let lab = cluster.lab();
    let owner = failover::owner(&cluster);
    let period = Duration::from_millis(20);
    let arping = Arping::start(lab, "client", VIP, period, Instant::now()).unwrap();
    // On each node, only the self-test's packets to its own pods are dropped.
    for agent in cluster.agents() {
        let node = lab.node(agent.node());
        node.feed("nft", &["-f", "-"], FIREWALL).unwrap();
    }
    wait_for(NOTICED, "every node reports the failure", || {
        cluster.agents().all(|agent| {
            let status = agent.cli(&["status"]);
            status.is_ok_and(|status| status.contains("drops their packets"))
        })
    });
    sleep(Duration::from_secs(2));
    let replies = arping.stop().unwrap();
    let owners: Vec<&str> = replies.since(Duration::ZERO).into_iter().collect();
    assert_eq!(owners, [owner.as_str()]);

    let mut nodes = cluster.agents().map(|agent| agent.node());
    let repaired = nodes.find(|node| *node != owner).unwrap();
    lab.node(repaired).sh("nft delete table ip broken").unwrap();
    wait_for(NOTICED, "the repaired node has the address", || {
        cluster.owners(VIP).unwrap() == [repaired]
    });
}
