//! What only a kernel of our own can show: native XDP in the driver of a network card,
//! VLANs, bonds, VRFs and SCTP, and what the verifier counts. `cargo xtask test kernel` runs this
//! program, and the packet tier, in virtual machines with kernels of several series.
//!
//! The machine has four cards on two hubs, with nothing of the host's network:
//!
//! ```text
//!  this machine: the node                            namespace: the client
//!  pod a ─┐
//!  pod b ─┴─ pods (10.245.1.1/24)
//!            eth0    192.168.57.101/24 ──── hub ──── eth1    192.168.57.1/24
//!            └ flannel.1  10.245.1.0 ─── VXLAN ───── └ flannel.1  10.245.2.0
//!            eth2.7  192.168.58.101/24 ──── hub ──── eth3.7  192.168.58.1/24
//!            bond1   192.168.59.101/24 ─ 2 cables ── switch  192.168.59.1/24
//!  VRF red ─ leaf    192.168.61.101/24 ── cable ──── spine   192.168.61.1/24
//! ```
//!
//! Behind each way the client has another server, at .102, and 10.245.2.2 for VXLAN.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

mod devices;
mod network;
mod nic;
mod node_agent;
mod paths;
mod requests;
mod sctp;
mod sockets;
mod verifier;
mod vrf;

use std::{process::ExitCode, sync::OnceLock};

use libtest_mimic::{Arguments, Failed};
use naru_tests::trials;

use crate::network::Machine;

/// Set by the guest's script. Anywhere else this program would take the machine's own
/// network cards.
const GUEST: &str = "NARU_KERNEL_GUEST";

/// A case by its name.
type Case = (&'static str, fn() -> Result<(), Failed>);

/// All cases; those that share an agent one after the other.
const CASES: [Case; 11] = [
    ("TCP and UDP in turn by native XDP", nic::by_native_xdp),
    (
        "the verifier accepts every program with room to spare",
        verifier::counts,
    ),
    ("TCP and UDP in turn by a VLAN", devices::vlan),
    ("TCP and UDP in turn by a bond", devices::bond),
    (
        "TCP and UDP in turn by a card and on through VXLAN",
        devices::tunnel,
    ),
    (
        "TCP and UDP in turn by an IP tunnel without link headers",
        devices::ipip,
    ),
    (
        "a bond whose active cable is cut loses no request",
        devices::cut,
    ),
    (
        "associations over SCTP by a card, their checksum as it was sent",
        sctp::by_card,
    ),
    ("associations over SCTP by a bond", sctp::by_bond),
    (
        "clients on the node and in its pods are served at their sockets",
        sockets::clients_on_the_node,
    ),
    ("a router in a VRF learns routes", vrf::a_router_learns),
];

/// For `cargo xtask test --all`: an agent of its own, which takes a minute to load its programs.
const RARE: Case = (
    "TCP and UDP in turn by generic XDP and filters of clsact",
    nic::by_generic_xdp,
);

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    if std::env::var_os(GUEST).is_none() && !arguments.list {
        eprintln!("this runs in a virtual machine: cargo xtask test kernel");
        return ExitCode::FAILURE;
    }
    // One agent at a time has the card.
    arguments.test_threads = Some(1);
    let rare = naru_tests::all().then_some(RARE);
    let cases = CASES.into_iter().chain(rare);
    let trials = cases.map(|(name, case)| trials::trial(name, case));
    let code = trials::run(&arguments, trials.collect());
    node_agent::end();
    code
}

/// The network, made by the first case that needs it.
fn machine() -> &'static Machine {
    static MACHINE: OnceLock<Machine> = OnceLock::new();
    MACHINE.get_or_init(Machine::new)
}
