//! Builds the released versions of `naru` from the git history, for the tier `upgrade`.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{files, host};

/// The released commits. `tests/tests/upgrade/main.rs` names them too.
const RELEASES: [&str; 2] = ["4b4955e", "dfde454"];

/// Today's settings of the profile `dev`. Cargo reuses a dependency only if they are equal.
const PROFILE: [&str; 3] = [
    "profile.dev.debug='line-tables-only'",
    "profile.dev.build-override.debug=false",
    "profile.dev.package.'*'.debug=false",
];

/// The names of this workspace's packages begin with one of these.
const OWN_PACKAGES: [&str; 4] = ["naru", "lb-", "ebpf-toolchain", "xtask"];

/// Returns a directory with `COMMIT/naru` for each release. Builds those that are not cached.
pub(super) fn programs() -> Result<PathBuf> {
    let cache = host::cache()?.join("releases");
    for commit in RELEASES {
        let program = cache.join(commit).join("naru");
        if !program.is_file() {
            build(commit, &program).with_context(|| format!("cannot build release {commit}"))?;
        }
    }
    Ok(cache)
}

fn build(commit: &str, program: &Path) -> Result<()> {
    println!("building release {commit}, once");
    // Outside of the workspace, whose Cargo.toml and .cargo must not apply to the release.
    let scratch = program.with_file_name(format!("build-{}", std::process::id()));
    let built = build_in(commit, &scratch).and_then(|built| files::rename(&built, program));
    built.and(files::remove(&scratch))
}

fn build_in(commit: &str, scratch: &Path) -> Result<PathBuf> {
    files::make(scratch)?;
    let archive = scratch.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(host::root());
    git.args(["archive", commit, "--output"]).arg(&archive);
    host::status(&mut git).context("a shallow clone needs `git fetch --unshallow`")?;
    host::status(
        Command::new("tar")
            .current_dir(scratch)
            .arg("-xf")
            .arg(&archive),
    )?;

    let target = scratch.join("target");
    copy_dependencies(&host::target(), &target)?;
    let mut cargo = host::cargo("build");
    cargo.current_dir(scratch).env("CARGO_TARGET_DIR", &target);
    cargo.env("CARGO_INCREMENTAL", "0");
    cargo.args(["--locked", "--workspace", "--bin", "naru"]);
    cargo.args(PROFILE.iter().flat_map(|setting| ["--config", setting]));
    host::status(&mut cargo)?;
    Ok(target.join("debug/naru"))
}

/// Copies the compiled dependencies into a new target directory.
///
/// Sharing the directory would be wrong: cargo gives a workspace's packages the same file names in
/// every checkout, and would take today's code for the release's.
fn copy_dependencies(from: &Path, to: &Path) -> Result<()> {
    for dir in [".fingerprint", "build", "deps"] {
        let (source, destination) = (from.join("debug").join(dir), to.join("debug").join(dir));
        if !source.is_dir() {
            continue;
        }
        let mut paths = files::list(&source)?;
        // Files without an extension in `deps` are test programs.
        paths.retain(|path| !is_own(path) && (dir != "deps" || path.extension().is_some()));
        files::make(&destination)?;
        for chunk in paths.chunks(500) {
            let mut copy = Command::new("cp");
            copy.args(["-a", "--reflink=auto", "-t"]).arg(&destination);
            host::status(copy.args(chunk))?;
        }
    }
    // The build script of the kernel program finds the target directory by this file.
    files::write(
        &to.join("CACHEDIR.TAG"),
        "Signature: 8a477f597d28d172789f06886806bc55\n",
    )
}

fn is_own(path: &Path) -> bool {
    let name = files::name(path).replace('_', "-");
    let name = name.strip_prefix("lib").unwrap_or(&name);
    name.ends_with(".o") || OWN_PACKAGES.iter().any(|prefix| name.starts_with(prefix))
}
