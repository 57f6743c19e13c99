//! Caches the inputs with which each tier last passed, so that `cargo xtask test` reruns only the
//! tiers that a change can affect, and so that `--all` continues after an interruption.

use std::{env, fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, bail};

use super::{
    cargo_test,
    results::{TestCounts, TestResults},
    tier::TestTier,
};
use crate::{files, host};

/// The SHA-256 digests of everything that a tier's result depends on: its binaries, and the
/// non-Rust files that they may read. The variables that select tests are added as they are.
pub(super) struct TestTierInputDigests {
    digests: String,
    /// The directory with the test counts and digests of the last passing runs.
    cache_dir: PathBuf,
}

// === impl TierInputs ===

impl TestTierInputDigests {
    /// Builds the tier's binaries and hashes its inputs. Returns `None` if the tier has no test
    /// binaries, as with `lint`, or if git cannot list the files.
    pub(super) fn compute(tier: TestTier) -> Result<Option<Self>> {
        if tier.cargo_target_flags()?.is_empty() {
            return Ok(None);
        }
        let git_args = ["ls-files", "-co", "--exclude-standard", "--", ":!*.rs"];
        let mut git = Command::new("git");
        let files = git
            .current_dir(host::workspace_root())
            .args(git_args)
            .output();
        let Some(files) = files.ok().filter(|output| output.status.success()) else {
            return Ok(None);
        };
        let mut paths = cargo_test::build_tier_binaries(tier)?;
        if tier.needs_naru_binaries() {
            let dir = host::build_debug_binaries()?;
            paths.extend(["naru", "naru-lab", "xtask"].map(|name| dir.join(name)));
        }
        // git still lists a file whose deletion has not been committed.
        let files = String::from_utf8_lossy(&files.stdout);
        let files = files.lines().map(|file| host::workspace_root().join(file));
        paths.extend(files.filter(|path| path.is_file()));
        let sums = Command::new("sha256sum").args(paths).output();
        let sums = sums.context("cannot run sha256sum")?;
        if !sums.status.success() {
            bail!("sha256sum: {}", String::from_utf8_lossy(&sums.stderr));
        }
        let variables =
            env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"NARU_"));
        let mut variables: Vec<_> = variables.collect();
        variables.sort();
        Ok(Some(Self {
            digests: format!("{variables:?}\n{}", String::from_utf8_lossy(&sums.stdout)),
            cache_dir: host::target_dir().join("xtask/passed"),
        }))
    }

    /// Returns the counts of the run called `name` if it has passed with these inputs. Otherwise
    /// calls `run`, and remembers its results if no test has failed, not even once.
    pub(super) fn reuse_or_run(
        &self,
        name: &str,
        run: impl FnOnce() -> Result<TestResults>,
    ) -> Result<TestResults> {
        let cache_file = self.cache_dir.join(name);
        let cached = fs::read_to_string(&cache_file).ok();
        if let Some(counts) = cached.and_then(|text| self.parse_if_current(&text)) {
            println!("{name}: nothing has changed since it passed");
            return Ok(counts.into());
        }
        // The run replaces the logs and frames of the remembered one, which `--rest` would otherwise trust.
        files::write(&cache_file, "")?;
        let results = run()?;
        let TestCounts {
            passed,
            failed,
            skipped,
        } = results.counts;
        if failed == 0 && results.flaky_test_outputs.is_empty() {
            files::write(&cache_file, format!("{passed} {skipped}\n{}", self.digests))?;
        }
        Ok(results)
    }

    fn parse_if_current(&self, text: &str) -> Option<TestCounts> {
        let (counts, digests) = text.split_once('\n')?;
        let (passed, skipped) = counts.split_once(' ')?;
        let counts = TestCounts::new(passed.parse().ok()?, 0, skipped.parse().ok()?);
        (digests == self.digests).then_some(counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_reused_only_if_all_its_tests_have_passed_at_once_with_the_same_inputs() {
        let dir = tempfile::tempdir().unwrap();
        let has_run = |digests: &str, name: &str, failed: u32, flaky: &[&str]| {
            let inputs = TestTierInputDigests {
                digests: digests.to_owned(),
                cache_dir: dir.path().to_owned(),
            };
            let mut has_run = false;
            let results = inputs.reuse_or_run(name, || {
                has_run = true;
                Ok(TestResults {
                    counts: TestCounts::new(5, failed, 1),
                    flaky_test_outputs: flaky.iter().map(ToString::to_string).collect(),
                    ..TestResults::default()
                })
            });
            assert_eq!(results.unwrap().counts.passed, 5);
            has_run
        };
        assert!(has_run("a", "lan", 1, &[]));
        assert!(has_run("a", "lan", 0, &["a flaky test"]));
        assert!(has_run("a", "lan", 0, &[]));
        assert!(!has_run("a", "lan", 0, &[]));
        assert!(has_run("a", "all-lan", 0, &[]));
        assert!(has_run("b", "lan", 0, &[]));
        assert!(has_run("c", "lan", 1, &[]));
        assert!(has_run("b", "lan", 0, &[]));
    }
}
