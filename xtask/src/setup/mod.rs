//! `cargo xtask setup`: detects and installs the prerequisites for building, running and testing
//! Naru.
//!
//! [`list`] declares the prerequisites. This module checks each of them and installs the missing
//! ones. If it lacks the privileges to install one, it prints the commands for the user to run.

mod apt;
mod ebpf;
pub(crate) mod go;
mod kernel;
mod list;
mod prerequisite;
mod progress;
pub(crate) mod ufw;

use std::{collections::BTreeSet, process::ExitCode, time::Instant};

use anyhow::{Result, bail};
use clap::ValueEnum;

pub(crate) use list::ASSETS_ENV_VAR;
pub(crate) use prerequisite::Task;
use prerequisite::{InstallPlan, Prerequisite};
pub(crate) use progress::run_with_progress;

pub(crate) const HELP: &str = "\
Installs only what is missing, with apt-get, rustup and cargo install, and removes no package.
Without the rights to install, it prints the exact commands. Logs are in target/xtask/. The other
commands of `cargo xtask` install what they need themselves.

The eBPF linker goes to ~/.cache/naru. If rustup cannot fetch the component rust-src and micromamba
is installed, conda-forge's package of it goes there too.";

/// Command-line options of `cargo xtask setup`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also install what the tests, benchmarks and packages need, which takes over 2 GB. As root, also
    /// mount the BPF file system
    #[arg(long)]
    all: bool,
    /// Install only what this task needs
    #[arg(
        long,
        value_enum,
        value_name = "TASK",
        default_value = "build",
        conflicts_with = "all"
    )]
    only: Task,
}

/// Runs `cargo xtask setup`, and prints a line for each prerequisite.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let mut tasks = Task::value_variants().to_vec();
    // Chromium is large, so it is installed only when the `browser` tier runs. ufw conflicts with
    // other firewall packages.
    let on_demand = [Task::Browser, Task::Ufw];
    tasks.retain(|task| *task == args.only || args.all && !on_demand.contains(task));
    check_and_install(&tasks, true)?;
    println!("all set");
    Ok(ExitCode::SUCCESS)
}

/// Installs the missing prerequisites of `tasks`, and fails if any is still missing afterwards.
pub(crate) fn ensure_prerequisites(tasks: &[Task]) -> Result<()> {
    check_and_install(tasks, false)
}

fn check_and_install(tasks: &[Task], list_present: bool) -> Result<()> {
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
        return Ok(());
    }
    println!(
        "set-up: {found} prerequisites found, missing: {}",
        join_names(&missing)
    );
    let plans = missing
        .into_iter()
        .map(|prerequisite| (prerequisite, prerequisite.install_plan()));
    // The user learns of everything that needs a hand before waiting for a compiler.
    let (compiled, fetched) = plans.partition(|(_, plan)| plan.compiles);
    install_all(fetched)?;
    install_all(compiled)
}

/// Carries out the plans that this process has the privileges for. Fails with instructions for all
/// prerequisites that are still missing.
fn install_all(plans: Vec<(&Prerequisite, InstallPlan)>) -> Result<()> {
    let (automatic, mut missing): (Vec<_>, Vec<_>) = plans
        .into_iter()
        .partition(|(_, plan)| plan.can_run_automatically());
    apt::install_packages(list_packages(&automatic));
    for (prerequisite, mut plan) in automatic {
        let name = prerequisite.name;
        let result = plan.run_steps(name);
        let result = result.inspect_err(|error| eprintln!("  {name:<18} {error:#}"));
        match prerequisite.detect() {
            Some(description) if result.is_ok() => print_status(prerequisite, &description),
            _ => missing.push((prerequisite, plan)),
        }
    }
    if !missing.is_empty() {
        bail!(format_instructions(&missing));
    }
    Ok(())
}

fn list_packages(plans: &[(&Prerequisite, InstallPlan)]) -> Vec<&'static str> {
    let packages = plans.iter().flat_map(|(_, plan)| &plan.packages);
    Vec::from_iter(BTreeSet::from_iter(packages.copied()))
}

fn format_instructions(missing: &[(&Prerequisite, InstallPlan)]) -> String {
    let mut text = "the set-up could not provide:".to_owned();
    for (Prerequisite { name, purpose, .. }, _) in missing {
        text += &format!("\n  {name:<18} needed to {purpose}");
    }
    let packages = list_packages(missing);
    let mut lines = Vec::new();
    if !packages.is_empty() {
        lines.push(apt::format_install_instructions(&packages));
    }
    lines.extend(missing.iter().flat_map(|(_, plan)| plan.shell_lines()));
    if !lines.is_empty() {
        text += &format!(
            "\nDo this, and repeat the command:\n  {}",
            lines.join("\n  ")
        );
    }
    text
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
