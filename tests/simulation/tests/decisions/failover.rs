//! Failover: the losses of clients while nodes fail, leave and return.

use std::collections::BTreeSet;

use naru_simulation::{Client, Host, StopReason, Switch, sleep_ms};

use super::support::{
    Service, ask_once, assert_connections_alive, assert_holds_for_ms, create_cluster,
    format_key_option, hold_connections, identify, list_other_nodes, query_backends,
    query_member_state, wait_for, wait_for_stable_owner, wait_until_ready, write_nodes,
};
use crate::group::{Group, VIP, WEB};

crate::list_tests! {
    a_graceful_agent_stop_loses_no_request_or_connection_in_dsr_mode: 1,
    no_request_is_lost_when_a_link_comes_back: 1,
    no_request_is_lost_when_a_node_joins_or_leaves_gracefully: 1,
    with_preemption_disabled_a_vip_does_not_move_back_to_a_recovered_node: 1,
    a_node_powered_off_after_its_agent_stopped_gets_no_new_flows: 1,
    each_side_of_a_split_network_elects_one_vip_owner_and_one_remains_after_healing: 1,
    a_graceful_agent_stop_loses_no_request_or_connection_in_nat_mode: 1,
    another_node_takes_over_the_vip_when_its_owner_loses_power: 1,
    a_node_whose_agent_hangs_stops_answering_arp_and_another_takes_over: 1,
}

const PROBE_INTERVAL_MS: u64 = 10;
const CONNECTION_COUNT: usize = 20;
/// The number of samples in the last second of a trial.
const FINAL_SAMPLE_COUNT: usize = (1000 / PROBE_INTERVAL_MS) as usize;

/// The traffic of the client before, during and after one fault.
struct Trial {
    /// The server that has answered each probe. Each probe is a new UDP flow.
    servers: Vec<Option<u8>>,
    /// The nodes that have answered ARP on the client's side of the LAN, at each probe.
    owners: Vec<Vec<Host>>,
    connections: Vec<Client>,
}

impl Trial {
    /// Opens connections, causes the event, and probes for five seconds.
    fn run(group: &Group, cause_event: impl Fn()) -> Self {
        Self::run_script(group, |elapsed_ms| {
            if elapsed_ms == 100 {
                cause_event();
            }
        })
    }

    /// Runs a trial in which `act` gets the elapsed time in milliseconds before each probe.
    fn run_script(group: &Group, act: impl Fn(u64)) -> Self {
        let connections = hold_connections(group, WEB, CONNECTION_COUNT);
        let (mut probes, mut owners) = (Vec::new(), Vec::new());
        for index in 0..5000 / PROBE_INTERVAL_MS {
            act(index * PROBE_INTERVAL_MS);
            probes
                .push_mut(group.client.connect_udp(WEB))
                .send_request();
            owners
                .push_mut(group.list_owners(VIP))
                .retain(|owner| owner.side() == 0);
            sleep_ms(PROBE_INTERVAL_MS);
        }
        let servers = probes.into_iter().map(|probe| {
            let server = probe.record().servers().pop_first();
            probe.close();
            server
        });
        Self {
            servers: servers.collect(),
            owners,
            connections,
        }
    }

    fn list_servers(&self) -> BTreeSet<u8> {
        self.servers.iter().flatten().copied().collect()
    }

    fn count_owner_changes(&self) -> usize {
        let mut owners = Vec::from_iter(self.owners.iter().flatten());
        owners.dedup();
        owners.len() - 1
    }

    /// Asserts that the last second has lost no probe, and that two nodes have never answered at once.
    #[track_caller]
    fn assert_recovery_with_one_owner(&self) {
        assert!(
            self.servers
                .iter()
                .rev()
                .take(FINAL_SAMPLE_COUNT)
                .all(Option::is_some)
        );
        assert!(self.owners.iter().all(|owners| owners.len() <= 1));
    }

    #[track_caller]
    fn assert_no_probe_lost(&self) {
        let lost =
            Vec::from_iter((0..self.servers.len()).filter(|index| self.servers[*index].is_none()));
        assert!(lost.is_empty(), "these probes are lost: {lost:?}");
    }

    #[track_caller]
    fn assert_nothing_lost(&self) {
        self.assert_no_probe_lost();
        assert_connections_alive(&self.connections);
    }

    /// Asserts that the connections to the servers of the other nodes than `node` work.
    #[track_caller]
    fn assert_connections_alive_except_to(mut self, node: Host) {
        self.connections
            .retain(|connection| !connection.record().servers().contains(&identify(node)));
        assert!((1..CONNECTION_COUNT).contains(&self.connections.len()));
        assert_connections_alive(&self.connections);
    }
}

/// Returns a Service for which every node selects the same backend for a flow.
fn describe_service(endpoints: &[Host]) -> Service {
    Service {
        annotations: "naru.dev/mode: dsr, naru.dev/algorithm: maglev",
        ..Service::new("web", 11, endpoints)
    }
}

/// Starts an agent whose flow table has room for all probes, and returns at once.
fn start_agent(group: &Group, node: Host) {
    let mut options = vec![
        format!("--manifests={}", node.path("manifests").display()),
        format_key_option(node),
        "--max-flows=8192".to_owned(),
    ];
    options.extend_from_slice(&group.options);
    node.start_agent(&options);
}

/// Starts three nodes, and returns them and the owner.
fn start_cluster(service: impl Fn(&[Host]) -> Service, options: &[&str]) -> (Group, Host) {
    let mut group = create_cluster(3);
    group
        .options
        .extend(options.iter().map(ToString::to_string));
    service(&group.nodes).write(&group.nodes);
    group
        .nodes
        .iter()
        .for_each(|node| start_agent(&group, *node));
    wait_until_ready(&group.nodes);
    let owner = wait_for_stable_owner(&group, VIP);
    (group, owner)
}

fn a_graceful_agent_stop_loses_no_request_or_connection_in_dsr_mode() {
    assert_owner_restart_loses_nothing(describe_service);
}

/// With NAT and round robin, only the node that accepted a connection knows its backend.
fn a_graceful_agent_stop_loses_no_request_or_connection_in_nat_mode() {
    assert_owner_restart_loses_nothing(|nodes| Service::new("web", 11, nodes));
}

fn assert_owner_restart_loses_nothing(service: impl Fn(&[Host]) -> Service) {
    let (group, owner) = start_cluster(service, &[]);
    Trial::run(&group, || owner.signal_agent(StopReason::Shutdown)).assert_nothing_lost();
    assert!(!owner.has_agent());
    Trial::run(&group, || start_agent(&group, owner)).assert_nothing_lost();
    assert_eq!(group.list_owners(VIP), [owner]);
}

fn no_request_is_lost_when_a_link_comes_back() {
    let (group, owner) = start_cluster(describe_service, &[]);
    let cut = Trial::run(&group, || owner.set_unplugged(Switch::LAN, true));
    cut.assert_recovery_with_one_owner();
    cut.assert_connections_alive_except_to(owner);
    let repair = Trial::run(&group, || owner.set_unplugged(Switch::LAN, false));
    repair.assert_recovery_with_one_owner();
    repair.assert_nothing_lost();
}

fn no_request_is_lost_when_a_node_joins_or_leaves_gracefully() {
    let (group, node) = start_cluster(describe_service, &[]);
    let others = list_other_nodes(&group, node);
    let publish = |nodes: &[Host]| {
        write_nodes(&group.nodes, nodes);
        describe_service(nodes).write(&group.nodes);
    };
    let remove_node = || {
        let removal = Trial::run_script(&group, |elapsed_ms| match elapsed_ms {
            100 => publish(&others),
            1100 => node.signal_agent(StopReason::Shutdown),
            1200.. if !node.has_agent() && node.path("pin").exists() => node.power_off(),
            _ => {}
        });
        removal.assert_no_probe_lost();
        removal.assert_connections_alive_except_to(node);
        assert_ne!(wait_for_stable_owner(&group, VIP), node);
    };
    remove_node();
    let addition = Trial::run(&group, || {
        publish(&group.nodes);
        start_agent(&group, node);
    });
    addition.assert_nothing_lost();
    assert_eq!(group.list_owners(VIP), [node]);
    remove_node();
}

/// With `--no-preempt`, a node that has recovered takes a VIP only if no other node can.
fn with_preemption_disabled_a_vip_does_not_move_back_to_a_recovered_node() {
    // The start waits until the new agents are no longer held down.
    let (group, first) = start_cluster(
        |nodes| Service::new("web", 11, nodes),
        &["--no-preempt", "--hold-down=20"],
    );
    assert_eq!(
        Trial::run(&group, || first.power_off()).count_owner_changes(),
        1
    );
    let second = wait_for_stable_owner(&group, VIP);
    let recovery = Trial::run(&group, || start_agent(&group, first));
    assert_eq!(recovery.count_owner_changes(), 0);
    recovery.assert_no_probe_lost();
    assert_eq!(query_member_state(first, first), "held down");
    second.power_off();
    let third = wait_for_stable_owner(&group, VIP);
    assert_eq!(query_member_state(first, first), "held down");
    assert_ne!(third, first, "the node that never failed must be preferred");
    // A node that is held down still takes the VIP if it is the only one left.
    third.power_off();
    assert_eq!(wait_for_stable_owner(&group, VIP), first);
}

/// The agent has left gracefully, so gossip reports no failure. The other nodes notice that its host stops
/// answering ARP.
fn a_node_powered_off_after_its_agent_stopped_gets_no_new_flows() {
    let (group, owner) = start_cluster(describe_service, &[]);
    let other = list_other_nodes(&group, owner)[0];
    other.stop_agent(StopReason::Shutdown);
    // The node's programs keep forwarding without its agent.
    let without_agent = Trial::run(&group, || ());
    without_agent.assert_nothing_lost();
    assert!(without_agent.list_servers().contains(&identify(other)));
    other.power_off();
    wait_for("the node's backends are lost", || {
        let mut backends = query_backends(owner);
        backends.retain(|backend| backend.node == Some(other.name()));
        !backends.is_empty() && backends.iter().all(|backend| backend.condition == "lost")
    });
    Trial::run(&group, || ()).assert_nothing_lost();
    start_agent(&group, other);
    wait_for("the node's server gets new connections again", || {
        ask_once(&group, WEB).unwrap() == identify(other)
    });
}

fn each_side_of_a_split_network_elects_one_vip_owner_and_one_remains_after_healing() {
    let (group, owner) = start_cluster(describe_service, &[]);
    let split = Trial::run(&group, || owner.set_side(1));
    split.assert_recovery_with_one_owner();
    let near_owners =
        BTreeSet::from_iter(split.owners.iter().rev().take(FINAL_SAMPLE_COUNT).flatten());
    assert_eq!(near_owners.len(), 1);
    assert_holds_for_ms("each side has an owner", 1000, || {
        owner.answers_for(VIP) && group.list_owners(VIP).len() == 2
    });
    Trial::run(&group, || owner.set_side(0)).assert_nothing_lost();
    assert_eq!(group.list_owners(VIP).len(), 1);
}

fn another_node_takes_over_the_vip_when_its_owner_loses_power() {
    let (group, owner) = start_cluster(describe_service, &[]);
    let outage = Trial::run(&group, || owner.power_off());
    outage.assert_recovery_with_one_owner();
    // Every probe of the last second has an answer, so none has gone to the server of the failed node.
    outage.assert_connections_alive_except_to(owner);
    Trial::run(&group, || start_agent(&group, owner)).assert_nothing_lost();
    assert_eq!(group.list_owners(VIP), [owner]);
}

fn a_node_whose_agent_hangs_stops_answering_arp_and_another_takes_over() {
    let (group, owner) = start_cluster(describe_service, &[]);
    let pause = Trial::run(&group, || owner.set_agent_paused(true));
    pause.assert_recovery_with_one_owner();
    let mut final_owners = pause.owners.iter().rev().take(FINAL_SAMPLE_COUNT);
    assert!(final_owners.all(|owners| matches!(owners[..], [other] if other != owner)));
    Trial::run(&group, || owner.set_agent_paused(false)).assert_recovery_with_one_owner();
}
