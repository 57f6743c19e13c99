//! Packet tests: run single packets through the loaded BPF programs with BPF_PROG_TEST_RUN.
//!
//! A test sends packets through a [`test_node::TestNode`], and states the expected verdict and
//! output frame for each. [`frames`] builds the frames and computes their lengths and checksums
//! independently. Each XDP packet first goes through the dry-run program, which must return the
//! same verdict and change no state. Tests share loaded programs, but each starts with empty maps.
//!
//! The process runs in its own network namespace:
//!
//! ```text
//! client 192.168.56.1 ──┐
//! remote 192.168.56.102 ┼── uplink (192.168.56.101, attached)      this node, nuc01
//! unused 192.168.56.103 ┘   pods   (10.244.1.1/24, local pods)
//!                           side   (10.9.0.1/24, not attached)
//!                           still  (10.8.0.1/24, attached, IP forwarding disabled)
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
mod counters;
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
mod least_connections;
mod local_backends;
mod nat_fast_path;
mod next_hop_cache;
mod pass_or_drop;
mod plain_servers;
mod pod_ip;
mod pool;
mod port_ranges;
mod prelude;
mod programs;
mod refuse;
mod removed_backends;
mod replicas;
mod resize;
mod snat_ports;
mod stateless_flows;
mod syn_flood;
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

/// Verdicts that at least one test has produced, for the coverage check at the end of the run.
static COVERED_VERDICTS: Mutex<BTreeSet<Verdict>> = Mutex::new(BTreeSet::new());

/// Verdicts that are exempt from the coverage check, because only a kernel failure or a race
/// between two CPUs can produce them.
const UNTESTABLE_VERDICTS: [Verdict; 3] =
    [Verdict::TableFull, Verdict::EmitFailed, Verdict::TupleClash];

/// The tests that are registered for this run.
static REGISTERED_TESTS: Mutex<Vec<Trial>> = Mutex::new(Vec::new());

/// Begins the definition of a test. `case("…").register(|| …)` adds the test to this run.
fn case(name: &'static str) -> TestName {
    TestName(name)
}

struct TestName(&'static str);

impl TestName {
    fn register(self, body: fn()) {
        let trial = trials::timed_trial(self.0, move || {
            body();
            Ok(())
        });
        REGISTERED_TESTS.lock().unwrap().push(trial);
    }
}

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Use two threads per core, because the tests sleep a third of the time. A single-core VM uses
    // one thread, because each additional datapath is slow to load there.
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get());
    if cores > 1 {
        arguments.test_threads.get_or_insert(2 * cores);
    }
    unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace requires root");
    test_node::build_network();
    // A VM runs only the tests of BPF helpers (FIB lookup, checksums, packet resizing), which may
    // differ between kernel versions. The other tests use only maps, or the same helpers.
    forward::register_tests();
    ipv6::register_tests();
    let helper_tests_only =
        env::var_os("NARU_KERNEL_GUEST").is_some() && !naru_tests::runs_all_cases();
    let is_arm64 = cfg!(target_arch = "aarch64");
    if is_arm64 || naru_tests::runs_all_cases() {
        programs::register_tests();
    }
    // BPF helpers do not depend on the CPU architecture, so an arm64 VM can skip these tests.
    if !(helper_tests_only && is_arm64) {
        refuse::register_tests();
        tunnel::register_tests();
        fragments::register_tests();
    }
    if !helper_tests_only {
        next_hop_cache::register_tests();
        host_flows::register_tests();
        dsr::register_tests();
        icmp_errors::register_tests();
        arp_ndp::register_tests();
        flow_table::register_tests();
        resize::register_tests();
        clients::register_tests();
        collisions::register_tests();
        counters::register_tests();
        pass_or_drop::register_tests();
        nat_fast_path::register_tests();
        frontend_cache::register_tests();
        snat_ports::register_tests();
        syn_flood::register_tests();
        flow_state::register_tests();
        removed_backends::register_tests();
        failed_updates::register_tests();
        stateless_flows::register_tests();
        table_changes::register_tests();
        takeover::register_tests();
        replicas::register_tests();
        port_ranges::register_tests();
        plain_servers::register_tests();
        local_backends::register_tests();
        least_connections::register_tests();
        pod_ip::register_tests();
    }
    let code = trials::run_trials(
        &arguments,
        mem::take(&mut *REGISTERED_TESTS.lock().unwrap()),
    );
    pool::unload_all();
    let ran_all_tests = !helper_tests_only
        && arguments.filter.is_none()
        && arguments.skip.is_empty()
        && !arguments.list;
    if ran_all_tests && !check_verdict_coverage() {
        return ExitCode::FAILURE;
    }
    code
}

/// Returns whether the tests produced every testable verdict, and prints the missing ones.
fn check_verdict_coverage() -> bool {
    let covered = COVERED_VERDICTS
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let all = Verdict::ALL.iter();
    let missing =
        all.filter(|verdict| !covered.contains(verdict) && !UNTESTABLE_VERDICTS.contains(verdict));
    let missing: Vec<_> = missing.map(|verdict| verdict.name()).collect();
    if !missing.is_empty() {
        println!("verdicts that no test produced: {}", missing.join(", "));
    }
    missing.is_empty()
}
