//! Remembers what each tier has passed with, so that a run of everything repeats only what a change
//! can have touched.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context, Result, bail};

use super::{
    cargo_test,
    results::{Count, Tally},
    tier::{Tier, name},
};
use crate::{files, host};

/// Everything that a tier's result depends on, by digest: the programs that run, and the files that
/// are read while they do.
pub(super) struct Inputs {
    digests: String,
    /// Where those of the last success are.
    path: PathBuf,
}

// === impl Inputs ===

impl Inputs {
    /// Gives `None` where the tier judges the sources, or where git cannot list them.
    pub(super) fn of(tier: Tier) -> Result<Option<Self>> {
        if tier.targets()?.is_empty() {
            return Ok(None);
        }
        let listed = ["ls-files", "-co", "--exclude-standard", "--", ":!*.rs"];
        let mut git = Command::new("git");
        let files = git.current_dir(host::root()).args(listed).output();
        let Some(files) = files.ok().filter(|it| it.status.success()) else {
            return Ok(None);
        };
        let mut paths = cargo_test::executables(tier)?;
        if tier.runs_programs() {
            let dir = host::programs()?;
            paths.extend(["naru", "naru-lab", "xtask"].map(|it| dir.join(it)));
        }
        // A file that is deleted and not yet committed is still listed.
        let files = String::from_utf8_lossy(&files.stdout);
        let files = files.lines().map(|file| host::root().join(file));
        paths.extend(files.filter(|path| path.is_file()));
        let sums = Command::new("sha256sum").args(paths).output();
        let sums = sums.context("cannot run sha256sum")?;
        if !sums.status.success() {
            bail!("sha256sum: {}", String::from_utf8_lossy(&sums.stderr));
        }
        Ok(Some(Self {
            digests: String::from_utf8_lossy(&sums.stdout).into_owned(),
            path: host::target().join("xtask/passed").join(name(&tier)),
        }))
    }

    /// How many tests have passed with the same inputs, if all did.
    pub(super) fn passed(&self) -> Option<Count> {
        let text = fs::read_to_string(&self.path).ok()?;
        let (count, digests) = text.split_once('\n')?;
        let (passed, skipped) = count.split_once(' ')?;
        let count = Count::new(passed.parse().ok()?, 0, skipped.parse().ok()?);
        (digests == self.digests).then_some(count)
    }

    /// Remembers a result in which nothing has failed.
    pub(super) fn remember(&self, tally: &Tally) -> Result<()> {
        let count = tally.count;
        if count.failed > 0 {
            return Ok(());
        }
        let text = format!("{} {}\n{}", count.passed, count.skipped, self.digests);
        files::write(&self.path, text)
    }
}
