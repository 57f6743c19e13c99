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
//! Every test runs in each [`Variant`], with the same seed. Some runs add internal clients, whose
//! packets enter at the veths of pods and at the node veth.
//!
//! A failing scenario is minimised, printed in the format of [`cases`], and written to the build
//! directory. Every run prints its seed. `NARU_MODEL_SEED` (decimal, or hexadecimal with `0x`)
//! selects another, and `NARU_MODEL_PACKETS` sets the number of packets.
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
mod verified_checksum;

use std::{
    env,
    process::ExitCode,
    sync::{Arc, Mutex, PoisonError},
};

use libtest_mimic::{Arguments, Failed, Trial};
use naru_tests::trials;

use crate::{
    common::{variant::Variant, wire},
    harness::{Harness, RandomRun},
};

/// The seeds of the random runs. They are fixed, so that a commit passes either always or never.
const SEEDS: [(&str, u64); 2] = [
    ("the first seed", 0x6e61_7275),
    ("the second seed", 0x6665_7272),
];
/// The number of packets in each variant for each of the seeds, first without internal clients and then
/// with them.
const PACKET_COUNTS: [[u64; 2]; 2] = [[25_000, 10_000], [20_000, 5_000]];
/// The numbers of packets under `cargo xtask test --all`.
const FULL_RUN_PACKET_COUNTS: [[u64; 2]; 2] = [[400_000, 100_000], [200_000, 50_000]];

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Tests run sequentially, because they share one program, one set of maps and one CPU's
    // counters.
    arguments.test_threads = Some(1);
    let harness = Arc::new(Mutex::new(None));
    let random_runs = random_runs();
    let mut trials = Vec::new();
    for variant in Variant::ALL {
        for (name, steps) in cases::REGRESSION_SCENARIOS {
            trials.push(trial_with_harness(&harness, name, variant, |harness| {
                harness.run_regression_scenario(steps)
            }));
        }
        for (name, run) in random_runs.clone() {
            trials.push(trial_with_harness(
                &harness,
                &name,
                variant,
                move |harness| harness.run_random_scenarios(run),
            ));
        }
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

/// Returns the test name and the parameters of each random run.
fn random_runs() -> Vec<(String, RandomRun)> {
    let env_number = |name: &str| {
        let text = env::var(name).ok()?;
        let parsed = match text.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16),
            None => text.parse(),
        };
        Some(parsed.unwrap_or_else(|_| panic!("{name}={text} is not a number")))
    };
    let seeds = match env_number("NARU_MODEL_SEED") {
        Some(seed) => vec![("NARU_MODEL_SEED", seed)],
        None => SEEDS.into(),
    };
    let packet_counts = match naru_tests::runs_all_cases() {
        true => FULL_RUN_PACKET_COUNTS,
        false => PACKET_COUNTS,
    };
    let mut runs = Vec::new();
    for (has_internal_clients, counts) in [false, true].into_iter().zip(packet_counts) {
        let clients = if has_internal_clients {
            "internal"
        } else {
            "external"
        };
        for (&(source, seed), packets) in seeds.iter().zip(counts) {
            let name =
                format!("the program matches the model for {clients} clients, with {source}");
            let packets = env_number("NARU_MODEL_PACKETS").unwrap_or(packets);
            runs.push((
                name,
                RandomRun {
                    seed,
                    packets,
                    has_internal_clients,
                },
            ));
        }
    }
    runs
}

fn trial_with_harness(
    harness: &Arc<Mutex<Option<Harness>>>,
    name: &str,
    variant: Variant,
    run: impl FnOnce(&mut Harness) -> Result<(), String> + Send + 'static,
) -> Trial {
    let harness = harness.clone();
    trials::timed_trial(format!("{name} [{variant}]"), move || {
        let mut harness = harness.lock().unwrap_or_else(PoisonError::into_inner);
        // Create the harness lazily: loading the program takes a second and needs root.
        let in_variant = match harness.take() {
            Some(harness) => harness.into_variant(variant),
            None => Harness::new(variant),
        };
        run(harness.insert(in_variant)).map_err(Failed::from)
    })
}
