//! What Naru costs, beside other ways to do the same: `cargo xtask bench`.
//!
//! Every benchmark names what it compares by [`kind`], repeats by [`rounds`] and ends in a
//! [`report`].
#![deny(unsafe_code)]

mod args;
mod connect;
mod failover;
mod kind;
mod kubeproxy;
mod lan;
mod layout;
mod maps;
mod packets;
mod plot;
mod report;
mod rounds;
mod scale;
mod update;

use std::{env, path::PathBuf, process::ExitCode};

use anyhow::{Context, Result};
use clap::Parser;

use crate::{
    args::{Bench, Common},
    report::Report,
};

/// Measures Naru.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    bench: Bench,
}

fn main() -> ExitCode {
    match run(Cli::parse().bench) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("naru-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Measures; says whether all has gone well and all bounds are kept.
fn run(bench: Bench) -> Result<bool> {
    let benches = match bench {
        Bench::All(_) => ["forward", "connect", "update", "scale"]
            .map(one_of_all)
            .into(),
        one => vec![one],
    };
    let (mut well, mut rows) = (true, Vec::new());
    for bench in &benches {
        let (name, common) = bench.parts();
        if common.write {
            // What cannot be written in the end is no reason to wait for it.
            report::page(name, common)?;
        }
        let told = measure(bench).and_then(|report| {
            let report = Report { name, ..report };
            rows.extend(report.json());
            report.tell(common)
        });
        well &= told.unwrap_or_else(|error| {
            eprintln!("naru-bench {name}: {error:#}");
            false
        });
        // Whoever interrupts a later one keeps what was measured before.
        if let Some(path) = &common.json {
            report::write(path, &(serde_json::to_string_pretty(&rows)? + "\n"))?;
        }
    }
    Ok(well)
}

fn measure(bench: &Bench) -> Result<Report> {
    match bench {
        Bench::Forward(args) => packets::forward(args),
        Bench::Connect(args) => connect::run(args),
        Bench::Update(args) => update::run(args),
        Bench::Scale(args) => scale::run(args),
        Bench::Failover(args) => failover::run(args),
        Bench::All(_) => Ok(Report::default()),
    }
}

/// One benchmark with the options that all were given.
fn one_of_all(name: &str) -> Bench {
    let words = env::args().enumerate();
    Cli::parse_from(words.map(|(index, word)| if index == 1 { name.to_owned() } else { word }))
        .bench
}

/// The `naru` that was built with this program.
fn naru() -> Result<PathBuf> {
    let own = env::current_exe().context("the running program")?;
    Ok(own.with_file_name("naru"))
}

// === impl Bench ===

impl Bench {
    fn parts(&self) -> (&'static str, &Common) {
        match self {
            Self::Forward(args) => ("forward", &args.common),
            Self::Connect(args) => ("connect", &args.common),
            Self::Update(args) => ("update", &args.common),
            Self::Scale(args) => ("scale", &args.common),
            Self::Failover(args) if args.routed => ("routed", &args.common),
            Self::Failover(args) => ("failover", &args.common),
            Self::All(common) => ("all", common),
        }
    }
}
