//! Detects and installs the compiler, linker and clippy for the eBPF program.

use std::path::Path;

use ebpf_toolchain::{BPF_LINKER_VERSION, NIGHTLY, Toolchain, ToolchainKind};

use super::{apt, prerequisite::InstallPlan};
use crate::host;

const LLVM_PREFIX: &str = "/usr/lib/llvm-22";
const DEBIAN_COMPILER_PACKAGES: &str = "rustc-web,cargo-web,libstd-rust-web-dev-bpf";
/// The Debian packages needed to build `bpf-linker` from source. `g++` provides the C++ standard
/// library.
const LINKER_BUILD_PACKAGES: &str = "llvm-22-dev,libzstd-dev,zlib1g-dev,g++";

/// Returns the kind of eBPF toolchain to install. Prefers the user's choice, then the installed
/// kind, then Debian's packages unless they conflict with the user's, then rustup's nightly.
fn select_toolchain_kind() -> ToolchainKind {
    if let Ok(Some(kind)) = ToolchainKind::from_env() {
        return kind;
    }
    match Toolchain::find() {
        Ok(toolchain) => toolchain.kind,
        Err(_) if apt::can_install_packages() && apt_can_install(DEBIAN_COMPILER_PACKAGES) => {
            ToolchainKind::Debian
        }
        Err(_) => ToolchainKind::Nightly,
    }
}

fn apt_can_install(packages: &str) -> bool {
    apt::are_installable(&packages.split(',').collect::<Vec<_>>())
}

pub(super) fn detect_ebpf_compiler() -> Option<String> {
    let Toolchain { kind, bin_dir } = Toolchain::find().ok()?;
    Some(format!("{kind}, {}", bin_dir.join("rustc").display()))
}

pub(super) fn ebpf_compiler_install_plan() -> InstallPlan {
    let install = ["toolchain", "install", NIGHTLY, "--profile", "minimal"];
    match select_toolchain_kind() {
        ToolchainKind::Debian => InstallPlan::from_packages(DEBIAN_COMPILER_PACKAGES),
        ToolchainKind::Nightly => {
            InstallPlan::from_rustup_args(&[&install[..], &["--component", "rust-src"]].concat())
        }
    }
}

pub(super) fn detect_ebpf_clippy() -> Option<String> {
    let toolchain = Toolchain::find().ok()?;
    toolchain.has_clippy().then(|| toolchain.kind.to_string())
}

pub(super) fn ebpf_clippy_install_plan() -> InstallPlan {
    match select_toolchain_kind() {
        ToolchainKind::Debian => InstallPlan::from_packages("rust-web-clippy"),
        ToolchainKind::Nightly => {
            InstallPlan::from_rustup_args(&["component", "add", "clippy", "--toolchain", NIGHTLY])
        }
    }
}

pub(super) fn detect_bpf_linker() -> Option<String> {
    let path = host::find_executable("bpf-linker")?.display().to_string();
    // Running the linker also verifies that its shared libraries are still installed.
    let version = host::program_version(&path, &["--version"])?;
    let number = version.split_whitespace().last()?;
    (parse_major_minor(number)? >= parse_major_minor(BPF_LINKER_VERSION)?)
        .then(|| format!("{version}, {path}"))
}

/// Parses the major and minor number of a version: `(0, 13)` for `0.13.2`.
pub(super) fn parse_major_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub(super) fn bpf_linker_install_plan() -> InstallPlan {
    let install = format!("cargo install bpf-linker --version {BPF_LINKER_VERSION} --locked");
    let features = "--no-default-features --features llvm-22";
    let can_install = apt::can_install_packages();
    let packages = if !can_install && Path::new(LLVM_PREFIX).join("bin/llvm-config").is_file() {
        Vec::new()
    // Without root privileges, apt's package lists may be empty and cannot be updated, so assume
    // that the packages exist.
    } else if can_install && apt_can_install(LINKER_BUILD_PACKAGES)
        || !can_install && apt::is_apt_available()
    {
        LINKER_BUILD_PACKAGES.split(',').collect()
    } else {
        return InstallPlan::manual(&format!(
            "cargo binstall bpf-linker@{BPF_LINKER_VERSION}\n  \
             # or install LLVM 22 with its headers, set LLVM_PREFIX to where it is, and\n  \
             {install} {features}"
        ));
    };
    let install =
        format!("LLVM_PREFIX={LLVM_PREFIX} LLVM_SYS_221_PREFIX={LLVM_PREFIX} {install} {features}");
    InstallPlan {
        packages,
        ..InstallPlan::from_command("env", &install.split(' ').collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linker_versions_compare_by_major_and_minor_number() {
        assert!(parse_major_minor("0.12.9") < parse_major_minor("0.13.0"));
        assert!(parse_major_minor("0.13.4") >= parse_major_minor("0.13.0"));
        assert!(parse_major_minor("1.0.0") >= parse_major_minor("0.13.0"));
        assert_eq!(parse_major_minor("nightly"), None);
    }
}
