//! Finds a Rust compiler that can make eBPF programs, and builds `lb-ebpf` with it.
//!
//! Two kinds are known, see [`Kind`]. Both build scripts and `xtask` use
//! this crate, so that there is one place that knows flags and environment.
#![forbid(unsafe_code)]

mod embed;
mod env;
mod probe;

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

pub use embed::embed;
pub use probe::{cargo_home, find};

/// The compiler's name for eBPF in little-endian byte order.
const TARGET: &str = "bpfel-unknown-none";

/// The name of the object that the agent loads, as `lb-ebpf` builds it.
pub const PROGRAM: &str = "naru-ebpf";

/// The name of the benchmark's generator of frames, likewise.
pub const GENERATOR: &str = "naru-bench-ebpf";

/// The nightly to take: one whose LLVM is the 22 of the pinned bpf-linker. A later
/// LLVM writes what an earlier one cannot read ("Invalid record").
pub const NIGHTLY: &str = "nightly-2026-05-20";

/// The bpf-linker that matches LLVM 22, which Debian's rustc-web is built with as well.
pub const BPF_LINKER: &str = "0.13.0";

/// The variable that chooses between [`Kind`]s: `debian` or `nightly`.
const CHOICE: &str = "NARU_EBPF_TOOLCHAIN";

/// Where a compiler comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Debian's packages `rustc-web`, `cargo-web` and `libstd-rust-web-dev-bpf`, which
    /// bring a ready-made `core` for eBPF.
    Debian,
    /// rustup's [`NIGHTLY`] with the component `rust-src`, which builds `core` itself.
    Nightly,
}

/// A compiler that can make eBPF programs, and is installed.
#[derive(Clone, Debug)]
pub struct Toolchain {
    /// Where it comes from.
    pub kind: Kind,
    /// The directory of cargo and rustc.
    pub bin: PathBuf,
}

/// What comes of a build.
enum Built {
    /// The program.
    Program(PathBuf),
    /// Errors in the sources, as the compiler shows them.
    Broken(String),
}

// === impl Kind ===

impl Kind {
    /// The kind that the environment asks for, if it asks for one.
    pub fn chosen() -> Result<Option<Self>> {
        std::env::var_os(CHOICE).as_deref().map(parse).transpose()
    }
}

fn parse(value: &OsStr) -> Result<Kind> {
    match value.to_str() {
        Some("debian") => Ok(Kind::Debian),
        Some("nightly") => Ok(Kind::Nightly),
        _ => bail!("{CHOICE} is {value:?}; it may be `debian`, `nightly` or unset"),
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Debian => "Debian's packages",
            Self::Nightly => "rustup's nightly",
        })
    }
}

// === impl Toolchain ===

impl Toolchain {
    /// The compiler to take: the one that [`Kind::chosen`] names, else Debian's, else nightly.
    ///
    /// Debian's comes first because it needs neither a nightly nor a `core` of its own.
    pub fn find() -> Result<Self> {
        let installed = |kind| {
            let bin = match kind {
                Kind::Debian => probe::debian(),
                Kind::Nightly => probe::nightly(),
            };
            bin.map(|bin| Self { kind, bin })
        };
        match Kind::chosen()? {
            Some(kind) => installed(kind).with_context(|| {
                format!(
                    "{CHOICE} asks for {kind}, which cannot build eBPF on this machine; \
                     unset it or run `cargo xtask setup`"
                )
            }),
            None => installed(Kind::Debian)
                .or_else(|| installed(Kind::Nightly))
                .with_context(|| missing(true, find("bpf-linker").is_none())),
        }
    }

    /// Whether this compiler comes with clippy.
    pub fn has_clippy(&self) -> bool {
        let programs = ["cargo-clippy", "clippy-driver"];
        programs.iter().all(|file| self.bin.join(file).is_file())
    }

    /// Builds a program of the package in `crate_dir`. `target_dir` must not be the one
    /// of a cargo that waits for this call: it holds the lock on it.
    fn build(&self, crate_dir: &Path, target_dir: &Path, program: &str) -> Result<Built> {
        let mut cargo = self.cargo("build", crate_dir, target_dir)?;
        let output = cargo.args(["--bin", program]).output();
        let output = output.with_context(|| self.failed("build", crate_dir))?;
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr);
            return match errors(&text) {
                Some(errors) => Ok(Built::Broken(errors)),
                None => bail!(
                    "{}: {}\n{text}",
                    self.failed("build", crate_dir),
                    output.status
                ),
            };
        }
        let elf = target_dir.join(TARGET).join("release").join(program);
        if !elf.is_file() {
            let elf = elf.display();
            bail!("{elf} was not built; does lb-ebpf still name its program so?");
        }
        Ok(Built::Program(elf))
    }

    /// Runs clippy over the package in `crate_dir` and denies warnings.
    pub fn clippy(&self, crate_dir: &Path, target_dir: &Path) -> Result<()> {
        let mut clippy = self.cargo("clippy", crate_dir, target_dir)?;
        let status = clippy.args(["--", "-D", "warnings"]).status();
        let status = status.with_context(|| self.failed("clippy", crate_dir))?;
        if !status.success() {
            bail!("{}: {status}", self.failed("clippy", crate_dir));
        }
        Ok(())
    }

    fn failed(&self, verb: &str, dir: &Path) -> String {
        format!(
            "`cargo {verb}` of {} with {} failed",
            dir.display(),
            self.kind
        )
    }

    /// The cargo of this toolchain, in an environment free of the calling cargo's.
    ///
    /// All programs are named by their paths, as PATH may lead to another toolchain's.
    fn cargo(&self, verb: &str, crate_dir: &Path, target_dir: &Path) -> Result<Command> {
        let linker = find("bpf-linker").with_context(|| missing(false, true))?;
        // Cargo would prefer the clippy that rustup has put into cargo's bin directory.
        let program = match verb {
            "clippy" => "cargo-clippy",
            _ => "cargo",
        };
        let mut cargo = Command::new(self.bin.join(program));
        env::scrub(&mut cargo);
        cargo
            .env("CARGO", self.bin.join("cargo"))
            .env("RUSTC", self.bin.join("rustc"))
            .env("CARGO_ENCODED_RUSTFLAGS", rustflags(&linker))
            .current_dir(crate_dir)
            .arg(verb)
            .args(["--release", "--target", TARGET, "--target-dir"])
            .arg(target_dir);
        if crate_dir.join("Cargo.lock").is_file() {
            cargo.arg("--locked");
        }
        match self.kind {
            // The BPF target is not among those that a stable compiler promises.
            Kind::Debian => cargo.env("RUSTC_BOOTSTRAP", "1"),
            Kind::Nightly => cargo.args(["-Z", "build-std=core"]),
        };
        Ok(cargo)
    }
}

/// Flags in cargo's encoded form, which allows for blanks in the linker's path.
fn rustflags(linker: &Path) -> OsString {
    let mut flags = OsString::from("-Clinker=");
    flags.push(linker);
    // BTF describes the maps; v3 (kernel 5.12) has the fetching atomics.
    flags.push("\x1f-Clink-arg=--btf\x1f-Cdebuginfo=2\x1f-Ctarget-cpu=v3");
    flags
}

/// The errors in the sources that cargo's output shows, if there are any: those with a place.
fn errors(output: &str) -> Option<String> {
    let start = output
        .lines()
        .position(|line| line.starts_with("error") && !line.starts_with("error: could not"))?;
    let errors: Vec<_> = output.lines().skip(start).collect();
    let placed = errors
        .iter()
        .any(|line| line.trim_start().starts_with("--> "));
    placed.then(|| errors.join("\n"))
}

/// What to install. Who runs `cargo install` has no clone in which `cargo xtask` works.
fn missing(compiler: bool, linker: bool) -> String {
    let what = match (compiler, linker) {
        (true, true) => "a Rust compiler for eBPF and bpf-linker are",
        (true, false) => "a Rust compiler for eBPF is",
        (false, _) => "bpf-linker is",
    };
    let mut commands = String::new();
    if compiler {
        commands += &format!(
            "\n    rustup toolchain install {NIGHTLY} --profile minimal --component rust-src"
        );
    }
    if linker {
        commands += &format!("\n    cargo binstall bpf-linker@{BPF_LINKER}");
    }
    format!(
        "Naru's kernel program cannot be built: {what} not installed. Install:{commands}\n\
         In a clone of Naru's repository `cargo xtask setup` does it."
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_in_the_sources_are_told_from_others() {
        let output = "   Compiling lb-ebpf v0.1.0\nerror[E0425]: cannot find value `x`\n  \
            --> src/main.rs:3:5\n\nerror: could not compile `lb-ebpf`";
        assert!(errors(output).is_some_and(|it| it.starts_with("error[E0425]")));
        assert_eq!(errors("error: linking with bpf-linker failed"), None);
        assert_eq!(errors("error: no matching package"), None);
    }

    #[test]
    fn kinds_are_read_from_their_names() {
        let read = ["debian", "nightly", "stable"].map(|it| parse(it.as_ref()).ok());
        assert_eq!(read, [Some(Kind::Debian), Some(Kind::Nightly), None]);
    }

    #[test]
    fn a_linker_with_a_blank_in_its_path_stays_one_flag() {
        let flags = rustflags("/home/a b/bpf-linker".as_ref());
        let flags = flags.into_string().expect("made of text");
        assert!(flags.starts_with("-Clinker=/home/a b/bpf-linker\x1f"));
    }

    #[test]
    fn all_that_is_missing_is_named_at_once_with_the_commands() {
        let linker = missing(false, true);
        assert!(linker.contains("bpf-linker is not installed"), "{linker}");
        assert!(linker.contains("cargo binstall bpf-linker@"), "{linker}");
        assert!(!linker.contains("rustup"), "{linker}");
        let both = missing(true, true);
        assert!(both.contains("eBPF and bpf-linker are not"), "{both}");
        assert!(both.contains("rustup toolchain install"), "{both}");
    }
}
