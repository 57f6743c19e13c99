//! The `vagrant` tier: runs the commands of docs/testbed.md with the real Vagrant, libvirt and QEMU's
//! emulation.
//!
//! These programs run in a Debian 12 root, the host, which has no route to the machine's network. Only
//! the page's `cargo xtask` commands run outside it.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};

use super::results::{TestCounts, TestResults};
use crate::{
    controlplane,
    debian_root::{isolate_script, remove_as_root},
    files, host,
    setup::{self, Task, run_with_progress},
};

const PAGE: &str = "docs/testbed.md";
const SCRIPT_DIR: &str = "xtask/src/test/vagrant";
/// The heading that separates the commands for plain nodes from those for a cluster.
const CLUSTER_HEADING: &str = "\n## With Kubernetes\n";
const FLANNEL_MODULE: &str = "github.com/flannel-io/flannel";

/// Runs the tests that `selection` names, or both if it is empty.
pub(super) fn run_vagrant_tier(selection: &[String]) -> Result<TestResults> {
    let page = files::read(&host::workspace_root().join(PAGE))?;
    let (plain, kubeadm) = page
        .split_once(CLUSTER_HEADING)
        .with_context(|| format!("{PAGE} lacks the heading {CLUSTER_HEADING:?}"))?;
    let tests = [("plain", plain), ("kubeadm", kubeadm)];
    let is_unknown = |word: &&String| tests.iter().all(|(name, _)| name != word);
    if let Some(unknown) = selection.iter().find(is_unknown) {
        bail!("there is no test {unknown:?}; choose from plain, kubeadm");
    }
    let mut results = TestResults::default();
    for (name, text) in tests {
        if !selection.is_empty() && selection.iter().all(|word| word != name) {
            continue;
        }
        let started = Instant::now();
        match run_test(name, text) {
            Ok(()) => results.counts += TestCounts::ONE_PASSED,
            Err(error) => {
                results.counts += TestCounts::ONE_FAILED;
                results.failure_outputs.push(format!("{name}: {error:#}"));
            }
        }
        results.durations.push((started.elapsed(), name.to_owned()));
    }
    Ok(results)
}

/// Runs the commands in `text`, a part of the page, with the checks of the script `NAME.sh`.
fn run_test(name: &str, text: &str) -> Result<()> {
    // The files belong to root, so `cargo clean` would fail on them in the target directory.
    let cache = host::cache_dir()?.join("vagrant");
    let root = ensure_created(&cache, "host")?;
    let scratch = cache.join("scratch").join(name);
    remove_as_root(&scratch)?;
    if name == "kubeadm" {
        collect_downloads(&cache, &scratch.join("upper/downloads"))?;
    }
    let mut host_commands = Vec::new();
    for command in extract_commands(text)? {
        match command.strip_prefix("cargo xtask ") {
            Some(args) => host::run_command(host::cargo_command("xtask").args(args.split(' ')))?,
            None => host_commands.push(command),
        }
    }
    let mut enter = isolate_script(&format!("{SCRIPT_DIR}/enter.sh"));
    enter.args([&root, &scratch, host::workspace_root(), &host::target_dir()]);
    let outcome = host::run_command(enter.arg(name).args(host_commands));
    remove_as_root(&scratch)?;
    outcome
}

/// Returns the lines of the code blocks in `text`, except for comments.
fn extract_commands(text: &str) -> Result<Vec<&str>> {
    let blocks = text.split("```").skip(1).step_by(2);
    let lines = blocks.flat_map(|block| block.lines().skip(1));
    let commands: Vec<_> = lines.filter(|line| !line.starts_with('#')).collect();
    for required in ["vagrant up", "curl"] {
        let is_present = commands.iter().any(|command| command.contains(required));
        ensure!(is_present, "a part of {PAGE} does not run `{required}`");
    }
    Ok(commands)
}

/// Writes the replacements for all downloads of a kubeadm node into `dir`. The paths contain the lab's
/// versions, so the test fails if the provisioning asks for others.
fn collect_downloads(cache: &Path, dir: &Path) -> Result<()> {
    setup::ensure_prerequisites(&[Task::Lab, Task::ControlPlane])?;
    for package in files::list_dir(&ensure_created(cache, "mirror")?)? {
        files::copy(
            &package,
            &dir.join("debian").join(files::file_name(&package)),
        )?;
    }

    let programs = controlplane::ensure_control_plane_binaries()?;
    let sources = host::workspace_root().join("tests/controlplane");
    let version = controlplane::module_version(&sources, controlplane::KUBERNETES_MODULE)?;
    let release = dir.join(format!("release/{version}/bin/linux/amd64"));
    files::copy(&programs.join("kubelet"), &release.join("kubelet"))?;
    // The lab's kubelet is a large multi-call binary, which an emulated node should download only once.
    for name in ["kubeadm", "kubectl"] {
        let script = format!("#!/bin/bash\nexec -a {name} kubelet \"$@\"\n");
        files::write(&release.join(name), script)?;
    }

    let version = controlplane::module_version(&sources, FLANNEL_MODULE)?;
    let flannel = controlplane::download_go_module(&sources, FLANNEL_MODULE)?;
    let release = dir.join(format!("flannel-io/flannel/releases/download/{version}"));
    let manifest = flannel.join("Documentation/kube-flannel.yml");
    files::copy(&manifest, &release.join("kube-flannel.yml"))?;

    let mut export = Command::new(host::build_debug_binaries()?.join("naru-lab"));
    host::run_command(
        export
            .arg("testbed-images")
            .args([programs, dir.join("images")]),
    )
}

/// Returns the directory that `create-NAME.sh` builds. Runs the script unless its current version has run.
fn ensure_created(cache: &Path, name: &str) -> Result<PathBuf> {
    let script = format!("{SCRIPT_DIR}/create-{name}.sh");
    let mut hasher = DefaultHasher::new();
    files::read(&host::workspace_root().join(&script))?.hash(&mut hasher);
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
