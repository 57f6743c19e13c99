//! Runs each seed of each test in a process of its own, because libraries keep global state.

use std::{
    env,
    io::{self, Write},
    ops::RangeInclusive,
    panic,
    process::{Command, ExitCode},
    sync::Mutex,
    thread,
};

use libtest_mimic::{Arguments, Failed, Trial};
use nix::{
    libc,
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    sys::resource::{Resource, getrlimit, setrlimit},
    unistd::{Pid, Uid, chown, setuid},
};

use crate::{kernel, log};

/// The variable that selects seeds, as `SEED` or `FIRST-LAST`.
const SEEDS_VARIABLE: &str = "NARU_SEEDS";
/// The factor by which `cargo xtask test --all` multiplies the seeds of a test that has several.
const SEED_FACTOR_OF_FULL_RUN: u64 = 200;
/// The number of seeds that `cargo xtask test --all` runs of a test that has only one. The script of such a test
/// is fixed, so further seeds vary only the order of threads and the delays.
const MIN_SEEDS_OF_FULL_RUN: u64 = 10;
/// The log filter under which two runs of a seed are compared. It includes each frame with its time.
const DETAILED_LOG_FILTER: &str = "info,notify=warn,frames=trace";
/// The first argument of a process that runs one seed.
const RUN_FLAG: &str = "--run-seed";
/// The number of seeds that one trial runs, so that the trials of a long test share the CPUs.
const SEEDS_PER_TRIAL: u64 = 25;
const NOBODY: Uid = Uid::from_raw(65534);
/// The real time in seconds after which a seed counts as hanging.
const TIMEOUT: u32 = 60;

/// A script that runs in the simulation.
#[derive(Clone, Copy)]
pub struct Test {
    /// The name by which the test is selected.
    pub name: &'static str,
    /// The number of seeds in a default run.
    pub seed_count: u64,
    /// The script. It fails by a panic.
    pub run: fn(),
}

/// Runs the tests that the command line selects.
pub fn run_tests(tests: &[Test]) -> ExitCode {
    if let [_, flag, name, seed, directory, cpu] = &Vec::from_iter(env::args())[..]
        && flag == RUN_FLAG
    {
        let test = tests.iter().find(|test| test.name == name).unwrap();
        run_seed(test, seed.parse().unwrap(), directory, cpu.parse().unwrap());
    }
    let trials = tests.iter().flat_map(|&test| {
        let (first, last) = select_seeds(test).into_inner();
        (first..=last)
            .step_by(SEEDS_PER_TRIAL as usize)
            .map(move |start| {
                let seeds = start..=last.min(start + SEEDS_PER_TRIAL - 1);
                let name = test.name.trim_start_matches("simulation::");
                let name = match last - first < SEEDS_PER_TRIAL {
                    true => name.to_owned(),
                    false => format!("{name}::{start}"),
                };
                Trial::test(name, move || run_seeds(test, seeds))
            })
    });
    let mut trials = Vec::from_iter(trials);
    let repeated = select_repeated_tests(tests);
    trials.push(Trial::test("a_seed_repeats", move || {
        repeated.into_iter().try_for_each(check_seed_repeats)
    }));
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn is_full_run() -> bool {
    env::var_os("NARU_TEST_ALL").is_some()
}

/// Returns all tests in a full run, and otherwise the one with the most seeds.
fn select_repeated_tests(tests: &[Test]) -> Vec<Test> {
    match is_full_run() {
        true => tests.to_vec(),
        false => Vec::from_iter(tests.iter().copied().max_by_key(|test| test.seed_count)),
    }
}

fn select_seeds(test: Test) -> RangeInclusive<u64> {
    let Ok(text) = env::var(SEEDS_VARIABLE) else {
        let seed_count = match (is_full_run(), test.seed_count) {
            (false, count) => count,
            (true, 1) => MIN_SEEDS_OF_FULL_RUN,
            (true, count) => count * SEED_FACTOR_OF_FULL_RUN,
        };
        return 0..=seed_count - 1;
    };
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let parse = |number: &str| {
        number
            .parse()
            .unwrap_or_else(|_| panic!("{SEEDS_VARIABLE} must be SEED or FIRST-LAST"))
    };
    parse(first)..=parse(last)
}

/// Reserves the CPU with the fewest runs. The threads of a run take turns, which is fastest on one CPU.
fn with_cpu<T>(run: impl FnOnce(usize) -> T) -> T {
    static BUSY_CPUS: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    let allowed = sched_getaffinity(Pid::this()).unwrap();
    let mut busy = BUSY_CPUS.lock().unwrap();
    let cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu).unwrap());
    let cpu = cpus
        .min_by_key(|cpu| busy.iter().filter(|other| *other == cpu).count())
        .unwrap();
    busy.push(cpu);
    drop(busy);
    let result = run(cpu);
    BUSY_CPUS
        .lock()
        .unwrap()
        .extract_if(.., |other| *other == cpu)
        .next();
    result
}

/// Runs one seed in a child, with `log_filter` in place of `RUST_LOG`. Returns its log, and the message of its failure.
fn run_child(test: Test, seed: u64, log_filter: Option<&str>) -> (String, Option<String>) {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let output = with_cpu(|cpu| {
        let mut child = Command::new(env::current_exe().unwrap());
        child
            .args([RUN_FLAG, test.name, &seed.to_string()])
            .arg(directory.path())
            .arg(cpu.to_string())
            .envs(log_filter.map(|filter| ("RUST_LOG", filter)));
        // The agents must not reach the service manager of the machine.
        child.env_remove("NOTIFY_SOCKET").output().unwrap()
    });
    let message = format!(
        "{} ({})",
        String::from_utf8_lossy(&output.stderr).trim(),
        output.status
    );
    (
        String::from_utf8_lossy(&output.stdout).into_owned(),
        (!output.status.success()).then_some(message),
    )
}

fn run_seeds(test: Test, seeds: RangeInclusive<u64>) -> Result<(), Failed> {
    let is_replay = seeds.start() == seeds.end() && env::var_os(SEEDS_VARIABLE).is_some();
    let mut failures = Vec::new();
    for seed in seeds {
        let (log, failure) = run_child(test, seed, None);
        if is_replay {
            println!("\n{log}");
        }
        let first_line = log
            .lines()
            .next()
            .and_then(|line| line.split("=====").nth(1))
            .unwrap_or_default();
        failures.extend(
            failure.map(|message| format!("{SEEDS_VARIABLE}={seed}:{first_line}\n    {message}")),
        );
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(failures.join("\n").into()),
    }
}

/// Runs the first selected seed of `test` twice, and compares the logs.
fn check_seed_repeats(test: Test) -> Result<(), Failed> {
    let seed = *select_seeds(test).start();
    let [(first, failure), (second, _)] =
        [(); 2].map(|()| run_child(test, seed, Some(DETAILED_LOG_FILTER)));
    let mut line_pairs = first.lines().zip(second.lines());
    let problem = match line_pairs.find(|(one, other)| one != other) {
        Some((one, other)) => format!("the logs differ:\n{one}\n{other}"),
        None if first != second => "one log ends earlier than the other".to_owned(),
        None if first.is_empty() => format!("there is no log: {}", failure.unwrap_or_default()),
        None => return Ok(()),
    };
    Err(format!("{}, {SEEDS_VARIABLE}={seed}: {problem}", test.name).into())
}

/// Prints the log, and ends the process with all its threads.
fn exit_with_log(status: i32) -> ! {
    if let Some(kernel) = kernel::halt() {
        io::stdout().write_all(kernel.log.as_bytes()).unwrap();
    }
    // SAFETY: the call has no precondition.
    unsafe { libc::_exit(status) }
}

fn run_seed(test: &Test, seed: u64, directory: &str, cpu: usize) -> ! {
    // A call that the simulation does not replace must not change the machine.
    if Uid::effective().is_root() {
        chown(directory, Some(NOBODY), None).unwrap();
        setuid(NOBODY).unwrap();
    }
    let (mut cpus, (_, max_files)) = (CpuSet::new(), getrlimit(Resource::RLIMIT_NOFILE).unwrap());
    cpus.set(cpu).unwrap();
    sched_setaffinity(Pid::this(), &cpus).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files).unwrap();
    // SAFETY: the calls get valid arguments. With this policy, a thread that passes the baton is not preempted.
    unsafe {
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed());
        libc::alarm(TIMEOUT);
    }
    // tokio's first runtime opens the sockets for the signals of all runtimes, which must outlive each agent.
    drop(
        tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .unwrap(),
    );
    log::capture_messages();
    panic::set_hook(Box::new(|panic| {
        kernel::halt();
        eprintln!(
            "{}: {}",
            panic.location().unwrap(),
            panic.payload_as_str().unwrap_or_default()
        );
        exit_with_log(1);
    }));
    let (run, root) = (test.run, directory.into());
    // The keys of a thread's hash maps come from the seed only if the thread is new.
    let script = thread::spawn(move || {
        kernel::boot(seed, root);
        // An agent that started the pool, which all share, would take its threads along when it ends.
        rayon::ThreadPoolBuilder::new()
            .num_threads(1)
            .build_global()
            .unwrap();
        run();
        exit_with_log(0)
    });
    script.join().unwrap()
}
