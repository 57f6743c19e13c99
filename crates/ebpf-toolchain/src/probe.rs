//! Looks for the parts of a toolchain. Changes nothing.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{NIGHTLY, TARGET};

const DEBIAN_BIN: &str = "/usr/bin";
const DEBIAN_RUSTLIB: &str = "/usr/lib/rustlib";

/// Where Debian's compiler is, if it is installed together with its `core` for eBPF.
pub(crate) fn debian() -> Option<PathBuf> {
    let bin = PathBuf::from(DEBIAN_BIN);
    let core = Path::new(DEBIAN_RUSTLIB).join(TARGET).join("lib");
    let programs = ["cargo", "rustc"].map(|program| bin.join(program));
    (core.is_dir() && programs.iter().all(|file| file.is_file())).then_some(bin)
}

/// Where rustup's nightly is, if it has the component `rust-src`.
pub(crate) fn nightly() -> Option<PathBuf> {
    let mut rustc = Command::new(find("rustup")?);
    crate::env::scrub(&mut rustc);
    // A probe must not make rustup download what it looks for.
    rustc.env("RUSTUP_AUTO_INSTALL", "0");
    let output = rustc
        .args(["run", NIGHTLY, "rustc", "--print", "sysroot"])
        .output()
        .ok()?;
    let sysroot = PathBuf::from(String::from_utf8(output.stdout).ok()?.trim());
    let core = sysroot.join("lib/rustlib/src/rust/library/core");
    (output.status.success() && core.is_dir()).then(|| sysroot.join("bin"))
}

/// Looks for a program in PATH, where `cargo install` puts it, and where administrators' programs
/// are, which ordinary users on Debian do not have in their PATH.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(cargo_home().map(|home| home.join("bin")))
        .chain(["/usr/sbin".into(), "/sbin".into()])
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

/// Where cargo keeps what it installs and downloads.
pub fn cargo_home() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    home.or_else(|| Some(env::home_dir()?.join(".cargo")))
}
