//! The `fresh` tier: runs the README's commands on systems that no developer has prepared.
//!
//! The steps of `steps.sh` run in a minimal Debian 13 root, on a clone of `HEAD`. That root shares the
//! host's kernel, so the step `guest` runs the demo and some tests on Debian's.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, bail};
use ebpf_toolchain::Toolchain;

use super::{
    kernel,
    results::{TestCounts, TestResults},
};
use crate::{
    debian_root::{isolate_script, remove_as_root},
    files, host,
    setup::run_with_progress,
};

const ROOT_STEPS: [&str; 5] = ["missing", "demo", "tests", "fallback", "install"];
const GUEST_STEP: &str = "guest";

/// Runs the steps that `selection` names, or all if it is empty.
pub(super) fn run_fresh_tier(selection: &[String]) -> Result<TestResults> {
    let steps = [&ROOT_STEPS[..], &[GUEST_STEP]].concat();
    if let Some(unknown) = selection
        .iter()
        .find(|name| !steps.contains(&name.as_str()))
    {
        bail!(
            "there is no step {unknown:?}; choose from {}",
            steps.join(", ")
        );
    }
    let is_selected =
        |step: &&str| selection.is_empty() || selection.iter().any(|name| name == step);
    let root_steps: Vec<_> = ROOT_STEPS.into_iter().filter(is_selected).collect();
    let mut results = TestResults::default();
    if !root_steps.is_empty() {
        results += run_in_fresh_root(&root_steps)?;
    }
    if is_selected(&GUEST_STEP) {
        results += kernel::run_lab_on_stock_kernel()?;
    }
    Ok(results)
}

fn run_in_fresh_root(steps: &[&str]) -> Result<TestResults> {
    // The files belong to other users, so `cargo clean` would fail on them in the target directory.
    let dir = host::cache_dir()?.join("fresh");
    remove_as_root(&dir)?;
    let root = create_root(&dir)?;
    let mut results = TestResults::default();
    for &step in steps {
        println!("---- {step}");
        if step == "fallback" && host::find_executable("micromamba").is_none() {
            eprintln!("!!!! {step} skipped: it needs micromamba");
            results.counts += TestCounts::ONE_SKIPPED;
            continue;
        }
        let started = Instant::now();
        match run_as_user(&root, &format!("cd naru; step_{step}")) {
            Ok(()) => results.counts += TestCounts::ONE_PASSED,
            Err(error) => {
                results.counts += TestCounts::ONE_FAILED;
                let kept = format!("{step}: {error:#}\nThe root is kept until the next run.");
                results.failure_outputs.push(kept);
            }
        }
        results.durations.push((started.elapsed(), step.to_owned()));
    }
    if results.counts.failed == 0 {
        remove_as_root(&dir)?;
    }
    Ok(results)
}

fn create_root(dir: &Path) -> Result<PathBuf> {
    files::create_dir_all(dir)?;
    let (root, bundle) = (dir.join("root"), dir.join("naru.bundle"));
    let mut git = Command::new("git");
    git.current_dir(host::workspace_root());
    run_with_progress(
        "clone",
        git.args(["bundle", "create"]).arg(&bundle).arg("HEAD"),
    )?;
    let mut create = isolate_script("xtask/src/test/fresh/create.sh");
    create
        .args([&root, &bundle, &Toolchain::find()?.sysroot])
        .arg(host::find_executable("rustup").context("rustup is not installed")?)
        .args(host::find_executable("micromamba"))
        .arg(host::workspace_root().join("xtask/src/test/fresh/steps.sh"));
    run_with_progress("Debian 13 root", &mut create)?;
    run_as_user(&root, "prepare")?;
    Ok(root)
}

fn run_as_user(root: &Path, commands: &str) -> Result<()> {
    let script = format!("source steps.sh; {commands}");
    host::run_command(
        isolate_script("xtask/src/test/fresh/enter.sh")
            .arg(root)
            .arg(script),
    )
}
