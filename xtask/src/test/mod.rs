//! `cargo xtask test`: runs the test tiers and prints a summary of their results.

mod cargo_test;
mod cluster;
mod debian;
mod fresh;
pub(crate) mod fuzz;
pub(crate) mod kernel;
pub(crate) mod lint;
mod mechanisms;
mod raised_findings;
mod registry;
mod result_cache;
mod results;
mod retry;
mod runner;
mod tier;
mod vagrant;
mod vm;

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use clap::ValueEnum;

pub(crate) use results::{TestCounts, TestResults};
pub(crate) use tier::{TestScope, TestTier};

use self::{result_cache::TestTierInputDigests, tier::cli_name};
use crate::{
    host,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Without arguments, these run: the tiers unit and simulation, the variant tc/fast of packet, and one test
of lan for each mechanism, as listed in tests/tests/lan/mechanisms.txt. --rest runs the other tests of
packet and lan. A tier that is named runs whole. A tier that has passed with the same programs and files
is not run again, unless it is named. The output ends with the slowest tests, a line for each tier and
each flaky test, and the line `N passed, N failed, N skipped`.

The test programs of packet, model, lan, scenarios and cluster need root, and use sudo if necessary. The
tiers kernel and vm run in virtual machines. Their kernels and disk (about 450 MB) are downloaded once, to
~/.cache/naru. Only --rest retries: up to three failed tests of lan run again, one at a time. One that
passes then is flaky: it fails no run, but its tier is not remembered as passed.

With --all, every tier runs, with its long tests, and the tier kernel runs every
packet case on more kernels. This takes hours. After an interruption, the same command continues with
the tiers and kernels that have not passed. A change of the eBPF programs has to pass it.

The tier scenarios runs every pair of values and some random scenarios, or those that NARU_SCENARIOS
selects, such as `sample`. NARU_KERNELS selects the kernels of the tier kernel, such as `6.1,newest`.

The tier twins runs four seeds, 200 with --all, or those in NARU_TWIN_SEEDS, such as `3,20-29`.

The tier fresh runs the README's commands on the last commit, in a new Debian 13 root. Words after --
select its steps: missing, demo, tests, fallback, install and guest.

The tier vagrant needs root. It installs Vagrant and libvirt into a Debian 12 root in ~/.cache/naru.
Words after -- select its tests: plain and kubeadm.

The tier browser installs Chromium (400 MB).

The first run of the tier cluster builds a control plane from Kubernetes' Go
modules, which takes ten minutes of one core. To use other programs, name their directory in
KUBEBUILDER_ASSETS. The tier conformance runs Kubernetes' own network tests in the same way. Its options:
`cargo xtask test conformance -- --help`. The tier gateway tests the Gateway API in the same way.
The tier differential compares Naru with the kube-proxy of that control plane.

The first run of the tier upgrade builds the latest release from the git
history, and keeps the program in ~/.cache/naru/releases.

Examples:
  cargo xtask test
  cargo xtask test --rest
  cargo xtask test lint unit
  cargo xtask test unit -- maglev    # only tests whose name contains this word
  cargo xtask test conformance -- LoadBalancers";

/// Command-line arguments of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The tiers to run
    #[arg(value_enum, value_name = "TIER")]
    tiers: Vec<TestTier>,
    /// Run every tier, with long tests and all cases on each kernel
    #[arg(long)]
    all: bool,
    /// Run the tests of packet and lan that a run without arguments leaves out
    #[arg(long, conflicts_with_all = ["tiers", "all", "tail"])]
    rest: bool,
    /// Skip a tier that this machine cannot run, instead of failing
    #[arg(long)]
    allow_skip: bool,
    /// Arguments to pass to the test binaries
    #[arg(last = true, value_name = "ARGS")]
    tail: Vec<String>,
}

/// The result and duration of one tier or build step, shown as one line of the summary.
pub(crate) struct TierResult {
    name: String,
    results: TestResults,
    elapsed: Duration,
    /// The time that the tier is expected to stay within. Exceeding it is reported, but is not a
    /// failure.
    time_budget: Option<Duration>,
}

/// The number of slowest tests that the summary lists.
const SLOWEST_TESTS_SHOWN: usize = 10;
/// The time budget for a clean build, excluding downloads.
const BUILD_TIME_BUDGET: Duration = Duration::from_secs(420);

/// Runs `cargo xtask test`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let tiers = match args.scope() {
        _ if !args.tiers.is_empty() => args.tiers.clone(),
        TestScope::All => TestTier::value_variants().to_vec(),
        TestScope::Rest => TestTier::SPLIT.to_vec(),
        TestScope::Quick | TestScope::Usual => TestTier::DEFAULT.to_vec(),
    };
    if !args.allow_skip {
        check_machine(&tiers)?;
    }
    let (tiers, skipped): (Vec<_>, Vec<_>) = tiers
        .into_iter()
        .partition(|tier| !args.allow_skip || can_run(*tier));
    let mut tier_results = Vec::from_iter(build_test_binaries(&tiers)?);
    tier_results.extend(
        skipped.iter().map(|tier| {
            TierResult::measure(cli_name(tier), None, || TestCounts::ONE_SKIPPED.into())
        }),
    );
    tier_results.extend(tiers.iter().map(|tier| {
        let name = cli_name(tier);
        println!("\n==== tier {name}");
        let run = || fail_if_no_test_ran(&name, run_tier_or_reuse_cached_result(*tier, args));
        let is_long =
            args.all || *tier == TestTier::Scenarios && !runner::runs_scenario_sample(args.scope());
        let budget = (!is_long).then(|| tier.time_budget(args.scope()));
        TierResult::measure(&name, budget, run)
    }));
    Ok(print_summary(&tier_results))
}

/// Builds the test binaries of all `tiers` up front, so that build time does not count towards any
/// tier. A build error is only printed here; it becomes a failure when the affected tier runs.
fn build_test_binaries(tiers: &[TestTier]) -> Result<Option<TierResult>> {
    let mut targets = Vec::new();
    for tier in tiers {
        targets.extend(tier.cargo_target_flags()?);
    }
    if targets.is_empty() {
        return Ok(None);
    }
    println!("\n==== build");
    if !host::target_dir().join("debug/naru").exists() {
        host::announce_build("Naru and its tests", 21);
    }
    Ok(Some(TierResult::measure(
        "build",
        Some(BUILD_TIME_BUDGET),
        || {
            let mut build = host::cargo_command("test");
            build.args(["--workspace", "--no-run"]).args(targets);
            let mut build_result = host::run_command(&mut build);
            if tiers.iter().any(|tier| tier.needs_naru_binaries()) {
                build_result = build_result.and_then(|()| host::build_debug_binaries().map(drop));
            }
            if let Err(error) = build_result {
                eprintln!("!!!! {error:#}");
            }
            TestResults::default()
        },
    )))
}

/// Installs what `tiers` need. Fails if this machine cannot run all of them.
fn check_machine(tiers: &[TestTier]) -> Result<()> {
    for tier in tiers {
        if let Some(reason) = tier.unsupported_reason() {
            bail!("the tier {} cannot run: {reason}", cli_name(tier));
        }
    }
    let tasks: Vec<Task> = tiers
        .iter()
        .flat_map(|tier| tier.setup_tasks())
        .copied()
        .collect();
    setup::ensure_prerequisites(&tasks)
}

/// Returns whether this machine can run a tier, and otherwise prints why not.
fn can_run(tier: TestTier) -> bool {
    check_machine(&[tier])
        .inspect_err(|error| eprintln!("!!!! tier {} is skipped: {error:#}", cli_name(&tier)))
        .is_ok()
}

/// Runs a tier, or reuses its last passing result if its inputs are unchanged. Results are reused
/// only without tier names and test arguments.
fn run_tier_or_reuse_cached_result(tier: TestTier, args: &Args) -> Result<TestResults> {
    if !args.tiers.is_empty() || !args.tail.is_empty() {
        return tier.run_tests(args.scope(), &args.tail);
    }
    let inputs = TestTierInputDigests::compute(tier)?;
    let name = |scope: TestScope| format!("{scope:?}-{}", cli_name(&tier)).to_lowercase();
    let reuse_or_run = |scope| match &inputs {
        Some(inputs) => inputs.reuse_or_run(&name(scope), || tier.run_tests(scope, &[])),
        None => tier.run_tests(scope, &[]),
    };
    match (args.scope(), &inputs) {
        // The checks of a whole tier also need the logs and frames that the quick part leaves with these inputs.
        (TestScope::Rest, _) => {
            let quick = reuse_or_run(TestScope::Quick)?;
            let mut results = reuse_or_run(TestScope::Rest)?;
            if quick.counts.failed > 0 {
                results += quick;
            }
            Ok(results)
        }
        // All kernels take hours, so each group is remembered by itself.
        (TestScope::All, Some(inputs)) if tier == TestTier::Kernel => {
            let mut total = TestResults::default();
            for (group, kernels) in kernel::group_all_kernels()? {
                let run = || kernel::run_kernel_tier(kernels, true, &[]);
                total += inputs.reuse_or_run(&format!("{}-{group}", name(TestScope::All)), run)?;
            }
            Ok(total)
        }
        (scope, _) => reuse_or_run(scope),
    }
}

/// Returns a tier's results, counting an error or a run that executed no test as one failure.
pub(crate) fn fail_if_no_test_ran(name: &str, result: Result<TestResults>) -> TestResults {
    match result {
        Ok(results) if results.counts.passed + results.counts.failed > 0 => results,
        Ok(TestResults { counts, .. }) => {
            eprintln!("!!!! tier {name}: no test was executed");
            TestCounts {
                failed: 1,
                ..counts
            }
            .into()
        }
        Err(error) => {
            eprintln!("!!!! tier {name}: {error:#}");
            TestCounts::ONE_FAILED.into()
        }
    }
}

/// Prints the output of failed and flaky tests, the slowest tests, one line per tier, and the
/// totals. Returns a failure exit code if any test failed.
pub(crate) fn print_summary(tier_results: &[TierResult]) -> ExitCode {
    for TierResult { name, results, .. } in tier_results {
        for output in &results.flaky_test_outputs {
            let heading = format!("failed once in tier {name}, and passed when it was run again");
            println!("\n==== {heading}\n{}", output.trim_end());
        }
        for output in &results.failure_outputs {
            println!("\n==== failed in tier {name}\n{}", output.trim_end());
        }
    }
    let slowest = format_slowest_tests(tier_results);
    if !slowest.is_empty() {
        println!("\nthe slowest tests:\n{slowest}");
    }
    let mut total = TestCounts::default();
    for tier in tier_results {
        let count = tier.results.counts;
        total += count;
        println!(
            "{:<10}{:>4} passed{:>5} failed{:>5} skipped{:>8.1} s{}",
            tier.name,
            count.passed,
            count.failed,
            count.skipped,
            tier.elapsed.as_secs_f32(),
            tier.format_flaky_and_slow_notes()
        );
    }
    for TierResult { name, results, .. } in tier_results {
        for test in results.flaky_test_names() {
            println!("FLAKY in tier {name}: {test}");
        }
    }
    println!(
        "{} passed, {} failed, {} skipped",
        total.passed, total.failed, total.skipped
    );
    match total.failed {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

/// Formats the slowest tests of all tiers, one per line, slowest first.
fn format_slowest_tests(tier_results: &[TierResult]) -> String {
    let times = tier_results.iter().flat_map(|tier| {
        let times = tier.results.durations.iter();
        times.map(|(elapsed, test)| (elapsed, &tier.name, test))
    });
    let mut times: Vec<_> = times.collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    let slowest = times.into_iter().take(SLOWEST_TESTS_SHOWN);
    slowest
        .map(|(elapsed, name, test)| {
            format!("{:>8.1} s  {name:<10}{test}\n", elapsed.as_secs_f32())
        })
        .collect()
}

// === impl Args ===

impl Args {
    fn scope(&self) -> TestScope {
        if self.all {
            TestScope::All
        } else if self.rest {
            TestScope::Rest
        } else if self.tiers.is_empty() && self.tail.is_empty() {
            TestScope::Quick
        } else {
            TestScope::Usual
        }
    }
}

// === impl TierResult ===

impl TierResult {
    /// Calls `run`, and records its results and its duration.
    pub(crate) fn measure(
        name: impl Into<String>,
        time_budget: Option<Duration>,
        run: impl FnOnce() -> TestResults,
    ) -> Self {
        let started = Instant::now();
        Self {
            name: name.into(),
            results: run(),
            elapsed: started.elapsed(),
            time_budget,
        }
    }

    /// Returns the suffix of the summary line, which reports tests that passed only on retry and an
    /// exceeded time budget.
    fn format_flaky_and_slow_notes(&self) -> String {
        let mut suffix = String::new();
        let flaky = self.results.flaky_test_outputs.len();
        if flaky > 0 {
            suffix += &format!(", {flaky} passed only on retry");
        }
        if let Some(budget) = self.time_budget.filter(|budget| self.elapsed > *budget) {
            suffix += &format!(", more than its budget of {} s", budget.as_secs());
        }
        suffix
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tier_result(elapsed: u64, times: &[(u64, &str)]) -> TierResult {
        let seconds = Duration::from_secs;
        let times = times
            .iter()
            .map(|(s, name)| (seconds(*s), name.to_string()));
        TierResult {
            name: "lan".into(),
            results: TestResults {
                durations: times.collect(),
                ..TestResults::default()
            },
            elapsed: seconds(elapsed),
            time_budget: Some(seconds(60)),
        }
    }

    #[test]
    fn test_summary_lists_the_slowest_tests_of_all_test_tiers_slowest_first() {
        let many: Vec<_> = (1..=SLOWEST_TESTS_SHOWN as u64)
            .map(|s| (s, "quick"))
            .collect();
        let text = format_slowest_tests(&[tier_result(1, &many), tier_result(1, &[(70, "slow")])]);
        assert_eq!(text.lines().count(), SLOWEST_TESTS_SHOWN);
        assert!(text.starts_with("    70.0 s  lan       slow\n"), "{text}");
        assert!(!text.contains(" 1.0 s"), "{text}");
    }

    #[test]
    fn test_summary_flags_a_test_tier_as_slow_only_if_it_exceeds_its_time_budget() {
        assert_eq!(tier_result(60, &[]).format_flaky_and_slow_notes(), "");
        assert!(
            tier_result(61, &[])
                .format_flaky_and_slow_notes()
                .contains("60 s")
        );
    }

    #[test]
    fn a_test_tier_that_executes_no_test_counts_as_failed() {
        let count = |passed, skipped| {
            let results = TestCounts::new(passed, 0, skipped).into();
            fail_if_no_test_ran("unit", Ok(results)).counts
        };
        assert_eq!(count(0, 0), TestCounts::ONE_FAILED);
        assert_eq!(count(0, 2), TestCounts::new(0, 1, 2));
        assert_eq!(count(2, 0), TestCounts::new(2, 0, 0));
    }
}
