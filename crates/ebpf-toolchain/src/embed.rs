//! The build script of a crate that embeds an object of `lb-ebpf`.

use std::{
    env::var_os,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use crate::{Built, CHOICE, GENERATOR, Toolchain};

/// What an object is made of, as seen from the workspace's root.
const INPUTS: [&str; 3] = [
    "lb-ebpf/src",
    "crates/lb-common/src",
    "crates/lb-common/Cargo.toml",
];

/// Builds `object` for the crate, which is in the workspace of `lb-ebpf`. The crate gets it as
/// `pub static OBJECT: &[u8]` by `include!(concat!(env!("OUT_DIR"), "/object.rs"));`.
///
/// Where the sources have an error, that file says so by `compile_error!`: the compiler shows it
/// beside the errors of the crate itself. Everything else that fails ends the build.
pub fn embed(object: &str) {
    if let Err(error) = try_embed(object) {
        // Cargo shows these lines alone; of a script that fails it shows all output.
        for line in format!("{error:#}").lines() {
            println!("cargo::error={line}");
        }
    }
}

fn try_embed(object: &str) -> Result<()> {
    let dir = |variable| {
        let dir = var_os(variable).map(PathBuf::from);
        dir.with_context(|| format!("cargo did not set {variable}"))
    };
    let package = dir("CARGO_MANIFEST_DIR")?;
    let root = package.ancestors().find(|dir| dir.join("lb-ebpf").is_dir());
    let root = root.context("no directory above this package contains lb-ebpf")?;
    let crate_name = if object == GENERATOR {
        "bench/ebpf"
    } else {
        "lb-ebpf"
    };
    let crate_dir = root.join(crate_name);
    let out = dir("OUT_DIR")?;
    println!("cargo:rerun-if-env-changed={CHOICE}");
    // A path that does not exist would make cargo run this again every time.
    let inputs = INPUTS.iter().map(|input| root.join(input));
    let inputs = inputs.chain(["src", "Cargo.toml", "Cargo.lock"].map(|name| crate_dir.join(name)));
    for input in inputs.filter(|input| input.exists()) {
        println!("cargo:rerun-if-changed={}", input.display());
    }
    let built = Toolchain::find()?.build(&crate_dir, &shared(&out), object)?;
    let text = match built {
        Built::Program(elf) => {
            let copy = fs::copy(&elf, out.join(object));
            copy.with_context(|| format!("cannot copy {} to {}", elf.display(), out.display()))?;
            format!(
                "/// The object.\npub static OBJECT: &[u8] = \
                 aya::include_bytes_aligned!(concat!(env!(\"OUT_DIR\"), \"/{object}\"));\n"
            )
        }
        Built::Broken(errors) => format!(
            "compile_error!({:?});\n/// None.\npub static OBJECT: &[u8] = &[];\n",
            format!("the kernel part ({crate_name}) does not compile:\n\n{errors}")
        ),
    };
    let included = out.join("object.rs");
    fs::write(&included, text).with_context(|| format!("cannot write {}", included.display()))
}

/// Where objects are built: one place for all profiles and crates, so that each is built once.
/// Cargo marks its build directory by a file, and that of each target inside it.
fn shared(out: &Path) -> PathBuf {
    let marked = |dir: &&Path| dir.join("CACHEDIR.TAG").is_file();
    let target = out.ancestors().find(marked).unwrap_or(out);
    let is_triple = var_os("TARGET").is_some_and(|it| target.ends_with(it));
    target
        .parent()
        .filter(|_| is_triple)
        .unwrap_or(target)
        .join("ebpf")
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use super::*;

    #[test]
    fn a_build_without_bpf_linker_ends_with_what_to_install() {
        if var_os("OUT_DIR").is_some() {
            return embed(crate::PROGRAM);
        }
        // This test once more, as a build script where nothing is installed.
        let mut script = Command::new(env::current_exe().expect("this program"));
        script
            .args(["--nocapture", "a_build_without_bpf_linker"])
            .env_remove(CHOICE)
            .env("CARGO_HOME", "/nonexistent")
            .env("PATH", "/nonexistent")
            .env("OUT_DIR", "/nonexistent");
        let output = script.output().expect("it runs");
        let told = String::from_utf8_lossy(&output.stdout);
        let program = "cargo::error=Naru's kernel program";
        let command = "cargo::error=    cargo binstall bpf-linker@";
        assert!(told.contains(program) && told.contains(command), "{told}");
    }
}
