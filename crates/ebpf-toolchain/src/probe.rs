//! Locates the installed components of an eBPF toolchain, without installing or changing anything.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{NIGHTLY, TARGET};

const DEBIAN_BIN: &str = "/usr/bin";
const DEBIAN_RUSTLIB: &str = "/usr/lib/rustlib";

/// Returns the bin directory of Debian's Rust toolchain, if it is installed together with its
/// `core` for eBPF.
pub(crate) fn find_debian_rust_bin_dir() -> Option<PathBuf> {
    let bin = PathBuf::from(DEBIAN_BIN);
    let core = Path::new(DEBIAN_RUSTLIB).join(TARGET).join("lib");
    let programs = ["cargo", "rustc"].map(|program| bin.join(program));
    (core.is_dir() && programs.iter().all(|file| file.is_file())).then_some(bin)
}

/// Returns the bin directory of the pinned rustup nightly, if it is installed with the `rust-src`
/// component.
pub(crate) fn find_nightly_bin_dir() -> Option<PathBuf> {
    let mut rustc = Command::new(find_executable("rustup")?);
    crate::env::remove_parent_cargo_env_vars(&mut rustc);
    // Prevent rustup from downloading the toolchain if it is missing.
    rustc.env("RUSTUP_AUTO_INSTALL", "0");
    let output = rustc
        .args(["run", NIGHTLY, "rustc", "--print", "sysroot"])
        .output()
        .ok()?;
    let sysroot = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    let core = sysroot.join("lib/rustlib/src/rust/library/core");
    (output.status.success() && core.is_dir()).then(|| sysroot.join("bin"))
}

/// Searches for an executable in `PATH`, in cargo's bin directory, and in `/usr/sbin` and `/sbin`,
/// which are not in the `PATH` of ordinary users on Debian.
pub fn find_executable(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(cargo_home().map(|home| home.join("bin")))
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

/// Returns cargo's home directory: `CARGO_HOME`, or `~/.cargo` if the variable is unset.
pub fn cargo_home() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    home.or_else(|| Some(env::home_dir()?.join(".cargo")))
}
