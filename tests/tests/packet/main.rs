//! Packet tests: run single packets through the loaded BPF programs with BPF_PROG_TEST_RUN.
//!
//! A test sends packets through a [`test_node::TestNode`], and states the expected verdict and
//! output frame for each. [`frames`] builds the frames and computes their lengths and checksums
//! independently. Tests share loaded programs, but each starts with empty maps, and with a simulated
//! clock that only [`test_node::TestNode::wait`] advances.
//!
//! Every test runs in each [`Variant`], whose name ends that of the test, as in `[tc/fast]`. It sends
//! incoming frames to [`variants::first_hook`], and its output frames must be equal in all variants.
//! In the variant `tc/fast`, each such frame first goes through a dry run, which
//! must return the same verdict.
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
mod attempts;
mod avoidance;
mod clients;
mod collisions;
#[path = "../common/mod.rs"]
mod common;
mod counters;
mod dry_runs;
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
mod internal;
mod ipv6;
mod least_connections;
mod local_backends;
mod nat_fast_path;
mod next_hop_cache;
mod overload;
mod pass_or_drop;
mod plain_servers;
mod pod_ip;
mod pool;
mod port_changes;
mod port_ranges;
mod prelude;
mod programs;
mod refuse;
mod removed_backends;
mod replicas;
mod resize;
mod retries;
mod side_interfaces;
mod slow_answers;
mod snat_ports;
mod split_runs;
mod stateless_flows;
mod syn_flood;
mod table_changes;
mod takeover;
mod test_node;
mod time_wait;
mod tunnel;
mod variants;
mod verdict_counters;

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
use nix::{
    sched::{CloneFlags, unshare},
    sys::resource::{Resource, getrlimit, setrlimit},
};

use crate::common::variant::Variant;

/// Verdicts that at least one test has produced, for the coverage check at the end of the run.
static COVERED_VERDICTS: Mutex<BTreeSet<Verdict>> = Mutex::new(BTreeSet::new());

/// Verdicts that are exempt from the coverage check, because only a kernel failure or a race
/// between two CPUs can produce them, or they need the host's stack, with which the tier `lan` tests them.
const UNTESTABLE_VERDICTS: [Verdict; 7] = [
    Verdict::TableFull,
    Verdict::EmitFailed,
    Verdict::TupleClash,
    Verdict::FirewallAsked,
    Verdict::FirewallDenied,
    Verdict::FirewallHeld,
    Verdict::TunnelDenied,
];

#[derive(Clone, Copy)]
struct Test {
    name: &'static str,
    body: fn(),
    runs_in: fn(Variant) -> bool,
}

/// The tests that are registered for this run.
static REGISTERED_TESTS: Mutex<Vec<Test>> = Mutex::new(Vec::new());

/// Begins the definition of a test. `case("…").register(|| …)` adds the test to this run.
fn case(name: &'static str) -> TestName {
    TestName(name)
}

struct TestName(&'static str);

impl TestName {
    fn register(self, body: fn()) {
        self.add_to_run(body, |_| true);
    }

    /// Registers a test that has no meaning in the variants without XDP.
    fn register_for_xdp(self, body: fn()) {
        self.add_to_run(body, Variant::uses_xdp);
    }

    /// Registers a test that takes seconds of CPU time, for its traffic or for loading programs. The variants without the fast path run
    /// it only with `--all`.
    fn register_expensive(self, body: fn()) {
        self.add_to_run(body, |variant| {
            variant.has_fast_path || naru_tests::runs_all_cases()
        });
    }

    /// Registers a test of decisions that all variants share, for the first variant only.
    fn register_once(self, body: fn()) {
        self.add_to_run(body, |variant| variant == Variant::ALL[0]);
    }

    fn add_to_run(self, body: fn(), runs_in: fn(Variant) -> bool) {
        REGISTERED_TESTS.lock().unwrap().push(Test {
            name: self.0,
            body,
            runs_in,
        });
    }
}

/// Returns a trial for each of the tests registered so far in each of `variants`.
fn take_trials(variants: &[Variant]) -> Vec<Trial> {
    let mut tests = mem::take(&mut *REGISTERED_TESTS.lock().unwrap());
    // The tests of one module need the same options. Side by side, each would load a datapath.
    fastrand::Rng::with_seed(0).shuffle(&mut tests);
    let mut trials = Vec::new();
    for &variant in variants {
        let applies = |test: &&Test| (test.runs_in)(variant);
        for &Test { name, body, .. } in tests.iter().filter(applies) {
            trials.push(trials::timed_trial(
                format!("{name} [{variant}]"),
                move || {
                    variants::run_in_variant(name, variant, body);
                    Ok(())
                },
            ));
        }
    }
    trials
}

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Use two threads per core, because the tests wait for the kernel's grace periods. A single-core VM uses
    // one thread, because each additional datapath is slow to load there.
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get());
    if cores > 1 {
        arguments.test_threads.get_or_insert(2 * cores);
    }
    // The pooled datapaths hold more file descriptors than the usual soft limit of 1,024.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace requires root");
    test_node::build_network();
    let is_vm = env::var_os("NARU_KERNEL_GUEST").is_some();
    let is_arm64 = cfg!(target_arch = "aarch64");
    if is_arm64 || naru_tests::runs_all_cases() {
        programs::register_tests();
    }
    // These tests load their own programs, so the variants make no difference to them.
    let mut all_trials = take_trials(&Variant::ALL[..1]);
    // A VM runs only the tests of BPF helpers (FIB lookup, checksums, packet resizing), which may
    // differ between kernel versions. The other tests use only maps, or the same helpers.
    let helper_tests_only = is_vm && !naru_tests::runs_all_cases();
    forward::register_tests();
    ipv6::register_tests();
    // BPF helpers do not depend on the CPU architecture, so an arm64 VM can skip these tests.
    if !(helper_tests_only && is_arm64) {
        refuse::register_tests();
        tunnel::register_tests();
        fragments::register_tests();
    }
    if !helper_tests_only {
        next_hop_cache::register_tests();
        host_flows::register_tests();
        dry_runs::register_tests();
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
        side_interfaces::register_tests();
        slow_answers::register_tests();
        snat_ports::register_tests();
        time_wait::register_tests();
        syn_flood::register_tests();
        attempts::register_tests();
        flow_state::register_tests();
        removed_backends::register_tests();
        retries::register_tests();
        avoidance::register_tests();
        overload::register_tests();
        failed_updates::register_tests();
        stateless_flows::register_tests();
        table_changes::register_tests();
        takeover::register_tests();
        replicas::register_tests();
        port_changes::register_tests();
        port_ranges::register_tests();
        plain_servers::register_tests();
        local_backends::register_tests();
        least_connections::register_tests();
        pod_ip::register_tests();
        common::veths::create_veths();
        internal::register_tests();
    }
    // An emulated CPU is too slow for all variants. The tests of helpers use both hooks in any case.
    all_trials.extend(take_trials(match (is_vm, helper_tests_only) {
        (false, _) => &Variant::ALL,
        (true, false) => &Variant::ALL[..2],
        (true, true) => &Variant::ALL[..1],
    }));
    let has_results_of_skipped_tests = split_runs::load_results();
    let code = trials::run_trials(&arguments, all_trials);
    pool::unload_all();
    split_runs::save_results();
    let ran_all_tests = !helper_tests_only
        && arguments.filter.is_none()
        && (arguments.skip.is_empty() || has_results_of_skipped_tests)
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
