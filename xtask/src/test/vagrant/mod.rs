//! The `vagrant` tier: runs the commands of docs/lab.md for plain nodes, with the real Vagrant, libvirt
//! and QEMU's emulation.
//!
//! These programs run in a Debian 12 root, the host, which has no route to the machine's network.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use super::{
    debian::root::{isolate_script, remove_as_root, script_path},
    results::{TestCounts, TestResults},
};
use crate::{arch::Arch, files, host, image, package, setup::run_with_progress};

pub(super) fn run_vagrant_tier() -> Result<TestResults> {
    let page = files::read(&host::workspace_root().join("docs/lab.md"))?;
    let commands = extract_commands(&page)?;
    let package = package::build_package(Arch::Amd64, image::UNPUBLISHED_REPOSITORY)?;
    // The files belong to root, so `cargo clean` would fail on them in the target directory.
    let cache = host::cache_dir()?.join("vagrant");
    let roots = [ensure_root(&cache, "host")?, ensure_root(&cache, "box")?];
    let scratch = cache.join("scratch");
    remove_as_root(&scratch)?;
    let mut enter = isolate_script("vagrant/enter.sh");
    enter
        .args(roots)
        .args([&scratch, host::workspace_root(), &package]);
    let outcome = host::run_command(enter.args(commands));
    remove_as_root(&scratch)?;
    outcome.map(|()| TestCounts::ONE_PASSED.into())
}

/// Returns the lines of the page's code blocks for virtual machines without a cluster.
fn extract_commands(page: &str) -> Result<Vec<&str>> {
    let (text, _) = page
        .split_once("\n## Virtual machines\n")
        .and_then(|(_, section)| section.split_once("CLUSTER="))
        .context("docs/lab.md has no section \"Virtual machines\" that ends with the clusters")?;
    let blocks = text.split("```").skip(1).step_by(2);
    let lines: Vec<_> = blocks.flat_map(|block| block.lines().skip(1)).collect();
    ensure!(
        lines.contains(&"vagrant up"),
        "docs/lab.md does not run `vagrant up`"
    );
    Ok(lines)
}

/// Returns the root that `create-NAME.sh` builds. Runs the script unless its current version has run.
fn ensure_root(cache: &Path, name: &str) -> Result<PathBuf> {
    let script = format!("vagrant/create-{name}.sh");
    let mut hasher = DefaultHasher::new();
    files::read(&script_path(&script))?.hash(&mut hasher);
    let dir = cache.join(name);
    let root = dir.join(format!("{:016x}", hasher.finish()));
    if !root.is_dir() {
        remove_as_root(&dir)?;
        files::create_dir_all(&dir)?;
        let partial = dir.join("part");
        run_with_progress(
            &format!("Vagrant {name}"),
            isolate_script(&script).arg(&partial),
        )?;
        files::rename(&partial, &root)?;
    }
    Ok(root)
}
