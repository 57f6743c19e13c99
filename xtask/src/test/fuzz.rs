//! `cargo xtask fuzz`: the fuzz targets, each for a bounded time.

use std::{
    fs,
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::{
    Count, Line, account,
    tier::{Tier, name},
};
use crate::{files, host, setup};

pub(crate) const HELP: &str = "\
packet      any frame through the kernel part's parser, rewriters and answers, on the host
manifests   any text as Kubernetes YAML, through to what the maps would hold
control     any bytes at the agent's control socket, and as its reply

Each search begins with the inputs in tests/fuzz/seeds and with those that earlier searches found worth
keeping, in target/fuzz/corpus. `cargo run -p naru-fuzz --example seeds` writes the seeds of packets
anew. An input that fails is kept in tests/fuzz/artifacts and can be run again. The unit tests run the same
targets on the seeds and on random changes of them.

Examples:
  cargo xtask fuzz
  cargo xtask fuzz packet --seconds 3600
  cargo xtask fuzz packet --input tests/fuzz/artifacts/packet/crash-…";

/// For how long the tier runs each target.
const TIER_SECONDS: u32 = 20;
/// In how many pieces the compiler works at a crate. With the usual one the targets are faster, as
/// nothing is inlined across pieces, but cores lie idle for minutes while the agent is compiled.
const CODEGEN_UNITS: &str = "16";
/// Seconds after which a single input counts as a failure.
const INPUT_SECONDS: u32 = 10;

/// Arguments of `fuzz`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The targets to run; all of them by default
    #[arg(value_enum, value_name = "TARGET")]
    targets: Vec<Target>,
    /// How long to run each
    #[arg(long, value_name = "N", default_value_t = 30)]
    seconds: u32,
    /// Run one input instead, for one target
    #[arg(long, value_name = "FILE", conflicts_with = "seconds")]
    input: Option<PathBuf>,
}

/// A fuzz target in `tests/fuzz/fuzz_targets`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Target {
    Packet,
    Manifests,
    Control,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    setup::demand(Tier::Fuzz.needs())?;
    let targets = match &args.targets[..] {
        [] => Target::value_variants(),
        some => some,
    };
    build()?;
    if let Some(input) = &args.input {
        let input =
            fs::canonicalize(input).with_context(|| format!("cannot find {}", input.display()))?;
        for target in targets {
            host::status(cargo("run").arg(name(target)).arg(&input))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let line = |target: &Target| Line::of(name(target), None, || target.run(args.seconds).into());
    let lines: Vec<_> = targets.iter().map(line).collect();
    Ok(account(&lines))
}

/// The tier `fuzz`: every target counts as one test.
pub(crate) fn tier() -> Result<Count> {
    build()?;
    let mut count = Count::default();
    for target in Target::value_variants() {
        count += target.run(TIER_SECONDS);
    }
    Ok(count)
}

fn build() -> Result<()> {
    println!("---- fuzz targets");
    host::status(&mut cargo("build"))
}

/// The command of cargo-fuzz. Without a sanitizer, which would cost more than it finds: all
/// that is read of an input here is read with bounds checks.
///
/// The compiler is the stable one: what cargo-fuzz wants of a nightly, that has as well.
fn cargo(verb: &str) -> Command {
    let mut cargo = host::cargo("fuzz");
    cargo
        .args([verb, "--fuzz-dir", "tests/fuzz", "--features", "libfuzzer"])
        .args(["--sanitizer", "none", "--codegen-units", CODEGEN_UNITS])
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_TARGET_DIR", directory());
    cargo
}

fn directory() -> PathBuf {
    host::target().join("fuzz")
}

// === impl Target ===

impl Target {
    /// Where inputs that mean something are, from the workspace's root.
    fn seeds(self) -> &'static str {
        match self {
            Self::Packet => "tests/fuzz/seeds/packet",
            Self::Manifests => "lb-userspace/tests/golden",
            Self::Control => "tests/fuzz/seeds/control",
        }
    }

    fn run(self, seconds: u32) -> Count {
        let name = name(&self);
        println!("---- fuzz target {name}, {seconds} s");
        let failures = host::root().join("tests/fuzz/artifacts").join(&name);
        let files = || files::list(&failures).unwrap_or_default();
        let before = files();
        let Err(error) = self.search(&name, seconds) else {
            return Count::PASSED;
        };
        eprintln!("!!!! fuzz target {name} failed: {error:#}");
        for file in files().iter().filter(|it| !before.contains(it)) {
            eprintln!(
                "     the input is kept; to run it again:\n     \
                 cargo xtask fuzz {name} --input {}",
                file.display()
            );
        }
        Count::FAILED
    }

    fn search(self, name: &str, seconds: u32) -> Result<()> {
        let corpus = directory().join("corpus").join(name);
        files::make(&corpus)?;
        let mut run = cargo("run");
        run.arg(name)
            .arg(&corpus)
            .args([self.seeds(), "--", "-print_final_stats=1"])
            .arg(format!("-max_total_time={seconds}"))
            .arg(format!("-timeout={INPUT_SECONDS}"));
        host::status(&mut run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_target_that_is_there_is_known_and_has_seeds() {
        let mut known = Vec::new();
        for target in Target::value_variants() {
            let seeds = files::list(&host::root().join(target.seeds())).unwrap();
            assert!(seeds.len() > 3, "{target:?}");
            known.push(format!("{}.rs", name(target)));
        }
        known.sort();
        let there = files::list(&host::root().join("tests/fuzz/fuzz_targets")).unwrap();
        let there: Vec<_> = there.iter().map(|it| files::name(it)).collect();
        assert_eq!(there, known);
    }
}
