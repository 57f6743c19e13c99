//! What the kernel part is compiled, linked and linted with.

use std::path::Path;

use ebpf_toolchain::{BPF_LINKER, Kind, NIGHTLY, Toolchain};

use super::{apt, prerequisite::Remedy};
use crate::host;

const LLVM: &str = "/usr/lib/llvm-22";
const DEBIAN_COMPILER: &str = "rustc-web,cargo-web,libstd-rust-web-dev-bpf";
/// What the linker is built from; its C++ library comes with the compiler.
const LINKER_PARTS: &str = "llvm-22-dev,libzstd-dev,zlib1g-dev,g++";

/// The compiler to install for the kernel part.
fn wanted_kind() -> Kind {
    if let Ok(Some(kind)) = Kind::chosen() {
        return kind;
    }
    match Toolchain::find() {
        Ok(found) => found.kind,
        Err(_) if apt::usable() && knows(DEBIAN_COMPILER) => Kind::Debian,
        Err(_) => Kind::Nightly,
    }
}

fn knows(packages: &str) -> bool {
    apt::knows(&packages.split(',').collect::<Vec<_>>())
}

pub(super) fn ebpf_compiler() -> Option<String> {
    let Toolchain { kind, bin } = Toolchain::find().ok()?;
    Some(format!("{kind}, {}", bin.join("rustc").display()))
}

pub(super) fn get_ebpf_compiler() -> Remedy {
    let install = ["toolchain", "install", NIGHTLY, "--profile", "minimal"];
    match wanted_kind() {
        Kind::Debian => Remedy::packages(DEBIAN_COMPILER),
        Kind::Nightly => Remedy::rustup(&[&install[..], &["--component", "rust-src"]].concat()),
    }
}

pub(super) fn ebpf_clippy() -> Option<String> {
    let toolchain = Toolchain::find().ok()?;
    toolchain.has_clippy().then(|| toolchain.kind.to_string())
}

pub(super) fn get_ebpf_clippy() -> Remedy {
    match wanted_kind() {
        Kind::Debian => Remedy::packages("rust-web-clippy"),
        Kind::Nightly => Remedy::rustup(&["component", "add", "clippy", "--toolchain", NIGHTLY]),
    }
}

pub(super) fn bpf_linker() -> Option<String> {
    let path = host::find("bpf-linker")?.display().to_string();
    // Running it also shows that the libraries that it was linked to are still there.
    let version = host::version(&path, &["--version"])?;
    let number = version.split_whitespace().last()?;
    (series(number)? >= series(BPF_LINKER)?).then(|| format!("{version}, {path}"))
}

/// The part of a version number within which nothing breaks: `0.13` of `0.13.2`.
pub(super) fn series(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub(super) fn get_bpf_linker() -> Remedy {
    let install = format!("cargo install bpf-linker --version {BPF_LINKER} --locked");
    let features = "--no-default-features --features llvm-22";
    let usable = apt::usable();
    let packages = if !usable && Path::new(LLVM).join("bin/llvm-config").is_file() {
        Vec::new()
    // Without rights the lists of packages may be empty; then the names are a fair guess.
    } else if usable && knows(LINKER_PARTS) || !usable && apt::present() {
        LINKER_PARTS.split(',').collect()
    } else {
        return Remedy::advice(&format!(
            "cargo binstall bpf-linker@{BPF_LINKER}\n  \
             # or install LLVM 22 with its headers, set LLVM_PREFIX to where it is, and\n  \
             {install} {features}"
        ));
    };
    let install = format!("LLVM_PREFIX={LLVM} LLVM_SYS_221_PREFIX={LLVM} {install} {features}");
    Remedy {
        packages,
        ..Remedy::step("env", &install.split(' ').collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_series_of_the_linker_is_no_match() {
        assert!(series("0.12.9") < series("0.13.0"));
        assert!(series("0.13.4") >= series("0.13.0"));
        assert!(series("1.0.0") >= series("0.13.0"));
        assert_eq!(series("nightly"), None);
    }
}
