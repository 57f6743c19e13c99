//! The `vm` test tier, run by `cargo xtask test vm`. Boots the testbed of `vagrant/` in QEMU, and
//! tests the Debian package, its systemd service, and the behaviour that a LAN client sees.
//!
//! ```text
//!            hub: 192.168.56.0/24, eth1 of each VM     eth0 of each VM: 10.0.2.15, isolated
//!   nuc01 .101 ─┐
//!   nuc02 .102 ─┼─ client .254      the VIP 192.168.56.11:80 is balanced to port 3000 of
//!   nuc03 .103 ─┘                   the three nodes, where each answers with its name
//! ```
//!
//! The cases depend on each other and run in order. Case 11 kills a VM, and case 12 boots new ones for the rest.
//! nuc01 has the card e1000e, nuc02 igb if QEMU has it, and the others virtio.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

mod cards;
mod change_over;
mod floating;
mod guest;
mod hub;
mod neighbours;
mod service;
mod start_page;
mod vm_testbed;

use std::{env, process::ExitCode, thread::sleep, time::Duration};

use libtest_mimic::{Arguments, Failed};
use naru_lab::retry_until_ok;
use naru_tests::trials;

use crate::{
    guest::Guest,
    vm_testbed::{RequestRecord, count_responses_by_node, shared_testbed},
};

/// A test case: its name and its function.
type Case = (&'static str, fn() -> Result<(), Failed>);

const CASES: [Case; 17] = [
    (
        "1 the Vagrant scripts provision three nodes and a client",
        scripts_provision_all_machines,
    ),
    (
        "2 requests to the VIP reach all nodes round robin, at TC by default",
        requests_are_balanced_at_tc,
    ),
    (
        "3 the systemd service has only the privileges that it needs",
        service::agent_has_minimal_privileges,
    ),
    (
        "4 systemd reloads the agent in place, and reports an invalid command line as a failed start",
        service::systemd_reloads_agent_and_reports_failed_start,
    ),
    (
        "5 a killed agent is restarted, and only requests in flight during a VIP move fail",
        service::killed_agent_is_restarted,
    ),
    (
        "6 a drained backend stays drained after a package upgrade",
        service::drain_survives_package_upgrade,
    ),
    (
        "7 a rebooted node serves again, and its drained backend stays drained",
        service::drain_survives_reboot,
    ),
    (
        "8 a floating address and its connections survive a package upgrade, and a stop hands it over",
        floating::address_survives_package_upgrade,
    ),
    (
        "9 with Calico's IPIP tunnel, the agent discovers tunl0 and reaches the pods behind it",
        neighbours::pods_behind_an_ipip_tunnel_are_reachable,
    ),
    (
        "10 with IPVS, only one node announces a VIP that all nodes have on kube-ipvs0",
        neighbours::vip_on_kube_ipvs0_is_announced_by_one_node,
    ),
    (
        "11 another node takes over the VIP when the announcing node dies",
        vip_fails_over_when_its_owner_dies,
    ),
    (
        "12 the commands of the start page for two hosts work as written",
        start_page::commands_for_two_hosts_work_as_written,
    ),
    (
        "13 a node whose DHCP lease comes after IPv6 at a reboot joins its group",
        start_page::node_joins_its_group_after_a_late_lease,
    ),
    (
        "14 e1000e, igb and virtio forward large transfers with their default offloads",
        cards::cards_forward_with_their_default_offloads,
    ),
    (
        "15 native XDP forwards on igb and virtio, and the default leaves it without a reset of the link",
        cards::native_xdp_forwards_and_is_left_safely,
    ),
    (
        "16 the manual's line for Docker works as written",
        start_page::line_for_docker_works_as_written,
    ),
    (
        "17 the steps from keepalived and HAProxy work as written",
        change_over::steps_from_keepalived_work_as_written,
    ),
];

/// The time allowed for a VIP failover. It is generous because the VMs are emulated and share two
/// CPUs with everything else on the host.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    if env::var_os("NARU_VM_DISK").is_none() && !arguments.list {
        eprintln!("this needs a disk and a kernel: cargo xtask test vm");
        return ExitCode::FAILURE;
    }
    // All cases share the same VMs, so run them one at a time.
    arguments.test_threads = Some(1);
    let trials = CASES
        .map(|(name, case)| trials::timed_trial(name, case))
        .into();
    let code = trials::run_trials(&arguments, trials);
    vm_testbed::shut_down_testbeds();
    code
}

fn scripts_provision_all_machines() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let eth0_address = |guest: &Guest| guest.sh("ip -o -4 address show dev eth0");
    for node in &testbed.nodes {
        assert_eq!(
            node.sh("systemctl is-active naru nest-server"),
            "active\nactive"
        );
        assert_eq!(node.sh("hostname"), node.machine.name);
        // As under Vagrant, eth0 has the same address on all VMs, so software that assumed the
        // first interface to be the LAN would fail.
        assert_eq!(eth0_address(node), eth0_address(&testbed.client));
    }
    Ok(())
}

fn requests_are_balanced_at_tc() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let nodes = testbed.nodes.iter();
    let even_shares = nodes.map(|node| (node.machine.name.as_str(), 4)).collect();
    // Newly started nodes first have to discover each other and elect the node that announces the
    // VIP.
    let agreed = retry_until_ok(FAILOVER_TIMEOUT, || {
        let requests = testbed.send_requests(12);
        let agreed = count_responses_by_node(&requests) == even_shares;
        if agreed { Ok(()) } else { Err(requests) }
    });
    agreed.expect("requests are spread evenly over all nodes");

    let owner = testbed.vip_owner();
    let status = owner.naru_json("status");
    let attachment = &status["attachments"][0];
    assert_eq!(attachment["interface"], "eth1", "{status:#}");
    assert_eq!(attachment["tc_only"], true, "{status:#}");
    assert_eq!(status["warnings"], serde_json::json!([]), "{status:#}");
    let verdicts = status["verdicts"].as_array().expect("verdicts");
    let mut verdicts = verdicts.iter();
    let sent = verdicts
        .find(|counter| counter["hook"] == "tc-ingress" && counter["verdict"] == "forward_nat");
    // Eight connections were forwarded to other nodes, each with at least two packets.
    let sent = sent.and_then(|count| count["packets"].as_u64());
    assert!(sent.is_some_and(|sent| sent >= 16), "{status:#}");
    Ok(())
}

fn vip_fails_over_when_its_owner_dies() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let owner = testbed.vip_owner();
    testbed.start_background_requests();
    owner.kill();
    // The failover is complete once 20 consecutive requests succeed, so none is sent to the dead
    // node any more.
    let has_recovered = |requests: &[RequestRecord]| {
        requests.len() >= 20
            && requests
                .iter()
                .rev()
                .take(20)
                .all(|request| request.responder.is_ok())
    };
    sleep(Duration::from_secs(2));
    let recovery = retry_until_ok(FAILOVER_TIMEOUT, || {
        let requests = testbed.background_results();
        if has_recovered(&requests) {
            Ok(())
        } else {
            Err(requests)
        }
    });
    recovery.expect("another node takes over");
    let requests = testbed.stop_background_requests();
    println!("{}", summarize_requests(&requests));
    let after = testbed.send_requests(12);
    let survivors = testbed.nodes.iter().filter(|node| node.is_running());
    let even_shares = survivors.map(|node| (node.machine.name.as_str(), 6));
    assert_eq!(
        count_responses_by_node(&after),
        even_shares.collect(),
        "{after:?}"
    );
    assert_ne!(testbed.vip_owner().mac, owner.mac);
    Ok(())
}

/// Formats the number of requests, the number of failures, and the longest gap between two
/// responses.
fn summarize_requests(requests: &[RequestRecord]) -> String {
    let answered = requests.iter().filter(|request| request.responder.is_ok());
    let answered: Vec<f64> = answered.map(|request| request.ended_at).collect();
    let gaps = answered.windows(2).map(|pair| pair[1] - pair[0]);
    format!(
        "{} requests, {} failed, the longest time without an answer {:.1} s",
        requests.len(),
        requests.len() - answered.len(),
        gaps.fold(0.0, f64::max)
    )
}
