//! Compares the BPF program with a reference model, packet by packet.
//!
//! Random packets for random services run through the loaded program (BPF_PROG_TEST_RUN) and
//! through [`reference`], which is written from the design and the RFCs and shares no code with the
//! program. The action and the output bytes are compared after every packet. Verdict counters, flow
//! tables and traffic counters are compared after every scenario of a few hundred packets.
//!
//! Besides packets, a scenario contains service changes, ends of drain windows, and flow table
//! scans that make slots stateless. The model takes the maps that the agent writes ([`agent_maps`])
//! as given: the backends in each slot and the set of local backends. It checks how the
//! program uses those maps, including that stateless flows get no flow entry.
//!
//! A failing scenario is minimised, printed in the format of [`cases`], and written to the build
//! directory. Every run prints its seed. `NARU_MODEL_SEED` (decimal, or hexadecimal with `0x`)
//! repeats a run, and `NARU_MODEL_PACKETS` sets the number of packets.
#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)]

mod agent_maps;
mod cases;
#[path = "../common/mod.rs"]
mod common;
mod generate;
mod harness;
mod loaded_program;
mod node;
mod reference;
mod rng;
mod run;
mod scenario;
mod setup;
mod shrink;
mod tables;

use std::{
    env,
    process::ExitCode,
    sync::{Arc, Mutex, PoisonError},
    time::{SystemTime, UNIX_EPOCH},
};

use libtest_mimic::{Arguments, Failed, Trial};
use naru_tests::trials;

use crate::{common::wire, harness::Harness};

/// The seed of the deterministic random run.
const FIXED_SEED: u64 = 0x6e61_7275;
/// The number of packets in the fixed-seed run and in the run that is seeded from the clock.
const PACKET_COUNTS: [u64; 2] = [100_000, 50_000];
/// The number of packets in the fixed-seed run and the clock-seeded run under
/// `cargo xtask test --all`.
const FULL_RUN_PACKET_COUNTS: [u64; 2] = [800_000, 200_000];

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Tests run sequentially, because they share one program, one set of maps and one CPU's
    // counters.
    arguments.test_threads = Some(1);
    let harness = Arc::new(Mutex::new(None));
    let mut trials: Vec<_> = cases::REGRESSION_SCENARIOS
        .iter()
        .map(|(name, steps)| {
            trial_with_harness(&harness, name, |harness| {
                harness.run_regression_scenario(steps)
            })
        })
        .collect();
    for (name, seed, packets) in random_runs() {
        trials.push(trial_with_harness(&harness, name, move |harness| {
            harness.run_random_scenarios(seed, packets)
        }));
    }
    let code = trials::run_trials(&arguments, trials);
    // Dropping the harness removes its pins.
    drop(
        harness
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take(),
    );
    code
}

/// Returns the test name, seed and packet count of each random run.
fn random_runs() -> Vec<(&'static str, u64, u64)> {
    let env_number = |name: &str| {
        let text = env::var(name).ok()?;
        let parsed = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None => text.parse(),
        };
        Some(parsed.unwrap_or_else(|_| panic!("{name}={text} is not a number")))
    };
    let packets = env_number("NARU_MODEL_PACKETS");
    let [fixed_seed_packets, fresh_seed_packets] = if naru_tests::runs_all_cases() {
        FULL_RUN_PACKET_COUNTS
    } else {
        PACKET_COUNTS
    };
    if let Some(seed) = env_number("NARU_MODEL_SEED") {
        let packets = packets.unwrap_or(fixed_seed_packets);
        return vec![(
            "the program matches the model on random packets from NARU_MODEL_SEED",
            seed,
            packets,
        )];
    }
    let time = SystemTime::now().duration_since(UNIX_EPOCH);
    let fresh_seed = time.map_or(0, |time| time.as_nanos() as u64);
    vec![
        (
            "the program matches the model on random packets from a fixed seed",
            FIXED_SEED,
            packets.unwrap_or(fixed_seed_packets),
        ),
        (
            "the program matches the model on random packets from a fresh seed",
            fresh_seed,
            packets.unwrap_or(fresh_seed_packets),
        ),
    ]
}

fn trial_with_harness(
    harness: &Arc<Mutex<Option<Harness>>>,
    name: &str,
    run: impl FnOnce(&mut Harness) -> Result<(), String> + Send + 'static,
) -> Trial {
    let harness = harness.clone();
    trials::timed_trial(name, move || {
        let mut harness = harness.lock().unwrap_or_else(PoisonError::into_inner);
        // Create the harness lazily: loading the program takes a second and needs root.
        run(harness.get_or_insert_with(Harness::new)).map_err(Failed::from)
    })
}
