//! Simulates clients and servers around the loaded program, to check that retries and avoidance never make a
//! restart or an overload worse.
//!
//! A seed gives a [`Scenario`], which runs twice with the same clients: with the default settings, and with
//! `retry: false` as the control. The program selects every backend. `NARU_OVERLOAD_SEEDS=17` replays a seed, and
//! `NARU_OVERLOAD_SEEDS=0-999` runs more. About one seed in 3,000, such as 493, shows a limit of avoidance that
//! docs/failures.md states: queries overload the other servers while one that was away for seconds awaits its try.

mod scenario;
mod simulation;

use std::{env, ops::RangeInclusive};

use self::{
    scenario::{Clients, Scenario},
    simulation::{Outcome, simulate},
};
use crate::prelude::*;

/// The factor by which a server's load may exceed its share.
const MAX_LOAD_FACTOR: f64 = 1.2;

pub(crate) fn register_tests() {
    // Two tests use two cores.
    case("overload: retries fail no more clients and spread them as well, in even seeds")
        .register_once(|| check_seeds(0));
    case("overload: retries fail no more clients and spread them as well, in odd seeds")
        .register_once(|| check_seeds(1));
}

fn select_seeds() -> RangeInclusive<u64> {
    let Ok(text) = env::var("NARU_OVERLOAD_SEEDS") else {
        return 0..=[199, 399][usize::from(naru_tests::runs_all_cases())];
    };
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    first.parse().unwrap()..=last.parse().unwrap()
}

fn check_seeds(parity: u64) {
    let mut reports = Vec::new();
    for seed in select_seeds().filter(|seed| seed % 2 == parity) {
        let scenario = Scenario::generate(seed);
        let [default, control] = [true, false].map(|retries| simulate(&scenario, retries));
        let faults = find_faults(&scenario, &default, &control);
        if !faults.is_empty() {
            reports.push(format!(
                "seed {seed}: {}\n  {scenario:?}",
                faults.join("; ")
            ));
        }
    }
    assert!(reports.is_empty(), "\n{}", reports.join("\n"));
}

/// Returns the tolerance for chance in a count of independent events: three standard deviations, and three events
/// for small counts.
fn tolerate_chance(count: f64) -> f64 {
    count + 3.0 * count.sqrt() + 3.0
}

fn find_faults(scenario: &Scenario, default: &Outcome, control: &Outcome) -> Vec<String> {
    let mut faults = Vec::new();
    if f64::from(default.failures) > tolerate_chance(control.failures.into()) {
        faults.push(format!(
            "{} clients fail, and {} without retries",
            default.failures, control.failures
        ));
    }
    // A pool's load is what it holds at the end.
    let first_period = match scenario.clients {
        Clients::Pooled { .. } => default.loads.len() - 1,
        Clients::Short | Clients::OneQuery => 0,
    };
    for (period, loads) in default.loads.iter().enumerate().skip(first_period) {
        for (server, load) in loads.iter().enumerate() {
            // Least connections gives a server that has just returned more than its share, also without retries.
            let due = load
                .share
                .max(control.loads[period][server].accepted.into());
            if f64::from(load.accepted) > tolerate_chance(due * MAX_LOAD_FACTOR) {
                faults.push(format!(
                    "server {server} gets {} clients in period {period}, for {due:.0} that are due",
                    load.accepted
                ));
            }
        }
    }
    faults
}
