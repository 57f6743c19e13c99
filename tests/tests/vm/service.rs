//! Tests the package's systemd service: its privileges, restarts and persistent state.

use std::time::Duration;

use libtest_mimic::Failed;
use naru_lab::retry_until_ok;

use crate::{
    guest::Guest,
    vm_testbed::{VmTestbed, count_responses_by_node, shared_testbed},
};

/// The agent's expected capability mask: CAP_NET_ADMIN, CAP_NET_RAW, CAP_LEASE, CAP_PERFMON and
/// CAP_BPF.
const EXPECTED_CAPABILITIES: u64 = 1 << 12 | 1 << 13 | 1 << 28 | 1 << 38 | 1 << 39;
/// The time allowed for an agent to restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);
/// The time allowed for a VM to reboot.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(240);

pub(crate) fn agent_has_minimal_privileges() -> Result<(), Failed> {
    let node = &shared_testbed().nodes[0];
    let status = node.sh(&format!("cat /proc/{}/status", main_pid(node)));
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap_or_else(|| panic!("no {name} in {status}"))
            .trim()
            .to_owned()
    };
    for set in ["CapEff:", "CapPrm:", "CapBnd:"] {
        let capabilities = u64::from_str_radix(&field(set), 16)?;
        assert_eq!(
            capabilities, EXPECTED_CAPABILITIES,
            "{set} {capabilities:x}"
        );
    }
    assert_eq!(field("NoNewPrivs:"), "1");
    assert_eq!(field("Seccomp:"), "2");
    let threads_with_priority = node.sh(&format!(
        "ps -L -o nice=,comm= -p {} | awk '$1 < 0 {{ print $1, $2 }}'",
        main_pid(node)
    ));
    assert_eq!(threads_with_priority, "-15 gossip");

    // In the agent's mount namespace, only its own directories are writable.
    let nsenter = format!("nsenter --target {} --mount", main_pid(node));
    for dir in [
        "/etc/naru",
        "/usr/bin",
        "/proc/sys/net/ipv4",
        "/sys/fs/cgroup",
    ] {
        let (status, output) = node.run(&format!("{nsenter} touch {dir}/probe"));
        assert_ne!(status, 0, "{dir} can be written to: {output}");
    }
    for dir in ["/run/naru", "/var/lib/naru"] {
        node.sh(&format!("{nsenter} touch {dir}/probe && rm {dir}/probe"));
        assert_eq!(node.sh(&format!("stat -c %a {dir}")), "700");
    }
    // The pins are visible outside the agent's mount namespace too, so they outlive the agent.
    assert!(node.sh("ls /sys/fs/bpf/naru").contains('v'));
    Ok(())
}

pub(crate) fn systemd_reloads_agent_and_reports_failed_start() -> Result<(), Failed> {
    let testbed = shared_testbed();
    // Use a node that does not own the VIP, so that no failover happens.
    let node = non_owner_node(testbed);
    let old_pid = main_pid(node);
    node.sh("systemctl reload naru");
    assert_eq!(main_pid(node), old_pid);
    node.sh("naru status");

    let dir = "/run/systemd/system/naru.service.d";
    let invalid_override =
        "[Service]\\nExecStart=\\nExecStart=/usr/bin/naru agent --no-such-option\\n";
    node.sh(&format!(
        "mkdir -p {dir} && printf '{invalid_override}' >{dir}/wrong.conf && systemctl daemon-reload"
    ));
    let (status, output) = node.run("systemctl restart naru");
    assert_ne!(status, 0, "{output}");
    assert_eq!(node.sh("systemctl is-failed naru"), "failed", "no restart");
    node.sh(&format!("rm -r {dir} && systemctl daemon-reload"));
    // `systemctl start` returns only once the agent is ready.
    node.sh("systemctl start naru && naru status");
    Ok(())
}

pub(crate) fn killed_agent_is_restarted() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let owner = testbed.vip_owner();
    let old_pid = main_pid(owner);
    testbed.start_background_requests();
    owner.sh("systemctl kill --signal KILL naru");
    wait_for_agent_restart(owner, &old_pid);
    let requests = testbed.stop_background_requests();
    assert!(
        count_responses_by_node(&requests).len() == testbed.nodes.len(),
        "{requests:?}"
    );
    Ok(())
}

pub(crate) fn drain_survives_package_upgrade() -> Result<(), Failed> {
    let testbed = shared_testbed();
    let owner = testbed.vip_owner();
    let old_pid = main_pid(owner);
    let all_nodes: Vec<&Guest> = testbed.nodes.iter().collect();
    let drained = drain_other_node(testbed, owner, &all_nodes);
    testbed.start_background_requests();
    owner.sh("dpkg --install /vagrant/naru.deb");
    wait_for_agent_restart(owner, &old_pid);
    let requests = testbed.stop_background_requests();
    let counts = count_responses_by_node(&requests);
    assert!(counts.values().sum::<usize>() >= 10, "{counts:?}");
    assert!(!counts.contains_key(drained), "{counts:?}");
    assert!(owner.sh("cat /etc/naru/naru.env").contains("eth1"));
    undrain_node(testbed, &all_nodes, drained);
    Ok(())
}

pub(crate) fn drain_survives_reboot() -> Result<(), Failed> {
    let testbed = shared_testbed();
    // Use a node that does not own the VIP. The last case tests failover.
    let node = non_owner_node(testbed);
    let drained = drain_other_node(testbed, node, &[node]);
    node.reboot();
    testbed.configure_hostname_and_addresses(node);
    node.wait_for("the agent answers", REBOOT_TIMEOUT, "naru status");
    let backend = backend_address(testbed, drained);
    let status = node.naru_json("status");
    assert_eq!(status["drained"], serde_json::json!([backend]));
    node.sh(&format!("naru drain {backend} --undo"));
    // The undrained backend gets requests again.
    let serving = retry_until_ok(REBOOT_TIMEOUT, || {
        let requests = testbed.send_requests(12);
        let answered = requests.iter().all(|request| request.responder.is_ok());
        let all_serve = answered && count_responses_by_node(&requests).len() == testbed.nodes.len();
        if all_serve { Ok(()) } else { Err(requests) }
    });
    serving.expect("all nodes serve requests");
    Ok(())
}

/// Returns a node that does not announce the VIP.
fn non_owner_node(testbed: &VmTestbed) -> &Guest {
    let owner_mac = testbed.vip_owner().mac.clone();
    let node = testbed.nodes.iter().find(|node| node.mac != owner_mac);
    node.expect("another node")
}

/// Picks a node other than `node`, and drains its backend on each of `agents`. Returns the name of
/// the drained node.
fn drain_other_node<'a>(testbed: &'a VmTestbed, node: &Guest, agents: &[&Guest]) -> &'a str {
    let mut names = testbed
        .nodes
        .iter()
        .map(|candidate| candidate.machine.name.as_str());
    let drained = names.rfind(|name| *name != node.machine.name);
    let drained = drained.expect("another node");
    for guest in agents {
        guest.sh(&format!("naru drain {}", backend_address(testbed, drained)));
    }
    drained
}

fn undrain_node(testbed: &VmTestbed, agents: &[&Guest], drained: &str) {
    for guest in agents {
        guest.sh(&format!(
            "naru drain {} --undo",
            backend_address(testbed, drained)
        ));
    }
    assert_eq!(
        count_responses_by_node(&testbed.send_requests(12)).len(),
        testbed.nodes.len()
    );
}

/// Returns the `IP:PORT` of the backend server on a node.
fn backend_address(testbed: &VmTestbed, node: &str) -> String {
    let mut machines = testbed.layout.nodes();
    let machine = machines.find(|machine| machine.name == node);
    format!("{}:3000", machine.expect("a node").address)
}

/// Waits until the agent runs with a PID other than `old_pid` and answers `naru status`.
pub(crate) fn wait_for_agent_restart(node: &Guest, old_pid: &str) {
    let pid = "systemctl show --property MainPID --value naru";
    node.wait_for(
        "the agent is back",
        RESTART_TIMEOUT,
        &format!("p=$({pid}); test $p != 0 && test $p != {old_pid} && naru status"),
    );
}

pub(crate) fn main_pid(node: &Guest) -> String {
    node.sh("systemctl show --property MainPID --value naru")
}
