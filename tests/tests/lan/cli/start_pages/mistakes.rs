//! Everyday mistakes on the set-up of `docs/two-hosts.md`, in which `nuc02` owns the address.

use std::time::{Duration, Instant};

use naru_lab::{Lab, Topology};

use super::{
    Host, install_on_two_hosts,
    traffic::{Traffic, wait_for_answer_from, wait_for_output},
};
use crate::support::scene::wait_until;

/// Starts both hosts. Their checks are too rare to notice a failure by themselves during a test.
fn start_two_hosts(lab: &Lab) -> [Host<'_>; 2] {
    let hosts = ["nuc01", "nuc02"].map(|name| Host::boot(lab, name));
    let start =
        install_on_two_hosts(&hosts).replace("{check:", "{interval: 60s, timeout: 4s, check:");
    for host in hosts.iter().rev() {
        wait_for_output(host, "curl --silent localhost:8080 || true", host.name);
    }
    for host in hosts.iter().rev() {
        host.run_script(&start).unwrap();
    }
    for host in &hosts {
        wait_for_answer_from(host, 80);
        wait_for_output(host, "naru backends", " dsr ");
    }
    hosts
}

fn edit_config(host: &Host<'_>, substitution: &str) {
    host.run_script(&format!("sed -i '{substitution}' /etc/naru/naru.yaml"))
        .unwrap();
}

fn is_second_server_unused(host: &Host<'_>) -> bool {
    let row = host.run_script("naru backends | grep 102:8080").unwrap();
    row.contains("unhealthy") || row.contains("lost")
}

#[test]
fn a_forgotten_drain_and_a_backend_that_does_not_exist_lose_no_request() {
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let hosts = start_two_hosts(&lab);
    let traffic = Traffic::start(&lab, 80);
    hosts[0].run_script("naru drain 192.168.56.101").unwrap();
    let refusal = hosts[1].run_script("naru drain 192.168.56.102 --wait");
    let refusal = refusal.unwrap_err().to_string();
    assert!(refusal.contains("no other backend of web:80"), "{refusal}");
    traffic.assert_no_failure_after("the second drain");

    edit_config(&hosts[1], "s/102:8080/&, 192.168.56.3:8080/");
    wait_for_output(&hosts[1], "naru events", "192.168.56.3:8080");
    traffic.assert_no_failure_after("the new backend");
    let backends = hosts[1].run_script("naru backends | grep 56.3:").unwrap();
    let counters: Vec<_> = backends.split_whitespace().rev().take(5).collect();
    assert_eq!(counters, ["0"; 5], "{backends}");
}

#[test]
fn an_address_moves_at_once_when_only_the_file_of_its_owner_loses_it() {
    /// Less than the time after which a node reports an address without an owner.
    const MAX_GAP: Duration = Duration::from_secs(4);
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let [standby, owner] = &start_two_hosts(&lab);
    let count_gains = || {
        standby
            .run_script("naru events")
            .unwrap()
            .matches("gained")
            .count()
    };
    let (gains, edited_at) = (count_gains(), Instant::now());
    edit_config(owner, "s/56.11:/56.12:/");
    wait_until("the address has moved", || count_gains() > gains);
    assert!(edited_at.elapsed() < MAX_GAP, "{:?}", edited_at.elapsed());
    wait_for_answer_from(standby, 80);
}

#[test]
fn a_wrong_name_in_the_file_is_reported_and_does_not_hide_the_loss_of_that_host() {
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let hosts = start_two_hosts(&lab);
    for host in &hosts {
        edit_config(host, "s/nuc02/nuc2/");
    }
    let cause = "calls 192.168.56.102 nuc2, but this host calls itself nuc02";
    wait_for_output(&hosts[0], "naru status", cause);
    lab.unplug_cable("nuc02").unwrap();
    wait_until("the server is lost", || is_second_server_unused(&hosts[0]));
}

#[test]
fn a_missing_key_is_reported_until_it_is_there() {
    let lab = Lab::build(Topology::with_node_count(1)).unwrap();
    let host = Host::boot(&lab, "nuc01");
    let is_reported_after = |script: &str| {
        host.run_script(script).unwrap();
        host.run_script("naru status")
            .unwrap()
            .contains("gossip-key-missing")
    };
    let start = super::list_steps_for_two_hosts()[1].script;
    assert!(is_reported_after(&format!("apt-get install\n{start}")));
    assert!(!is_reported_after("install -m 600 gossip.key /etc/naru/"));
}
