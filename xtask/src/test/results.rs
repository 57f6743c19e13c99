//! Counts of tests, and reading them off the output of test programs.

use std::{ops::AddAssign, time::Duration};

/// How many tests ended in which way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Count {
    pub(crate) passed: u32,
    pub(crate) failed: u32,
    pub(crate) skipped: u32,
}

/// Lines kept of what one failed test has said.
const KEPT: usize = 60;

/// How the tests of a tier ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) count: Count,
    /// What each failed test has said.
    pub(crate) failures: Vec<String>,
    /// What those said that failed once and passed when they were run again.
    pub(crate) once: Vec<String>,
    /// How long tests took, where their programs tell.
    pub(crate) times: Vec<(Duration, String)>,
}

/// Reads the output of libtest and what imitates it, line by line.
#[derive(Default)]
pub(crate) struct Reader {
    tally: Tally,
    /// A program has announced its tests and not yet its result.
    running: bool,
    /// Lines of the last failure that may still be kept, while they are what it has said.
    speaking: usize,
}

// === impl Count ===

impl Count {
    pub(crate) const PASSED: Self = Self::new(1, 0, 0);
    pub(crate) const FAILED: Self = Self::new(0, 1, 0);
    pub(crate) const SKIPPED: Self = Self::new(0, 0, 1);

    pub(super) const fn new(passed: u32, failed: u32, skipped: u32) -> Self {
        Self {
            passed,
            failed,
            skipped,
        }
    }

    /// Reads `test result: ok. 14 passed; 0 failed; 0 ignored; …`.
    fn parse(line: &str) -> Option<Self> {
        let (_, rest) = line
            .trim()
            .strip_prefix("test result: ")?
            .split_once(". ")?;
        let mut count = Self::default();
        for field in rest.split(';') {
            let Some((number, what)) = field.trim().split_once(' ') else {
                continue;
            };
            match what {
                "passed" => count.passed = number.parse().ok()?,
                "failed" => count.failed = number.parse().ok()?,
                "ignored" => count.skipped = number.parse().ok()?,
                _ => {}
            }
        }
        Some(count)
    }
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.failures.extend(other.failures);
        self.once.extend(other.once);
        self.times.extend(other.times);
    }
}

impl From<Count> for Tally {
    fn from(count: Count) -> Self {
        Self {
            count,
            ..Self::default()
        }
    }
}

// === impl Reader ===

impl Reader {
    pub(crate) fn line(&mut self, line: &str) {
        self.listen(line);
        self.tally.times.extend(time(line));
        if let Some(count) = Count::parse(line) {
            self.tally.count += count;
            self.running = false;
        } else if announces(line) {
            self.close();
            self.running = true;
        }
    }

    /// The sum, given whether cargo was content with all of its programs.
    ///
    /// A program that ended without a result has crashed, and a cargo that failed without
    /// a failed test could not compile or start one: each counts as a failure.
    pub(crate) fn finish(mut self, success: bool) -> Tally {
        self.close();
        if !success && self.tally.count.failed == 0 {
            self.tally.count += Count::FAILED;
        }
        self.tally
    }

    /// Keeps what comes below `---- name stdout ----`.
    fn listen(&mut self, line: &str) {
        if line.starts_with("---- ") && line.ends_with(" ----") {
            self.tally.failures.push(String::new());
            self.speaking = KEPT;
        } else if line == "failures:" || line.starts_with("test result: ") {
            self.speaking = 0;
        }
        let said = self.tally.failures.last_mut();
        if let Some(said) = said.filter(|_| self.speaking > 0) {
            self.speaking -= 1;
            *said += &format!("{line}\n");
        }
    }

    fn close(&mut self) {
        if self.running {
            self.tally.count += Count::FAILED;
            self.running = false;
        }
    }
}

/// Reads `test NAME ... ok <1.234s>`.
fn time(line: &str) -> Option<(Duration, String)> {
    let (test, time) = line.strip_prefix("test ")?.rsplit_once(" <")?;
    let seconds = time.strip_suffix("s>")?.parse().ok()?;
    let (name, _) = test.rsplit_once(" ... ")?;
    Some((Duration::try_from_secs_f64(seconds).ok()?, name.to_owned()))
}

/// Whether a line is `running 3 tests`.
fn announces(line: &str) -> bool {
    let number = line.strip_prefix("running ").and_then(|rest| {
        let (number, what) = rest.split_once(' ')?;
        ["test", "tests"].contains(&what).then_some(number)
    });
    number.is_some_and(|it| it.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tally(text: &str, success: bool) -> Tally {
        let mut reader = Reader::default();
        text.lines().for_each(|line| reader.line(line));
        reader.finish(success)
    }

    #[test]
    fn what_failed_tests_said_is_kept() {
        let text = "running 2 tests\ntest a ... FAILED\ntest b ... FAILED\n\nfailures:\n\n\
            ---- a stdout ----\nleft is not right\n\n---- b stdout ----\nno\n\n\
            failures:\n    a\n    b\n\ntest result: FAILED. 0 passed; 2 failed; 0 ignored;\n";
        let kept = [
            "---- a stdout ----\nleft is not right\n\n",
            "---- b stdout ----\nno\n\n",
        ];
        assert_eq!(tally(text, false).failures, kept);
    }

    #[test]
    fn times_are_read_where_they_are_told() {
        let text = "test a b ... ok <1.250s>\ntest c ... ok\ntest d ... FAILED <0.5s>\n";
        let times = [(1250, "a b"), (500, "d")];
        let times = times.map(|(ms, name)| (Duration::from_millis(ms), name.to_owned()));
        assert_eq!(tally(text, true).times, times);
    }

    #[test]
    fn results_of_all_programs_are_counted() {
        let several = "\nrunning 2 tests\ntest a ... ok\ntest b ... ok\n\n\
            test result: ok. 2 passed; 0 failed; 1 ignored; 0 measured; 3 filtered out; finished in 0.01s\n\
            \nrunning 1 test\ntest c ... FAILED\n\n\
            test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s\n";
        // A crash is a failure beside the results of others.
        let crash = "running 3 tests\ntest a ... ok\n\
            running 1 test\ntest b ... ok\n\ntest result: ok. 1 passed; 0 failed; 0 ignored;\n";
        for (text, success, expected) in [
            (several, false, Count::new(2, 1, 1)),
            (crash, false, Count::new(1, 1, 0)),
            // What does not compile says nothing.
            ("", false, Count::FAILED),
            ("", true, Count::default()),
        ] {
            assert_eq!(tally(text, success).count, expected, "{text}");
        }
    }
}
