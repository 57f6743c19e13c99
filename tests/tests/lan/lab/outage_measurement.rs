//! Validates the lab's failover measurements and fault injection against faults with a known
//! outcome.

use std::{collections::BTreeSet, fs, thread::sleep, time::Duration};

use naru_lab::{Cluster, ConnectionFate, MachineState, SourcePorts, TrialPlan, TrialRecording};

use crate::support::{
    group::GroupBuilder,
    scene::{NODE, VIP, wait_until},
};

fn millis(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts agents on three nodes, with two clients, and waits until the first node owns the VIP.
fn start_with_static_owner() -> Cluster {
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_static_owner()
        .start();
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

/// Asserts that a measured time lies between `shortest` and the run time of the fault's commands.
/// Each end of the fault may fall into the longest pause that a prober has made.
#[track_caller]
fn assert_matches_fault(observation: &TrialRecording, shortest: Duration, measured_ms: u64) {
    let (udp, arp) = (&observation.udp_probes.0, &observation.arp_probes.0);
    let udp_pauses = udp.windows(2).map(|pair| pair[1].sent_at - pair[0].sent_at);
    let arp_pauses = arp.windows(2).map(|pair| pair[1].sent_at - pair[0].sent_at);
    let round_trips = udp
        .iter()
        .filter_map(|probe| Some(probe.reply.as_ref()?.0.saturating_sub(probe.sent_at)));
    let resolution = udp_pauses.chain(arp_pauses).max().unwrap() + round_trips.max().unwrap();
    let longest = observation.injection_finished_at - observation.fault_started_at;
    let expected = shortest.saturating_sub(2 * resolution)..=longest + 2 * resolution;
    assert!(
        expected.contains(&millis(measured_ms)),
        "{measured_ms} ms is not in {expected:?}: {:?}",
        observation.compute_metrics()
    );
}

#[test]
fn an_outage_of_known_length_is_measured_correctly() {
    let cluster = start_with_static_owner();
    let plan = TrialPlan::new(&cluster).with_connections(10);
    // Drop all frames while the link stays up, for 700 ms plus the run time of the commands.
    let observation = plan.run_trial(&cluster, |cluster| {
        cluster.lab().block_traffic(NODE)?;
        sleep(millis(700));
        cluster.lab().unblock_traffic(NODE)
    });
    let observation = observation.unwrap();
    let outcome = observation.compute_metrics();
    let gap = outcome.longest_gap_ms.expect("the outage ends");
    for measured in [gap, outcome.no_owner_ms, outcome.time_to_last_loss_ms] {
        assert_matches_fault(&observation, millis(700), measured);
    }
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
    for measured in [outcome.multiple_owners_ms, outcome.time_to_single_owner_ms] {
        assert_matches_fault(&observation, millis(500), measured);
    }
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
