//! Tests that need a dedicated kernel: native XDP in a NIC driver, VLANs, bonds, VRFs, SCTP and the
//! verifier's instruction counts. `cargo xtask test kernel` runs this program and the packet tests
//! in virtual machines with several kernel versions.
//!
//! The VM has seven NICs on three hubs, and no connection to the host's network:
//!
//! ```text
//!  root namespace: the node                          namespace: the client
//!  pod a ─┐
//!  pod b ─┴─ pods (10.245.1.1/24)
//!            eth0    192.168.57.101/24 ──── hub ──── eth1    192.168.57.1/24
//!            └ flannel.1  10.245.1.0 ─── VXLAN ───── └ flannel.1  10.245.2.0
//!            eth2    192.168.62.101/24 ──── hub ──── eth3    192.168.62.1/24
//!            └ eth2.v     192.168.58.101/24 ─ VLAN ─ └ eth3.v     192.168.58.1/24
//!  eth4, 5 ─ bond1   192.168.59.101/24 ──── hub ──── eth6    192.168.59.1/24
//!            └ bond1.v    192.168.63.101/24 ─ VLAN ─ └ eth6.v     192.168.63.1/24
//!            br0     192.168.65.101/24 ─── veth ──── cable   192.168.65.1/24
//!            └ br0.v      192.168.64.101/24 ─ VLAN ─ └ cable.v    192.168.64.1/24
//!  VRF red ─ leaf    192.168.61.101/24 ─── veth ──── spine   192.168.61.1/24
//! ```
//!
//! The client namespace also hosts a remote backend for each path: at .102 in the path's subnet,
//! and at 10.245.2.2 for VXLAN.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

mod conntrack;
mod devices;
mod firewall;
mod memory;
mod network;
mod nic;
mod node_agent;
mod paths;
mod requests;
mod sctp;
mod sockets;
mod verifier;
mod vlans;
mod vrf;

use std::{process::ExitCode, sync::OnceLock};

use libtest_mimic::{Arguments, Failed};
use naru_tests::trials;

use crate::network::TestNetwork;

/// Environment variable that the VM's start script sets. The tests refuse to run without it,
/// because they would take over the machine's real NICs.
const GUEST_ENV_VAR: &str = "NARU_KERNEL_GUEST";

/// A test's name and its function.
type TestCase = (&'static str, fn() -> Result<(), Failed>);

/// The default tests, ordered so that tests which share an agent run consecutively.
const TEST_CASES: [TestCase; 20] = [
    (
        "native XDP on a NIC balances TCP and UDP round robin",
        nic::native_xdp_balances_round_robin,
    ),
    (
        "the verifier accepts every program within 150,000 instructions",
        verifier::programs_stay_below_instruction_limit,
    ),
    (
        "the agent takes at most 0.5 MB of kernel memory for each possible CPU",
        memory::per_cpu_memory_stays_below_limit,
    ),
    (
        "a VLAN and its parent NIC with native XDP both balance round robin",
        vlans::vlan_and_native_parent_balance_round_robin,
    ),
    (
        "a VLAN on an attached bond balances round robin",
        vlans::vlan_on_bond_balances_round_robin,
    ),
    (
        "a VLAN on an attached VLAN-aware bridge balances round robin",
        vlans::vlan_on_bridge_balances_round_robin,
    ),
    (
        "TC on a bond device balances TCP and UDP round robin",
        devices::bond_balances_round_robin,
    ),
    (
        "TC balances TCP and UDP round robin when a backend is behind VXLAN",
        devices::vxlan_balances_round_robin,
    ),
    (
        "TC on an IPIP device (no Ethernet header) balances TCP and UDP round robin",
        devices::ipip_balances_round_robin,
    ),
    (
        "no request is lost when a bond's active link goes down",
        devices::bond_failover_loses_no_request,
    ),
    (
        "SCTP associations through a NIC are balanced and keep a valid checksum",
        sctp::sctp_through_nic_keeps_checksum,
    ),
    (
        "SCTP associations through a bond are balanced and keep a valid checksum",
        sctp::sctp_through_bond_keeps_checksum,
    ),
    (
        "SCTP associations of a pod are balanced and keep a valid checksum",
        sctp::sctp_from_pod_keeps_checksum,
    ),
    (
        "clients on the node and in its pods are served",
        sockets::socket_lb_serves_node_and_pod_clients,
    ),
    (
        "conntrack gets kube-proxy's table size when it is loaded",
        conntrack::running_agent_raises_table_size,
    ),
    (
        "a BGP peer in a VRF learns the VIP route and establishes BFD",
        vrf::bgp_peer_in_vrf_learns_vip_route,
    ),
    (
        "a VLAN that Naru is not attached to gets no ARP reply for its parent's VIP",
        vlans::unattached_vlan_gets_no_arp_reply,
    ),
    (
        "a VLAN that is created after the agent has started balances round robin",
        vlans::vlan_created_later_balances_round_robin,
    ),
    (
        "the rules of INPUT judge clients behind native XDP, a VLAN on a bridge and a tunnel",
        firewall::input_rules_judge_clients,
    ),
    (
        "programs with blinded constants balance TCP and UDP round robin",
        nic::hardened_jit_balances_round_robin,
    ),
];

/// Test that runs only with `cargo xtask test --all`. It needs a separate agent, which takes a
/// minute to load its programs.
const SLOW_TEST_CASE: TestCase = (
    "clsact filters balance TCP and UDP round robin",
    nic::clsact_filters_balance_round_robin,
);

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    if std::env::var_os(GUEST_ENV_VAR).is_none() && !arguments.list {
        eprintln!("this runs in a virtual machine: cargo xtask test kernel");
        return ExitCode::FAILURE;
    }
    // Only one agent at a time can attach to the NIC.
    arguments.test_threads = Some(1);
    let slow_case = naru_tests::runs_all_cases().then_some(SLOW_TEST_CASE);
    let cases = TEST_CASES.into_iter().chain(slow_case);
    let trials = cases.map(|(name, case)| trials::timed_trial(name, case));
    let code = trials::run_trials(&arguments, trials.collect());
    node_agent::stop_running_agent();
    code
}

/// Returns the VM's test network, building it on first use.
fn test_network() -> &'static TestNetwork {
    static NETWORK: OnceLock<TestNetwork> = OnceLock::new();
    NETWORK.get_or_init(TestNetwork::new)
}
