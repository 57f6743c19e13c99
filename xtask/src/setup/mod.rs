//! `cargo xtask setup`: detects and installs the prerequisites for building, running and testing
//! Naru.
//!
//! [`list`] declares the prerequisites. This module checks each of them and installs the missing
//! ones. If it lacks the privileges to install one, it prints the commands for the user to run.

mod apt;
mod ebpf;
pub(crate) mod go;
mod list;
mod prerequisite;
mod progress;

use std::{process::ExitCode, time::Instant};

use anyhow::{Result, bail};
use clap::ValueEnum;

pub(crate) use list::ASSETS_ENV_VAR;
use prerequisite::Prerequisite;
pub(crate) use prerequisite::Task;
pub(crate) use progress::run_with_progress;

pub(crate) const HELP: &str = "\
Installs only what is missing, with apt-get, rustup and cargo install, and removes no package.
Without the rights to install, it prints the exact commands. Logs are in target/xtask/. The other
commands of `cargo xtask` install what they need themselves.

NARU_EBPF_TOOLCHAIN=debian|nightly chooses the compiler for the eBPF programs.";

/// The result of the set-up: the prerequisites that are still missing after the attempt to install
/// them.
pub(crate) struct SetupReport {
    missing: Vec<&'static Prerequisite>,
}

/// Command-line options of `cargo xtask setup`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also install what the tests, benchmarks and packages need, which takes over 2 GB. As root, also
    /// mount the BPF file system
    #[arg(long)]
    all: bool,
}

/// Runs `cargo xtask setup`, and prints a line for each prerequisite.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut tasks = Task::value_variants().to_vec();
    // Chromium is large, so it is installed only when the `browser` tier runs.
    tasks.retain(|task| *task == Task::Build || args.all && *task != Task::Browser);
    check_and_install(&tasks, true)?.check_prerequisites_present(&tasks)?;
    println!("all set");
    Ok(ExitCode::SUCCESS)
}

/// Installs the missing prerequisites of `tasks`, and fails if any is still missing afterwards.
pub(crate) fn ensure_prerequisites(tasks: &[Task]) -> Result<()> {
    try_install_prerequisites(tasks)?.check_prerequisites_present(tasks)
}

/// Tries to install the missing prerequisites of `tasks`, and reports those that remain missing.
/// Does not list the prerequisites that are already present.
pub(crate) fn try_install_prerequisites(tasks: &[Task]) -> Result<SetupReport> {
    check_and_install(tasks, false)
}

fn check_and_install(tasks: &[Task], list_present: bool) -> Result<SetupReport> {
    // An invalid `NARU_EBPF_TOOLCHAIN` must fail here, instead of looking like a missing compiler
    // and starting an installation.
    ebpf_toolchain::ToolchainKind::from_env()?;
    let started = Instant::now();
    let mut found = 0;
    let mut missing = Vec::new();
    for prerequisite in list::PREREQUISITES
        .iter()
        .filter(|prerequisite| prerequisite.is_needed_by(tasks))
    {
        match prerequisite.detect() {
            None => missing.push(prerequisite),
            Some(description) => {
                found += 1;
                if list_present {
                    print_status(prerequisite, &description);
                }
            }
        }
    }
    if missing.is_empty() {
        let took = started.elapsed().as_secs_f32();
        println!("set-up: {found} prerequisites found, {took:.1} s");
        return Ok(SetupReport { missing });
    }
    println!(
        "set-up: {found} prerequisites found, missing: {}",
        join_names(&missing)
    );
    let still_missing = install_missing(missing);
    Ok(SetupReport {
        missing: still_missing,
    })
}

/// Installs the prerequisites that this process has the privileges for, prints manual instructions
/// for the rest, and returns those that are still missing.
fn install_missing(missing: Vec<&'static Prerequisite>) -> Vec<&'static Prerequisite> {
    let plans = missing
        .into_iter()
        .map(|prerequisite| (prerequisite, prerequisite.install_plan()));
    let (automatic, mut manual): (Vec<_>, Vec<_>) =
        plans.partition(|(_, plan)| plan.can_run_automatically());
    let packages = automatic.iter().flat_map(|(_, plan)| &plan.packages);
    let packages: Vec<_> = packages.copied().collect();
    if !packages.is_empty() {
        apt::install_packages(&packages);
    }
    for (prerequisite, mut plan) in automatic {
        let mut steps = plan.commands.iter_mut();
        let succeeded = steps.all(|step| progress::run_and_print_error(prerequisite.name, step));
        match prerequisite.detect() {
            Some(description) if succeeded => print_status(prerequisite, &description),
            _ => {
                let Prerequisite { name, purpose, .. } = prerequisite;
                eprintln!("  {name:<18} still missing; needed to {purpose}");
                manual.push((prerequisite, plan));
            }
        }
    }
    if !manual.is_empty() {
        eprintln!(
            "\nSome prerequisites could not be installed automatically. To install them by hand:"
        );
    }
    for (prerequisite, plan) in &manual {
        eprintln!(
            "\n  # {}, needed to {}",
            prerequisite.name, prerequisite.purpose
        );
        for line in plan.shell_lines() {
            eprintln!("  {line}");
        }
    }
    manual
        .into_iter()
        .map(|(prerequisite, _)| prerequisite)
        .collect()
}

fn print_status(prerequisite: &Prerequisite, description: &str) {
    println!("  {:<18} {description}", prerequisite.name);
}

fn join_names(prerequisites: &[&Prerequisite]) -> String {
    let names: Vec<_> = prerequisites
        .iter()
        .map(|prerequisite| prerequisite.name)
        .collect();
    names.join(", ")
}

// === impl SetupReport ===

impl SetupReport {
    /// Fails if a prerequisite of any of `tasks` is still missing.
    pub(crate) fn check_prerequisites_present(&self, tasks: &[Task]) -> Result<()> {
        let missing = self
            .missing
            .iter()
            .filter(|prerequisite| prerequisite.is_needed_by(tasks));
        let missing: Vec<_> = missing.copied().collect();
        if !missing.is_empty() {
            let names = join_names(&missing);
            bail!("missing: {names}; see the installation commands above");
        }
        Ok(())
    }
}
