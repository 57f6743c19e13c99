//! `cargo xtask image`: the container image of the agent and the controller.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use anyhow::Result;

use crate::{
    arch::Arch,
    files, host,
    setup::{self, Need},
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

/// What the set-up has to provide.
pub(crate) const NEEDS: &[Need] = &[Need::Build, Need::Image];

/// Options of `image`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The image's name and tag
    #[arg(long, value_name = "NAME:TAG", default_value = NAME)]
    name: String,
    /// The architectures; several make a multi-architecture index, in an OCI archive
    #[arg(long, value_enum, value_delimiter = ',', default_value = Arch::HOST.name())]
    arch: Vec<Arch>,
}

/// The name by which `deploy/kustomization.yaml` and the chart know it.
const NAME: &str = concat!("naru.invalid/naru:", env!("CARGO_PKG_VERSION"));

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let needs = args.arch.iter().flat_map(|it| Need::of(*it)).chain(NEEDS);
    setup::demand(&needs.copied().collect::<Vec<_>>())?;
    let all = args.arch.iter().copied().collect();
    println!("image: {}", build(&args.name, &all)?.display());
    Ok(ExitCode::SUCCESS)
}

/// Builds it under the name that `deploy/` uses.
pub(crate) fn build_as_deployed() -> Result<PathBuf> {
    build(NAME, &[Arch::HOST].into())
}

/// Builds an image of this name and gives the path of its archive.
fn build(name: &str, all: &BTreeSet<Arch>) -> Result<PathBuf> {
    let dir = host::target().join("image");
    // Images of before are of no use, and archives are not written over.
    files::remove(&dir)?;
    // Docker's format has no index, and older tools read no other.
    let (tag, push, format) = match all.len() {
        1 => ("--tag", &["push"][..], "docker"),
        _ => ("--manifest", &["manifest", "push", "--all"][..], "oci"),
    };
    for arch in all {
        // All that the image is made of, so that nothing else is looked at.
        let content = dir.join(arch.name());
        files::copy(&arch.naru()?, &content.join("naru"))?;
        let mut bud = buildah(&dir);
        bud.args(["bud", "--isolation", "chroot", tag, name])
            .arg(format!("--platform=linux/{}", arch.name()))
            // The same binary makes the same image.
            .args(["--timestamp", "0", "-f"])
            .arg(host::root().join("deploy/Containerfile"));
        host::status(bud.arg(&content))?;
    }
    let archive = dir.join("naru.tar");
    let to = format!("{format}-archive:{}:{name}", archive.display());
    host::status(buildah(&dir).args(push).args(["--quiet", name, &to]))?;
    Ok(archive)
}

/// Buildah with a store of its own, which works on any file system.
fn buildah(dir: &Path) -> Command {
    let mut buildah = Command::new("buildah");
    buildah
        .args(["--storage-driver", "vfs", "--root"])
        .arg(dir.join("store"))
        .arg("--runroot")
        .arg(dir.join("run"));
    buildah
}
