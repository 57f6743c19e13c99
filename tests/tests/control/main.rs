//! The tier `control`: the package's program with the manual's examples, with real servers, and beside the real
//! keepalived and HAProxy. `NARU_OPERATOR_SEEDS=3,17` runs other seeds.
#![allow(clippy::panic, clippy::unwrap_used)]

mod change_over;
mod examples;
mod names;
mod programs;
mod servers;

use std::{env, process::ExitCode};

use libtest_mimic::Arguments;
use naru_tests::{
    naru_binary,
    operator::control::compare_sequence,
    trials::{run_trials, timed_trial},
};

const SEED_COUNT: u64 = 20;
/// The tests mostly wait.
const THREAD_COUNT: usize = 4;

fn main() -> ExitCode {
    let seeds: Vec<u64> = match env::var("NARU_OPERATOR_SEEDS") {
        Ok(seeds) => seeds.split(',').map(|seed| seed.parse().unwrap()).collect(),
        Err(_) => (1..=SEED_COUNT).collect(),
    };
    let mut trials = vec![
        timed_trial(
            "the_manual_replaces_keepalived_and_haproxy",
            change_over::replace_both_programs,
        ),
        timed_trial(
            "the_manual_replaces_keepalived_and_keeps_haproxy",
            change_over::keep_haproxy,
        ),
    ];
    trials.extend(examples::list_trials());
    trials.extend(programs::list_trials());
    trials.extend(servers::list_trials());
    trials.push(timed_trial(
        "a_name_means_what_it_means_to_glibc",
        names::compare_with_glibc,
    ));
    trials.push(timed_trial(
        "a_name_means_the_same_with_lost_late_and_failed_answers",
        names::compare_with_glibc_under_losses,
    ));
    trials.extend(seeds.into_iter().map(|seed| {
        timed_trial(
            format!("naru_does_no_worse_than_the_peers::seed_{seed:02}"),
            move || Ok(compare_sequence(seed, &naru_binary())?),
        )
    }));
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(THREAD_COUNT);
    run_trials(&arguments, trials)
}
