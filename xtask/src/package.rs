//! `cargo xtask package`: builds the Debian package of the agent.

use std::{
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result, bail};

use crate::{
    arch::Arch,
    files, host,
    image::UNPUBLISHED_REPOSITORY,
    setup::{self, Task},
};

pub(crate) const HELP: &str = "\
Builds the agent and packs it with its systemd service, completions, manual pages, examples and
documentation: target/debian/naru_VERSION_ARCH.deb. The binary is statically linked, so it also runs
on other distributions: target/ARCH-unknown-linux-musl/release/naru.
docs/install.md explains how to install it; vagrant/ installs it in virtual machines.

Examples:
  cargo xtask package && sudo apt-get install ./target/debian/naru_*_amd64.deb
  cargo xtask package --arch arm64    # for a Raspberry Pi";

/// Command-line options of `cargo xtask package`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The architecture to build the package for
    #[arg(long, value_enum, default_value_t = Arch::HOST)]
    arch: Arch,
}

/// The tasks whose prerequisites must be installed to build the package.
pub(crate) const SETUP_TASKS: &[Task] = &[Task::Build, Task::Package];

/// The shells that get completions, each with the name of its completion file.
const COMPLETION_FILES: [(&str, &str); 3] = [
    ("bash", "naru.bash"),
    ("zsh", "_naru"),
    ("fish", "naru.fish"),
];

/// Runs `cargo xtask package`.
pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    setup::ensure_prerequisites(&[SETUP_TASKS, Task::for_arch(args.arch)].concat())?;
    let package = build_package(args.arch, UNPUBLISHED_REPOSITORY)?;
    println!("package: {}", package.display());
    Ok(ExitCode::SUCCESS)
}

/// Builds `naru` and its Debian package, and returns the path of the package.
pub(crate) fn build_package(arch: Arch, image_repository: &str) -> Result<PathBuf> {
    let runnable = Arch::HOST.build_static_naru(image_repository)?;
    let static_dir = arch.build_static_naru(image_repository)?.with_file_name("");
    generate_completions_and_man_pages(&runnable, &static_dir)?;
    let output = host::cargo_command("deb")
        .args(["--target", arch.musl_target(), "--no-strip"])
        .args(["--package", "naru", "--no-build"])
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run `cargo deb`")?;
    if !output.status.success() {
        bail!("`cargo deb` failed: {}", output.status);
    }
    // `cargo deb` prints the package's path on its last line.
    let text = String::from_utf8_lossy(&output.stdout);
    let path = text.lines().last().unwrap_or_default().trim();
    let path = host::workspace_root().join(path);
    if !path.is_file() {
        bail!(
            "`cargo deb` produced no package: it printed `{}`",
            text.trim()
        );
    }
    Ok(path)
}

/// Generates shell completions and manual pages by running the program `naru`. Writes them
/// to `output_dir`, next to the packaged binary, where the package manifest expects them.
fn generate_completions_and_man_pages(naru: &Path, output_dir: &Path) -> Result<()> {
    let program = naru.display().to_string();
    for (shell, file) in COMPLETION_FILES {
        let text = host::capture_stdout(&program, &["completions", shell])
            .with_context(|| format!("{program} prints no completions for {shell}"))?;
        files::write(&output_dir.join("completions").join(file), text)?;
    }
    let man_dir = output_dir.join("man");
    // Removes old pages, so that the page of a deleted subcommand is not packaged.
    files::remove_dir_all(&man_dir)?;
    files::create_dir_all(&man_dir)?;
    host::run_command(Command::new(naru).arg("man").arg(&man_dir))?;
    // `cargo deb` compresses manual pages itself, except those in the target directory.
    host::run_command(Command::new("gzip").arg("-9nr").arg(man_dir))
}
