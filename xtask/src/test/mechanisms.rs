//! Selects the tests of the tier `lan` that `cargo xtask test` runs: one for each mechanism.

use anyhow::{Context, Result};

use super::results::{TestCounts, TestResults};
use crate::{files, host};

const LIST_PATH: &str = "tests/tests/lan/mechanisms.txt";

/// Returns the full names of the listed tests.
pub(super) fn list_tests() -> Result<Vec<String>> {
    let text = files::read(&host::workspace_root().join(LIST_PATH))?;
    let rows = text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    rows.map(|row| {
        let (_, test) = row
            .split_once('|')
            .with_context(|| format!("{LIST_PATH}: `{row}` is not `MECHANISM | TEST`"))?;
        Ok(test.trim().to_owned())
    })
    .collect()
}

/// Adds a failure to `results` unless each of `tests` has run. libtest accepts a name that matches no test.
pub(super) fn fail_unless_all_ran(tests: &[String], mut results: TestResults) -> TestResults {
    let run_count = (results.counts.passed + results.counts.failed) as usize;
    if run_count == tests.len() {
        return results;
    }
    let has_run = |test: &&str| results.durations.iter().any(|(_, name)| name == test);
    let missing = tests.iter().map(String::as_str);
    let missing = Vec::from_iter(missing.filter(|test| !has_run(test))).join("\n");
    results.counts += TestCounts::ONE_FAILED;
    results.failure_outputs.push(format!(
        "---- every mechanism is tested ----\nEach row of {LIST_PATH} must name a test of its own that is not \
         ignored. These have not run:\n{missing}"
    ));
    results
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_listed_name_that_matches_no_test_is_a_failure() {
        let run_one_test = || TestResults {
            durations: vec![(Duration::ZERO, "bgp::present".to_owned())],
            ..TestCounts::ONE_PASSED.into()
        };
        let tests = ["bgp::present", "bgp::renamed"].map(String::from);
        assert_eq!(
            fail_unless_all_ran(&tests[..1], run_one_test()),
            run_one_test()
        );

        let results = fail_unless_all_ran(&tests, run_one_test());
        assert_eq!(results.counts, TestCounts::new(1, 1, 0));
        assert!(results.failure_outputs[0].ends_with("not run:\nbgp::renamed"));
    }
}
