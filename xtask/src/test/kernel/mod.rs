//! The tier `kernel`: what may differ between kernels, in virtual machines with those of
//! [`series::ALL`]. The verifier must accept every program, packets go through them, and real
//! traffic goes by devices that the host's kernel may not have.
//!
//! The processor is emulated, so that this runs wherever QEMU does and needs no rights:
//! root is only who is root inside.

mod baseline;
mod guest;

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use self::{baseline::Counts, guest::Job};
use super::{
    cargo_test::{ALL, built, executables},
    debian::{
        kernel_cache::{Kernel, Store},
        series::{self, Series},
    },
    results::{Count, Reader, Tally},
    tier::Tier,
};
use crate::{arch::Arch, host, setup};

pub(crate) const HELP: &str = "\
Boots each x86-64 kernel of the tier `kernel`, loads the programs, and writes what the verifier
counted to tests/verifier.txt, for you to look at and commit.

NARU_KERNELS=6.1,newest-arm64 chooses the kernels of `cargo xtask test kernel`.";

/// What loads the programs: the test program that runs in the guests alone, and a word of its test.
const VERIFIER: (&[&str], &str) = (&["kernel"], "verifier");

/// Guests that run side by side.
const AT_ONCE: usize = 3;

/// What each guest is to do.
type Jobs<'a> = dyn Fn(&Kernel) -> Result<Job> + Sync + 'a;

/// How a kernel fared.
struct Outcome {
    series: Series,
    /// The series, and the release where it was found.
    name: String,
    tally: Tally,
    took: Duration,
    /// What the verifier has counted.
    counts: Counts,
}

/// Why this machine cannot run the tier, whatever is installed.
pub(super) fn obstacle() -> Option<&'static str> {
    if env::consts::ARCH != "x86_64" {
        Some("the guests run this machine's programs on Debian's kernels for x86-64")
    } else if host::find("apt-get").is_none() || host::find("dpkg-deb").is_none() {
        Some("the kernels come as Debian packages, by apt-get and dpkg-deb")
    } else {
        None
    }
}

/// Runs the tier: all kernels load and verify the programs, and run what
/// may differ between them. With `all` each runs every case of the packet tier too. `tail` goes to the
/// test programs.
pub(super) fn run(all: bool, tail: &[String]) -> Result<Tally> {
    let committed = baseline::read()?;
    let programs = Programs::build()?;
    let job = |kernel: &Kernel| {
        if kernel.series.arch == Arch::Arm64 {
            on_arm(all, tail)
        } else {
            programs.job(kernel, Tier::Kernel.named(), all, tail)
        }
    };
    let variable = env::var("NARU_KERNELS").ok();
    let mut outcomes = each_kernel(series::chosen(variable.as_deref(), all)?, &job)?;
    for outcome in outcomes
        .iter_mut()
        .filter(|it| it.series.arch == Arch::Amd64)
    {
        // A part of the tests may be without the one that counts.
        if tail.is_empty() || !outcome.counts.is_empty() {
            let recorded = committed.get(outcome.series.name);
            outcome.hold_against(recorded.unwrap_or(&Counts::new()));
        }
    }
    Ok(account(outcomes))
}

/// `cargo xtask verifier`: writes the record anew.
pub(crate) fn record() -> Result<ExitCode> {
    setup::demand(Tier::Kernel.needs())?;
    if let Some(reason) = obstacle() {
        bail!(reason);
    }
    let programs = Programs::build()?;
    let recorded = series::ALL.into_iter().filter(|it| it.arch == Arch::Amd64);
    let outcomes = each_kernel(recorded.collect(), &|kernel| programs.load(kernel))?;
    // The first time there is none.
    let mut record = baseline::read().unwrap_or_default();
    for outcome in outcomes.iter().filter(|it| it.tally.count.failed == 0) {
        record.insert(outcome.series.name.to_owned(), outcome.counts.clone());
    }
    let tally = account(outcomes);
    baseline::write(&record)?;
    println!("written: tests/verifier.txt");
    if tally.count.failed > 0 {
        bail!("what stands there of the kernels that failed is as old as it was");
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a job on each kernel, some at once.
fn each_kernel(all: Vec<Series>, job: &Jobs<'_>) -> Result<Vec<Outcome>> {
    let store = Store::open()?;
    // All first, so that a slow mirror is met before the waiting begins.
    let kernels: Vec<_> = all.iter().map(|series| store.kernel(*series)).collect();
    let mut outcomes: Vec<_> = all.into_iter().map(Outcome::new).collect();
    let queue = Mutex::new(outcomes.iter_mut().zip(kernels));
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some((outcome, kernel)) = next() {
                    if let Err(error) = kernel.and_then(|kernel| outcome.boot(&kernel, job)) {
                        outcome.failed(&format!("{error:#}"));
                    }
                }
            });
        }
    });
    drop(queue);
    Ok(outcomes)
}

/// Prints a line for each kernel, and sums up what all of them have said.
fn account(outcomes: Vec<Outcome>) -> Tally {
    let mut total = Tally::default();
    let kernels = outcomes.len();
    println!();
    for outcome in outcomes {
        let (name, mut tally) = (outcome.name, outcome.tally);
        let Count { passed, failed, .. } = tally.count;
        let took = outcome.took.as_secs_f32();
        println!("kernel {name:<40}{passed:>5} passed{failed:>5} failed{took:>8.1} s");
        for (_, test) in &mut tally.times {
            *test = format!("{name}: {test}");
        }
        for said in &mut tally.failures {
            *said = format!("kernel {name}\n{said}");
        }
        total += tally;
    }
    let cases = total.count.passed + total.count.failed;
    println!("{cases} cases on {kernels} kernels");
    total
}

// === impl Outcome ===

impl Outcome {
    fn new(series: Series) -> Self {
        Self {
            series,
            name: series.name.to_owned(),
            tally: Count::FAILED.into(),
            took: Duration::ZERO,
            counts: Counts::new(),
        }
    }

    fn boot(&mut self, kernel: &Kernel, job: &Jobs<'_>) -> Result<()> {
        let series = kernel.series.name;
        self.name = format!("{series}: {}", kernel.release);
        println!("---- kernel {}", self.name);
        let job = job(kernel)?;
        let mut reader = Reader::default();
        let started = Instant::now();
        let outcome = guest::run(kernel, &job, &mut |line| {
            println!("{series:<13}| {line}");
            reader.line(line);
            let counted = line.strip_prefix("verifier: ").and_then(baseline::count);
            self.counts.extend(counted);
        });
        self.tally = reader.finish(outcome.is_ok());
        self.took = started.elapsed();
        outcome
    }

    /// Counts a test more: whether the record is what is committed of it.
    fn hold_against(&mut self, recorded: &Counts) {
        let differences = baseline::differences(&self.counts, recorded);
        if differences.is_empty() {
            self.tally.count.passed += 1;
            return;
        }
        self.tally.count.failed += 1;
        let remedy = "if that is meant: `cargo xtask verifier` records what there is now";
        self.failed(&format!("{}\n{remedy}", differences.join("\n")));
    }

    /// Tells at once, and at the end, what has failed beside tests.
    fn failed(&mut self, why: &str) {
        eprintln!("!!!! kernel {}: {why}", self.series.name);
        self.tally.failures.push(why.to_owned());
    }
}

/// What runs in the guests, built.
struct Programs {
    /// Where the agent and the lab are.
    dir: PathBuf,
    tests: Vec<PathBuf>,
}

// === impl Programs ===

impl Programs {
    fn build() -> Result<Self> {
        let dir = host::programs()?;
        let tests = executables(Tier::Kernel)?;
        Ok(Self { dir, tests })
    }

    /// Has the guest load the programs and no more.
    fn load(&self, kernel: &Kernel) -> Result<Job> {
        let (names, test) = VERIFIER;
        self.job(kernel, names, false, &[test.to_owned()])
    }

    /// What the guest's script is to do.
    fn job(&self, kernel: &Kernel, names: &[&str], all: bool, tail: &[String]) -> Result<Job> {
        let mut job = format!(
            "modules {}\n",
            quoted(&kernel.modules().display().to_string())
        );
        for (variable, program) in [("NARU_BIN", "naru"), ("NARU_LAB_BIN", "naru-lab")] {
            let path = quoted(&self.dir.join(program).display().to_string());
            job += &format!("export {variable}={path}\n");
        }
        job += "export NARU_KERNEL_GUEST=1\n";
        if all {
            job += &format!("export {ALL}=1\n");
        }
        for name in names {
            let path = self.tests.iter().find(|path| is_program(path, name));
            let path = path.with_context(|| format!("cargo has built no test program {name}"))?;
            job += &line(&path.display().to_string(), tail);
        }
        Ok(Job {
            script: job,
            copies: Vec::new(),
        })
    }
}

/// Builds for arm64 beforehand, with processor time that nobody else wants.
pub(super) fn prepare() {
    if let Err(error) = host::idle().and_then(|()| built(packet_for_arm().arg("--quiet"))) {
        eprintln!("building for arm64: {error:#}; the tier kernel tries again");
    }
}

fn packet_for_arm() -> Command {
    let mut cargo = Arch::Arm64.cargo("test");
    cargo.args(["--profile=guest", "-p", "naru-tests"]);
    cargo.args(["--no-default-features", "--test=packet"]);
    cargo
}

/// Builds what a guest for arm64 runs: the packet cases, and with `all` the agent.
fn on_arm(all: bool, tail: &[String]) -> Result<Job> {
    // Guests share what is downloaded and installed here.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let packet = built(&mut packet_for_arm())?
        .pop()
        .context("cargo has built no packet cases")?;
    let mut job = Job {
        script: line("packet", tail),
        copies: vec![(Store::open()?.userland()?, "."), (packet, "bin/packet")],
    };
    if all {
        setup::demand(&[setup::Need::Cross])?;
        job.copies.push((Arch::Arm64.naru()?, "bin/naru"));
        job.script = format!("export {ALL}=1\n{}agent\n", job.script);
    }
    Ok(job)
}

/// The line of a guest's script that runs a test program.
fn line(program: &str, tail: &[String]) -> String {
    let mut words = vec![quoted(program)];
    words.extend(tail.iter().map(|it| quoted(it)));
    if !tail.iter().any(|word| word.starts_with("--test-threads")) {
        // With one thread fewer sets of programs are loaded, and guests run side by side as it is.
        words.push("--test-threads=1".into());
    }
    format!("run {}\n", words.join(" "))
}

/// Whether a path is that of a test program: cargo adds a hash to the name.
fn is_program(path: &Path, name: &str) -> bool {
    let file = path.file_name().unwrap_or_default().to_string_lossy();
    file.rsplit_once('-').is_some_and(|(stem, _)| stem == name)
}

/// A word as the shell takes it.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_by_its_name() {
        let path = Path::new("/t/deps/packet-0af3");
        assert!(is_program(path, "packet") && !is_program(path, "kernel"));
    }

    #[test]
    fn words_reach_the_guest_as_they_are() {
        assert_eq!(quoted("a b"), "'a b'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
