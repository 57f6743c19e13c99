//! Validates the lab's failover measurements and fault injection against faults with a known
//! outcome.

use std::{collections::BTreeSet, fs, thread::sleep, time::Duration};

use naru_lab::{
    Cluster, ConnectionFate, MachineState, SourcePorts, Topology, TrialPlan, VipOwnership,
};

use crate::scene::{NODE, VIP, cluster_options, wait_until};

fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts agents on three nodes, with two clients, and waits until the first node owns the VIP.
fn start_with_static_owner() -> Cluster {
    let options = cluster_options().with_vip_ownership(VipOwnership::FirstNode);
    let cluster = Cluster::start(
        Topology::three_nodes_five_pods().with_client("far"),
        &options,
    )
    .unwrap();
    wait_until("the address is claimed", || {
        cluster.probe_arp_responders(VIP).unwrap() == [NODE]
    });
    cluster
}

/// Returns a plan that observes for exactly `after` once the fault is injected, whether or not
/// traffic has recovered.
fn fixed_duration_plan(cluster: &Cluster, after: Duration) -> TrialPlan {
    TrialPlan {
        time_after_fault: (after, after),
        ..TrialPlan::new(cluster)
    }
}

#[test]
fn an_outage_of_known_length_is_measured_correctly() {
    let cluster = start_with_static_owner();
    let plan = TrialPlan {
        connection_count: 10,
        ..fixed_duration_plan(&cluster, millis(4500))
    };
    // Drop all frames while the link stays up, for 700 ms plus the run time of the commands.
    let observation = plan.run_trial(&cluster, |cluster| {
        cluster.lab().block_traffic(NODE)?;
        sleep(millis(700));
        cluster.lab().unblock_traffic(NODE)
    });
    let outcome = observation.unwrap().compute_metrics();
    let gap = outcome.longest_gap_ms.expect("the outage ends");
    assert!((690..1000).contains(&gap), "{outcome:?}");
    assert!((650..950).contains(&outcome.no_owner_ms), "{outcome:?}");
    assert!((40..110).contains(&outcome.lost_probes), "{outcome:?}");
    // The loss period starts at the command, whereas the gap starts at the last response, which can
    // be later.
    assert!(
        (600..1000).contains(&outcome.time_to_last_loss_ms),
        "{outcome:?}"
    );
    assert_eq!(
        (outcome.multiple_owners_ms, outcome.owner_changes),
        (0, 0),
        "{outcome:?}"
    );
    // TCP retransmits the lost segments, so all connections survive.
    assert_eq!(
        outcome.connections_by_fate,
        [(ConnectionFate::Alive, 10)].into()
    );
    assert!(outcome.recovered);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn no_outage_is_measured_without_a_fault() {
    let cluster = start_with_static_owner();
    for (ports, count) in [(SourcePorts::NewPerProbe, 5), (SourcePorts::Fixed(4), 4)] {
        let plan = TrialPlan {
            source_ports: ports,
            ..fixed_duration_plan(&cluster, millis(2500))
        };
        let observation = plan.run_trial(&cluster, |_| Ok(())).unwrap();
        let outcome = observation.compute_metrics();
        assert_eq!(
            (outcome.lost_probes, outcome.time_to_last_loss_ms),
            (0, 0),
            "{outcome:?}"
        );
        assert_eq!(
            (outcome.no_owner_ms, outcome.multiple_owners_ms),
            (0, 0),
            "{outcome:?}"
        );
        assert!(
            outcome.probes_after_fault > 150 && outcome.recovered,
            "{outcome:?}"
        );
        let answers = observation
            .udp_probes
            .0
            .iter()
            .map(|request| request.reply.as_ref().unwrap());
        let pods: BTreeSet<_> = answers.map(|(_, pod)| pod).collect();
        assert_eq!(pods.len(), count);
    }
}

#[test]
fn two_simultaneous_vip_owners_are_detected() {
    let cluster = start_with_static_owner();
    // A second node also has the VIP for 500 ms.
    let observation = fixed_duration_plan(&cluster, millis(2000)).run_trial(&cluster, |cluster| {
        let other = cluster.lab().netns("nuc03");
        other.run_ip_batch("address add 192.168.56.11/32 dev eth0")?;
        sleep(millis(500));
        other.run_ip_batch("address del 192.168.56.11/32 dev eth0")
    });
    let observation = observation.unwrap();
    let outcome = observation.compute_metrics();
    assert!(
        (450..700).contains(&outcome.multiple_owners_ms),
        "{outcome:?}"
    );
    assert!(
        (450..800).contains(&outcome.time_to_single_owner_ms),
        "{outcome:?}"
    );
    assert!(
        outcome.owner_changes > 2,
        "{:?}",
        observation.arp_probes.owner_history()
    );
}

#[test]
fn a_simulated_power_loss_sends_no_packets_and_discards_the_nodes_bpf_state() {
    let cluster = start_with_static_owner();
    let victim = "nuc02";
    let pins = cluster.agent(victim).unwrap().pin_dir();
    let is_cabled = || cluster.lab().has_carrier(victim).unwrap();
    assert!(pins.exists());
    let plan = fixed_duration_plan(&cluster, millis(2000));
    let holding = TrialPlan {
        connection_count: 10,
        ..plan.clone()
    };
    let observation = holding
        .run_trial(&cluster, |cluster| cluster.power_off(victim))
        .unwrap();
    // Connections to the node's pods stall without RST or FIN.
    for (connection, fate) in &observation.connections {
        let pod = cluster.lab().pod(&connection.pod);
        let expected = match pod.spec().node == victim {
            true => ConnectionFate::PodGone,
            false => ConnectionFate::Alive,
        };
        assert_eq!(*fate, expected, "{connection:?}");
        assert_eq!(connection.close_reason, None, "{connection:?}");
    }
    assert_eq!(
        observation.compute_metrics().connections_by_fate[&ConnectionFate::PodGone],
        4
    );
    assert_eq!(cluster.machine_state(victim), MachineState::PoweredOff);
    assert!(!pins.exists() && !is_cabled());
    let pods = cluster.lab().pods().iter();
    let mut victim_pods = pods.filter(|pod| pod.spec().node == victim);
    assert!(victim_pods.all(|pod| !pod.is_running()));
    cluster.power_on(victim).unwrap();
    assert!(pins.exists() && is_cabled());
    assert_eq!(cluster.machine_state(victim), MachineState::Up);
    let observation = plan.run_trial(&cluster, |_| Ok(())).unwrap();
    assert_eq!(observation.compute_metrics().lost_probes, 0);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_simulated_partition_or_freeze_isolates_a_node_until_it_is_reverted() {
    let cluster = start_with_static_owner();
    let owners = || {
        ["client", "far"].map(|client| {
            cluster
                .lab()
                .probe_arp_responders(client, VIP, millis(300))
                .unwrap()
        })
    };
    let (nobody, first) = (Vec::<String>::new(), vec![NODE.to_owned()]);
    cluster.partition_node(NODE).unwrap();
    assert_eq!(owners(), [nobody.clone(), first.clone()]);
    // The link stays up, so the node gets no carrier event.
    assert!(cluster.lab().has_carrier(NODE).unwrap());
    cluster.heal_partition(NODE).unwrap();
    assert_eq!(owners(), [first.clone(), first.clone()]);

    cluster.freeze_node(NODE).unwrap();
    assert_eq!(owners(), [nobody.clone(), nobody]);
    let is_stopped = || {
        let pid = cluster.agent(NODE).unwrap().pid().unwrap();
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
        stat.contains(") T ")
    };
    assert!(is_stopped());
    cluster.thaw_node(NODE).unwrap();
    wait_until("the node answers ARP again", || {
        owners() == [first.clone(), first.clone()]
    });
    assert!(!is_stopped());
}
