//! Support for test programs that do not use libtest's harness. Reports test durations in libtest's
//! format.

use std::{
    mem,
    process::ExitCode,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use libtest_mimic::{Arguments, Failed, Trial};

/// Durations below this threshold are not reported.
const MIN_REPORTED_DURATION: Duration = Duration::from_millis(500);

/// The name and duration of each finished test that is slow enough to report.
static TEST_DURATIONS: Mutex<Vec<(String, Duration)>> = Mutex::new(Vec::new());

/// Creates a named test that records how long it runs.
pub fn timed_trial(
    name: impl Into<String>,
    test: impl FnOnce() -> Result<(), Failed> + Send + 'static,
) -> Trial {
    let name = name.into();
    Trial::test(name.clone(), move || {
        let started = Instant::now();
        let outcome = test();
        let elapsed = started.elapsed();
        if elapsed >= MIN_REPORTED_DURATION {
            let mut durations = TEST_DURATIONS
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            durations.push((name, elapsed));
        }
        outcome
    })
}

/// Runs the tests, prints the durations of the slow ones and returns the exit code.
pub fn run_trials(arguments: &Arguments, trials: Vec<Trial>) -> ExitCode {
    let conclusion = libtest_mimic::run(arguments, trials);
    let durations = mem::take(
        &mut *TEST_DURATIONS
            .lock()
            .unwrap_or_else(PoisonError::into_inner),
    );
    for (name, elapsed) in durations {
        println!("test {name} ... took <{:.3}s>", elapsed.as_secs_f64());
    }
    conclusion.exit_code()
}

/// Parses a comma-separated list of numbers and inclusive ranges, such as `3,20-29`.
///
/// # Errors
///
/// Names the first part that is not a number.
pub fn parse_number_list(list: &str) -> Result<Vec<u64>, String> {
    let parse = |text: &str| {
        let number = text.trim().parse::<u64>();
        number.map_err(|_| format!("`{text}` is not a number"))
    };
    let mut numbers = Vec::new();
    for item in list.split(',') {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        numbers.extend(parse(first)?..=parse(last)?);
    }
    Ok(numbers)
}
