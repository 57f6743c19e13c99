//! Gossip and failover within the limits of a real host: its socket buffers and its CPUs. The simulation
//! tests what clients observe when an owner fails, and `cargo xtask bench failover` measures how long that lasts.

use std::{net::Ipv4Addr, thread::sleep, time::Duration};

use naru_lab::{
    Algorithm, Cluster, CpuBurners, Endpoint, Fault, ServiceSpec, TrialPlan, UPLINK,
    tutorial_services,
};

use crate::support::{
    group::{GroupBuilder, other_nodes, wait_for_stable_owner},
    scene::{cli_json, json_rows, wait_with_timeout},
};

/// Starts three nodes in DSR mode with Maglev, so that every node selects the same backend for a
/// flow.
fn start_dsr_cluster() -> Cluster {
    let services = tutorial_services();
    let services = services.map(|service| {
        service
            .with_algorithm(Algorithm::Maglev)
            .with_annotation("naru.dev/mode", "dsr")
    });
    GroupBuilder::tutorial()
        .with_client("far")
        .with_services(services)
        .start()
}

/// The kernel queues datagrams for absent nodes until ARP fails. That must not delay gossip to the
/// live nodes.
#[test]
fn gossip_between_live_nodes_is_not_delayed_by_many_unreachable_seeds() {
    let absent = (150..200).map(|n| format!("--join=192.168.56.{n}"));
    let cluster = GroupBuilder::tutorial().with_agent_args(absent).start();
    // ARP resolution fails after three seconds.
    sleep(Duration::from_secs(3));
    for agent in cluster.agents() {
        let gossip = &cli_json(agent, "status")["gossip"];
        assert_eq!(gossip["members"].as_object().unwrap().len(), 3, "{gossip}");
        assert!(
            !agent.read_log().contains("disappeared"),
            "{}",
            agent.read_log()
        );
    }
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn the_vip_owner_does_not_change_while_all_cpus_are_saturated() {
    let cluster = start_dsr_cluster();
    wait_for_stable_owner(&cluster);
    let time = Duration::from_secs(20);
    let plan = TrialPlan {
        time_after_fault: (time, time),
        ..TrialPlan::new(&cluster)
    };
    let mut burners = None;
    let observation = plan.run_trial(&cluster, |_| {
        burners = Some(CpuBurners::start());
        Ok(())
    });
    drop(burners);
    let outcome = observation.unwrap().compute_metrics();
    assert_eq!(
        (outcome.owner_changes, outcome.multiple_owners_ms),
        (0, 0),
        "{outcome:?}"
    );
}

/// Returns the total number of VIPs that `nodes` announce, or 0 if any agent does not respond. With
/// thousands of VIPs, debug builds that share two cores can be busy for longer than the timeout of
/// `naru status`.
fn count_announced_vips(cluster: &Cluster, nodes: &[String]) -> usize {
    let status = |node: &String| cluster.agent(node).unwrap().run_cli_json(&["status"]).ok();
    let all: Option<Vec<_>> = nodes.iter().map(status).collect();
    let all = all.into_iter().flatten();
    all.map(|status| {
        assert!(
            json_rows(&status["gossip"]["lost"]).len() < 2,
            "{}",
            status["gossip"]
        );
        json_rows(&status["announced"]).len()
    })
    .sum()
}

/// Measures the frames and bytes per second that nuc01 sends while the cluster is idle.
fn measure_idle_traffic(cluster: &Cluster) -> [u64; 2] {
    const SECONDS: u64 = 10;
    let sent = || {
        let show = format!("ip -s -j link show {UPLINK}");
        let text = cluster.lab().netns("nuc01").run_shell(&show).unwrap();
        let links: serde_json::Value = serde_json::from_str(&text).unwrap();
        let sent = &links[0]["stats64"]["tx"];
        ["packets", "bytes"].map(|counter| sent[counter].as_u64().unwrap())
    };
    let before = sent();
    sleep(Duration::from_secs(SECONDS));
    let after = sent();
    [0, 1].map(|index| (after[index] - before[index]) / SECONDS)
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn two_thousand_vips_fail_over_as_quickly_as_one() {
    const MAX_OUTAGE_MS: u64 = 1500;
    const VIP_COUNT: usize = 2000;
    let cluster = start_dsr_cluster();
    // Only an interface with the default route announces addresses outside its subnets.
    for node in other_nodes(&cluster, "") {
        let route = "route replace default via 192.168.56.1\n";
        cluster.lab().netns(&node).run_ip_batch(route).unwrap();
    }
    let with_one_vip = measure_idle_traffic(&cluster);
    let pods = cluster.lab().topology().pods.iter();
    let pods: Vec<Endpoint> = pods.map(Into::into).collect();
    let all = (0..VIP_COUNT).map(|n| {
        let address = Ipv4Addr::new(10, 99, (n / 200) as u8, (n % 200) as u8 + 1);
        let service = ServiceSpec::new(&format!("s{n}"), address, 80, 3000);
        format!(
            "{}---\n{}",
            service.to_yaml(),
            service.endpoints_yaml(&pods)
        )
    });
    let all = all.collect::<Vec<_>>().join("---\n");
    cluster.manifests().write_file("many.yaml", &all).unwrap();
    let wait_until_all_announced = |nodes: &[String]| {
        wait_with_timeout(Duration::from_secs(90), "all VIPs are announced", || {
            count_announced_vips(&cluster, nodes) > VIP_COUNT
        });
    };
    wait_until_all_announced(&other_nodes(&cluster, ""));
    // Wait out the five-second burst of gratuitous ARPs.
    sleep(Duration::from_secs(6));
    let [frames, bytes] = measure_idle_traffic(&cluster);
    println!(
        "idle with {VIP_COUNT} addresses: {frames} frames, {bytes} bytes/s; with one: {with_one_vip:?}"
    );
    let first = wait_for_stable_owner(&cluster);
    let plan = TrialPlan::new(&cluster);
    let off = plan.run_trial(&cluster, |cluster| Fault::NodeOff.inject(cluster, &first));
    let outcome = off.unwrap().compute_metrics();
    assert!(
        outcome
            .longest_gap_ms
            .is_some_and(|gap| gap <= MAX_OUTAGE_MS),
        "{outcome:?}"
    );
    wait_until_all_announced(&other_nodes(&cluster, &first));
}
