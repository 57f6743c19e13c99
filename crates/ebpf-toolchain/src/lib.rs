//! Finds a Rust toolchain that can compile eBPF programs, and builds `lb-ebpf` with it.
//!
//! Two kinds of toolchain are supported; see [`ToolchainKind`]. The build scripts and `xtask` both
//! use this crate, so that compiler flags and environment are defined in one place.
#![forbid(unsafe_code)]

mod embed;
mod env;
mod probe;
mod strip;

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

pub use embed::build_and_embed_ebpf_object;
pub use probe::{cargo_home, find_executable};

/// The target triple for little-endian eBPF.
const TARGET: &str = "bpfel-unknown-none";

/// Name of the `lb-ebpf` binary target that contains the datapath, which the agent loads.
pub const DATAPATH_OBJECT: &str = "naru-ebpf";

/// Name of the `lb-ebpf` binary target that contains the benchmark's frame generator.
pub const GENERATOR_OBJECT: &str = "naru-bench-ebpf";

/// The pinned nightly toolchain. It uses LLVM 22, like the pinned bpf-linker, which cannot read the
/// bitcode of a newer LLVM ("Invalid record").
pub const NIGHTLY: &str = "nightly-2026-05-20";

/// The pinned bpf-linker version. It matches LLVM 22, which Debian's rustc-web also uses.
pub const BPF_LINKER_VERSION: &str = "0.13.0";

/// The environment variable that selects the [`ToolchainKind`]: `debian` or `nightly`.
const TOOLCHAIN_ENV_VAR: &str = "NARU_EBPF_TOOLCHAIN";

/// The distribution that provides the Rust toolchain for eBPF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolchainKind {
    /// Debian's packages `rustc-web`, `cargo-web` and `libstd-rust-web-dev-bpf`, which include a
    /// precompiled `core` for eBPF.
    Debian,
    /// rustup's [`NIGHTLY`] toolchain with the `rust-src` component, from which `core` is compiled.
    Nightly,
}

/// An installed Rust toolchain that can compile eBPF programs.
#[derive(Clone, Debug)]
pub struct Toolchain {
    /// The distribution that provides this toolchain: Debian or rustup.
    pub kind: ToolchainKind,
    /// The directory that contains the `cargo` and `rustc` binaries.
    pub bin_dir: PathBuf,
}

/// The outcome of compiling an eBPF program.
enum BuildOutcome {
    /// The build succeeded; holds the path of the ELF object.
    Object(PathBuf),
    /// The sources do not compile; holds the compiler's error messages.
    CompileErrors(String),
}

// === impl ToolchainKind ===

impl ToolchainKind {
    /// Returns the toolchain kind that `NARU_EBPF_TOOLCHAIN` selects, or `None` if the variable is
    /// unset.
    pub fn from_env() -> Result<Option<Self>> {
        std::env::var_os(TOOLCHAIN_ENV_VAR)
            .as_deref()
            .map(parse_toolchain_kind)
            .transpose()
    }
}

fn parse_toolchain_kind(value: &OsStr) -> Result<ToolchainKind> {
    match value.to_str() {
        Some("debian") => Ok(ToolchainKind::Debian),
        Some("nightly") => Ok(ToolchainKind::Nightly),
        _ => bail!("{TOOLCHAIN_ENV_VAR} is {value:?}; it may be `debian`, `nightly` or unset"),
    }
}

impl std::fmt::Display for ToolchainKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Debian => "Debian's packages",
            Self::Nightly => "rustup's nightly",
        })
    }
}

// === impl Toolchain ===

impl Toolchain {
    /// Finds the toolchain to use: the kind from [`ToolchainKind::from_env`] if set, otherwise
    /// Debian's, otherwise rustup's nightly.
    ///
    /// Debian's is preferred because it needs neither a nightly compiler nor a build of `core`.
    pub fn find() -> Result<Self> {
        let installed = |kind| {
            let bin = match kind {
                ToolchainKind::Debian => probe::find_debian_rust_bin_dir(),
                ToolchainKind::Nightly => probe::find_nightly_bin_dir(),
            };
            bin.map(|bin| Self { kind, bin_dir: bin })
        };
        match ToolchainKind::from_env()? {
            Some(kind) => installed(kind).with_context(|| {
                format!(
                    "{TOOLCHAIN_ENV_VAR} selects {kind}, which cannot build eBPF on this machine; \
                     unset it or run `cargo xtask setup`"
                )
            }),
            None => installed(ToolchainKind::Debian)
                .or_else(|| installed(ToolchainKind::Nightly))
                .with_context(|| {
                    missing_tools_message(true, find_executable("bpf-linker").is_none())
                }),
        }
    }

    /// Returns whether this toolchain includes clippy.
    pub fn has_clippy(&self) -> bool {
        let programs = ["cargo-clippy", "clippy-driver"];
        programs
            .iter()
            .all(|file| self.bin_dir.join(file).is_file())
    }

    /// Builds the binary target `program` of the package in `crate_dir`. `target_dir` must differ
    /// from that of any cargo process that waits for this call, because that process holds the
    /// directory's lock.
    fn build_program(
        &self,
        crate_dir: &Path,
        target_dir: &Path,
        program: &str,
    ) -> Result<BuildOutcome> {
        let mut cargo = self.cargo_command("build", crate_dir, target_dir)?;
        let output = cargo.args(["--bin", program]).output();
        let output = output.with_context(|| self.failure_message("build", crate_dir))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return match extract_compile_errors(&text) {
                Some(errors) => Ok(BuildOutcome::CompileErrors(errors)),
                None => bail!(
                    "{}: {}\n{text}",
                    self.failure_message("build", crate_dir),
                    output.status
                ),
            };
        }
        let elf = target_dir.join(TARGET).join("release").join(program);
        if !elf.is_file() {
            let elf = elf.display();
            bail!("{elf} was not built; does lb-ebpf still have a binary target of that name?");
        }
        Ok(BuildOutcome::Object(elf))
    }

    /// Runs clippy on the package in `crate_dir`, treating warnings as errors.
    pub fn run_clippy(&self, crate_dir: &Path, target_dir: &Path) -> Result<()> {
        let mut clippy = self.cargo_command("clippy", crate_dir, target_dir)?;
        let status = clippy.args(["--", "-D", "warnings"]).status();
        let status = status.with_context(|| self.failure_message("clippy", crate_dir))?;
        if !status.success() {
            bail!("{}: {status}", self.failure_message("clippy", crate_dir));
        }
        Ok(())
    }

    fn failure_message(&self, subcommand: &str, dir: &Path) -> String {
        format!(
            "`cargo {subcommand}` of {} with {} failed",
            dir.display(),
            self.kind
        )
    }

    /// Returns a command that runs this toolchain's cargo for the eBPF target, without the
    /// environment of the calling cargo.
    ///
    /// All programs are given by their full paths, because `PATH` may point to another toolchain.
    fn cargo_command(
        &self,
        subcommand: &str,
        crate_dir: &Path,
        target_dir: &Path,
    ) -> Result<Command> {
        let linker =
            find_executable("bpf-linker").with_context(|| missing_tools_message(false, true))?;
        // Run `cargo-clippy` directly: `cargo clippy` would prefer the one that rustup installs in
        // cargo's bin directory.
        let program = match subcommand {
            "clippy" => "cargo-clippy",
            _ => "cargo",
        };
        let mut cargo = Command::new(self.bin_dir.join(program));
        env::remove_parent_cargo_env_vars(&mut cargo);
        cargo
            .env("CARGO", self.bin_dir.join("cargo"))
            .env("RUSTC", self.bin_dir.join("rustc"))
            .env("CARGO_ENCODED_RUSTFLAGS", encoded_rustflags(&linker))
            .current_dir(crate_dir)
            .arg(subcommand)
            .args(["--release", "--target", TARGET, "--target-dir"])
            .arg(target_dir);
        if crate_dir.join("Cargo.lock").is_file() {
            cargo.arg("--locked");
        }
        match self.kind {
            // The BPF target needs unstable features, which `RUSTC_BOOTSTRAP` enables on a stable
            // compiler.
            ToolchainKind::Debian => cargo.env("RUSTC_BOOTSTRAP", "1"),
            ToolchainKind::Nightly => cargo.args(["-Z", "build-std=core"]),
        };
        Ok(cargo)
    }
}

/// Returns the compiler flags in `CARGO_ENCODED_RUSTFLAGS` format, which allows spaces in the
/// linker's path.
fn encoded_rustflags(linker: &Path) -> OsString {
    let mut flags = OsString::from("-Clinker=");
    flags.push(linker);
    // BTF is needed to describe the maps. BPF ISA v3 provides the atomic fetch instructions (kernel
    // 5.12).
    flags.push("\x1f-Clink-arg=--btf\x1f-Cdebuginfo=2\x1f-Ctarget-cpu=v3");
    // By default the linker turns every `memmove` and `memset` into a call of a loop over bytes.
    flags.push("\x1f-Clink-arg=--disable-expand-memcpy-in-order");
    flags
}

/// Extracts the compiler errors from cargo's output. Returns `None` if no error has a source
/// location, as with linker or dependency failures.
fn extract_compile_errors(output: &str) -> Option<String> {
    let start = output
        .lines()
        .position(|line| line.starts_with("error") && !line.starts_with("error: could not"))?;
    let errors: Vec<_> = output.lines().skip(start).collect();
    let has_location = errors
        .iter()
        .any(|line| line.trim_start().starts_with("--> "));
    has_location.then(|| errors.join("\n"))
}

/// Returns an error message with the commands that install the missing tools. It lists them
/// explicitly, because users of `cargo install` have no clone in which to run `cargo xtask setup`.
fn missing_tools_message(compiler_missing: bool, linker_missing: bool) -> String {
    let missing_tools = match (compiler_missing, linker_missing) {
        (true, true) => "a Rust compiler for eBPF and bpf-linker are",
        (true, false) => "a Rust compiler for eBPF is",
        (false, _) => "bpf-linker is",
    };
    let mut commands = String::new();
    if compiler_missing {
        commands += &format!(
            "\n    rustup toolchain install {NIGHTLY} --profile minimal --component rust-src"
        );
    }
    if linker_missing {
        commands += &format!("\n    cargo binstall bpf-linker@{BPF_LINKER_VERSION}");
    }
    format!(
        "Naru's kernel program cannot be built: {missing_tools} not installed. Install:{commands}\n\
         In a clone of Naru's repository, `cargo xtask setup` installs what is missing."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_with_a_source_location_count_as_compile_errors() {
        let output = "   Compiling lb-ebpf v0.1.0\nerror[E0425]: cannot find value `x`\n  \
            --> src/main.rs:3:5\n\nerror: could not compile `lb-ebpf`";
        assert!(
            extract_compile_errors(output).is_some_and(|errors| errors.starts_with("error[E0425]"))
        );
        assert_eq!(
            extract_compile_errors("error: linking with bpf-linker failed"),
            None
        );
        assert_eq!(extract_compile_errors("error: no matching package"), None);
    }

    #[test]
    fn debian_and_nightly_parse_as_toolchain_kinds_and_stable_is_rejected() {
        let parsed =
            ["debian", "nightly", "stable"].map(|name| parse_toolchain_kind(name.as_ref()).ok());
        assert_eq!(
            parsed,
            [
                Some(ToolchainKind::Debian),
                Some(ToolchainKind::Nightly),
                None
            ]
        );
    }

    #[test]
    fn a_linker_path_with_a_space_is_encoded_as_one_flag() {
        let flags = encoded_rustflags("/home/a b/bpf-linker".as_ref());
        let flags = flags.into_string().expect("the flags are valid UTF-8");
        assert!(flags.starts_with("-Clinker=/home/a b/bpf-linker\x1f"));
    }

    #[test]
    fn error_message_names_every_missing_tool_with_its_install_command() {
        let linker = missing_tools_message(false, true);
        assert!(linker.contains("bpf-linker is not installed"), "{linker}");
        assert!(linker.contains("cargo binstall bpf-linker@"), "{linker}");
        assert!(!linker.contains("rustup"), "{linker}");
        let both = missing_tools_message(true, true);
        assert!(both.contains("eBPF and bpf-linker are not"), "{both}");
        assert!(both.contains("rustup toolchain install"), "{both}");
    }
}
