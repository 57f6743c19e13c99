//! Test results, and a parser that extracts them from the output of test binaries.

use std::{ops::AddAssign, time::Duration};

/// The numbers of passed, failed and skipped tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TestCounts {
    pub(crate) passed: u32,
    pub(crate) failed: u32,
    pub(crate) skipped: u32,
}

/// The maximum number of output lines stored for each failed test.
const MAX_FAILURE_LINES: usize = 60;

/// The results of a test run: counts, the output of failed tests, and durations.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct TestResults {
    pub(crate) counts: TestCounts,
    /// The captured output of each failed test.
    pub(crate) failure_outputs: Vec<String>,
    /// The output of the first attempt of each test that failed and then passed on retry.
    pub(crate) flaky_test_outputs: Vec<String>,
    /// The duration and name of each test whose harness reports durations.
    pub(crate) durations: Vec<(Duration, String)>,
}

/// A line-by-line parser for the output of libtest and compatible test harnesses.
#[derive(Default)]
pub(crate) struct LibtestParser {
    results: TestResults,
    /// Whether a test binary has printed `running N tests` but not yet its result line.
    awaiting_test_result_line: bool,
    /// The number of further lines to store for the latest failure. Zero outside the output of a
    /// failed test.
    failure_lines_left_to_capture: usize,
}

// === impl TestCounts ===

impl TestCounts {
    pub(crate) const ONE_PASSED: Self = Self::new(1, 0, 0);
    pub(crate) const ONE_FAILED: Self = Self::new(0, 1, 0);
    pub(crate) const ONE_SKIPPED: Self = Self::new(0, 0, 1);

    pub(super) const fn new(passed: u32, failed: u32, skipped: u32) -> Self {
        Self {
            passed,
            failed,
            skipped,
        }
    }

    /// Parses libtest's result line, such as `test result: ok. 14 passed; 0 failed; 0 ignored; …`.
    fn parse_result_line(line: &str) -> Option<Self> {
        let (_, rest) = line
            .trim()
            .strip_prefix("test result: ")?
            .split_once(". ")?;
        let mut counts = Self::default();
        for field in rest.split(';') {
            let Some((number, label)) = field.trim().split_once(' ') else {
                continue;
            };
            match label {
                "passed" => counts.passed = number.parse().ok()?,
                "failed" => counts.failed = number.parse().ok()?,
                "ignored" => counts.skipped = number.parse().ok()?,
                _ => {}
            }
        }
        Some(counts)
    }
}

impl AddAssign for TestCounts {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

impl AddAssign for TestResults {
    fn add_assign(&mut self, other: Self) {
        self.counts += other.counts;
        self.failure_outputs.extend(other.failure_outputs);
        self.flaky_test_outputs.extend(other.flaky_test_outputs);
        self.durations.extend(other.durations);
    }
}

impl From<TestCounts> for TestResults {
    fn from(counts: TestCounts) -> Self {
        Self {
            counts,
            ..Self::default()
        }
    }
}

// === impl LibtestParser ===

impl LibtestParser {
    pub(crate) fn parse_line(&mut self, line: &str) {
        self.capture_failure_output(line);
        self.results.durations.extend(parse_test_duration(line));
        if let Some(counts) = TestCounts::parse_result_line(line) {
            self.results.counts += counts;
            self.awaiting_test_result_line = false;
        } else if is_running_n_tests_line(line) {
            self.count_missing_result_as_failure();
            self.awaiting_test_result_line = true;
        }
    }

    /// Returns the accumulated results. `success` says whether the process that ran the tests
    /// exited successfully.
    ///
    /// Adds a failure for a test binary that ended without a result line, which means that it
    /// crashed. Also adds one if the process failed although no test did, which means that a binary
    /// did not compile or start.
    pub(crate) fn finish(mut self, success: bool) -> TestResults {
        self.count_missing_result_as_failure();
        if !success && self.results.counts.failed == 0 {
            self.results.counts += TestCounts::ONE_FAILED;
        }
        self.results
    }

    /// Stores the lines that follow a `---- name stdout ----` header as that test's failure output.
    fn capture_failure_output(&mut self, line: &str) {
        if line.starts_with("---- ") && line.ends_with(" ----") {
            self.results.failure_outputs.push(String::new());
            self.failure_lines_left_to_capture = MAX_FAILURE_LINES;
        } else if line == "failures:" || line.starts_with("test result: ") {
            self.failure_lines_left_to_capture = 0;
        }
        let output = self.results.failure_outputs.last_mut();
        if let Some(output) = output.filter(|_| self.failure_lines_left_to_capture > 0) {
            self.failure_lines_left_to_capture -= 1;
            *output += &format!("{line}\n");
        }
    }

    fn count_missing_result_as_failure(&mut self) {
        if self.awaiting_test_result_line {
            self.results.counts += TestCounts::ONE_FAILED;
            self.awaiting_test_result_line = false;
        }
    }
}

/// Parses the duration and the test name from a line such as `test NAME ... ok <1.234s>`.
fn parse_test_duration(line: &str) -> Option<(Duration, String)> {
    let (test, time) = line.strip_prefix("test ")?.rsplit_once(" <")?;
    let seconds = time.strip_suffix("s>")?.parse().ok()?;
    let (name, _) = test.rsplit_once(" ... ")?;
    Some((Duration::try_from_secs_f64(seconds).ok()?, name.to_owned()))
}

/// Returns whether a line starts a test binary's run, such as `running 3 tests`.
fn is_running_n_tests_line(line: &str) -> bool {
    let number = line.strip_prefix("running ").and_then(|rest| {
        let (number, noun) = rest.split_once(' ')?;
        ["test", "tests"].contains(&noun).then_some(number)
    });
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_output(text: &str, success: bool) -> TestResults {
        let mut parser = LibtestParser::default();
        text.lines().for_each(|line| parser.parse_line(line));
        parser.finish(success)
    }

    #[test]
    fn output_of_each_failed_test_is_captured() {
        let text = "running 2 tests\ntest a ... FAILED\ntest b ... FAILED\n\nfailures:\n\n\
            ---- a stdout ----\nleft is not right\n\n---- b stdout ----\nno\n\n\
            failures:\n    a\n    b\n\ntest result: FAILED. 0 passed; 2 failed; 0 ignored;\n";
        let expected = [
            "---- a stdout ----\nleft is not right\n\n",
            "---- b stdout ----\nno\n\n",
        ];
        assert_eq!(parse_output(text, false).failure_outputs, expected);
    }

    #[test]
    fn durations_are_parsed_only_for_tests_that_report_one() {
        let text = "test a b ... ok <1.250s>\ntest c ... ok\ntest d ... FAILED <0.5s>\n";
        let times = [(1250, "a b"), (500, "d")];
        let times = times.map(|(ms, name)| (Duration::from_millis(ms), name.to_owned()));
        assert_eq!(parse_output(text, true).durations, times);
    }

    #[test]
    fn test_counts_are_summed_over_binaries_and_a_crash_or_build_error_is_a_failure() {
        let several = "\nrunning 2 tests\ntest a ... ok\ntest b ... ok\n\n\
            test result: ok. 2 passed; 0 failed; 1 ignored; 0 measured; 3 filtered out; finished in 0.01s\n\
            \nrunning 1 test\ntest c ... FAILED\n\n\
            test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s\n";
        // A crashed binary adds one failure to the results of the other binaries.
        let crash = "running 3 tests\ntest a ... ok\n\
            running 1 test\ntest b ... ok\n\ntest result: ok. 1 passed; 0 failed; 0 ignored;\n";
        for (text, success, expected) in [
            (several, false, TestCounts::new(2, 1, 1)),
            (crash, false, TestCounts::new(1, 1, 0)),
            // A compile error produces no test output.
            ("", false, TestCounts::ONE_FAILED),
            ("", true, TestCounts::default()),
        ] {
            assert_eq!(parse_output(text, success).counts, expected, "{text}");
        }
    }
}
