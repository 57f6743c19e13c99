//! Tests a floating address on two hosts with the package's systemd unit.

use std::time::Duration;

use libtest_mimic::Failed;
use naru_lab::retry_until_ok;

use crate::{
    guest::Guest,
    service::{main_pid, wait_for_agent_restart},
    vm_testbed::{HEARTBEAT_INTERVAL, shared_testbed},
};

const ADDRESS: &str = "192.168.56.14";
/// The time allowed for a move. It is generous because the VMs are emulated.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The check passes on a host while this file exists. The unit hides `/tmp` from the agent.
const PRIMARY_FLAG: &str = "/etc/naru/primary";
const EVENT_LOG: &str = "/var/lib/naru/events";

pub(crate) fn address_survives_package_upgrade() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let [standby, owner] = [&testbed.nodes[0], &testbed.nodes[1]];
    for (host, peer) in [(owner, standby), (standby, owner)] {
        configure_host(host, peer);
    }
    // The owner passes first, and `--no-preempt` then keeps the address from the preferred host.
    owner.sh(&format!("touch {PRIMARY_FLAG}"));
    wait_until_owned_by(owner, standby);
    standby.sh(&format!("touch {PRIMARY_FLAG}"));
    standby.wait_for(
        "the standby is eligible",
        MOVE_TIMEOUT,
        "naru status | grep -q 'eligible on eth1'",
    );

    let server = format!(
        "import socket; c = socket.create_server(('{ADDRESS}', 4000)).accept()[0]; [c.sendall(line) for line in c.makefile('rb')]"
    );
    owner.sh(&format!("systemd-run --unit=echo python3 -c \"{server}\""));
    owner.wait_for(
        "the server listens",
        MOVE_TIMEOUT,
        "ss -ltn | grep -q :4000",
    );
    let client = format!(
        "import socket, time; c = socket.create_connection(('{ADDRESS}', 4000), 20); all((c.sendall(bytes([10])), time.sleep(0.2), c.recv(1))[2] for _ in range(9000))"
    );
    testbed
        .client
        .sh(&format!("systemd-run --unit=chat python3 -c \"{client}\""));
    owner.wait_for(
        "the client is connected",
        MOVE_TIMEOUT,
        "ss -tn | grep -q :4000",
    );

    for host in [standby, owner] {
        let old_pid = main_pid(host);
        host.sh("dpkg --install /vagrant/naru.deb");
        wait_for_agent_restart(host, &old_pid);
        wait_until_owned_by(owner, standby);
    }
    assert_eq!(testbed.client.sh("systemctl is-active chat"), "active");
    assert_eq!(read_events(owner), "address-lost address-gained");
    assert_eq!(read_events(standby), "address-lost address-lost");
    testbed.client.sh("systemctl stop chat");

    owner.sh("systemctl stop naru");
    assert_eq!(owner.sh(&format!("ip address show to {ADDRESS}")), "");
    assert_eq!(
        read_events(owner),
        "address-lost address-gained address-lost"
    );
    standby.wait_for(
        "the standby takes over",
        MOVE_TIMEOUT,
        &format!("grep -q gained {EVENT_LOG}"),
    );

    for host in [owner, standby] {
        host.sh("systemctl stop naru; naru detach; mv /etc/naru/naru.env.saved /etc/naru/naru.env");
        host.sh("systemctl start naru");
    }
    Ok(())
}

/// Restarts the agent of `host` with a floating address, in a gossip group with only `peer`.
fn configure_host(host: &Guest, peer: &Guest) {
    let config = format!(
        "floating_addresses: [{{addresses: [{ADDRESS}], priority: {{nuc01: 2, nuc02: 1}}, \
         health_checks: [{{command: [/usr/bin/test, -e, {PRIMARY_FLAG}], interval: 5s, timeout: 5s}}]}}]"
    );
    let notify = format!("#!/bin/sh\\n[ $2 != {ADDRESS} ] || echo $1 >> {EVENT_LOG}\\n");
    let args = format!(
        "--config /etc/naru/floating.yaml --interface eth1 --no-preempt --notify /etc/naru/notify \
         --gossip-key /etc/naru/floating.key --gossip-address {}:7950 --join {}:7950 \
         --heartbeat-interval {HEARTBEAT_INTERVAL}",
        host.machine.address, peer.machine.address
    );
    host.sh(&format!(
        "systemctl stop naru && naru detach && (cd /etc/naru && cp naru.env naru.env.saved \
         && echo '{config}' >floating.yaml && printf '{notify}' >notify && chmod 755 notify \
         && echo MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY= >floating.key && chmod 600 floating.key \
         && echo 'NARU_ARGS=\"{args}\"' >naru.env) && systemctl start naru"
    ));
}

fn wait_until_owned_by(owner: &Guest, standby: &Guest) {
    let name = &owner.machine.name;
    let command = format!("naru owner {ADDRESS} | grep -q '{name} announces it'");
    let agrees = |host: &&Guest| host.run(&command).0 == 0;
    let have_agreed = || [owner, standby].iter().all(agrees).then_some(()).ok_or(());
    if retry_until_ok(MOVE_TIMEOUT, have_agreed).is_err() {
        let journal = "journalctl -u naru -n 70 -o short-precise --no-pager";
        let logs = [owner, standby].map(|host| host.sh(journal)).join("\n\n");
        panic!("{name} does not have {ADDRESS}:\n{logs}");
    }
}

/// Returns the events about the address that `--notify` has logged on `host`.
fn read_events(host: &Guest) -> String {
    host.sh(&format!("xargs <{EVENT_LOG}"))
}
