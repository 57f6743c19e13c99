//! Tests load balancing on a NIC whose driver supports XDP.

use std::fs;

use libtest_mimic::Failed;

use crate::{
    network::{self, TestNetwork},
    node_agent::{self, NodeAgent},
    paths::{NIC, TestPath},
    requests,
};

/// Tests clsact filters in place of TCX. They must also accept the relays of a resize.
pub(crate) fn clsact_filters_balance_round_robin() -> Result<(), Failed> {
    let network = crate::test_network();
    let args = ["--attach", "tc", "--tc", "clsact"];
    let mut agent = node_agent::agent_on_nic(network, &args);
    agent.restart_with_larger_flow_table();
    let attachment = agent.attachment_status(&network.uplink);
    assert_eq!(attachment["native"], false, "{}", agent.read_log());
    assert_eq!(attachment["tc"], "clsact", "{}", agent.read_log());
    assert_balances_round_robin(network, &NIC, &agent);
    assert!(agent.packet_count("tc-ingress", "forward_nat") >= 8);
    Ok(())
}

/// Tests a JIT that blinds all constants, as on Talos. It rewrites each program, and makes all tail calls indirect.
pub(crate) fn hardened_jit_balances_round_robin() -> Result<(), Failed> {
    const SYSCTL: &str = "/proc/sys/net/core/bpf_jit_harden";
    let network = crate::test_network();
    fs::write(SYSCTL, "2")?;
    let agent = node_agent::agent_on_nic(network, &["--attach", "native"]);
    fs::write(SYSCTL, "0")?;
    assert_balances_round_robin(network, &NIC, &agent);
    assert!(agent.packet_count("xdp", "forward_nat") >= 8);
    Ok(())
}

pub(crate) fn native_xdp_balances_round_robin() -> Result<(), Failed> {
    assert_native_xdp_balances_round_robin(&NIC, &crate::test_network().uplink)
}

/// Asserts that native XDP on `nic` balances TCP and UDP round robin over the backends of `path`.
pub(crate) fn assert_native_xdp_balances_round_robin(
    path: &TestPath,
    nic: &str,
) -> Result<(), Failed> {
    let network = crate::test_network();
    let agent = node_agent::agent_on_all_devices(network);
    let attachment = agent.attachment_status(nic);
    assert_eq!(attachment["native"], true, "{}", agent.read_log());
    let tc = network::expected_tc_attach_mode();
    assert_eq!(attachment["tc"], tc, "{}", agent.read_log());
    let before = agent.packet_count("xdp", "forward_nat");
    assert_balances_round_robin(network, path, &agent);
    let forwarded = agent.packet_count("xdp", "forward_nat") - before;
    // Four TCP connections and four UDP queries go to the remote backend through the same NIC.
    assert!(
        forwarded >= 8,
        "XDP sent {forwarded} packets through the NIC"
    );
    assert!(agent.packet_count("xdp", "reply_nat") >= 8);
    Ok(())
}

fn assert_balances_round_robin(network: &TestNetwork, path: &TestPath, agent: &NodeAgent) {
    // Warm up: the first packet to an unresolved neighbour waits for ARP, and advances the
    // round-robin counter.
    requests::send_tcp_requests(network, path, 1);
    requests::assert_round_robin(path, &requests::send_tcp_requests(network, path, 12));
    requests::assert_round_robin(path, &requests::send_udp_queries(network, path, 12));
    assert!(agent.packet_count("tc-egress", "reply_local") >= 16);
    agent.assert_no_unexpected_warnings();
}
