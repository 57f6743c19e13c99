//! Builds programs of earlier commits from the git history, for the tier `upgrade` and for `bench compare`.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::{files, host};

/// The commit of the latest release.
const LATEST_RELEASE: &str = "978c2df5";

/// The workspace's current `dev` profile settings. Earlier commits are built with them, because cargo
/// reuses a compiled dependency only if the settings match.
const DEV_PROFILE_SETTINGS: [&str; 3] = [
    "profile.dev.debug=false",
    "profile.dev.build-override.debug=false",
    "profile.dev.package.'*'.debug=false",
];

/// The name prefixes of this workspace's packages.
const WORKSPACE_PACKAGE_PREFIXES: [&str; 4] = ["naru", "lb-", "ebpf-toolchain", "xtask"];

/// Returns a directory with the latest release's `naru`, and its manifests as `naru.yaml`.
pub(crate) fn ensure_latest_release() -> Result<PathBuf> {
    let dir = ensure_program_of_commit(LATEST_RELEASE, "naru")?;
    let manifests = dir.join("naru.yaml");
    let file = File::create(&manifests)
        .with_context(|| format!("cannot create {}", manifests.display()))?;
    let mut git = Command::new("git");
    git.current_dir(host::workspace_root()).stdout(file);
    host::run_command(git.args(["show", &format!("{LATEST_RELEASE}:deploy/single/naru.yaml")]))?;
    Ok(dir)
}

/// Returns the path of a debug build of `program` at `revision`. Builds it unless it is cached.
pub(crate) fn ensure_program_of_revision(revision: &str, program: &str) -> Result<PathBuf> {
    Ok(ensure_program_of_commit(&resolve_revision(revision)?, program)?.join(program))
}

/// Returns the hash of the commit that `revision` names.
pub(crate) fn resolve_revision(revision: &str) -> Result<String> {
    let mut git = Command::new("git");
    git.current_dir(host::workspace_root());
    git.args(["rev-parse", "--verify", "--quiet", "--end-of-options"]);
    let output = git.arg(format!("{revision}^{{commit}}")).output();
    let output = output.context("cannot run git")?;
    ensure!(
        output.status.success(),
        "{revision} is no commit of this repository; a shallow clone needs `git fetch --unshallow`"
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns the directory of `commit` in the cache. Builds `program` there, unless it exists.
fn ensure_program_of_commit(commit: &str, program: &str) -> Result<PathBuf> {
    let cache = host::cache_dir()?.join("releases");
    let dir = cache.join(commit);
    if dir.join(program).is_file() {
        return Ok(dir);
    }
    println!("building {program} of commit {commit}, once");
    // Builds outside the workspace, so that its Cargo.toml and .cargo do not apply to the commit.
    let checkout = cache.join(format!("build-{}", std::process::id()));
    let target = checkout.join("target");
    let build = || {
        copy_dependencies(&host::target_dir(), &target)?;
        build_commit(commit, program, &checkout, &target)
            .with_context(|| format!("cannot build {program} of commit {commit}"))?;
        files::create_dir_all(&dir)?;
        files::rename(&target.join("debug").join(program), &dir.join(program))
    };
    build().and(files::remove_dir_all(&checkout))?;
    Ok(dir)
}

fn build_commit(commit: &str, program: &str, checkout: &Path, target: &Path) -> Result<()> {
    let archive = checkout.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(host::workspace_root());
    git.args(["archive", commit, "--output"]).arg(&archive);
    host::run_command(&mut git).context("a shallow clone needs `git fetch --unshallow`")?;
    host::run_command(
        Command::new("tar")
            .current_dir(checkout)
            .arg("-xf")
            .arg(&archive),
    )?;

    // The commit pins the compiler and the linker of its kernel program, which may be older than today's.
    let mut setup = host::cargo_command("xtask");
    setup.current_dir(checkout).env("CARGO_TARGET_DIR", target);
    host::run_command(setup.arg("setup"))?;

    let mut cargo = host::cargo_command("build");
    cargo.current_dir(checkout).env("CARGO_TARGET_DIR", target);
    cargo.env("CARGO_INCREMENTAL", "0");
    cargo.args(["--locked", "--workspace", "--bin", program]);
    cargo.args(
        DEV_PROFILE_SETTINGS
            .iter()
            .flat_map(|setting| ["--config", setting]),
    );
    host::run_command(&mut cargo)
}

/// Copies the compiled third-party dependencies into a new target directory.
///
/// The target directory cannot be shared: cargo gives workspace packages the same file names in
/// every checkout, and would mistake the current code for the other commit's.
fn copy_dependencies(from: &Path, to: &Path) -> Result<()> {
    let (source, destination) = (from.join("debug/build"), to.join("debug/build"));
    files::create_dir_all(&destination)?;
    let mut packages = files::list_dir(&source)?;
    packages.retain(|path| !is_workspace_package(path));
    let mut copy = Command::new("cp");
    copy.args(["-a", "--reflink=auto", "-t"]).arg(&destination);
    host::run_command(copy.args(packages))?;
    // The eBPF build script locates the target directory by looking for this file.
    files::write(
        &to.join("CACHEDIR.TAG"),
        "Signature: 8a477f597d28d172789f06886806bc55\n",
    )
}

fn is_workspace_package(dir: &Path) -> bool {
    let name = files::file_name(dir);
    WORKSPACE_PACKAGE_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
}
