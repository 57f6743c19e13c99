//! `cargo xtask release`: builds all files of a release into one directory.

mod rpm;

use std::{
    collections::BTreeSet,
    path::Path,
    process::{Command, ExitCode},
};

use anyhow::{Context, Result, ensure};

use crate::{
    arch::Arch,
    docs, files, host,
    image::{self, BuiltImage, ImageName, UNPUBLISHED_REPOSITORY},
    package,
    setup::{self, Task},
};

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) const HELP: &str = "\
Writes to target/dist, from a checkout without changes:

  naru-VERSION-linux-ARCH                         the static programs
  naru_VERSION_ARCH.deb, naru-VERSION-1.ARCH.rpm  the packages
  naru-VERSION-image.tar                          one OCI image for both architectures
  naru-VERSION.tgz, naru.yaml                     the chart and the manifest, which name that image
  DEPENDENCIES.txt, NOTES.md, SHA256SUMS          licences, this version's changes, checksums

Examples:
  cargo xtask release --image registry.lan/naru --push
  cargo xtask release    # with an image that must be imported on each node";

/// Command-line options of `cargo xtask release`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The image's name, without a tag
    #[arg(long, value_name = "NAME", default_value = UNPUBLISHED_REPOSITORY)]
    image: ImageName,
    /// Push the image once all files are built, with the credentials of `buildah login` or
    /// `docker login`
    #[arg(long, requires = "image")]
    push: bool,
    /// Fail unless this Git tag names the version, as v1.2.3 does
    #[arg(long)]
    tag: Option<String>,
}

/// Runs `cargo xtask release`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    check_versions_and_checkout(args)?;
    let notes = read_release_notes()?;
    let tasks = [Task::Cross, Task::Release];
    setup::ensure_prerequisites(&[package::SETUP_TASKS, image::SETUP_TASKS, &tasks].concat())?;
    let (dist, repository) = (host::target_dir().join("dist"), &args.image.repository);
    let work_dir = host::target_dir().join("dist-work");
    for dir in [&dist, &work_dir] {
        files::remove_dir_all(dir)?;
        files::create_dir_all(dir)?;
    }
    for arch in Arch::ALL {
        let program = dist.join(format!("naru-{VERSION}-linux-{}", arch.name()));
        files::copy(&arch.build_static_naru(repository)?, &program)?;
        let deb = package::build_package(arch, repository)?;
        let rpm = rpm::convert_package(&deb, arch, &work_dir.join(arch.name()))?;
        for package in [deb, rpm] {
            files::copy(&package, &dist.join(files::file_name(&package)))?;
        }
    }
    let image = BuiltImage::build(&args.image, &Arch::ALL.into())?;
    let archive = dist.join(format!("naru-{VERSION}-image.tar"));
    files::copy(&image.write_archive()?, &archive)?;
    let manifest = host::workspace_root().join("deploy/single/naru.yaml");
    copy_with_repository(&manifest, &dist.join("naru.yaml"), repository)?;
    write_chart(&dist, &work_dir, repository)?;
    files::write(&dist.join("DEPENDENCIES.txt"), list_dependencies()?)?;
    files::write(&dist.join("NOTES.md"), notes)?;
    write_checksums(&dist)?;
    if args.push {
        image.push()?;
    }
    println!("release: {}", dist.display());
    Ok(ExitCode::SUCCESS)
}

fn check_versions_and_checkout(args: &Args) -> Result<()> {
    ensure!(
        args.image.tag == VERSION,
        "--image has the tag {}, but the manifests use the version; leave the tag out",
        args.image.tag
    );
    if let Some(tag) = &args.tag {
        ensure!(
            *tag == format!("v{VERSION}"),
            "the tag is {tag:?}, but Cargo.toml has the version {VERSION}; tag v{VERSION}, or change the version"
        );
    }
    let changes = read_stdout(Command::new("git").args(["status", "--porcelain"]))?;
    ensure!(
        changes.is_empty(),
        "the programs would name a commit that they differ from; commit or remove these changes:\n{changes}"
    );
    docs::check_generated_docs_up_to_date()
}

/// Returns the section of the changelog for this version.
fn read_release_notes() -> Result<String> {
    let changelog = files::read(&host::workspace_root().join("CHANGELOG.md"))?;
    let mut sections = changelog.split("\n## ");
    let notes = sections.find_map(|section| section.strip_prefix(VERSION)?.strip_prefix('\n'));
    let notes = notes.with_context(|| format!("CHANGELOG.md lacks `## {VERSION}`; add it"))?;
    Ok(notes.trim().to_owned() + "\n")
}

/// Copies a YAML file, and makes it name the image in `repository`.
fn copy_with_repository(from: &Path, to: &Path, repository: &str) -> Result<()> {
    let text = files::read(from)?;
    files::write(to, text.replace(UNPUBLISHED_REPOSITORY, repository))
}

/// Packs the chart as `helm package` does, which would need a build of Helm.
fn write_chart(dist: &Path, work_dir: &Path, repository: &str) -> Result<()> {
    let chart = host::workspace_root().join("deploy/helm/naru");
    let mut copy = Command::new("cp");
    host::run_command(copy.arg("-RL").arg(&chart).arg(work_dir))?;
    let values = work_dir.join("naru/values.yaml");
    copy_with_repository(&values, &values, repository)?;
    let mut tar = Command::new("tar");
    tar.args([
        "--sort=name",
        "--mtime=@0",
        "--owner=0",
        "--group=0",
        "-czf",
    ])
    .arg(dist.join(format!("naru-{VERSION}.tgz")))
    .arg("-C");
    host::run_command(tar.arg(work_dir).arg("naru"))
}

/// Returns a line for each foreign crate in the program or in its eBPF object, with its licence.
fn list_dependencies() -> Result<String> {
    let mut lines = BTreeSet::new();
    for (manifest, targets) in [
        ("crates/naru", &Arch::ALL.map(Arch::musl_target)[..]),
        ("lb-ebpf", &["all"]),
    ] {
        let mut tree = host::cargo_command("tree");
        tree.arg(format!("--manifest-path={manifest}/Cargo.toml"))
            .args(["--locked", "--edges=normal,no-proc-macro", "--prefix=none"])
            .arg("--format={p}: {l}")
            .args(targets.iter().map(|target| format!("--target={target}")));
        let listed = read_stdout(&mut tree)?;
        // Cargo prints the workspace's own crates with their paths, and marks repetitions.
        let foreign = listed.lines().filter(|line| !line.contains(" (/"));
        lines.extend(foreign.map(|line| line.trim_end_matches(" (*)").to_owned() + "\n"));
    }
    lines.remove("\n");
    let heading = "The static programs contain Rust's standard library (MIT OR Apache-2.0), musl (MIT) \
                   and these crates.\n\n";
    Ok(heading.to_owned() + &lines.into_iter().collect::<String>())
}

fn write_checksums(dist: &Path) -> Result<()> {
    let paths = files::list_dir(dist)?;
    let names = paths.iter().map(|path| files::file_name(path));
    let sums = read_stdout(Command::new("sha256sum").current_dir(dist).args(names))?;
    files::write(&dist.join("SHA256SUMS"), sums)
}

/// Runs a command, by default in the workspace's root, and returns its standard output.
fn read_stdout(command: &mut Command) -> Result<String> {
    if command.get_current_dir().is_none() {
        command.current_dir(host::workspace_root());
    }
    let name = host::format_command(command);
    let output = command.output();
    let output = output.with_context(|| format!("cannot run `{name}`"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{name}` failed: {errors}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changelog_has_a_section_for_this_version() {
        let notes = read_release_notes().expect("the section exists");
        assert!(notes.lines().count() > 1 && !notes.contains("\n## "));
    }
}
