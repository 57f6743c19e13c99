//! Builds bpf-linker against the LLVM library of the Rust toolchain. The linker then reads the
//! bitcode with the LLVM that wrote it, and the host needs no LLVM of its own.

use std::{
    fs,
    io::ErrorKind,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{RUST_VERSION, Toolchain, cache_dir};

const VERSION: &str = "0.13.0";
/// The feature of bpf-linker for the LLVM version of [`RUST_VERSION`].
const LLVM_FEATURE: &str = "llvm-23";

/// A place for the pinned bpf-linker. One in `PATH` is never used, because it may have another LLVM.
#[derive(Clone, Debug)]
pub struct Linker {
    prefix: PathBuf,
}

impl Linker {
    /// Returns the place in the user's cache, which all checkouts share.
    pub fn in_cache() -> Result<Self> {
        Ok(Self::in_dir(&cache_dir()?))
    }

    pub(crate) fn in_dir(dir: &Path) -> Self {
        let prefix = dir.join(format!("bpf-linker-{VERSION}-rust-{RUST_VERSION}"));
        Self { prefix }
    }

    /// Returns the path of the program.
    pub fn path(&self) -> PathBuf {
        self.prefix.join("bin/bpf-linker")
    }

    /// Returns whether the program starts, which shows that its LLVM library is still there too.
    pub fn is_installed(&self) -> bool {
        let output = Command::new(self.path()).arg("--version").output();
        output.is_ok_and(|output| output.status.success())
    }

    /// Links the toolchain's LLVM library into this place, and returns the command that builds and
    /// installs the program.
    pub fn prepare_install(&self, toolchain: &Toolchain) -> Result<Command> {
        let (from, to) = (toolchain.sysroot.join("lib"), self.prefix.join("lib"));
        link_llvm_library(&from, &to)
            .with_context(|| format!("cannot link LLVM from {from:?} into {to:?}"))?;
        let mut cargo = toolchain.cargo_command("cargo");
        // LLVM does the work of a link, so optimising the program would only delay the first build.
        cargo
            .args(["install", &format!("bpf-linker@{VERSION}")])
            .args(["--locked", "--force", "--debug"])
            .args(["--no-default-features", "--features", LLVM_FEATURE])
            .arg("--root")
            .arg(&self.prefix)
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .env("CARGO_PROFILE_DEV_DEBUG_ASSERTIONS", "false")
            .env("CARGO_INCREMENTAL", "0")
            .env("LLVM_PREFIX", &self.prefix);
        Ok(cargo)
    }
}

/// Creates two symlinks to the library: its soname for the dynamic loader, and `libLLVM.so`, which
/// the toolchain lacks, for `-lLLVM`.
fn link_llvm_library(from: &Path, to: &Path) -> Result<()> {
    let entries = fs::read_dir(from)?.collect::<Result<Vec<_>, _>>()?;
    let mut names = entries.iter().map(fs::DirEntry::file_name);
    let soname = names.find(|name| name.as_encoded_bytes().starts_with(b"libLLVM.so."));
    let soname = soname.context("the toolchain has no libLLVM.so; use rustup's for glibc")?;
    fs::create_dir_all(to)?;
    for link in [to.join(&soname), to.join("libLLVM.so")] {
        match fs::remove_file(&link) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
            _ => symlink(from.join(&soname), link)?,
        }
    }
    Ok(())
}
