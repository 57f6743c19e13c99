//! The tier `twins`: Naru must leave a host as keepalived and HAProxy do.
//!
//! A seed takes the same steps on two equal sites, of which one runs Naru and the other those two programs, the *peers*.
//! After each step, all requests to the frontends and all other traffic must have the same fate, unless one of the
//! [`exceptions`] applies. After `naru detach`, the hosts must have the same settings.
//!
//! `NARU_TWIN_SEEDS=3,20-29` selects seeds. `NARU_TWIN_STEPS=1,4-6` runs only those steps, to narrow a fault down.
#![allow(clippy::panic, clippy::unwrap_used, reason = "a test")]

mod agents;
mod compare;
mod exceptions;
mod firewall;
mod network;
mod peers;
mod plan;
mod probes;
mod seeds;
mod sequence;
mod settings;
mod twin;
mod worker;

use std::{
    collections::BTreeSet,
    env, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
};

use libtest_mimic::{Arguments, Failed};
use naru_tests::{
    runs_all_cases,
    trials::{parse_number_list, run_trials, timed_trial},
};

use crate::{
    exceptions::{DOCUMENTED, EXCEPTIONS, SETTING_EXCEPTIONS},
    seeds::{ALL_SEEDS, SAMPLE_SEEDS, check_sample},
    sequence::Sequence,
};

const SEEDS_VARIABLE: &str = "NARU_TWIN_SEEDS";
const STEPS_VARIABLE: &str = "NARU_TWIN_STEPS";

fn main() -> ExitCode {
    if env::var_os(worker::WORKER_VARIABLE).is_some() {
        worker::run_worker();
        return ExitCode::SUCCESS;
    }
    let seeds = match read_number_list(SEEDS_VARIABLE) {
        Some(seeds) => seeds,
        None if runs_all_cases() => ALL_SEEDS.collect(),
        None => SAMPLE_SEEDS.into(),
    };
    let mut trials = vec![
        timed_trial(
            "the_manual_lists_exactly_the_exceptions_of_the_test",
            check_manual,
        ),
        timed_trial(
            "the_sample_has_every_kind_of_step_and_both_end_points",
            check_sample,
        ),
    ];
    trials.extend(seeds.into_iter().map(|seed| {
        timed_trial(format!("the_twins_are_equal::seed_{seed:03}"), move || {
            run_seed(seed)
        })
    }));
    run_trials(&Arguments::from_args(), trials)
}

fn read_number_list(variable: &str) -> Option<Vec<u64>> {
    let numbers = parse_number_list(&env::var(variable).ok()?);
    Some(numbers.unwrap_or_else(|error| panic!("{variable}: {error}")))
}

fn check_manual() -> Result<(), Failed> {
    let known = BTreeSet::from_iter(
        EXCEPTIONS
            .map(|(identifier, _)| identifier)
            .into_iter()
            .chain(SETTING_EXCEPTIONS.map(|(identifier, _)| identifier)),
    );
    let documented = BTreeSet::from_iter(DOCUMENTED.keys().copied());
    match Vec::from_iter(known.symmetric_difference(&documented))[..] {
        [] => Ok(()),
        ref odd => Err(format!("only in the test, or only in docs/keepalived.md: {odd:?}").into()),
    }
}

fn run_seed(seed: u64) -> Result<(), Failed> {
    env::var_os("NARU_UFW_DIR").ok_or("NARU_UFW_DIR is not set: run `cargo xtask test twins`")?;
    let (sequence, selected_steps) = (Sequence::generate(seed), read_number_list(STEPS_VARIABLE));
    let is_selected = |index: usize| {
        selected_steps
            .as_ref()
            .is_none_or(|steps| steps.contains(&(index as u64)))
    };
    let faults = match catch_unwind(AssertUnwindSafe(|| {
        compare::compare_twins(&sequence, is_selected)
    })) {
        Ok(report) if report.faults.is_empty() => {
            let (count, [served, shut_out], exceptions) = (
                report.probe_count,
                report.served_and_shut_out,
                report.used_exceptions,
            );
            println!(
                "seed {seed}: {count} requests; frontends served {served} and shut out {shut_out}; exceptions {exceptions:?}"
            );
            return Ok(());
        }
        Ok(report) => {
            let log = format!("{}/twins-{seed}.log", env!("CARGO_TARGET_TMPDIR"));
            fs::write(&log, report.agent_logs)?;
            format!("{}The agents' logs are in {log}\n", report.faults)
        }
        Err(_) => "A step has failed with the panic above.\n".to_owned(),
    };
    let steps = sequence
        .steps
        .iter()
        .enumerate()
        .map(|(index, step)| format!("{index:>4} {step:?}\n"));
    Err(format!(
        "seed {seed}, with the end point {:?}:\n{}{faults}\
         Replay: {SEEDS_VARIABLE}={seed} cargo xtask test twins\n\
         Add {STEPS_VARIABLE}=1,4-6 to run only those steps, and the start and the end.",
        sequence.end_point,
        String::from_iter(steps)
    )
    .into())
}
