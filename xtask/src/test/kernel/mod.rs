//! The `kernel` tier: tests kernel-dependent behaviour in virtual machines that boot the kernels of
//! [`series::ALL`]. It checks that the verifier accepts every program, runs the packet tests, and
//! sends real traffic through device types that the host's kernel may lack.
//!
//! The CPU is emulated in software, so the tier runs wherever QEMU does and needs no root
//! privileges on the host.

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

use self::{baseline::ProgramSizes, guest::GuestJob};
use super::{
    cargo_test::{ALL_CASES_ENV_VAR, build_test_binaries, build_tier_binaries},
    debian::{
        kernel_cache::{Kernel, KernelCache},
        series::{self, KernelSeries},
    },
    results::{LibtestParser, TestCounts, TestResults},
    tier::{TestScope, TestTier},
};
use crate::{
    arch::Arch,
    host::{self, shell_quote},
    setup,
};

pub(crate) const HELP: &str = "\
Boots each x86-64 kernel of the tier `kernel`, loads the programs, and writes the verifier's instruction
counts and the numbers of maps to tests/verifier.txt, for you to review and commit.

NARU_KERNELS=6.1,newest-arm64 chooses the kernels of `cargo xtask test kernel`.
NARU_POSSIBLE_CPUS=128 sets the number of possible CPUs of its x86-64 guests.";

/// The test binary and the name filter that select the verifier test, which only loads the eBPF
/// programs.
const VERIFIER_TEST: (&[&str], &str) = (&["kernel"], "verifier");

/// The tests of `lan` that run on a stock kernel: between them they need `br_netfilter`, conntrack,
/// nftables, VXLAN and cgroups.
const STOCK_KERNEL_TESTS: [&str; 4] = [
    "bridged_uplink::a_masqueraded_guest",
    "cgroup_discovery::",
    "sockets::the_node_and_its_pods",
    "vxlan::flows_to_pods",
];

/// The number of guests that run in parallel.
const PARALLEL_GUESTS: usize = 3;

/// A function that returns the script and files to run in the QEMU guest that boots a given kernel.
type GuestJobFactory<'a> = dyn Fn(&Kernel) -> Result<GuestJob> + Sync + 'a;

/// The test results and verifier statistics from one kernel.
struct KernelTestResult {
    series: KernelSeries,
    /// The label for output: the series name, followed by the kernel release once that is known.
    label: String,
    results: TestResults,
    elapsed: Duration,
    /// The instructions that the verifier processed for each program, and its maps.
    program_sizes: ProgramSizes,
}

/// Returns the reason why this machine cannot run the tier even with all prerequisites installed,
/// or `None` if it can.
pub(super) fn unsupported_reason() -> Option<&'static str> {
    if env::consts::ARCH != "x86_64" {
        Some(
            "the host must be x86-64, because the guests run its binaries on Debian's x86-64 kernels",
        )
    } else if host::find_executable("apt-get").is_none()
        || host::find_executable("dpkg-deb").is_none()
    {
        Some("apt-get and dpkg-deb are needed to download and unpack Debian's kernels")
    } else {
        None
    }
}

/// Returns the kernels that `NARU_KERNELS` names, or else those of `scope`.
pub(super) fn select_kernels(scope: TestScope) -> Result<Vec<KernelSeries>> {
    let default: &[KernelSeries] = match scope {
        TestScope::Quick | TestScope::Rest | TestScope::Usual => &series::DEFAULT,
        TestScope::All => &series::ALL,
    };
    series::select_kernel_series(env::var("NARU_KERNELS").ok().as_deref(), default)
}

/// Returns the kernels of `--all` in groups that run at the same time, each with a name.
pub(super) fn group_all_kernels() -> Result<Vec<(String, Vec<KernelSeries>)>> {
    let name_group = |group: &[KernelSeries]| {
        let names: Vec<&str> = group.iter().map(|series| series.name).collect();
        (names.join("+"), group.to_vec())
    };
    Ok(select_kernels(TestScope::All)?
        .chunks(PARALLEL_GUESTS)
        .map(name_group)
        .collect())
}

/// Runs the `kernel` tier: each kernel loads the eBPF programs and runs the kernel-dependent tests.
/// With `all`, each also runs every case of the `packet` tier. `test_args` is passed to the test
/// binaries.
pub(super) fn run_kernel_tier(
    kernels: Vec<KernelSeries>,
    all: bool,
    test_args: &[String],
) -> Result<TestResults> {
    let baseline = baseline::read_baseline()?;
    let binaries = GuestBinaries::build(TestTier::Kernel)?;
    let create_job = |kernel: &Kernel| {
        if kernel.series.arch == Arch::Arm64 {
            build_arm64_job(all, test_args)
        } else {
            binaries.test_job(
                kernel,
                TestTier::Kernel.hardcoded_test_binary_names(),
                all,
                test_args,
            )
        }
    };
    let mut kernel_results = run_on_kernels(kernels, &create_job)?;
    for result in kernel_results
        .iter_mut()
        .filter(|result| result.series.arch == Arch::Amd64)
    {
        // A filtered run may have skipped the verifier test.
        if test_args.is_empty() || !result.program_sizes.is_empty() {
            let expected = baseline.get(result.series.name);
            result.check_program_sizes(expected.unwrap_or(&ProgramSizes::new()));
        }
    }
    Ok(summarize_kernel_results(kernel_results))
}

/// Runs the demo and some tests of `lan`, each after its set-up, on Debian 13's kernel series. The
/// guest has only cgroup v2, and has loaded no module that the lab needs.
pub(super) fn run_lab_on_stock_kernel() -> Result<TestResults> {
    let binaries = GuestBinaries::build(TestTier::Lan)?;
    let xtask = shell_quote(binaries.bin_dir.join("xtask"));
    let create_job = |kernel: &Kernel| {
        let mut job = binaries.test_job(kernel, &[], false, &[])?;
        job.script += &format!(
            r#"run {xtask} setup --only demo
            run "$NARU_LAB_BIN" demo --once --naru "$NARU_BIN"
            run test ! -e /proc/sys/net/bridge
            run {xtask} setup --only lab
            run grep -qx 0 /proc/sys/net/bridge/bridge-nf-call-iptables
            "#
        );
        job.script += &binaries.format_test_line("lan", &STOCK_KERNEL_TESTS.map(String::from))?;
        Ok(job)
    };
    run_on_kernels(vec![series::TRIXIE], &create_job).map(summarize_kernel_results)
}

/// Runs `cargo xtask verifier`, which measures the verifier's instruction counts and rewrites
/// `tests/verifier.txt`.
pub(crate) fn update_verifier_baseline() -> Result<ExitCode> {
    setup::ensure_prerequisites(TestTier::Kernel.setup_tasks())?;
    if let Some(reason) = unsupported_reason() {
        bail!(reason);
    }
    let binaries = GuestBinaries::build(TestTier::Kernel)?;
    let amd64_series = series::ALL
        .into_iter()
        .filter(|series| series.arch == Arch::Amd64);
    let kernel_results = run_on_kernels(amd64_series.collect(), &|kernel| {
        binaries.verifier_job(kernel)
    })?;
    // The file does not exist on the first run.
    let mut baseline = baseline::read_baseline().unwrap_or_default();
    for result in kernel_results
        .iter()
        .filter(|result| result.results.counts.failed == 0)
    {
        baseline.insert(result.series.name.to_owned(), result.program_sizes.clone());
    }
    let total = summarize_kernel_results(kernel_results);
    baseline::write_baseline(&baseline)?;
    println!("written: tests/verifier.txt");
    if total.counts.failed > 0 {
        bail!("some kernels failed, so their counts were not updated");
    }
    Ok(ExitCode::SUCCESS)
}

/// Boots the kernel of each series with its job, several in parallel, and returns one result per
/// series.
fn run_on_kernels(
    selected: Vec<KernelSeries>,
    create_job: &GuestJobFactory<'_>,
) -> Result<Vec<KernelTestResult>> {
    let cache = KernelCache::open()?;
    // Downloads all kernels before booting any, so that a slow mirror shows up before the long test
    // run.
    let kernels: Vec<_> = selected
        .iter()
        .map(|series| cache.ensure_kernel(*series))
        .collect();
    let mut kernel_results: Vec<_> = selected.into_iter().map(KernelTestResult::new).collect();
    let queue = Mutex::new(kernel_results.iter_mut().zip(kernels));
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    thread::scope(|scope| {
        for _ in 0..PARALLEL_GUESTS {
            scope.spawn(|| {
                while let Some((result, kernel)) = next() {
                    if let Err(error) =
                        kernel.and_then(|kernel| result.boot_and_run_tests(&kernel, create_job))
                    {
                        result.report_failure(&format!("{error:#}"));
                    }
                }
            });
        }
    });
    drop(queue);
    Ok(kernel_results)
}

/// Prints a summary line for each kernel, and returns the combined results.
fn summarize_kernel_results(kernel_results: Vec<KernelTestResult>) -> TestResults {
    let mut total = TestResults::default();
    let kernel_count = kernel_results.len();
    println!();
    for result in kernel_results {
        let (name, mut results) = (result.label, result.results);
        let TestCounts { passed, failed, .. } = results.counts;
        let seconds = result.elapsed.as_secs_f32();
        println!("kernel {name:<40}{passed:>5} passed{failed:>5} failed{seconds:>8.1} s");
        for (_, test) in &mut results.durations {
            *test = format!("{name}: {test}");
        }
        for output in &mut results.failure_outputs {
            *output = format!("kernel {name}\n{output}");
        }
        total += results;
    }
    let cases = total.counts.passed + total.counts.failed;
    println!("{cases} cases on {kernel_count} kernels");
    total
}

// === impl KernelResult ===

impl KernelTestResult {
    fn new(series: KernelSeries) -> Self {
        Self {
            series,
            label: series.name.to_owned(),
            results: TestCounts::ONE_FAILED.into(),
            elapsed: Duration::ZERO,
            program_sizes: ProgramSizes::new(),
        }
    }

    fn boot_and_run_tests(
        &mut self,
        kernel: &Kernel,
        create_job: &GuestJobFactory<'_>,
    ) -> Result<()> {
        let series = kernel.series.name;
        self.label = format!("{series}: {}", kernel.release);
        println!("---- kernel {}", self.label);
        let job = create_job(kernel)?;
        let mut parser = LibtestParser::default();
        let started = Instant::now();
        let guest_result = guest::run_job_in_qemu_guest(kernel, &job, &mut |line| {
            println!("{series:<13}| {line}");
            parser.parse_line(line);
            let program_size = line
                .strip_prefix("verifier: ")
                .and_then(baseline::parse_program_size);
            self.program_sizes.extend(program_size);
        });
        self.results = parser.finish(guest_result.is_ok());
        self.elapsed = started.elapsed();
        guest_result
    }

    /// Compares the programs' instructions and maps with the committed baseline, and records the
    /// comparison as one more test.
    fn check_program_sizes(&mut self, expected: &ProgramSizes) {
        let differences = baseline::describe_differences(&self.program_sizes, expected);
        if differences.is_empty() {
            self.results.counts.passed += 1;
            return;
        }
        self.results.counts.failed += 1;
        let hint = "if this is intended, run `cargo xtask verifier` to record the new counts";
        self.report_failure(&format!("{}\n{hint}", differences.join("\n")));
    }

    /// Prints a failure that does not belong to a test, and stores it for the final summary.
    fn report_failure(&mut self, reason: &str) {
        eprintln!("!!!! kernel {}: {reason}", self.series.name);
        self.results.failure_outputs.push(reason.to_owned());
    }
}

/// The compiled binaries that the x86-64 guests run.
struct GuestBinaries {
    /// The directory that contains `naru` and `naru-lab`.
    bin_dir: PathBuf,
    test_binaries: Vec<PathBuf>,
}

// === impl GuestBinaries ===

impl GuestBinaries {
    fn build(tier: TestTier) -> Result<Self> {
        let dir = host::build_debug_binaries()?;
        let tests = build_tier_binaries(tier)?;
        Ok(Self {
            bin_dir: dir,
            test_binaries: tests,
        })
    }

    /// Returns the line of the guest's script that runs the test binary `name`.
    fn format_test_line(&self, name: &str, test_args: &[String]) -> Result<String> {
        let mut paths = self.test_binaries.iter();
        let path = paths.find(|path| is_test_binary_named(path, name));
        let path = path.with_context(|| format!("cargo did not build the test binary {name}"))?;
        Ok(test_script_line(&path.display().to_string(), test_args))
    }

    /// Returns a job that runs only the verifier test, which loads the eBPF programs.
    fn verifier_job(&self, kernel: &Kernel) -> Result<GuestJob> {
        let (names, test) = VERIFIER_TEST;
        self.test_job(kernel, names, false, &[test.to_owned()])
    }

    /// Returns a job whose script sets up the guest's environment and runs the test binaries in
    /// `names`.
    fn test_job(
        &self,
        kernel: &Kernel,
        names: &[&str],
        all: bool,
        test_args: &[String],
    ) -> Result<GuestJob> {
        let mut script = format!("modules {}\n", shell_quote(kernel.modules_dir()));
        for (variable, program) in [("NARU_BIN", "naru"), ("NARU_LAB_BIN", "naru-lab")] {
            let path = shell_quote(self.bin_dir.join(program));
            script += &format!("export {variable}={path}\n");
        }
        script += "export NARU_KERNEL_GUEST=1\n";
        if all {
            script += &format!("export {ALL_CASES_ENV_VAR}=1\n");
        }
        for name in names {
            script += &self.format_test_line(name, test_args)?;
        }
        Ok(GuestJob {
            script,
            host_files: Vec::new(),
        })
    }
}

fn arm64_packet_test_command() -> Command {
    let mut cargo = Arch::Arm64.cargo_command("test");
    cargo.args(["--profile=guest", "-p", "naru-tests"]);
    cargo.args(["--no-default-features", "--test=packet"]);
    cargo
}

/// Builds the packet tests for arm64, and with `all` also the agent. Returns the job that runs them
/// in an arm64 guest.
fn build_arm64_job(all: bool, test_args: &[String]) -> Result<GuestJob> {
    // Serialises the callers, because all arm64 guests share the downloads and installations below.
    static BUILD_LOCK: Mutex<()> = Mutex::new(());
    let _guard = BUILD_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    setup::ensure_prerequisites(&[setup::Task::Cross])?;
    let packet = build_test_binaries(&mut arm64_packet_test_command())?
        .pop()
        .context("cargo did not build the packet tests")?;
    let mut job = GuestJob {
        script: test_script_line("packet", test_args),
        host_files: vec![
            (KernelCache::open()?.ensure_arm64_rootfs()?, "."),
            (packet, "bin/packet"),
        ],
    };
    if all {
        job.host_files.push((
            Arch::Arm64.build_static_naru(crate::image::UNPUBLISHED_REPOSITORY)?,
            "bin/naru",
        ));
        job.script = format!("export {ALL_CASES_ENV_VAR}=1\n{}agent\n", job.script);
    }
    Ok(job)
}

/// Returns the line of the guest's script that runs a test binary with `test_args`.
fn test_script_line(program: &str, test_args: &[String]) -> String {
    let mut words = vec![shell_quote(program)];
    words.extend(test_args.iter().map(shell_quote));
    if !test_args
        .iter()
        .any(|word| word.starts_with("--test-threads"))
    {
        // A single thread loads fewer copies of the eBPF programs, and the guests already run in
        // parallel.
        words.push("--test-threads=1".into());
    }
    format!("run {}\n", words.join(" "))
}

/// Returns whether `path` is the test binary `name`, ignoring the hash that cargo appends.
fn is_test_binary_named(path: &Path, name: &str) -> bool {
    let file = path.file_name().unwrap_or_default().to_string_lossy();
    file.rsplit_once('-').is_some_and(|(stem, _)| stem == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_binary_is_matched_by_name_ignoring_the_cargo_hash() {
        let path = Path::new("/t/deps/packet-0af3");
        assert!(is_test_binary_named(path, "packet") && !is_test_binary_named(path, "kernel"));
    }
}
