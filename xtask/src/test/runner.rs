//! Runs each test tier with the privileges, environment and arguments that it needs.

use std::{env, ffi::OsString, panic::resume_unwind, path::PathBuf, thread};

use anyhow::Result;

use super::{
    cargo_test::CargoTest,
    cluster, fresh, fuzz, kernel, lint, mechanisms, raised_findings,
    results::TestResults,
    tier::{TestScope, TestTier},
    vagrant, vm,
};
use crate::{
    arch::Arch,
    files,
    host::{self, count_cores},
    image, past_commits,
    setup::{self, Task},
};

const SCENARIOS_VARIABLE: &str = "NARU_SCENARIOS";
/// The end of the names of the packet tests that run without arguments. The lab's agents use this variant.
const QUICK_PACKET_VARIANT: &str = "[tc/fast]";
/// The tests of `lan` mostly wait, and the lab limits how many of their agents start at once.
const LAN_TESTS_PER_TWO_CORES: usize = 8;
/// Scenarios send traffic all the time. More of them would starve the agents, which then miss the deadlines
/// of gossip and of `naru status`.
const SCENARIOS_PER_TWO_CORES: usize = 3;
/// The twins mostly wait for the requests that a firewall drops.
const TWIN_SEEDS_PER_TWO_CORES: usize = 4;

impl TestTier {
    /// Returns the reason why this machine cannot run the tier even with all prerequisites
    /// installed, or `None` if it can.
    pub(super) fn unsupported_reason(self) -> Option<&'static str> {
        match self {
            Self::Kernel | Self::Vm | Self::Vagrant | Self::Fresh => kernel::unsupported_reason(),
            _ => None,
        }
    }

    /// Runs the tier and echoes its output. `test_args` is passed to the test binaries.
    pub(crate) fn run_tests(self, scope: TestScope, test_args: &[String]) -> Result<TestResults> {
        let all = scope == TestScope::All;
        match self {
            Self::Lint => Ok(lint::run_all_checks().into()),
            Self::Unit => CargoTest::for_tier(self)?
                .with_slow_test_cases(all)
                .with_test_durations()
                .run_tests(test_args),
            // Thousands of seeds repay the optimized build.
            Self::Simulation if all => {
                CargoTest::new(["--profile", "simulation", "--test", "simulation"])
                    .with_slow_test_cases(all)
                    .run_tests(test_args)
            }
            Self::Simulation => CargoTest::for_tier(self)?.run_tests(test_args),
            Self::Packet => run_packet_tier(scope, test_args),
            Self::Model => run_model_tier(all, test_args),
            Self::Lan => run_lan_tier(scope, test_args),
            Self::Scenarios => run_scenarios_tier(scope, test_args),
            Self::Twins => run_twins_tier(all, test_args),
            Self::Browser | Self::Soak => {
                let bin_dir = host::build_debug_binaries()?;
                let mut run = CargoTest::for_tier(self)?
                    .with_root_privileges()
                    .with_test_durations();
                run.set_binary_dir(&bin_dir);
                run.run_tests(test_args)
            }
            Self::Control => {
                let bin_dir = host::build_debug_binaries()?;
                let naru = Arch::HOST.build_static_naru(image::UNPUBLISHED_REPOSITORY)?;
                let mut run = CargoTest::for_tier(self)?.with_root_privileges();
                run.set_binary_dir(&bin_dir).set_env("NARU_BIN", naru);
                run.run_tests(test_args)
            }
            Self::Cluster => cluster::run_cluster_tier(test_args),
            Self::Conformance => cluster::run_conformance_tier(test_args),
            Self::Differential => cluster::run_differential_tier(test_args),
            Self::Gateway => cluster::run_gateway_tier(test_args),
            Self::Upgrade => {
                let bin_dir = host::build_debug_binaries()?;
                let mut run = CargoTest::for_tier(self)?
                    .with_root_privileges()
                    .with_test_durations();
                run.set_binary_dir(&bin_dir).set_env(
                    "NARU_LATEST_RELEASE",
                    past_commits::ensure_latest_release()?,
                );
                // Runs the tests serially: starting agents saturates the CPUs, which would delay
                // another test's gossip.
                run.run_tests(&[&["--test-threads=1".to_owned()], test_args].concat())
            }
            Self::Fuzz => fuzz::run_fuzz_tier().map(Into::into),
            Self::Kernel => kernel::run_kernel_tier(kernel::select_kernels(scope)?, all, test_args),
            Self::Fresh => fresh::run_fresh_tier(test_args),
            Self::Vm => vm::run_vm_tier(test_args),
            Self::Vagrant => vagrant::run_vagrant_tier(test_args),
        }
    }
}

/// Runs the test binaries of the `model` tier in parallel, because each uses only one core.
fn run_model_tier(all: bool, test_args: &[String]) -> Result<TestResults> {
    let run = |program| {
        let run = CargoTest::new(["--test", program])
            .with_root_privileges()
            .with_slow_test_cases(all);
        run.run_tests(test_args)
    };
    thread::scope(|scope| {
        let programs = TestTier::Model.hardcoded_test_binary_names().iter();
        let runs: Vec<_> = programs
            .map(|program| scope.spawn(move || run(program)))
            .collect();
        let mut total = TestResults::default();
        for run in runs {
            total += run.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        Ok(total)
    })
}

/// Returns the path of a file that a run of `scope` leaves for later checks. It lies beside the result cache,
/// because a remembered run stands for its files too.
fn record_path(scope: TestScope, name: &str) -> PathBuf {
    let name = format!("{scope:?}-{name}").to_lowercase();
    host::target_dir().join("xtask/passed").join(name)
}

fn run_packet_tier(scope: TestScope, test_args: &[String]) -> Result<TestResults> {
    let mut run = CargoTest::for_tier(TestTier::Packet)?
        .with_root_privileges()
        .with_slow_test_cases(scope == TestScope::All);
    let quick_results = record_path(TestScope::Quick, "packet.frames");
    match scope {
        TestScope::Quick => {
            // A file that the test program created would belong to root.
            files::write(&quick_results, "")?;
            run.set_env("NARU_SAVE_PACKET_RESULTS", quick_results);
            run.run_tests(&[QUICK_PACKET_VARIANT.to_owned()])
        }
        TestScope::Rest => {
            run.set_env("NARU_LOAD_PACKET_RESULTS", quick_results);
            run.run_tests(&["--skip", QUICK_PACKET_VARIANT].map(String::from))
        }
        TestScope::Usual | TestScope::All => run.run_tests(test_args),
    }
}

fn run_lan_tier(scope: TestScope, test_args: &[String]) -> Result<TestResults> {
    let all = scope == TestScope::All;
    if all {
        setup::ensure_prerequisites(&[Task::Ufw])?;
    }
    let bin_dir = host::build_debug_binaries()?;
    let log_path = |scope| record_path(scope, "lan.log");
    files::write(&log_path(scope), "")?;
    let run = |test_args: &[String]| {
        let mut run = CargoTest::for_tier(TestTier::Lan)?
            .with_root_privileges()
            .with_slow_test_cases(all)
            .with_test_durations();
        run.set_binary_dir(&bin_dir)
            .set_env("NARU_AGENT_LOGS", log_path(scope));
        run.run_tests(&add_thread_count(test_args, LAN_TESTS_PER_TWO_CORES))
    };
    let exact = ["--exact".to_owned()];
    match scope {
        TestScope::Quick => {
            let tests = mechanisms::list_tests()?;
            let results = run(&[&exact[..], &tests].concat())?;
            Ok(mechanisms::fail_unless_all_ran(&tests, results))
        }
        TestScope::Rest => {
            let tests = mechanisms::list_tests()?;
            let skips = Vec::from_iter(tests.iter().map(|test| format!("--skip={test}")));
            let first = run(&[&exact[..], &skips].concat())?;
            let mut results = retry_failed_tests(first, run)?;
            let logs = files::read(&log_path(TestScope::Quick))? + &files::read(&log_path(scope))?;
            results += raised_findings::check_agent_logs(&logs)?;
            Ok(results)
        }
        TestScope::Usual | TestScope::All => {
            let long_tests = Vec::from_iter(all.then(|| "--include-ignored".to_owned()));
            let mut results = run(&[test_args, &long_tests].concat())?;
            if test_args.is_empty() {
                results += raised_findings::check_agent_logs(&files::read(&log_path(scope))?)?;
            }
            Ok(results)
        }
    }
}

/// Returns the scenarios that `NARU_SCENARIOS` selects, or else those of `scope`.
fn select_scenarios(scope: TestScope) -> OsString {
    env::var_os(SCENARIOS_VARIABLE).unwrap_or_else(|| match scope {
        TestScope::Quick | TestScope::Rest | TestScope::Usual => "alone,pairs,0-19".into(),
        TestScope::All => "alone,pairs,0-199,overlapping-faults 0-99".into(),
    })
}

/// Returns whether the tier `scenarios` runs only the sample, as in CI.
pub(super) fn runs_scenario_sample(scope: TestScope) -> bool {
    scope == TestScope::Usual && select_scenarios(scope) == "sample"
}

fn run_scenarios_tier(scope: TestScope, test_args: &[String]) -> Result<TestResults> {
    let bin_dir = host::build_debug_binaries()?;
    let mut run = CargoTest::for_tier(TestTier::Scenarios)?.with_root_privileges();
    run.set_binary_dir(&bin_dir)
        .set_env(SCENARIOS_VARIABLE, select_scenarios(scope));
    run.run_tests(&add_thread_count(test_args, SCENARIOS_PER_TWO_CORES))
}

fn run_twins_tier(all: bool, test_args: &[String]) -> Result<TestResults> {
    let (bin_dir, ufw_dir) = (host::build_debug_binaries()?, setup::ufw::package_dir()?);
    let mut run = CargoTest::for_tier(TestTier::Twins)?
        .with_root_privileges()
        .with_slow_test_cases(all);
    run.set_binary_dir(&bin_dir)
        .set_env("NARU_UFW_DIR", &ufw_dir);
    run.run_tests(&add_thread_count(test_args, TWIN_SEEDS_PER_TWO_CORES))
}

/// Returns `test_args` with the number of tests that run at a time, unless they already set it.
fn add_thread_count(test_args: &[String], tests_per_two_cores: usize) -> Vec<String> {
    let mut test_args = test_args.to_vec();
    if !test_args
        .iter()
        .any(|arg| arg.starts_with("--test-threads"))
    {
        let threads = count_cores() * tests_per_two_cores / 2;
        test_args.push(format!("--test-threads={threads}"));
    }
    test_args
}

/// Runs the failed tests of `first` again one at a time, so that other tests cannot disturb them.
fn retry_failed_tests(
    first: TestResults,
    run: impl Fn(&[String]) -> Result<TestResults>,
) -> Result<TestResults> {
    let to_retry = first.tests_to_retry();
    if to_retry.is_empty() {
        return Ok(first);
    }
    println!("\n==== retrying: {}", to_retry.join(", "));
    let mut retry = TestResults::default();
    for name in to_retry {
        retry += run(&["--exact", name].map(String::from))?;
    }
    Ok(first.merge_retry(retry))
}
