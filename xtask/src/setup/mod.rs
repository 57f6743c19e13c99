//! `cargo xtask setup`: what is needed, whether it is there, and how it comes here.
//!
//! [`list`] is the data, this module the engine: probe every item, then install what
//! is missing where that is allowed, and print the commands where it is not.

mod apt;
mod ebpf;
pub(crate) mod go;
mod list;
mod prerequisite;
mod progress;

use std::{process::ExitCode, time::Instant};

use anyhow::{Result, bail};
use clap::ValueEnum;

pub(crate) use list::ASSETS;
use prerequisite::Item;
pub(crate) use prerequisite::Need;
pub(crate) use progress::run as show;

pub(crate) const HELP: &str = "\
Installs only what is missing, with apt-get, rustup and cargo install. Without the rights to
install, it prints the exact commands. As root, it also mounts the BPF file system at /sys/fs/bpf.
Logs are in target/xtask/.

NARU_EBPF_TOOLCHAIN=debian|nightly chooses the compiler for the eBPF programs.";

/// What is not there after all efforts.
pub(crate) struct Report {
    unmet: Vec<&'static Item>,
}

/// `cargo xtask setup`: everything but a browser, with a line for each item.
pub(crate) fn all() -> Result<ExitCode> {
    let mut needs = Need::value_variants().to_vec();
    // It is large, and the only tier that needs it installs it.
    needs.retain(|it| *it != Need::Browser);
    ensure(&needs, true)?.demand(&needs)?;
    println!("all set");
    Ok(ExitCode::SUCCESS)
}

/// Fails unless all is there that these needs ask for, after all efforts.
pub(crate) fn demand(needs: &[Need]) -> Result<()> {
    quietly(needs)?.demand(needs)
}

/// What these needs ask for, in silence where nothing is missing.
pub(crate) fn quietly(needs: &[Need]) -> Result<Report> {
    ensure(needs, false)
}

fn ensure(needs: &[Need], tell_all: bool) -> Result<Report> {
    // A wrong choice of compiler is no missing item; it must not start an installation.
    ebpf_toolchain::Kind::chosen()?;
    let started = Instant::now();
    let mut found = 0;
    let mut missing = Vec::new();
    for item in list::ITEMS.iter().filter(|item| item.serves(needs)) {
        match item.found() {
            None => missing.push(item),
            Some(what) => {
                found += 1;
                if tell_all {
                    say(item, &what);
                }
            }
        }
    }
    if missing.is_empty() {
        let took = started.elapsed().as_secs_f32();
        println!("set-up: {found} items found, {took:.1} s");
        return Ok(Report { unmet: missing });
    }
    println!("set-up: {found} items found, missing: {}", names(&missing));
    let unmet = install(missing);
    Ok(Report { unmet })
}

/// Installs what may be installed and returns the items that are still missing.
fn install(missing: Vec<&'static Item>) -> Vec<&'static Item> {
    let remedies = missing.into_iter().map(|item| (item, item.remedy()));
    let (allowed, mut by_hand): (Vec<_>, Vec<_>) =
        remedies.partition(|(_, remedy)| remedy.is_allowed());
    let packages = allowed.iter().flat_map(|(_, remedy)| &remedy.packages);
    let packages: Vec<_> = packages.copied().collect();
    if !packages.is_empty() {
        apt::install(&packages);
    }
    for (item, mut remedy) in allowed {
        let mut steps = remedy.steps.iter_mut();
        let worked = steps.all(|step| progress::attempt(item.name, step));
        match item.found() {
            Some(what) if worked => say(item, &what),
            _ => {
                let Item { name, purpose, .. } = item;
                eprintln!("  {name:<18} still missing; needed to {purpose}");
                by_hand.push((item, remedy));
            }
        }
    }
    if !by_hand.is_empty() {
        eprintln!("\nThis may not, or could not, install everything. To do so by hand:");
    }
    for (item, remedy) in &by_hand {
        eprintln!("\n  # {}, needed to {}", item.name, item.purpose);
        for line in remedy.lines() {
            eprintln!("  {line}");
        }
    }
    by_hand.into_iter().map(|(item, _)| item).collect()
}

fn say(item: &Item, what: &str) {
    println!("  {:<18} {what}", item.name);
}

fn names(items: &[&Item]) -> String {
    let names: Vec<_> = items.iter().map(|item| item.name).collect();
    names.join(", ")
}

// === impl Report ===

impl Report {
    /// Fails if something that these needs ask for is missing.
    pub(crate) fn demand(&self, needs: &[Need]) -> Result<()> {
        let unmet = self.unmet.iter().filter(|item| item.serves(needs));
        let unmet: Vec<_> = unmet.copied().collect();
        if !unmet.is_empty() {
            let names = names(&unmet);
            bail!("missing: {names}; the commands to install it stand above");
        }
        Ok(())
    }
}
