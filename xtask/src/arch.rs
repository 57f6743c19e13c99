//! The CPU architectures that Naru is built for, and how to cross-compile for each.

use std::{path::PathBuf, process::Command};

use anyhow::Result;

use crate::host;

/// The Cargo profile of packages and images.
pub(crate) const DIST_PROFILE: &str = "dist";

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
    const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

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

    /// Builds the static `naru` of packages and images for this architecture, and returns its path.
    pub(crate) fn build_static_naru(self) -> Result<PathBuf> {
        host::run_command(self.cargo_command("build").args([
            "--profile",
            DIST_PROFILE,
            "-p",
            "naru",
        ]))?;
        Ok(host::target_dir()
            .join(self.musl_target())
            .join(DIST_PROFILE)
            .join("naru"))
    }
}
