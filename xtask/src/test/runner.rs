//! Runs each test tier with the privileges, environment and arguments that it needs.

use std::{env, ffi::OsString, panic::resume_unwind, thread};

use anyhow::Result;

use super::{
    cargo_test::CargoTest,
    cluster, fresh, fuzz, kernel, lint, raised_findings,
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
            Self::Packet => CargoTest::for_tier(self)?
                .with_root_privileges()
                .with_slow_test_cases(all)
                .run_tests(test_args),
            Self::Model => run_model_tier(all, test_args),
            Self::Lan => run_lan_tier(all, test_args),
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

fn run_lan_tier(all: bool, test_args: &[String]) -> Result<TestResults> {
    if all {
        setup::ensure_prerequisites(&[Task::Ufw])?;
    }
    let bin_dir = host::build_debug_binaries()?;
    let agent_logs = host::target_dir().join("lan-agents.log");
    files::write(&agent_logs, "")?;
    let is_whole_tier = test_args.is_empty();
    let mut test_args = test_args.to_vec();
    test_args.extend(all.then(|| "--include-ignored".to_owned()));
    let mut results = run_lab_tests(!all, LAN_TESTS_PER_TWO_CORES, test_args, |test_args| {
        let mut run = CargoTest::for_tier(TestTier::Lan)?
            .with_root_privileges()
            .with_slow_test_cases(all)
            .with_test_durations();
        run.set_binary_dir(&bin_dir)
            .set_env("NARU_AGENT_LOGS", &agent_logs);
        run.run_tests(test_args)
    })?;
    if is_whole_tier {
        results += raised_findings::check_agent_logs(&files::read(&agent_logs)?)?;
    }
    Ok(results)
}

/// Returns the scenarios that `NARU_SCENARIOS` selects, or else those of `scope`.
fn select_scenarios(scope: TestScope) -> OsString {
    env::var_os(SCENARIOS_VARIABLE).unwrap_or_else(|| match scope {
        TestScope::Usual => "alone,pairs,0-19".into(),
        TestScope::All => "alone,pairs,0-199,overlapping-faults 0-99".into(),
    })
}

/// Returns whether the tier `scenarios` runs only the sample, as in CI.
pub(super) fn runs_scenario_sample(scope: TestScope) -> bool {
    scope == TestScope::Usual && select_scenarios(scope) == "sample"
}

fn run_scenarios_tier(scope: TestScope, test_args: &[String]) -> Result<TestResults> {
    let bin_dir = host::build_debug_binaries()?;
    run_lab_tests(
        runs_scenario_sample(scope),
        SCENARIOS_PER_TWO_CORES,
        test_args.to_vec(),
        |test_args| {
            let mut run = CargoTest::for_tier(TestTier::Scenarios)?.with_root_privileges();
            run.set_binary_dir(&bin_dir)
                .set_env(SCENARIOS_VARIABLE, select_scenarios(scope));
            run.run_tests(test_args)
        },
    )
}

fn run_twins_tier(all: bool, test_args: &[String]) -> Result<TestResults> {
    let (bin_dir, ufw_dir) = (host::build_debug_binaries()?, setup::ufw::package_dir()?);
    run_lab_tests(
        !all,
        TWIN_SEEDS_PER_TWO_CORES,
        test_args.to_vec(),
        |test_args| {
            let mut run = CargoTest::for_tier(TestTier::Twins)?
                .with_root_privileges()
                .with_slow_test_cases(all);
            run.set_binary_dir(&bin_dir)
                .set_env("NARU_UFW_DIR", &ufw_dir);
            run.run_tests(test_args)
        },
    )
}

/// Runs tests that each build a lab, several at a time. If `may_retry` is set, then runs the failed
/// ones again one at a time, so that other tests cannot disturb them.
fn run_lab_tests(
    may_retry: bool,
    tests_per_two_cores: usize,
    mut test_args: Vec<String>,
    run: impl Fn(&[String]) -> Result<TestResults>,
) -> Result<TestResults> {
    if !test_args
        .iter()
        .any(|arg| arg.starts_with("--test-threads"))
    {
        let threads = count_cores() * tests_per_two_cores / 2;
        test_args.push(format!("--test-threads={threads}"));
    }
    let first = run(&test_args)?;
    let to_retry = first.tests_to_retry();
    if to_retry.is_empty() || !may_retry {
        return Ok(first);
    }
    println!("\n==== retrying: {}", to_retry.join(", "));
    let mut retry = TestResults::default();
    // libtest-mimic accepts only one name.
    for name in to_retry {
        retry += run(&["--exact", "--include-ignored", name].map(String::from))?;
    }
    Ok(first.merge_retry(retry))
}
