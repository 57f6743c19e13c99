//! How each tier runs.

use std::{panic::resume_unwind, path::Path, thread};

use anyhow::Result;

use super::{
    cargo_test::Run, cluster, fuzz, kernel, lint, releases, results::Tally, tier::Tier, vm,
};
use crate::host::{self, Privilege};

impl Tier {
    /// Why this tier cannot run on this machine, beyond what the set-up can mend.
    pub(super) fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Lint | Self::Unit | Self::Fuzz => None,
            Self::Kernel | Self::Vm => kernel::obstacle(),
            _ if host::privilege() == Privilege::None => {
                Some("loading BPF programs needs root: run as root, or let sudo work")
            }
            _ if !Path::new("/sys/kernel/btf/vmlinux").exists() => {
                Some("this kernel has no BTF (CONFIG_DEBUG_INFO_BTF)")
            }
            _ => None,
        }
    }

    /// Runs the tier, its output passing through: with `all` its rarer cases too. `tail` goes to the
    /// test programs.
    pub(crate) fn run(self, all: bool, tail: &[String]) -> Result<Tally> {
        match self {
            Self::Lint => Ok(lint::all().into()),
            Self::Unit => Run::of(self)?.libtest().execute(tail),
            Self::Packet => Run::of(self)?.by_root().all(all).execute(tail),
            Self::Model => model(all, tail),
            Self::Lan => lan(all, tail),
            Self::Browser => {
                let programs = host::programs()?;
                let mut run = Run::of(self)?.by_root().libtest();
                run.programs(&programs);
                run.execute(tail)
            }
            Self::Cluster => cluster::run(tail),
            Self::Conformance => cluster::conformance(tail),
            Self::Gateway => cluster::gateway(tail),
            Self::Upgrade => {
                let programs = host::programs()?;
                let mut run = Run::of(self)?.by_root().libtest();
                run.programs(&programs)
                    .env("NARU_RELEASES", releases::programs()?);
                // Starting agents keep the cores busy, which would disturb another test's gossip.
                run.execute(&[&["--test-threads=1".to_owned()], tail].concat())
            }
            Self::Fuzz => fuzz::tier().map(Into::into),
            Self::Kernel => kernel::run(all, tail),
            Self::Vm => vm::run(tail),
        }
    }
}

/// Runs the programs of the tier `model` side by side: each keeps one core busy.
fn model(all: bool, tail: &[String]) -> Result<Tally> {
    let run = |program| {
        let run = Run::new(["--test", program]).by_root().all(all);
        run.execute(tail)
    };
    thread::scope(|scope| {
        let programs = Tier::Model.named().iter();
        let runs: Vec<_> = programs.map(|it| scope.spawn(move || run(it))).collect();
        let mut total = Tally::default();
        for run in runs {
            total += run.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        Ok(total)
    })
}

/// Runs the tier `lan`, and what failed in it once more: one test at a time, so that what then
/// disturbs it is not another one.
fn lan(all: bool, tail: &[String]) -> Result<Tally> {
    let programs = host::programs()?;
    let mut tail = tail.to_vec();
    tail.extend(all.then(|| "--include-ignored".to_owned()));
    if !tail.iter().any(|word| word.starts_with("--test-threads")) {
        // A third of the time of each test passes waiting.
        let threads = thread::available_parallelism().map_or(1, |cores| cores.get() * 3 / 2);
        tail.push(format!("--test-threads={threads}"));
    }
    let run = |tail: &[String]| {
        let mut run = Run::of(Tier::Lan)?.by_root().all(all).libtest();
        run.programs(&programs);
        run.execute(tail)
    };
    let first = run(&tail)?;
    let unsteady = first.unsteady();
    if unsteady.is_empty() {
        return Ok(first);
    }
    println!("\n==== tier lan, once more: {}", unsteady.join(", "));
    let alone = ["--exact", "--test-threads=1", "--include-ignored"];
    let alone = alone.into_iter().chain(unsteady).map(String::from);
    let second = run(&alone.collect::<Vec<_>>())?;
    Ok(first.again(second))
}
