//! Passes the commit of the checkout to the compiler as `NARU_COMMIT`. Only this crate depends on it,
//! so a new commit recompiles no library.
#![forbid(unsafe_code)]

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-env-changed=NARU_COMMIT");
    let commit = env::var("NARU_COMMIT").ok().or_else(read_commit);
    let commit = commit.as_deref().unwrap_or("unknown");
    println!("cargo::rustc-env=NARU_COMMIT={commit}");
}

fn read_commit() -> Option<String> {
    // A source archive may be unpacked inside another project's repository.
    run_git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for name in ["HEAD", "logs/HEAD"] {
        let path = run_git(&["rev-parse", "--git-path", name])?;
        // Cargo would run this script in every build for a missing file.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    run_git(&["rev-parse", "--short=9", "HEAD"])
}

fn run_git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
