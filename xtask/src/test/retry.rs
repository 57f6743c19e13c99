//! Retries timing-sensitive tests. A test that may have failed because the machine was busy runs
//! once more on its own, and is reported whether or not it then passes.

use super::results::{TestCounts, TestResults};

/// The maximum number of failed tests that are retried. More failures are unlikely to be caused by
/// machine load.
const MAX_RETRIED_TESTS: usize = 3;

// === impl TestResults ===

impl TestResults {
    /// Returns the names of all failed tests, or no names if the run should not be retried.
    ///
    /// A run is not retried if too many tests failed, or if a failure has no test name, as after a
    /// crash or a build error.
    pub(super) fn tests_to_retry(&self) -> Vec<&str> {
        let names: Vec<_> = self
            .failure_outputs
            .iter()
            .filter_map(|output| failed_test_name(output))
            .collect();
        if names.len() == self.counts.failed as usize && names.len() <= MAX_RETRIED_TESTS {
            names
        } else {
            Vec::new()
        }
    }

    /// Returns the names of the tests that have passed only on retry.
    pub(super) fn flaky_test_names(&self) -> impl Iterator<Item = &str> {
        let outputs = self.flaky_test_outputs.iter();
        outputs.filter_map(|output| failed_test_name(output))
    }

    /// Merges in the results of retrying the failed tests. If all of them passed, they count as
    /// passed and flaky. Otherwise the first run's results are returned unchanged.
    pub(super) fn merge_retry(self, retry: Self) -> Self {
        let TestCounts {
            passed,
            failed,
            skipped,
        } = self.counts;
        if retry.counts.passed != failed || retry.counts.failed > 0 {
            return self;
        }
        Self {
            counts: TestCounts::new(passed + failed, 0, skipped),
            failure_outputs: Vec::new(),
            flaky_test_outputs: self.failure_outputs,
            durations: self.durations,
        }
    }
}

/// Extracts the test name from the `---- name stdout ----` header of a failed test's output.
fn failed_test_name(output: &str) -> Option<&str> {
    let line = output.lines().next()?.strip_prefix("---- ")?;
    line.strip_suffix(" stdout ----")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_results(passed: u32, failed: &[&str]) -> TestResults {
        let failure_output = |name: &&str| format!("---- {name} stdout ----\nno answer\n");
        TestResults {
            counts: TestCounts::new(passed, failed.len() as u32, 1),
            failure_outputs: failed.iter().map(failure_output).collect(),
            ..TestResults::default()
        }
    }

    #[test]
    fn test_that_passes_on_retry_counts_as_passed_and_is_reported_as_flaky() {
        let first = test_results(7, &["a::b", "c"]);
        assert_eq!(first.tests_to_retry(), ["a::b", "c"]);
        let merged = first.merge_retry(test_results(2, &[]));
        assert_eq!(merged.counts, TestCounts::new(9, 0, 1));
        assert!(merged.failure_outputs.is_empty());
        assert!(merged.flaky_test_names().eq(["a::b", "c"]));
    }

    #[test]
    fn test_that_fails_again_or_is_missing_from_the_retry_stays_failed() {
        let first = || test_results(7, &["a::b", "c"]);
        assert_eq!(first().merge_retry(test_results(1, &["c"])), first());
        assert_eq!(first().merge_retry(test_results(1, &[])), first());
    }

    #[test]
    fn no_test_is_retried_after_a_crash_or_more_than_three_failures() {
        let mut crashed = test_results(7, &["a"]);
        crashed.counts.failed += 1;
        assert!(crashed.tests_to_retry().is_empty());
        assert!(
            test_results(1, &["a", "b", "c", "d"])
                .tests_to_retry()
                .is_empty()
        );
        assert!(test_results(1, &[]).tests_to_retry().is_empty());
    }
}
