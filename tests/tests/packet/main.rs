//! The packet tier: single packets through the loaded program (BPF_PROG_TEST_RUN).
//!
//! A case sends packets through a [`world::World`], and names for each the verdict and the frame
//! that must come out. [`frames`] builds frames from their parts, with lengths and checksums of its
//! own. Every packet also goes through the dry run first, which must give the same verdict and
//! change nothing. Cases share loaded programs, and find all maps empty.
//!
//! The process runs in a network namespace of its own:
//!
//! ```text
//! client 192.168.56.1 ──┐
//! remote 192.168.56.102 ┼── uplink (192.168.56.101, attached)      this node, nuc01
//! nobody 192.168.56.103 ┘   pods   (10.244.1.1/24, local pods)
//!                           side   (10.9.0.1/24, not attached)
//!                           still  (10.8.0.1/24, attached, does not forward)
//!                           east   (10.7.0.1/24, attached)
//!                           slow   (10.6.0.1/24, attached, XDP cannot redirect to it)
//!                           narrow (10.5.0.1/24, attached, MTU 1280)
//! ```
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

mod arp_ndp;
mod clear_maps;
mod clients;
mod collisions;
#[path = "../common/mod.rs"]
mod common;
mod dsr;
mod failed_updates;
mod fixtures;
mod flow_state;
mod flow_table;
mod forward;
mod fragments;
mod frames;
mod frontend_cache;
mod host_flows;
mod icmp_errors;
mod ipv6;
mod nat_fast_path;
mod next_hop_cache;
mod pass_or_drop;
mod pod_ip;
mod pool;
mod prelude;
mod programs;
mod refuse;
mod removed_backends;
mod snat_ports;
mod stateless_flows;
mod stateless_rev_nat;
mod table_changes;
mod takeover;
mod test_node;
mod tunnel;

use std::{
    collections::BTreeSet,
    env, mem,
    process::ExitCode,
    sync::{Mutex, PoisonError},
    thread,
};

use lb_common::Verdict;
use libtest_mimic::{Arguments, Trial};
use naru_tests::trials;
use nix::sched::{CloneFlags, unshare};

/// Verdicts that some case has seen.
static SEEN: Mutex<BTreeSet<Verdict>> = Mutex::new(BTreeSet::new());

/// Verdicts that no packet can bring about by itself: they stand for faults of the kernel, and for
/// what two CPUs do at a time.
const FAULTS: [Verdict; 3] = [Verdict::TableFull, Verdict::EmitFailed, Verdict::TupleClash];

/// All cases of this run.
static CASES: Mutex<Vec<Trial>> = Mutex::new(Vec::new());

/// Names a case. `case("…").holds(|| …)` adds it to this run.
fn case(name: &'static str) -> Name {
    Name(name)
}

struct Name(&'static str);

impl Name {
    fn holds(self, run: fn()) {
        let trial = trials::trial(self.0, move || {
            run();
            Ok(())
        });
        CASES.lock().unwrap().push(trial);
    }
}

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // A third of the time passes waiting. A guest has one core, on which each datapath takes long to
    // load.
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get());
    if cores > 1 {
        arguments.test_threads.get_or_insert(2 * cores);
    }
    unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace of its own; run as root");
    test_node::build_network();
    // These need helpers of the kernel (next hops, checksums, room in a packet), which may differ
    // between kernels. The others need maps alone, or the same helpers.
    forward::cases();
    ipv6::cases();
    let some = env::var_os("NARU_KERNEL_GUEST").is_some() && !naru_tests::all();
    let arm = cfg!(target_arch = "aarch64");
    if arm {
        programs::cases();
    }
    // Helpers are the same on every processor.
    if !(some && arm) {
        refuse::cases();
        tunnel::cases();
        fragments::cases();
    }
    if !some {
        next_hop_cache::cases();
        host_flows::cases();
        dsr::cases();
        icmp_errors::cases();
        arp_ndp::cases();
        flow_table::cases();
        clients::cases();
        collisions::cases();
        pass_or_drop::cases();
        nat_fast_path::cases();
        frontend_cache::cases();
        snat_ports::cases();
        flow_state::cases();
        removed_backends::cases();
        failed_updates::cases();
        stateless_flows::cases();
        table_changes::cases();
        takeover::cases();
        stateless_rev_nat::cases();
        pod_ip::cases();
    }
    let code = trials::run(&arguments, mem::take(&mut *CASES.lock().unwrap()));
    pool::drain();
    let all = !some && arguments.filter.is_none() && arguments.skip.is_empty() && !arguments.list;
    if all && !every_verdict_was_seen() {
        return ExitCode::FAILURE;
    }
    code
}

/// Prints the verdicts that no case has seen.
fn every_verdict_was_seen() -> bool {
    let seen = SEEN.lock().unwrap_or_else(PoisonError::into_inner);
    let all = Verdict::ALL.iter();
    let missing = all.filter(|verdict| !seen.contains(verdict) && !FAULTS.contains(verdict));
    let missing: Vec<_> = missing.map(|verdict| verdict.name()).collect();
    if !missing.is_empty() {
        println!("verdicts that no case has seen: {}", missing.join(", "));
    }
    missing.is_empty()
}
