//! `cargo xtask bench build`: the CPU time of `cargo xtask package` in a clean clone.

use std::{
    env,
    path::Path,
    process::{Command, ExitCode},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};

use crate::{files, host, past_commits};

/// Builds `commit` and `HEAD` at the same time, so that both meet the same machine, and prints their CPU times.
pub(super) fn compare_with(commit: &str) -> Result<ExitCode> {
    let other = past_commits::resolve_revision(commit)?;
    let head = past_commits::resolve_revision("HEAD")?;
    // The clones are outside the workspace, so that its Cargo.toml and .cargo do not apply to them.
    let dir = (host::cache_dir()?).join(format!("first-build-{}", std::process::id()));
    let (other_minutes, minutes) = thread::scope(|scope| {
        let other_build = scope.spawn(|| measure_cpu_minutes(&other, &dir.join("other")));
        let minutes = measure_cpu_minutes(&head, &dir.join("head"));
        (other_build.join(), minutes)
    });
    files::remove_dir_all(&dir)?;
    let other_minutes = other_minutes.map_err(|_| anyhow!("the build of {commit} panicked"))??;
    let minutes = minutes?;
    println!(
        "CPU minutes: HEAD {minutes:.1}, {commit} {other_minutes:.1}; ratio {:.2}",
        minutes / other_minutes
    );
    Ok(ExitCode::SUCCESS)
}

fn measure_cpu_minutes(commit: &str, clone: &Path) -> Result<f64> {
    let mut git = Command::new("git");
    git.args(["clone", "--quiet", "--shared", "--no-checkout"]);
    host::run_command(git.arg(host::workspace_root()).arg(clone))?;
    let mut git = Command::new("git");
    git.current_dir(clone);
    host::run_command(git.args(["checkout", "--quiet", "--detach", commit]))?;

    let mut shell = Command::new("bash");
    shell.current_dir(clone).env("LC_ALL", "C");
    shell.args(["-c", "TIMEFORMAT='%U %S'; time cargo xtask package 2>&1"]);
    // The clone selects its own toolchain and target directory.
    let is_from_cargo = |name: &str| {
        name.starts_with("CARGO") && name != "CARGO_HOME" || name == "RUSTUP_TOOLCHAIN"
    };
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_from_cargo)) {
        shell.env_remove(name);
    }
    let output = shell.output().context("cannot run bash")?;
    ensure!(
        output.status.success(),
        "cannot build {commit}:\n{}",
        String::from_utf8_lossy(&output.stdout)
    );
    let times = String::from_utf8_lossy(&output.stderr);
    let seconds = times.split_whitespace().map(str::parse::<f64>);
    Ok(seconds.sum::<Result<f64, _>>()? / 60.0)
}
