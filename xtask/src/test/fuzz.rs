//! `cargo xtask fuzz`: runs each fuzz target for a limited time.

use std::{
    fs,
    path::PathBuf,
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::{
    TestCounts, TierResult, print_summary,
    tier::{TestTier, cli_name},
};
use crate::{files, host, setup};

pub(crate) const HELP: &str = "\
packet      any frame through the kernel part's parser, rewriters and answers, on the host
manifests   any text as Kubernetes YAML, through to what the maps would hold
control     any bytes at the agent's control socket, and as its reply
bgp         any bytes as the stream from a BGP peer
bfd         any bytes as a BFD control packet
dhcp        any bytes as a DHCP server's reply
gossip      any bytes as a gossip datagram, a member's state and a datagram of flow replication
config      any bytes as a configuration file, through to what the maps would hold
flags       any three lines as --vip, --backend and --health-check
resolver    any text as /etc/resolv.conf
neighbours  any frame through the agent's parsers of ARP and NDP
rules       any bytes as a rule of nftables and as a table of iptables-legacy
kernel      any bytes as notifications of rtnetlink, as a conntrack entry and as BTF

Each search begins with the inputs in tests/fuzz/seeds and with those that earlier searches found worth
keeping, in target/fuzz/corpus. `cargo run -p naru-fuzz --example seeds` writes the seeds of packets
anew. An input that fails is kept in tests/fuzz/artifacts and can be run again. The unit tests run the same
targets on the seeds and on random changes of them.

Examples:
  cargo xtask fuzz
  cargo xtask fuzz packet --seconds 3600
  cargo xtask fuzz packet --input tests/fuzz/artifacts/packet/crash-*";

/// The number of seconds for which the `fuzz` tier runs each target.
const TIER_SECONDS_PER_TARGET: u32 = 20;
/// The number of codegen units per crate. cargo-fuzz's default of one gives faster targets, because
/// nothing is inlined across units, but leaves cores idle for minutes while the agent compiles.
const CODEGEN_UNITS: &str = "16";
/// The time in seconds after which libFuzzer treats a single input as a hang.
const INPUT_TIMEOUT_SECONDS: u32 = 10;

/// Command-line arguments of `cargo xtask fuzz`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The targets to run; all of them by default
    #[arg(value_enum, value_name = "TARGET")]
    targets: Vec<FuzzTarget>,
    /// The number of seconds to run each target
    #[arg(long, value_name = "N", default_value_t = 30)]
    seconds: u32,
    /// Run the target on this single input instead of fuzzing
    #[arg(long, value_name = "FILE", conflicts_with = "seconds")]
    input: Option<PathBuf>,
}

/// A fuzz target in `tests/fuzz/fuzz_targets`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FuzzTarget {
    Packet,
    Manifests,
    Control,
    Bgp,
    Bfd,
    Dhcp,
    Gossip,
    Config,
    Flags,
    Resolver,
    Neighbours,
    Rules,
    Kernel,
}

/// Runs `cargo xtask fuzz`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    setup::ensure_prerequisites(TestTier::Fuzz.setup_tasks())?;
    let targets = match &args.targets[..] {
        [] => FuzzTarget::value_variants(),
        selected => selected,
    };
    build_fuzz_targets()?;
    if let Some(input) = &args.input {
        let input =
            fs::canonicalize(input).with_context(|| format!("cannot find {}", input.display()))?;
        for target in targets {
            host::run_command(cargo_fuzz_command("run").arg(cli_name(target)).arg(&input))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let run_target = |target: &FuzzTarget| {
        TierResult::measure(cli_name(target), None, || {
            target.fuzz_and_report(args.seconds).into()
        })
    };
    let results: Vec<_> = targets.iter().map(run_target).collect();
    Ok(print_summary(&results))
}

/// Runs the `fuzz` tier, in which each target counts as one test.
pub(crate) fn run_fuzz_tier() -> Result<TestCounts> {
    build_fuzz_targets()?;
    let mut counts = TestCounts::default();
    for target in FuzzTarget::value_variants() {
        counts += target.fuzz_and_report(TIER_SECONDS_PER_TARGET);
    }
    Ok(counts)
}

fn build_fuzz_targets() -> Result<()> {
    println!("---- fuzz targets");
    host::run_command(&mut cargo_fuzz_command("build"))
}

/// Returns a `cargo fuzz` command. It uses no sanitizer, which would cost more than it finds,
/// because every read of the input is bounds-checked.
///
/// `RUSTC_BOOTSTRAP` lets the stable compiler accept the nightly options that cargo-fuzz passes.
fn cargo_fuzz_command(subcommand: &str) -> Command {
    let mut cargo = host::cargo_command("fuzz");
    cargo
        .args([
            subcommand,
            "--fuzz-dir",
            "tests/fuzz",
            "--features",
            "libfuzzer",
        ])
        .args(["--sanitizer", "none", "--codegen-units", CODEGEN_UNITS])
        .env("RUSTC_BOOTSTRAP", "1")
        .env("CARGO_TARGET_DIR", fuzz_build_dir());
    cargo
}

fn fuzz_build_dir() -> PathBuf {
    host::target_dir().join("fuzz")
}

// === impl FuzzTarget ===

impl FuzzTarget {
    /// Returns the directory of the target's seed inputs, relative to the workspace root.
    fn seed_dir(self) -> &'static str {
        match self {
            Self::Packet => "tests/fuzz/seeds/packet",
            Self::Manifests => "lb-userspace/tests/golden",
            Self::Control => "tests/fuzz/seeds/control",
            Self::Bgp => "tests/fuzz/seeds/bgp",
            Self::Bfd => "tests/fuzz/seeds/bfd",
            Self::Dhcp => "tests/fuzz/seeds/dhcp",
            Self::Gossip => "tests/fuzz/seeds/gossip",
            Self::Config => "tests/fuzz/seeds/config",
            Self::Flags => "tests/fuzz/seeds/flags",
            Self::Resolver => "tests/fuzz/seeds/resolver",
            Self::Neighbours => "tests/fuzz/seeds/neighbours",
            Self::Rules => "tests/fuzz/seeds/rules",
            Self::Kernel => "tests/fuzz/seeds/kernel",
        }
    }

    fn fuzz_and_report(self, seconds: u32) -> TestCounts {
        let name = cli_name(&self);
        println!("---- fuzz target {name}, {seconds} s");
        let artifact_dir = host::workspace_root()
            .join("tests/fuzz/artifacts")
            .join(&name);
        let list_artifacts = || files::list_dir(&artifact_dir).unwrap_or_default();
        let before = list_artifacts();
        let Err(error) = self.run_libfuzzer(&name, seconds) else {
            return TestCounts::ONE_PASSED;
        };
        eprintln!("!!!! fuzz target {name} failed: {error:#}");
        for file in list_artifacts()
            .iter()
            .filter(|file| !before.contains(file))
        {
            eprintln!(
                "     the input was saved; to run it again:\n     \
                 cargo xtask fuzz {name} --input {}",
                file.display()
            );
        }
        TestCounts::ONE_FAILED
    }

    fn run_libfuzzer(self, name: &str, seconds: u32) -> Result<()> {
        let corpus = fuzz_build_dir().join("corpus").join(name);
        files::create_dir_all(&corpus)?;
        let mut run = cargo_fuzz_command("run");
        run.arg(name)
            .arg(&corpus)
            .args([self.seed_dir(), "--", "-print_final_stats=1"])
            .arg(format!("-max_total_time={seconds}"))
            .arg(format!("-timeout={INPUT_TIMEOUT_SECONDS}"));
        host::run_command(&mut run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_target_list_matches_the_fuzz_targets_directory_and_each_target_has_seeds() {
        let mut known = Vec::new();
        for target in FuzzTarget::value_variants() {
            let seeds = files::list_dir(&host::workspace_root().join(target.seed_dir())).unwrap();
            assert!(seeds.len() > 3, "{target:?}");
            known.push(format!("{}.rs", cli_name(target)));
        }
        known.sort();
        let on_disk =
            files::list_dir(&host::workspace_root().join("tests/fuzz/fuzz_targets")).unwrap();
        let on_disk: Vec<_> = on_disk.iter().map(|path| files::file_name(path)).collect();
        assert_eq!(on_disk, known);
    }
}
