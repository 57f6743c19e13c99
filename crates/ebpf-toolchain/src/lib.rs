//! Finds the pinned Rust toolchain, and builds `lb-ebpf` with it.
//!
//! The build scripts and `xtask` both use this crate, so that compiler flags and environment are
//! defined in one place.
#![forbid(unsafe_code)]

mod embed;
mod env;
mod linker;
mod probe;
mod strip;

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

pub use embed::build_and_embed_ebpf_object;
pub use linker::Linker;
pub use probe::{cache_dir, cargo_home, find_executable};

/// The target triple for little-endian eBPF.
const TARGET: &str = "bpfel-unknown-none";

/// Name of the `lb-ebpf` binary target that contains the datapath, which the agent loads.
pub const DATAPATH_OBJECT: &str = "naru-ebpf";

/// Name of the `lb-ebpf` binary target that contains the benchmark's frame generator.
pub const GENERATOR_OBJECT: &str = "naru-bench-ebpf";

/// The version in `rust-toolchain.toml`. The verifiers are tested with the output of this compiler,
/// so it also builds the eBPF programs for `cargo install`, which ignores that file.
pub const RUST_VERSION: &str = "1.100.1";

/// The place of the standard library's source below the prefix of a `rust-src` package.
const LIBRARY_SOURCE_DIR: &str = "lib/rustlib/src/rust/library";

/// rustup's toolchain of [`RUST_VERSION`].
#[derive(Clone, Debug)]
pub struct Toolchain {
    /// The directory that contains `bin/cargo` and `bin/rustc`.
    pub sysroot: PathBuf,
}

/// The outcome of compiling an eBPF program.
enum BuildOutcome {
    /// The build succeeded; holds the path of the ELF object.
    Object(PathBuf),
    /// The sources do not compile; holds the compiler's error messages.
    CompileErrors(String),
}

/// Returns the prefix for conda-forge's `rust-src`, which stands in where rustup cannot fetch its own.
pub fn fallback_source_prefix() -> Result<PathBuf> {
    Ok(cache_dir()?.join(format!("rust-src-{RUST_VERSION}")))
}

// === impl Toolchain ===

impl Toolchain {
    /// Finds the toolchain. Fails with the command that installs it.
    pub fn find() -> Result<Self> {
        let ask_rustup = || {
            let mut rustup = Command::new(find_executable("rustup")?);
            env::remove_parent_cargo_env_vars(&mut rustup);
            rustup.args(["run", RUST_VERSION, "rustc", "--print", "sysroot"]);
            let output = rustup.env("RUSTUP_AUTO_INSTALL", "0").output().ok()?;
            let sysroot = String::from_utf8(output.stdout).ok()?.trim().into();
            output.status.success().then_some(Self { sysroot })
        };
        ask_rustup().with_context(describe_missing_toolchain)
    }

    /// Returns the directory of the standard library's source. rustup has no compiled `core` for eBPF.
    pub fn find_library_source(&self) -> Result<PathBuf> {
        [self.sysroot.clone()]
            .into_iter()
            .chain(fallback_source_prefix())
            .map(|prefix| prefix.join(LIBRARY_SOURCE_DIR))
            .find(|dir| dir.join("core/Cargo.toml").is_file())
            .with_context(describe_missing_toolchain)
    }

    /// Returns the environment variables with which this stable cargo accepts `-Zbuild-std`, and
    /// finds the source also outside the sysroot.
    fn build_std_env(&self) -> Result<[(&'static str, OsString); 2]> {
        let source = self.find_library_source()?;
        Ok([
            ("RUSTC_BOOTSTRAP", "1".into()),
            ("__CARGO_TESTS_ONLY_SRC_ROOT", source.into()),
        ])
    }

    /// Returns the linker in the cache. Without one, as in a first `cargo install`, builds it in
    /// `target_dir`, because a build script must write nowhere else.
    fn find_or_build_linker(&self, target_dir: &Path) -> Result<Linker> {
        let own = Linker::in_dir(target_dir);
        let mut places = Linker::in_cache().into_iter().chain([own.clone()]);
        if let Some(linker) = places.find(Linker::is_installed) {
            return Ok(linker);
        }
        let output = own.prepare_install(self)?.output();
        let output = output.context("cannot run `cargo install bpf-linker`")?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            bail!("`cargo install bpf-linker` failed:\n{errors}");
        }
        Ok(own)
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
        let mut cargo = self.ebpf_cargo_command("build", crate_dir, target_dir)?;
        let output = cargo.args(["--bin", program]).output();
        let output = output.with_context(|| describe_failure("build", crate_dir))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return match extract_compile_errors(&text) {
                Some(errors) => Ok(BuildOutcome::CompileErrors(errors)),
                None => bail!(
                    "{}: {}\n{text}",
                    describe_failure("build", crate_dir),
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
        let mut clippy = self.ebpf_cargo_command("clippy", crate_dir, target_dir)?;
        let status = clippy.args(["--", "-D", "warnings"]).status();
        let status = status.with_context(|| describe_failure("clippy", crate_dir))?;
        if !status.success() {
            bail!("{}: {status}", describe_failure("clippy", crate_dir));
        }
        Ok(())
    }

    /// Returns a command that runs `program` of this toolchain, without the environment of the
    /// calling cargo. It names all programs by path, because `PATH` may lead to another toolchain.
    fn cargo_command(&self, program: &str) -> Command {
        let bin_dir = self.sysroot.join("bin");
        let mut cargo = Command::new(bin_dir.join(program));
        env::remove_parent_cargo_env_vars(&mut cargo);
        cargo
            .env("CARGO", bin_dir.join("cargo"))
            .env("RUSTC", bin_dir.join("rustc"));
        cargo
    }

    /// Returns a command that runs cargo for the eBPF target.
    fn ebpf_cargo_command(
        &self,
        subcommand: &str,
        crate_dir: &Path,
        target_dir: &Path,
    ) -> Result<Command> {
        // Run `cargo-clippy` directly: `cargo clippy` would prefer the one that rustup installs in
        // cargo's bin directory.
        let mut cargo = self.cargo_command(match subcommand {
            "clippy" => "cargo-clippy",
            _ => "cargo",
        });
        cargo.envs(self.build_std_env()?);
        let linker = self.find_or_build_linker(target_dir)?;
        cargo
            .env("CARGO_ENCODED_RUSTFLAGS", encoded_rustflags(&linker.path()))
            .current_dir(crate_dir)
            .args([subcommand, "--locked", "--release", "-Zbuild-std=core"])
            .args(["--target", TARGET, "--target-dir"])
            .arg(target_dir);
        Ok(cargo)
    }
}

fn describe_failure(subcommand: &str, dir: &Path) -> String {
    format!("`cargo {subcommand}` of {} failed", dir.display())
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

/// Returns an error message with rustup's command, because users of `cargo install` have no clone in
/// which to run `cargo xtask setup`.
fn describe_missing_toolchain() -> String {
    format!(
        "Naru's kernel program needs rustup's Rust {RUST_VERSION} with its source. Install it:\n    \
         rustup toolchain install {RUST_VERSION} --profile minimal --component rust-src\n\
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
    fn the_ebpf_programs_and_the_workspace_have_the_same_toolchain() {
        let pin = include_str!("../../../rust-toolchain.toml");
        assert!(pin.contains(&format!("channel = \"{RUST_VERSION}\"")));
    }

    #[test]
    fn a_linker_path_with_a_space_is_encoded_as_one_flag() {
        let flags = encoded_rustflags("/home/a b/bpf-linker".as_ref());
        let flags = flags.into_string().expect("the flags are valid UTF-8");
        assert!(flags.starts_with("-Clinker=/home/a b/bpf-linker\x1f"));
    }
}
