//! Runs the commands of the how-to pages on the set-up of `docs/two-hosts.md`, while a client sends requests.

use naru_lab::{Lab, Topology};
use naru_tests::start_page::{Step, find_code_block, parse_how_to_steps};

use super::{
    Host, install_on_two_hosts, run_on_machine,
    traffic::{Traffic, wait_for_answer_from, wait_for_output},
};
use crate::support::scene::wait_until;

/// Follows the pages for maintenance, monitoring and troubleshooting, and checks that no request fails and
/// both servers return.
pub(super) fn run_pages_under_traffic(hosts: &[Host<'_>]) {
    let traffic = Traffic::start(hosts[0].lab, 80);
    let steps = parse_how_to_steps(include_str!("../../../../../docs/operating.md"));
    let (key_steps, steps): (Vec<_>, Vec<_>) = steps
        .into_iter()
        .partition(|step| step.script.contains("gossip.key"));
    assert!(!steps.is_empty() && !key_steps.is_empty());
    for step in steps {
        step.run(|machine, script| run_on_machine(hosts, machine, script));
        traffic.assert_no_failure_after(step.script);
    }
    change_gossip_key(hosts, &key_steps, &traffic);
    turn_on_status_page(hosts, &traffic);
    let page = include_str!("../../../../../docs/troubleshooting.md");
    for host in hosts {
        wait_for_answer_from(host, 80);
        wait_for_output(host, find_code_block(page, "naru explain"), ":8080");
        host.run_script("naru status --check --group").unwrap();
    }
    traffic.assert_no_failure_after("all pages");
}

fn change_gossip_key(hosts: &[Host<'_>], steps: &[Step], traffic: &Traffic) {
    for host in hosts {
        host.run_script("echo ZmVkY2JhOTg3NjU0MzIxMGZlZGNiYTk4NzY1NDMyMTA= >gossip.key")
            .unwrap();
    }
    for step in steps {
        for host in hosts {
            let count_changes = || {
                let log = host.read_journal("naru");
                log.matches("the gossip keys have changed").count()
            };
            let before = count_changes();
            host.run_script(step.script).unwrap();
            wait_until("the agent has read the keys", || count_changes() > before);
            traffic.assert_no_failure_after(step.script);
        }
    }
    traffic.run_on_each(hosts, "cmp gossip.key /etc/naru/gossip.key");
}

fn turn_on_status_page(hosts: &[Host<'_>], traffic: &Traffic) {
    let page = include_str!("../../../../../docs/monitoring.md");
    let row = page.lines().find(|line| line.starts_with("| package"));
    let option = row.and_then(|row| row.split('`').nth(1)).unwrap();
    let script = format!(
        r#"sed -i 's/^NARU_ARGS="/&{option} /' /etc/naru/naru.env
           systemctl restart naru
           curl --silent --fail 127.0.0.1:7948/ 127.0.0.1:7948/metrics | grep naru_build"#
    );
    traffic.run_on_each(hosts, &script);
}

#[test]
fn forwarding_modes_of_the_manual_can_be_chosen_without_a_failed_request() {
    let page = include_str!("../../../../../docs/forwarding.md");
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let hosts = ["nuc01", "nuc02"].map(|name| Host::boot(&lab, name));
    // Mode `direct` cannot translate the port.
    let start = install_on_two_hosts(&hosts).replace(".11:80", ".11:8080");
    for host in &hosts {
        host.run_script(&start).unwrap();
    }
    for host in &hosts {
        wait_for_answer_from(host, 8080);
    }
    let traffic = Traffic::start(&lab, 8080);
    let replace_setting = |old: &str, new: &str| {
        traffic.run_on_each(
            &hosts,
            &format!("sed -i 's/{old}/{new}/' /etc/naru/naru.yaml"),
        );
    };
    let owner = &hosts[1];
    replace_setting("mode: dsr", "snat_source: vip");
    wait_for_output(&hosts[0], "journalctl --unit=web", "192.168.56.11 ");
    replace_setting("snat_source: vip", "mode: nat");
    wait_for_output(owner, "naru backends", " nat ");
    traffic.run_on_each(&hosts, find_code_block(page, "arp_ignore"));
    replace_setting("mode: nat", "mode: direct");
    wait_for_output(
        &hosts[0],
        "journalctl --unit=web --lines=1",
        "192.168.56.1 ",
    );
    traffic.run_on_each(&hosts, "naru status --check");
}

fn start_keepalived(host: &Host<'_>, priority: u8) {
    let config = format!(
        "vrrp_instance web {{\n interface eth0\n version 3\n advert_int 0.3\n virtual_router_id 11\n \
         priority {priority}\n virtual_ipaddress {{\n 192.168.56.11/24\n }}\n}}"
    );
    host.run_script(&format!(
        "echo '{config}' >/run/vrrp.conf
         systemd-run --unit=vrrp-daemon keepalived --dont-fork --vrrp --no-syslog --use-file=/run/vrrp.conf"
    ))
    .unwrap();
}

#[test]
fn floating_address_of_the_manual_takes_over_from_keepalived_and_follows_the_web_server() {
    const STOP_KEEPALIVED: &str = "systemctl stop vrrp-daemon";
    let lab = Lab::build(Topology::with_node_count(2)).unwrap();
    let hosts = ["nuc01", "nuc02"].map(|name| Host::boot(&lab, name));
    let start = install_on_two_hosts(&hosts);
    let page = include_str!("../../../../../docs/floating-addresses.md");
    let start = format!(
        "{}'END'\n{}END\n{}",
        start.split_once("'END'\n").unwrap().0,
        find_code_block(page, "nodes:"),
        start.rsplit_once("END\n").unwrap().1
    );
    let [master, backup] = &hosts;
    start_keepalived(master, 150);
    wait_for_answer_from(master, 8080);
    start_keepalived(backup, 100);

    // These are the steps of `docs/keepalived.md`.
    let traffic = Traffic::start(&lab, 8080);
    traffic.run_on_each(&hosts[1..], STOP_KEEPALIVED);
    traffic.run_on_each(&hosts, &start);
    traffic.run_on_each(&hosts[..1], STOP_KEEPALIVED);
    drop(traffic);
    wait_for_output(master, "ip address", "192.168.56.11/");
    wait_for_answer_from(master, 8080);

    master.run_script("systemctl stop web").unwrap();
    wait_for_answer_from(backup, 8080);

    for host in &hosts {
        host.run_script("systemctl stop naru; naru detach").unwrap();
    }
    assert!(
        !backup
            .run_script("ip address")
            .unwrap()
            .contains("192.168.56.11/")
    );
    start_keepalived(backup, 100);
    wait_for_answer_from(backup, 8080);
}
