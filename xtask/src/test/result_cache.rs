//! Caches the inputs with which each tier last passed, so that `cargo xtask test` reruns only the
//! tiers that a change can affect.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, bail};

use super::{
    cargo_test,
    results::{TestCounts, TestResults},
    tier::{TestTier, cli_name},
};
use crate::{files, host};

/// The SHA-256 digests of everything that a tier's result depends on: its binaries, and the
/// non-Rust files that they may read.
pub(super) struct TestTierInputDigests {
    digests: String,
    /// The file that stores the test counts and digests of the tier's last passing run.
    cache_file: PathBuf,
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
        Ok(Some(Self {
            digests: String::from_utf8_lossy(&sums.stdout).into_owned(),
            cache_file: host::target_dir()
                .join("xtask/passed")
                .join(cli_name(&tier)),
        }))
    }

    /// Returns the test counts of the last passing run, if that run had the same inputs.
    pub(super) fn cached_test_counts(&self) -> Option<TestCounts> {
        let text = fs::read_to_string(&self.cache_file).ok()?;
        let (counts, digests) = text.split_once('\n')?;
        let (passed, skipped) = counts.split_once(' ')?;
        let counts = TestCounts::new(passed.parse().ok()?, 0, skipped.parse().ok()?);
        (digests == self.digests).then_some(counts)
    }

    /// Saves the digests and test counts, unless a test failed.
    pub(super) fn save_if_passed(&self, results: &TestResults) -> Result<()> {
        let counts = results.counts;
        if counts.failed > 0 {
            return Ok(());
        }
        let text = format!("{} {}\n{}", counts.passed, counts.skipped, self.digests);
        files::write(&self.cache_file, text)
    }
}
