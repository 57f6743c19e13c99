//! `cargo xtask testbed`: builds the package and the box that `vagrant up` needs.

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Result, ensure};

use crate::{
    arch::Arch,
    debian_root::{isolate_script, remove_as_root},
    files, host,
    image::UNPUBLISHED_REPOSITORY,
    package,
    setup::{self, Task, run_with_progress},
};

pub(crate) const HELP: &str = "\
Builds Naru's Debian package, and a Vagrant box of Debian 13 for libvirt and for VirtualBox in
target/box. The box is made from Debian's packages, which needs root or sudo. It is built again only
after a change in vagrant/box. docs/testbed.md explains the testbed.

Examples:
  cargo xtask testbed && cd vagrant && vagrant up";

/// Runs `cargo xtask testbed`.
pub(crate) fn run() -> Result<ExitCode> {
    ensure!(
        Arch::HOST == Arch::Amd64,
        "the testbed needs an x86-64 host; on this one, use `cargo xtask lab up nuc`"
    );
    setup::ensure_prerequisites(&[package::SETUP_TASKS, &[Task::Vagrant]].concat())?;
    println!("box: {}", ensure_box()?.display());
    let package = package::build_package(Arch::Amd64, UNPUBLISHED_REPOSITORY)?;
    println!("package: {}", package.display());
    println!("next: cd vagrant && vagrant up");
    Ok(ExitCode::SUCCESS)
}

/// Builds the box unless it is current, and returns the directory with its file for each provider.
fn ensure_box() -> Result<PathBuf> {
    // Vagrant imports each name only once, so a changed box needs a new name.
    let hash = files::hash_dir(&host::workspace_root().join("vagrant/box"))?;
    let boxes = host::target_dir().join("box");
    let dir = boxes.join(format!("naru-{hash}"));
    if dir.is_dir() {
        return Ok(dir);
    }
    files::remove_dir_all(&boxes)?;
    let partial = boxes.join("part");
    files::create_dir_all(&partial)?;
    // An interrupted build leaves root's files, on which `cargo clean` would fail in the target directory.
    let scratch = host::cache_dir()?.join("box");
    remove_as_root(&scratch)?;
    let mut build = isolate_script("vagrant/box/build.sh");
    let outcome = run_with_progress("Vagrant box", build.args([&scratch, &partial]));
    remove_as_root(&scratch)?;
    outcome?;
    files::rename(&partial, &dir)?;
    Ok(dir)
}
