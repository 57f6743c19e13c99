//! The tier `lint`: what can be said about the sources without running them.
//!
//! Each piece counts as one test.

use std::{env, process::Command};

use anyhow::{Context, Result};
use ebpf_toolchain::Toolchain;

use super::results::Count;
use crate::{
    docs, files,
    host::{self, status},
    tidy,
};

/// How a piece ended, if not with an error.
pub(super) enum Outcome {
    Passed,
    /// It cannot be judged here, for this reason.
    Skipped(String),
}

pub(super) type Piece = (&'static str, fn() -> Result<Outcome>);

const STYLE: &[Piece] = &[
    ("format", || cargo("fmt", &["--all", "--check"])),
    ("clippy", || {
        cargo(
            "clippy",
            &["--workspace", "--all-targets", "--", "-D", "warnings"],
        )
    }),
];

const REST: &[Piece] = &[
    ("format of lb-ebpf", || {
        cargo("fmt", &["--check", "--manifest-path", EBPF])
    }),
    ("format of bench/ebpf", || {
        cargo(
            "fmt",
            &["--check", "--manifest-path", "bench/ebpf/Cargo.toml"],
        )
    }),
    ("clippy of lb-ebpf and bench/ebpf", clippy_ebpf),
    ("documentation", || {
        let mut doc = host::cargo("doc");
        doc.args(["--workspace", "--no-deps"]);
        passes(doc.env("RUSTDOCFLAGS", "-D warnings"))
    }),
    ("pages made out of the code", || {
        docs::check().map(|()| Outcome::Passed)
    }),
    ("licences and sources", || licences("Cargo.toml")),
    ("licences and sources of lb-ebpf", || licences(EBPF)),
    ("advisories", advisories),
];

/// The kernel part has a lock file of its own, and so dependencies of its own.
const EBPF: &str = "lb-ebpf/Cargo.toml";

/// The pieces that one wants after every change.
pub(crate) fn style() -> Count {
    pieces(STYLE)
}

/// All pieces and the house rules.
pub(super) fn all() -> Count {
    let mut count = pieces(STYLE);
    count += house_rules();
    count += pieces(REST);
    count
}

/// Goes through pieces, and counts how they end.
pub(super) fn pieces(pieces: &[Piece]) -> Count {
    let mut count = Count::default();
    for (name, piece) in pieces {
        println!("---- {name}");
        count += judged(name, piece());
    }
    count
}

fn judged(name: &str, outcome: Result<Outcome>) -> Count {
    match outcome {
        Ok(Outcome::Passed) => Count::PASSED,
        Ok(Outcome::Skipped(reason)) => {
            eprintln!("!!!! {name} skipped: {reason}");
            Count::SKIPPED
        }
        Err(error) => {
            eprintln!("!!!! {name} failed: {error:#}");
            Count::FAILED
        }
    }
}

fn house_rules() -> Count {
    println!("---- house rules");
    let rules = match tidy::check(host::root()) {
        Ok(rules) => rules,
        Err(error) => return judged("house rules", Err(error)),
    };
    let mut count = Count::default();
    for (rule, breaches) in rules {
        count += if breaches.is_empty() {
            Count::PASSED
        } else {
            let places = breaches.join("\n     ");
            eprintln!("!!!! {rule}; but not so in\n     {places}");
            Count::FAILED
        };
    }
    count
}

/// Runs a command that passes if it succeeds.
fn passes(command: &mut Command) -> Result<Outcome> {
    status(command).map(|()| Outcome::Passed)
}

fn cargo(verb: &str, args: &[&str]) -> Result<Outcome> {
    passes(host::cargo(verb).args(args))
}

fn clippy_ebpf() -> Result<Outcome> {
    let toolchain = Toolchain::find()?;
    if !toolchain.has_clippy() {
        let reason = format!("{} came without clippy", toolchain.kind);
        return Ok(Outcome::Skipped(reason));
    }
    for package in ["lb-ebpf", "bench/ebpf"] {
        toolchain.clippy(&host::root().join(package), &host::target().join("ebpf"))?;
    }
    Ok(Outcome::Passed)
}

fn licences(manifest: &str) -> Result<Outcome> {
    // Offline, cargo-deny wants every package at hand, those for other systems too.
    cargo(
        "fetch",
        &["--quiet", "--locked", "--manifest-path", manifest],
    )?;
    deny(manifest, &["licenses", "bans", "sources"])
}

fn deny(manifest: &str, checks: &[&str]) -> Result<Outcome> {
    let mut deny = host::cargo("deny");
    deny.args(["--offline", "--config", "deny.toml"])
        .args(["--manifest-path", manifest, "check"]);
    passes(deny.args(checks))
}

/// Judges by a fresh database, else by the last one that was fetched.
fn advisories() -> Result<Outcome> {
    let mut fetch = Command::new("timeout");
    fetch
        .arg("60")
        .arg(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args(["deny", "fetch", "db"])
        .current_dir(host::root());
    // What went wrong matters only where there is no older copy.
    let fetched = fetch.output().context("cannot run `cargo deny fetch`")?;
    if !fetched.status.success() && !has_advisories() {
        let text = String::from_utf8_lossy(&fetched.stderr);
        let cause = text.lines().find(|line| line.contains("ERROR"));
        let cause = cause.unwrap_or("no answer").trim();
        let reason = format!("the database cannot be fetched: {cause}");
        return Ok(Outcome::Skipped(reason));
    }
    deny("Cargo.toml", &["advisories"])?;
    deny(EBPF, &["advisories"])
}

fn has_advisories() -> bool {
    let databases = ebpf_toolchain::cargo_home().map(|home| home.join("advisory-dbs"));
    let databases = databases.and_then(|dir| files::list(&dir).ok());
    databases.is_some_and(|all| all.iter().any(|it| it.is_dir()))
}
