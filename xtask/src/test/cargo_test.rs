//! Running test programs through cargo, and reading what they say.

use std::{
    ffi::OsStr,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

use super::{
    results::{Reader, Tally},
    tier::Tier,
};
use crate::host::{self, Privilege};

/// Set where test programs are to run all of their cases.
pub(super) const ALL: &str = "NARU_TEST_ALL";

/// A run of a tier's programs. Cargo itself and the compiler never run as root.
pub(crate) struct Run {
    cargo: Command,
    /// What starts the programs.
    runner: Vec<&'static str>,
    /// What the programs are told beside what the user says.
    tail: &'static [&'static str],
}

// === impl Run ===

impl Run {
    pub(crate) fn of(tier: Tier) -> Result<Self> {
        Ok(Self::new(tier.targets()?))
    }

    /// A run of programs that cargo's words name.
    pub(super) fn new(targets: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        let mut cargo = host::cargo("test");
        cargo
            .args(["--workspace", "--no-fail-fast"])
            .args(targets)
            // A new snapshot is for a person to accept, never for a run of the tests to write.
            .env("INSTA_UPDATE", "no");
        Self {
            cargo,
            runner: Vec::new(),
            tail: &[],
        }
    }

    /// Starts the programs as root.
    pub(crate) fn by_root(mut self) -> Self {
        if host::privilege() == Privilege::Sudo {
            self.runner = [&["sudo", "-E"], &self.runner[..]].concat();
        }
        self
    }

    /// Lets the harness of Rust tell times, which it does for a nightly compiler alone: that is
    /// said to the programs and not to cargo, which would compile everything anew.
    pub(crate) fn libtest(mut self) -> Self {
        self.runner.extend(["env", "RUSTC_BOOTSTRAP=1"]);
        self.tail = &["-Zunstable-options", "--report-time"];
        self
    }

    /// Runs all cases where `all` is true, and the usual ones else.
    pub(crate) fn all(mut self, all: bool) -> Self {
        if all {
            self.env(ALL, "1");
        }
        self
    }

    pub(crate) fn env(&mut self, name: &str, value: impl AsRef<OsStr>) -> &mut Self {
        self.cargo.env(name, value);
        self
    }

    /// Tells the programs where the agent and the lab are.
    pub(crate) fn programs(&mut self, dir: &Path) -> &mut Self {
        self.env("NARU_BIN", dir.join("naru"))
            .env("NARU_LAB_BIN", dir.join("naru-lab"))
    }

    pub(crate) fn execute(mut self, tail: &[String]) -> Result<Tally> {
        if !self.runner.is_empty() {
            let runner = self.runner.join(" ");
            let config = format!("target.'cfg(unix)'.runner = '{runner}'");
            self.cargo.args(["--config", &config]);
        }
        self.cargo
            .arg("--")
            .args(self.tail)
            .args(tail)
            .stdout(Stdio::piped());
        let mut child = self.cargo.spawn().context("cannot run `cargo test`")?;
        let Some(output) = child.stdout.take() else {
            bail!("`cargo test` has no output")
        };
        let mut reader = Reader::default();
        for line in BufReader::new(output).split(b'\n') {
            let line = line.context("cannot read the output of `cargo test`")?;
            let line = String::from_utf8_lossy(&line);
            println!("{line}");
            reader.line(&line);
        }
        let status = child.wait().context("cannot wait for `cargo test`")?;
        Ok(reader.finish(status.success()))
    }
}

/// The tier's test programs, built, in the order of their names: cargo tells of them in any.
pub(super) fn executables(tier: Tier) -> Result<Vec<PathBuf>> {
    built(host::cargo("test").arg("--workspace").args(tier.targets()?))
}

/// The programs that a `cargo test` builds.
pub(super) fn built(cargo: &mut Command) -> Result<Vec<PathBuf>> {
    let output = cargo
        .arg("--no-run")
        .arg("--message-format=json-render-diagnostics")
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run `cargo test --no-run`")?;
    if !output.status.success() {
        bail!("the test programs do not build");
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let mut programs: Vec<_> = text.lines().filter_map(executable).collect();
    programs.sort();
    Ok(programs)
}

/// The program that a line of cargo's messages tells of.
fn executable(message: &str) -> Option<PathBuf> {
    let (_, rest) = message.split_once("\"executable\":\"")?;
    let (path, _) = rest.split_once('"')?;
    Some(path.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_in_cargos_messages() {
        let message =
            r#"{"target":{"name":"packet"},"executable":"/t/deps/packet-0af3","fresh":true}"#;
        assert_eq!(executable(message), Some("/t/deps/packet-0af3".into()));
        assert_eq!(executable(r#"{"executable":null}"#), None);
    }
}
