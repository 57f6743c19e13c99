//! The CPU architectures that Naru is built for, and how to cross-compile for each.

use std::{path::PathBuf, process::Command};

use anyhow::Result;

use crate::host;

/// Makes the program smaller: equal functions are folded, and the relocations that each start reads are packed.
const LINKER_FLAGS: [&str; 3] = [
    "-Clinker=rust-lld",
    "-Clink-arg=--icf=all",
    "-Clink-arg=-zpack-relative-relocs",
];

/// A CPU architecture, under the name that Debian and container images use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// The architecture of this machine.
    pub(crate) const HOST: Self = Self::ALL[cfg!(target_arch = "aarch64") as usize];
    /// The other supported architecture, which needs a cross compiler.
    pub(crate) const CROSS: Self = Self::ALL[1 - Self::HOST as usize];
    /// All supported architectures.
    pub(crate) const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the Rust target triple for statically linked (musl) binaries.
    pub(crate) const fn musl_target(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-unknown-linux-musl",
            Self::Arm64 => "aarch64-unknown-linux-musl",
        }
    }

    /// Returns the name of the C cross compiler, and the comma-separated Debian packages that
    /// provide it.
    pub(crate) const fn c_cross_compiler(self) -> (&'static str, &'static str) {
        match self {
            Self::Amd64 => (
                "x86_64-linux-gnu-gcc",
                "gcc-x86-64-linux-gnu,libc6-dev-amd64-cross",
            ),
            Self::Arm64 => (
                "aarch64-linux-gnu-gcc",
                "gcc-aarch64-linux-gnu,libc6-dev-arm64-cross",
            ),
        }
    }

    /// Returns a cargo command that builds static binaries for this architecture.
    pub(crate) fn cargo_command(self, subcommand: &str) -> Command {
        let (mut cargo, target) = (host::cargo_command(subcommand), self.musl_target());
        cargo.args(["--target", target]);
        if self != Self::HOST {
            // Rust ships musl and a linker. The C code in `ring` needs a cross compiler, but no C
            // library.
            cargo.arg(format!("--config=target.{target}.linker='rust-lld'"));
            cargo.env("TARGET_CC", self.c_cross_compiler().0);
        }
        cargo
    }

    /// Returns the name that the kernel and RPM use.
    pub(crate) const fn machine_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Builds the static `naru` of packages and images for this architecture, and returns its path.
    /// The manifests that the program prints name its image in `image_repository`.
    pub(crate) fn build_static_naru(self, image_repository: &str) -> Result<PathBuf> {
        let naru = host::target_dir()
            .join(self.musl_target())
            .join("release/naru");
        if !naru.exists() {
            host::announce_build(&format!("the optimised program for {}", self.name()), 30);
        }
        let mut build = self.cargo_command("rustc");
        build.args(["--release", "--locked", "-p", "naru", "--bin", "naru", "--"]);
        build.args(LINKER_FLAGS);
        host::run_command(build.env("NARU_IMAGE_REPOSITORY", image_repository))?;
        Ok(naru)
    }
}
