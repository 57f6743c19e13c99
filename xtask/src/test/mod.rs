//! `cargo xtask test`: the tiers, and the account of them.

mod cargo_test;
mod cluster;
mod debian;
pub(crate) mod fuzz;
pub(crate) mod kernel;
pub(crate) mod lint;
mod releases;
mod result_cache;
mod results;
mod retry;
mod runner;
mod tier;
mod vm;

use std::{
    panic::resume_unwind,
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;

pub(crate) use results::{Count, Tally};
pub(crate) use tier::Tier;

use self::{result_cache::Inputs, tier::name};
use crate::{
    host,
    setup::{self, Need, Report},
};

pub(crate) const HELP: &str = "\
Without arguments, the tiers lint, unit, packet, model, lan and kernel run. A tier that has passed
with the same programs and files is not run again, unless it is named. The output ends with the
slowest tests, a line for each tier, and the line `N passed, N failed, N skipped`.

The test programs of packet, model, lan and cluster need root, and use sudo if necessary. The tiers
kernel and vm run in virtual machines. Their kernels and disk (about 450 MB) are downloaded once, to
~/.cache/naru. Up to three failed tests of lan run again, one at a time, and the second result counts.

With --all, long tests run too, the tier kernel runs every packet case on more kernels, and the tiers
vm and fuzz run. This takes much longer. A change of the eBPF programs has to pass it.

The tier browser runs only if it is named. It installs Chromium (400 MB).

The tier cluster runs only if it is named. Its first run builds a control plane from Kubernetes' Go
modules, which takes ten minutes of one core. To use other programs, name their directory in
KUBEBUILDER_ASSETS. The tier conformance runs Kubernetes' own network tests in the same way. Its options:
`cargo xtask test conformance -- --help`. The tier gateway tests the Gateway API in the same way.

The tier upgrade runs only if it is named. Its first run builds the released commits from the git
history, and keeps the programs in ~/.cache/naru/releases.

Examples:
  cargo xtask test
  cargo xtask test lint unit
  cargo xtask test unit -- maglev         only tests with a word in their name
  cargo xtask test conformance -- LoadBalancers";

/// Arguments of `test`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The tiers to run
    #[arg(value_enum, value_name = "TIER")]
    tiers: Vec<Tier>,
    /// Also run long tests, all cases on each kernel, and the tiers vm and fuzz
    #[arg(long)]
    all: bool,
    /// Skip a tier that this machine cannot run, instead of failing
    #[arg(long)]
    allow_skip: bool,
    /// Arguments for the test programs
    #[arg(last = true, value_name = "ARGS")]
    tail: Vec<String>,
}

/// How one tier ended.
pub(crate) struct Line {
    name: String,
    tally: Tally,
    took: Duration,
    /// How long it may take.
    budget: Option<Duration>,
}

/// How many of the slowest tests are told at the end.
const SLOWEST: usize = 10;
/// How long the build may take from nothing, downloads aside.
const BUILD: Duration = Duration::from_secs(420);

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut tiers = args.tiers.clone();
    if tiers.is_empty() {
        tiers.extend(Tier::USUAL);
        if args.all {
            tiers.extend(Tier::LONG);
        }
    }
    let needs: Vec<Need> = tiers
        .iter()
        .flat_map(|tier| tier.needs())
        .copied()
        .collect();
    let report = setup::quietly(&needs)?;
    let mut lines = Vec::new();
    if report.demand(&[Need::Build]).is_ok() {
        lines.extend(build(&tiers)?);
    }
    let ahead = tiers.iter().skip(1).any(|it| *it == Tier::Kernel) && kernel::obstacle().is_none();
    let mut preparing = ahead.then(|| thread::spawn(kernel::prepare));
    lines.extend(tiers.iter().map(|tier| {
        let run = || {
            // Beside guests it would get no time.
            if let Some(thread) = preparing.take_if(|_| *tier == Tier::Kernel) {
                thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            }
            one(*tier, args, &report)
        };
        let budget = (!args.all).then(|| tier.budget());
        Line::of(name(tier), budget, run)
    }));
    Ok(account(&lines))
}

/// Builds what the tiers run, so that each tier's time is its own. Errors are shown here, and
/// count where a tier then cannot run.
fn build(tiers: &[Tier]) -> Result<Option<Line>> {
    let mut targets = Vec::new();
    for tier in tiers {
        targets.extend(tier.targets()?);
    }
    if targets.is_empty() {
        return Ok(None);
    }
    println!("\n==== build");
    Ok(Some(Line::of("build", Some(BUILD), || {
        let mut build = host::cargo("test");
        build.args(["--workspace", "--no-run"]).args(targets);
        let mut built = host::status(&mut build);
        if tiers.iter().any(|tier| tier.runs_programs()) {
            built = built.and_then(|()| host::programs().map(drop));
        }
        if let Err(error) = built {
            eprintln!("!!!! {error:#}");
        }
        Tally::default()
    })))
}

fn one(tier: Tier, args: &Args, report: &Report) -> Tally {
    let name = name(&tier);
    let obstacle = match report.demand(tier.needs()) {
        Ok(()) => tier.obstacle().map(Into::into),
        Err(error) => Some(error.to_string()),
    };
    let Some(reason) = obstacle else {
        println!("\n==== tier {name}");
        return executed(&name, changed(tier, args));
    };
    eprintln!("\n!!!! tier {name} CANNOT RUN: {reason}");
    match args.allow_skip {
        true => Count::SKIPPED.into(),
        false => Count::FAILED.into(),
    }
}

/// Runs a tier, but where everything is to be tested and nothing has changed since this passed.
fn changed(tier: Tier, args: &Args) -> Result<Tally> {
    if args.all || !args.tiers.is_empty() || !args.tail.is_empty() {
        return tier.run(args.all, &args.tail);
    }
    let Some(inputs) = Inputs::of(tier)? else {
        return tier.run(false, &[]);
    };
    if let Some(count) = inputs.passed() {
        println!("nothing has changed since it passed");
        return Ok(count.into());
    }
    let tally = tier.run(false, &[])?;
    inputs.remember(&tally)?;
    Ok(tally)
}

/// A tier in which nothing was tested has not passed.
pub(crate) fn executed(name: &str, result: Result<Tally>) -> Tally {
    match result {
        Ok(tally) if tally.count.passed + tally.count.failed > 0 => tally,
        Ok(Tally { count, .. }) => {
            eprintln!("!!!! tier {name}: no test was executed");
            Count { failed: 1, ..count }.into()
        }
        Err(error) => {
            eprintln!("!!!! tier {name}: {error:#}");
            Count::FAILED.into()
        }
    }
}

/// Prints once more what failed tests said, a line for each tier, and the totals, which
/// decide the exit status.
pub(crate) fn account(lines: &[Line]) -> ExitCode {
    for Line { name, tally, .. } in lines {
        for said in &tally.once {
            let what = format!("failed once in tier {name}, and passed when it was run again");
            println!("\n==== {what}\n{}", said.trim_end());
        }
        for said in &tally.failures {
            println!("\n==== failed in tier {name}\n{}", said.trim_end());
        }
    }
    let slowest = slowest(lines);
    if !slowest.is_empty() {
        println!("\nthe slowest tests:\n{slowest}");
    }
    let mut total = Count::default();
    for line in lines {
        let count = line.tally.count;
        total += count;
        println!(
            "{:<10}{:>4} passed{:>5} failed{:>5} skipped{:>8.1} s{}",
            line.name,
            count.passed,
            count.failed,
            count.skipped,
            line.took.as_secs_f32(),
            line.remarks()
        );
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

/// A line for each of the tests that took longest.
fn slowest(lines: &[Line]) -> String {
    let times = lines.iter().flat_map(|line| {
        let times = line.tally.times.iter();
        times.map(|(took, test)| (took, &line.name, test))
    });
    let mut times: Vec<_> = times.collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    let lines = times.into_iter().take(SLOWEST);
    lines
        .map(|(took, name, test)| format!("{:>8.1} s  {name:<10}{test}\n", took.as_secs_f32()))
        .collect()
}

// === impl Line ===

impl Line {
    /// Runs tests, and takes the time.
    pub(crate) fn of(
        name: impl Into<String>,
        budget: Option<Duration>,
        run: impl FnOnce() -> Tally,
    ) -> Self {
        let started = Instant::now();
        Self {
            name: name.into(),
            tally: run(),
            took: started.elapsed(),
            budget,
        }
    }

    /// How many tests have passed only when they were run again, and whether the tier has outgrown
    /// its budget.
    fn remarks(&self) -> String {
        let mut remarks = String::new();
        let again = self.tally.once.len();
        if again > 0 {
            remarks += &format!(", {again} of them the second time");
        }
        if let Some(budget) = self.budget.filter(|budget| self.took > *budget) {
            remarks += &format!(", more than its budget of {} s", budget.as_secs());
        }
        remarks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(took: u64, times: &[(u64, &str)]) -> Line {
        let seconds = Duration::from_secs;
        let times = times
            .iter()
            .map(|(s, name)| (seconds(*s), name.to_string()));
        Line {
            name: "lan".into(),
            tally: Tally {
                times: times.collect(),
                ..Tally::default()
            },
            took: seconds(took),
            budget: Some(seconds(60)),
        }
    }

    #[test]
    fn the_slowest_tests_are_told_across_tiers() {
        let many: Vec<_> = (1..=SLOWEST as u64).map(|s| (s, "quick")).collect();
        let text = slowest(&[line(1, &many), line(1, &[(70, "slow")])]);
        assert_eq!(text.lines().count(), SLOWEST);
        assert!(text.starts_with("    70.0 s  lan       slow\n"), "{text}");
        assert!(!text.contains(" 1.0 s"), "{text}");
    }

    #[test]
    fn a_tier_that_outgrows_its_budget_is_told_of() {
        assert_eq!(line(60, &[]).remarks(), "");
        assert!(line(61, &[]).remarks().contains("60 s"));
    }

    #[test]
    fn a_tier_without_a_test_has_failed() {
        let count = |passed, skipped| {
            let tally = Count::new(passed, 0, skipped).into();
            executed("unit", Ok(tally)).count
        };
        assert_eq!(count(0, 0), Count::FAILED);
        assert_eq!(count(0, 2), Count::new(0, 1, 2));
        assert_eq!(count(2, 0), Count::new(2, 0, 0));
    }
}
