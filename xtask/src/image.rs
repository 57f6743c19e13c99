//! `cargo xtask image`: builds the container image for the agent and the controller.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::Result;

use crate::{
    arch::Arch,
    files, host,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Builds the container image as target/image/naru.tar, from deploy/Containerfile, without a daemon.
It has the name that deploy/ uses. That name cannot be pulled, so import the image on each node.

Examples:
  cargo xtask image
  podman load -i target/image/naru.tar             or: docker load -i …
  k3s ctr images import target/image/naru.tar      onto a node of k3s
  kind load image-archive target/image/naru.tar    onto all nodes of kind
  cargo xtask image --arch amd64,arm64             one index for both architectures
  cargo xtask image --name registry.lan/naru:1     with another name";

/// The tasks whose prerequisites must be installed to build the image.
pub(crate) const SETUP_TASKS: &[Task] = &[Task::Build, Task::Image];

/// Command-line options of `cargo xtask image`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The image's name and tag
    #[arg(long, value_name = "NAME:TAG", default_value = DEFAULT_IMAGE_NAME)]
    name: String,
    /// The architectures to build; several produce a multi-architecture index in an OCI archive
    #[arg(long, value_enum, value_delimiter = ',', default_value = Arch::HOST.name())]
    arch: Vec<Arch>,
}

/// The image name and tag that `deploy/kustomization.yaml` and the Helm chart refer to.
const DEFAULT_IMAGE_NAME: &str = concat!("naru.invalid/naru:", env!("CARGO_PKG_VERSION"));

/// Runs `cargo xtask image`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let tasks = args
        .arch
        .iter()
        .flat_map(|arch| Task::for_arch(*arch))
        .chain(SETUP_TASKS);
    setup::ensure_prerequisites(&tasks.copied().collect::<Vec<_>>())?;
    let architectures = args.arch.iter().copied().collect();
    println!(
        "image: {}",
        build_image(&args.name, &architectures)?.display()
    );
    Ok(ExitCode::SUCCESS)
}

/// Builds the image for the host architecture under the name that `deploy/` uses, and returns the
/// path of the archive.
pub(crate) fn build_default_image() -> Result<PathBuf> {
    build_image(DEFAULT_IMAGE_NAME, &[Arch::HOST].into())
}

/// Builds the image `name` for the given architectures, and returns the path of the archive.
fn build_image(name: &str, architectures: &BTreeSet<Arch>) -> Result<PathBuf> {
    let dir = host::target_dir().join("image");
    // Earlier images are not reused, and buildah does not overwrite an existing archive.
    files::remove_dir_all(&dir)?;
    // Older tools read only the Docker archive format, but that format has no multi-architecture
    // index.
    let (tag, push, format) = match architectures.len() {
        1 => ("--tag", &["push"][..], "docker"),
        _ => ("--manifest", &["manifest", "push", "--all"][..], "oci"),
    };
    for arch in architectures {
        // The build context holds only the binary, so that buildah reads nothing else.
        let context_dir = dir.join(arch.name());
        files::copy(&arch.build_static_naru()?, &context_dir.join("naru"))?;
        let mut bud = buildah_command(&dir);
        bud.args(["bud", "--isolation", "chroot", tag, name])
            .arg(format!("--platform=linux/{}", arch.name()))
            // A fixed timestamp makes the image reproducible.
            .args(["--timestamp", "0", "-f"])
            .arg(host::workspace_root().join("deploy/Containerfile"));
        host::run_command(bud.arg(&context_dir))?;
    }
    let archive = dir.join("naru.tar");
    let destination = format!("{format}-archive:{}:{name}", archive.display());
    host::run_command(
        buildah_command(&dir)
            .args(push)
            .args(["--quiet", name, &destination]),
    )?;
    Ok(archive)
}

/// Returns a `buildah` command with private storage under `dir`. Uses the `vfs` driver, which works
/// on any file system.
fn buildah_command(dir: &Path) -> Command {
    let mut buildah = Command::new("buildah");
    buildah
        .args(["--storage-driver", "vfs", "--root"])
        .arg(dir.join("store"))
        .arg("--runroot")
        .arg(dir.join("run"));
    buildah
}
