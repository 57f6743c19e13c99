//! Builds programs of earlier commits from the git history, for the tier `upgrade` and for `bench compare`.

use std::{
    env,
    ffi::OsString,
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use ebpf_toolchain::{LIBRARY_SOURCE_DIR, Linker, Toolchain};

use crate::{
    files,
    host::{self, shell_quote},
};

/// The commits of the released versions. `tests/tests/upgrade/main.rs` has the same list.
const RELEASE_COMMITS: [&str; 7] = [
    "4b4955e", "dfde454", "93d2f48", "925797c", "38a2209", "6483342", "683da25c",
];

/// The workspace's current `dev` profile settings. Earlier commits are built with them, because cargo
/// reuses a compiled dependency only if the settings match.
const DEV_PROFILE_SETTINGS: [&str; 3] = [
    "profile.dev.debug=false",
    "profile.dev.build-override.debug=false",
    "profile.dev.package.'*'.debug=false",
];

/// The name prefixes of this workspace's packages.
const WORKSPACE_PACKAGE_PREFIXES: [&str; 4] = ["naru", "lb-", "ebpf-toolchain", "xtask"];

/// Returns a directory that contains `COMMIT/naru` for each release. Builds the releases that are
/// not cached.
pub(crate) fn ensure_past_release_binaries() -> Result<PathBuf> {
    ensure_program_of_commits(&RELEASE_COMMITS, "naru")?;
    find_cache_dir()
}

/// Returns a directory with the latest release's `naru`, and its manifests as `naru.yaml`.
pub(crate) fn ensure_latest_release() -> Result<PathBuf> {
    let [.., commit] = RELEASE_COMMITS;
    ensure_program_of_commits(&[commit], "naru")?;
    let dir = find_cache_dir()?.join(commit);
    let manifests = dir.join("naru.yaml");
    let file = File::create(&manifests)
        .with_context(|| format!("cannot create {}", manifests.display()))?;
    let mut git = Command::new("git");
    git.current_dir(host::workspace_root()).stdout(file);
    host::run_command(git.args(["show", &format!("{commit}:deploy/single/naru.yaml")]))?;
    Ok(dir)
}

/// Returns the path of a debug build of `program` at `revision`. Builds it unless it is cached.
pub(crate) fn ensure_program_of_revision(revision: &str, program: &str) -> Result<PathBuf> {
    let mut git = Command::new("git");
    git.current_dir(host::workspace_root());
    git.args(["rev-parse", "--verify", "--quiet", "--end-of-options"]);
    let output = git.arg(format!("{revision}^{{commit}}")).output();
    let output = output.context("cannot run git")?;
    ensure!(
        output.status.success(),
        "{revision} is no commit of this repository; a shallow clone needs `git fetch --unshallow`"
    );
    let commit = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    ensure_program_of_commits(&[&commit], program)?;
    Ok(find_cache_dir()?.join(commit).join(program))
}

fn find_cache_dir() -> Result<PathBuf> {
    Ok(host::cache_dir()?.join("releases"))
}

/// Builds `COMMIT/program` in the cache for each of `commits` that lacks it. The oldest commit comes first.
fn ensure_program_of_commits(commits: &[&str], program: &str) -> Result<()> {
    let cache = find_cache_dir()?;
    // Builds outside the workspace, so that its Cargo.toml and .cargo do not apply to the commit.
    let scratch = cache.join(format!("build-{}", std::process::id()));
    // Each build takes the dependencies of the next newer one, whose versions differ least from its own.
    let mut newer_target = host::target_dir();
    let built = commits.iter().rev().try_for_each(|commit| {
        let binary = cache.join(commit).join(program);
        if binary.is_file() {
            return Ok(());
        }
        println!("building {program} of commit {commit}, once");
        let checkout = scratch.join(commit);
        let target = checkout.join("target");
        copy_dependencies(&newer_target, &target)?;
        build_commit(commit, program, &checkout, &target)
            .with_context(|| format!("cannot build {program} of commit {commit}"))?;
        files::create_dir_all(&cache.join(commit))?;
        files::rename(&target.join("debug").join(program), &binary)?;
        newer_target = target;
        Ok(())
    });
    built.and(files::remove_dir_all(&scratch))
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

    let mut cargo = host::cargo_command("build");
    cargo.current_dir(checkout).env("CARGO_TARGET_DIR", target);
    cargo.env("CARGO_INCREMENTAL", "0");
    cargo.args(["--locked", "--workspace", "--bin", program]);
    cargo.args(
        DEV_PROFILE_SETTINGS
            .iter()
            .flat_map(|setting| ["--config", setting]),
    );
    cargo.env("NARU_EBPF_TOOLCHAIN", "nightly");
    cargo.env(
        "PATH",
        imitate_nightly_toolchain(&checkout.join("nightly"))?,
    );
    host::run_command(&mut cargo)
}

/// Presents the pinned toolchain in `dir` as the nightly that the releases up to 925797c ask rustup
/// for. Returns the `PATH` in which they find it, and the linker.
fn imitate_nightly_toolchain(dir: &Path) -> Result<OsString> {
    let toolchain = Toolchain::find()?;
    let variables = toolchain
        .build_std_env()?
        .map(|(name, value)| format!("{name}={} ", shell_quote(value)));
    for program in ["bin/cargo", "bin/rustc"] {
        let pinned = shell_quote(toolchain.sysroot.join(program));
        let script = format!(
            "#!/bin/sh\nexec env {}{pinned} \"$@\"\n",
            variables.concat()
        );
        files::write_executable(&dir.join(program), script)?;
    }
    files::write_executable(
        &dir.join("rustup"),
        format!("#!/bin/sh\necho {}\n", shell_quote(dir)),
    )?;
    // Later commits ask the same `rustup`, and compile `core` from the directory that it names.
    let library = dir.join(LIBRARY_SOURCE_DIR);
    files::create_dir_all(&library.with_file_name(""))?;
    std::os::unix::fs::symlink(toolchain.find_library_source()?, &library)
        .with_context(|| format!("cannot create {}", library.display()))?;
    let first = [
        dir.to_owned(),
        Linker::in_cache()?.path().with_file_name(""),
    ];
    let path = env::var_os("PATH").unwrap_or_default();
    Ok(env::join_paths(
        first.into_iter().chain(env::split_paths(&path)),
    )?)
}

/// Copies the compiled third-party dependencies into a new target directory.
///
/// The target directory cannot be shared: cargo gives workspace packages the same file names in
/// every checkout, and would mistake the current code for the other commit's.
fn copy_dependencies(from: &Path, to: &Path) -> Result<()> {
    for dir in [".fingerprint", "build", "deps"] {
        let (source, destination) = (from.join("debug").join(dir), to.join("debug").join(dir));
        if !source.is_dir() {
            continue;
        }
        let mut paths = files::list_dir(&source)?;
        // Files without an extension in `deps` are test binaries.
        paths.retain(|path| {
            !is_workspace_artifact(path) && (dir != "deps" || path.extension().is_some())
        });
        files::create_dir_all(&destination)?;
        for chunk in paths.chunks(500) {
            let mut copy = Command::new("cp");
            copy.args(["-a", "--reflink=auto", "-t"]).arg(&destination);
            host::run_command(copy.args(chunk))?;
        }
    }
    // The eBPF build script locates the target directory by looking for this file.
    files::write(
        &to.join("CACHEDIR.TAG"),
        "Signature: 8a477f597d28d172789f06886806bc55\n",
    )
}

fn is_workspace_artifact(path: &Path) -> bool {
    let name = files::file_name(path).replace('_', "-");
    let name = name.strip_prefix("lib").unwrap_or(&name);
    name.ends_with(".o")
        || WORKSPACE_PACKAGE_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
}
