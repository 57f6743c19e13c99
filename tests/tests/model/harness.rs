//! The test harness: runs the regression scenarios, and generates random scenarios until a packet
//! count is reached.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use lb_common::{Hook, Verdict};
use nix::sched::{CloneFlags, unshare};

use crate::{
    common::{node::create_interfaces, variant::Variant, veths::create_veths},
    generate::ScenarioGenerator,
    loaded_program::LoadedProgram,
    reference::state::{COVERAGE_POINTS, INTERNAL_COVERAGE_POINTS, RETRY_COVERAGE_POINTS},
    rng::Rng,
    run::{self, Difference, ScenarioRun},
    scenario::{self, Step},
    shrink::shrink_scenario,
};

/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A run of at least this many packets must produce every reachable verdict and coverage point.
const FULL_COVERAGE_PACKETS: u64 = 200_000;

/// A run with internal clients of at least this many packets must hit all their coverage points.
const INTERNAL_COVERAGE_PACKETS: u64 = 20_000;

/// The parameters of a run of random scenarios.
#[derive(Clone, Copy)]
pub(crate) struct RandomRun {
    pub(crate) seed: u64,
    pub(crate) packets: u64,
    pub(crate) has_internal_clients: bool,
}

/// Verdicts that this test cannot produce: it stays below the refusal rate limit, the SYN flood
/// defence is off, the tables never fill up, no two CPUs race, BPF helpers do not fail, no packet
/// passes netfilter or comes from a socket, and the
/// ARP/NDP responder's deadline never expires.
const UNREACHABLE_VERDICTS: [Verdict; 10] = [
    Verdict::FirewallAsked,
    Verdict::FirewallDenied,
    Verdict::FirewallHeld,
    Verdict::TunnelDenied,
    Verdict::ClaimExpired,
    Verdict::RefusalLimited,
    Verdict::SynFlood,
    Verdict::TableFull,
    Verdict::TupleClash,
    Verdict::EmitFailed,
];

/// The state shared by all model tests: the loaded program.
pub(crate) struct Harness {
    program: LoadedProgram,
}

/// Counts how often each verdict and coverage point occurred during a random run.
#[derive(Default)]
struct Coverage {
    verdict_counts: BTreeMap<(Verdict, Hook), u64>,
    /// Hit counts of the model's coverage points: code paths that verdicts alone do not
    /// distinguish.
    point_counts: BTreeMap<&'static str, u64>,
}

impl Harness {
    /// Creates a network namespace and loads the program. All tests run on the calling thread, the
    /// only one inside that namespace.
    pub(crate) fn new(variant: Variant) -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("cannot create a network namespace; run as root");
        create_interfaces();
        create_veths();
        Self {
            program: LoadedProgram::load(variant),
        }
    }

    /// Returns the harness for `variant`, with empty maps. It is a new one if that variant needs another program.
    pub(crate) fn into_variant(mut self, variant: Variant) -> Self {
        if self.program.variant.has_fast_path != variant.has_fast_path {
            drop(self);
            return Self::new(variant);
        }
        self.program.variant = variant;
        self.program.reset();
        self
    }

    /// Parses and runs one regression scenario.
    pub(crate) fn run_regression_scenario(&mut self, steps: &str) -> Result<(), String> {
        run::run_scenario(&mut self.program, &scenario::parse_scenario(steps))
            .map_err(|difference| describe_difference(&difference))
    }

    /// Runs random scenarios until at least `run.packets` packets have been sent.
    pub(crate) fn run_random_scenarios(&mut self, run: RandomRun) -> Result<(), String> {
        let RandomRun {
            seed,
            packets,
            has_internal_clients,
        } = run;
        println!("seed {seed:#x}, {packets} packets");
        let start = Instant::now();
        let mut last_progress = start;
        let mut sent = 0;
        let mut coverage = Coverage::default();
        for number in 0.. {
            if sent >= packets {
                break;
            }
            let mut generator =
                ScenarioGenerator::new(Rng::for_scenario(seed, number), has_internal_clients);
            let (steps, result) = self.generate_and_run_scenario(&mut generator, &mut coverage);
            sent += steps
                .iter()
                .filter(|step| matches!(step, Step::Packet { .. }))
                .count() as u64;
            match result {
                Ok(()) => {}
                Err(difference) => {
                    println!(
                        "scenario {number} differs after {sent} packets: {}",
                        difference.summary
                    );
                    return Err(self.report_failure(seed, number, steps, difference));
                }
            }
            if last_progress.elapsed() > PROGRESS_INTERVAL {
                last_progress = Instant::now();
                println!(
                    "seed {seed:#x}: {sent} of {packets} packets, {number} scenarios, no difference"
                );
            }
        }
        let elapsed = start.elapsed().as_secs_f64();
        let rate = sent as f64 / elapsed;
        println!(
            "seed {seed:#x}: {sent} packets in {elapsed:.1} s, {rate:.0} per second, no difference"
        );
        println!("{}", format_coverage(&coverage));
        let missing = match has_internal_clients {
            true if sent >= INTERNAL_COVERAGE_PACKETS => {
                let points = [&INTERNAL_COVERAGE_POINTS[..], &RETRY_COVERAGE_POINTS];
                missing_points(&coverage, &points.concat())
            }
            false if sent >= FULL_COVERAGE_PACKETS => [
                missing_verdicts(&coverage, self.program.variant),
                missing_points(&coverage, &COVERAGE_POINTS),
                missing_points(&coverage, &RETRY_COVERAGE_POINTS),
            ]
            .concat(),
            _ => Vec::new(),
        };
        if !missing.is_empty() {
            return Err(format!(
                "seed {seed:#x}: not covered: {}",
                missing.join(", ")
            ));
        }
        Ok(())
    }

    /// Generates and runs one scenario step by step. Returns the steps that were run, and the
    /// result.
    fn generate_and_run_scenario(
        &mut self,
        generator: &mut ScenarioGenerator,
        coverage: &mut Coverage,
    ) -> (Vec<Step>, Result<(), Difference>) {
        let mut run = ScenarioRun::new(&mut self.program, false);
        let length = generator.choose_step_count();
        let mut steps = vec![generator.set_services()];
        loop {
            let Some(step) = steps.last() else {
                unreachable!("a scenario always has a first step")
            };
            match run.run_step(step) {
                Ok(Some(counted)) => *coverage.verdict_counts.entry(counted).or_default() += 1,
                Ok(None) => {}
                Err(error) => return (steps, Err(error)),
            }
            if steps.len() == length {
                for (point, count) in &run.model.coverage {
                    *coverage.point_counts.entry(point).or_default() += count;
                }
                return (steps, run.compare_final_state());
            }
            steps.push(generator.next_step(&run.model));
        }
    }

    /// Minimises a failing scenario, writes a report to the build directory and returns the
    /// report's text.
    fn report_failure(
        &mut self,
        seed: u64,
        number: u64,
        steps: Vec<Step>,
        original_difference: Difference,
    ) -> String {
        let shrunk = shrink_scenario(&mut self.program, steps.clone());
        let (steps, difference) = shrunk.unwrap_or_else(|| {
            println!("the failure did not reproduce; it depends on an earlier scenario");
            (steps, original_difference)
        });
        let steps: Vec<_> = steps.iter().map(Step::to_string).collect();
        let variant = self.program.variant;
        let text = format!(
            "seed {seed:#x}, scenario {number}, {variant}; add it to cases.rs:\n{}\n{}",
            steps.join("\n"),
            describe_difference(&difference),
        );
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("model-{seed:x}.txt"));
        match fs::write(&path, &text) {
            Ok(()) => format!("{text}\nalso in {}", path.display()),
            Err(error) => format!("{text}\n{}: {error}", path.display()),
        }
    }
}

fn describe_difference(difference: &Difference) -> String {
    let Difference {
        step_index,
        summary,
        detail,
    } = difference;
    format!("step {step_index}: {summary}\n{detail}")
}

/// Formats a table of how often each verdict occurred at each hook, and how often each coverage
/// point was hit.
fn format_coverage(coverage: &Coverage) -> String {
    let mut text = String::from("verdicts and coverage points:");
    for ((verdict, hook), count) in &coverage.verdict_counts {
        text += &format!("\n  {:20} {:10} {count:8}", verdict.name(), hook.name());
    }
    for (point, count) in &coverage.point_counts {
        text += &format!("\n  {point:60} {count:8}");
    }
    text
}

/// Returns the names of the verdicts that `variant` can reach and that never occurred.
fn missing_verdicts(coverage: &Coverage, variant: Variant) -> Vec<&'static str> {
    let is_reachable = |verdict: &Verdict| {
        !UNREACHABLE_VERDICTS.contains(verdict)
            && (variant.uses_xdp() || *verdict != Verdict::LeftToTc)
    };
    let has_occurred = |verdict| {
        coverage
            .verdict_counts
            .keys()
            .any(|(counted, _)| *counted == verdict)
    };
    let reachable = Verdict::ALL.iter().copied().filter(is_reachable);
    let missing = reachable.filter(|verdict| !has_occurred(*verdict));
    missing.map(|verdict| verdict.name()).collect()
}

fn missing_points(coverage: &Coverage, points: &[&'static str]) -> Vec<&'static str> {
    let is_missing = |point: &&str| !coverage.point_counts.contains_key(point);
    points.iter().copied().filter(is_missing).collect()
}
