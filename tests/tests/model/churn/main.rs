//! Checks that thousands of connections keep their backends while endpoints are added, removed,
//! drained, failed and reweighted, agents restart, and the VIP moves between nodes.
//!
//! Only the documented guarantee is asserted: a connection that sends at least once in every drain
//! window keeps its backend for as long as that backend exists. Connections outside the guarantee
//! are counted by the reason for their exemption.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod flows;
mod lan;
mod node;
mod rng;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Failed};
use naru_tests::trials;

use crate::{flows::Connections, lan::Lan, rng::Rng};

/// The number of connections that are open at the same time.
const OPEN_CONNECTIONS: usize = 10_000;
/// The number of simultaneously open connections under `cargo xtask test --all`.
const FULL_RUN_OPEN_CONNECTIONS: usize = 100_000;
/// The number of rounds. Each round makes a change and then sends a packet on almost every
/// connection.
const ROUNDS: usize = 12;
/// The number of rounds under `cargo xtask test --all`.
const FULL_RUN_ROUNDS: usize = 24;

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    let name = "active connections keep their backend while endpoints change, agents restart and the VIP moves";
    let trials = vec![trials::timed_trial(name, || {
        run_churn_test().map_err(Failed::from)
    })];
    trials::run_trials(&arguments, trials)
}

/// Returns the random seed: `NARU_CHURN_SEED` if it is set, otherwise a fixed one.
fn choose_seed() -> u64 {
    let from_env = std::env::var("NARU_CHURN_SEED").ok();
    let from_env = from_env.map(|text| text.parse().expect("NARU_CHURN_SEED is a number"));
    from_env.unwrap_or(0x6e61_7275)
}

fn run_churn_test() -> Result<(), String> {
    let seed = choose_seed();
    println!("NARU_CHURN_SEED={seed}");
    let mut rng = Rng::new(seed);
    let (connection_count, rounds) = match naru_tests::runs_all_cases() {
        true => (FULL_RUN_OPEN_CONNECTIONS, FULL_RUN_ROUNDS),
        false => (OPEN_CONNECTIONS, ROUNDS),
    };
    lan::create_network();
    let mut lan = Lan::new();
    let mut flows = Connections::default();
    flows.open_up_to(&mut lan, connection_count)?;
    for round in 0..rounds {
        let changes = lan.apply_random_changes(&mut rng);
        flows.exempt_removed_backends(&lan);
        // About one round in three does not end the drain window, so a window can span several
        // changes.
        let window_ends = !rng.one_in(3);
        flows.abandon_random(&mut rng, connection_count / 20);
        flows.send_and_check_backends(&mut lan, &mut rng, window_ends)?;
        flows.open_up_to(&mut lan, connection_count)?;
        if window_ends {
            lan.end_drain_window();
        }
        println!(
            "{round:2}: {changes}{}",
            if window_ends { "" } else { " …" }
        );
    }
    flows.print_summary();
    lan.forget_previous_owners();
    lan.check_most_slots_are_stateless()
}
