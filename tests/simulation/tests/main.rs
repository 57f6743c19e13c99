//! Tests of the agents' decisions, in the simulation. ARCHITECTURE.md says how to replay a seed.
#![allow(clippy::unwrap_used, reason = "a test")]

mod both_kernels;
mod decisions;
mod group;
mod moves;
mod outages;
mod ownership;
mod power_cuts;
mod traffic;

use std::process::ExitCode;

/// Lists the tests of a module, each with its number of seeds in a default run.
macro_rules! list_tests {
    ($($name:ident: $seed_count:expr,)*) => {
        pub(crate) const TESTS: &[naru_simulation::Test] = &[$(naru_simulation::Test {
            name: concat!(module_path!(), "::", stringify!($name)),
            seed_count: $seed_count,
            run: $name,
        }),*];
    };
}
use list_tests;

fn main() -> ExitCode {
    let decisions = decisions::list_tests();
    naru_simulation::run_tests(
        &[
            moves::TESTS,
            outages::TESTS,
            ownership::TESTS,
            power_cuts::TESTS,
            &decisions,
        ]
        .concat(),
    )
}
