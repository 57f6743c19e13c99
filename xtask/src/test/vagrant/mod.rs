//! The `vagrant` tier: runs the commands of docs/testbed.md with the real Vagrant, libvirt and QEMU's
//! emulation.
//!
//! These programs run in a Debian 12 root, the host, which has no route to the machine's network. Only
//! the page's `cargo xtask` commands run outside it. The part about kubeadm runs on the lab's nodes.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};

use super::{
    cargo_test::CargoTest,
    results::{TestCounts, TestResults},
    tier::TestTier,
};
use crate::{
    arch::Arch,
    controlplane,
    debian_root::{isolate_script, remove_as_root},
    files, host, image, package,
    setup::{self, Task, run_with_progress},
};

const PAGE: &str = "docs/testbed.md";
const SCRIPT_DIR: &str = "xtask/src/test/vagrant";
/// The heading that separates the commands for plain nodes from those for a cluster.
const CLUSTER_HEADING: &str = "\n## With Kubernetes\n";
const FLANNEL_MODULE: &str = "github.com/flannel-io/flannel";

/// Runs the tests that `selection` names, or both if it is empty.
pub(super) fn run_vagrant_tier(selection: &[String]) -> Result<TestResults> {
    if let Some(unknown) = selection
        .iter()
        .find(|word| *word != "plain" && *word != "kubeadm")
    {
        bail!("there is no test {unknown:?}; choose from plain, kubeadm");
    }
    let is_selected = |name| selection.is_empty() || selection.iter().any(|word| word == name);
    let mut results = TestResults::default();
    if is_selected("plain") {
        let started = Instant::now();
        match run_plain_test() {
            Ok(()) => results.counts += TestCounts::ONE_PASSED,
            Err(error) => {
                results.counts += TestCounts::ONE_FAILED;
                results.failure_outputs.push(format!("plain: {error:#}"));
            }
        }
        results
            .durations
            .push((started.elapsed(), "plain".to_owned()));
    }
    if is_selected("kubeadm") {
        results += run_kubeadm_test()?;
    }
    Ok(results)
}

fn run_kubeadm_test() -> Result<TestResults> {
    setup::ensure_prerequisites(&[Task::Lab, Task::ControlPlane, Task::Package])?;
    let sources = host::workspace_root().join("tests/controlplane");
    let mut test = CargoTest::for_tier(TestTier::Vagrant)?
        .with_root_privileges()
        .with_test_durations();
    test.set_binary_dir(&host::build_debug_binaries()?)
        .set_env(
            "NARU_CONTROLPLANE",
            controlplane::ensure_control_plane_binaries()?,
        )
        .set_env(
            "NARU_FLANNEL",
            controlplane::download_go_module(&sources, FLANNEL_MODULE)?,
        )
        .set_env(
            "NARU_PACKAGE",
            package::build_package(Arch::HOST, image::UNPUBLISHED_REPOSITORY)?,
        );
    test.run_tests(&[])
}

/// Runs the page's commands for plain nodes, with the checks of `plain.sh`.
fn run_plain_test() -> Result<()> {
    let page = files::read(&host::workspace_root().join(PAGE))?;
    let (text, _) = page
        .split_once(CLUSTER_HEADING)
        .with_context(|| format!("{PAGE} lacks the heading {CLUSTER_HEADING:?}"))?;
    // The files belong to root, so `cargo clean` would fail on them in the target directory.
    let cache = host::cache_dir()?.join("vagrant");
    let root = ensure_created(&cache, "host")?;
    let scratch = cache.join("scratch");
    remove_as_root(&scratch)?;
    let mut host_commands = Vec::new();
    for command in extract_commands(text)? {
        match command.strip_prefix("cargo xtask ") {
            Some(args) => host::run_command(host::cargo_command("xtask").args(args.split(' ')))?,
            None => host_commands.push(command),
        }
    }
    let mut enter = isolate_script(&format!("{SCRIPT_DIR}/enter.sh"));
    enter.args([&root, &scratch, host::workspace_root(), &host::target_dir()]);
    let outcome = host::run_command(enter.arg("plain").args(host_commands));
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
