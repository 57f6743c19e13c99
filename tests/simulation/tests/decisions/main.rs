//! Temporary entry point.
#![allow(clippy::unwrap_used, dead_code, reason = "a test")]

#[path = "../group.rs"]
mod group;

mod agreement;
mod endpoints;
mod failover;
mod floating_addresses;
mod group_changes;
mod links;
mod moving_connections;
mod rivals;
mod routine_changes;
mod single_node;
mod support;
mod suspicion;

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

fn main() -> std::process::ExitCode {
    naru_simulation::run_tests(
        &[
            agreement::TESTS,
            endpoints::TESTS,
            failover::TESTS,
            floating_addresses::TESTS,
            group_changes::TESTS,
            links::TESTS,
            moving_connections::TESTS,
            rivals::TESTS,
            routine_changes::TESTS,
            single_node::TESTS,
            suspicion::TESTS,
        ]
        .concat(),
    )
}
