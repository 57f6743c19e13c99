//! Benchmarks that compare Naru with other load balancers and with plain forwarding. Run them with
//! `cargo xtask bench`.
//!
//! Every benchmark names its candidates with [`kind`], repeats its measurements with [`rounds`] and
//! outputs the results with [`report`].
#![deny(unsafe_code)]

mod args;
mod card;
mod compare;
mod connect;
mod cores;
mod failover;
mod gossip;
mod kind;
mod kubeproxy;
mod lan;
mod layout;
mod maps;
mod metallb;
mod packets;
mod plot;
mod report;
mod rounds;
mod scale;
mod update;

use std::{
    env,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result};
use clap::Parser;

use crate::{
    args::{Bench, CommonArgs},
    report::{Measurement, Report},
};

/// Runs Naru's benchmarks.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    bench: Bench,
}

fn main() -> ExitCode {
    match run_benchmarks(Cli::parse().bench) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("naru-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the selected benchmarks. Returns whether all of them succeeded and met their performance
/// targets.
fn run_benchmarks(bench: Bench) -> Result<bool> {
    let benches = match bench {
        Bench::All(_) => ["forward", "connect", "update", "scale"]
            .map(parse_args_for_benchmark)
            .into(),
        Bench::Compare(args) => {
            return compare::run_benchmark(&args)?.print_and_save_results(&CommonArgs::default());
        }
        Bench::HttpClient(args) => return connect::client::serve_batches(&args).map(|()| true),
        Bench::HttpServer => return connect::server::serve_requests().map(|()| true),
        single => vec![single],
    };
    let (mut all_passed, mut rows) = (true, Vec::new());
    for Measurement { name, common, run } in benches.iter().flat_map(list_measurements) {
        if common.write {
            // Fail now, not after a long measurement, if the documentation page cannot take the
            // results.
            report::read_docs_page(name, common)?;
        }
        let outcome = run().and_then(|report| {
            let report = Report { name, ..report };
            rows.extend(report.json_rows());
            report.print_and_save_results(common)
        });
        all_passed &= outcome.unwrap_or_else(|error| {
            eprintln!("naru-bench {name}: {error:#}");
            false
        });
        // Write after each benchmark, so that interrupting a later one does not lose the earlier
        // results.
        if let Some(path) = &common.json {
            report::write_output_file(path, &(serde_json::to_string_pretty(&rows)? + "\n"))?;
        }
    }
    Ok(all_passed)
}

/// Returns the measurements that the arguments of one benchmark select.
fn list_measurements(bench: &Bench) -> Vec<Measurement<'_>> {
    let single = match bench {
        Bench::Forward(args) => return packets::list_measurements(args),
        Bench::Connect(args) => return connect::list_measurements(args),
        Bench::SlowBackend(args) => Measurement::new("slow-backend", &args.common, || {
            connect::slow_backend::run_benchmark(args)
        }),
        Bench::Update(args) => {
            Measurement::new("update", &args.common, || update::run_benchmark(args))
        }
        Bench::Costs(args) => {
            Measurement::new("costs", &args.common, || update::costs::run_benchmark(args))
        }
        Bench::Cluster(args) => Measurement::new("cluster", &args.common, || {
            update::cluster::run_benchmark(args)
        }),
        Bench::Metallb(args) => {
            Measurement::new("metallb", &args.common, || metallb::run_benchmark(args))
        }
        Bench::Scale(args) => return scale::list_measurements(args),
        Bench::Gossip(args) => {
            Measurement::new("gossip", &args.common, || gossip::run_benchmark(args))
        }
        Bench::Failover(args) => return failover::list_measurements(args),
        Bench::All(_)
        | Bench::Compare(_)
        | Bench::Build { .. }
        | Bench::HttpClient(_)
        | Bench::HttpServer => {
            return Vec::new();
        }
    };
    vec![single]
}

/// Parses the command line again with the subcommand `all` replaced by `name`, so that this
/// benchmark gets the options given to `all`.
fn parse_args_for_benchmark(name: &str) -> Bench {
    let arguments = env::args().enumerate();
    Cli::parse_from(arguments.map(|(index, argument)| {
        if index == 1 {
            name.to_owned()
        } else {
            argument
        }
    }))
    .bench
}

/// Returns the path of the static `naru` of the packages, which `cargo xtask bench` has built.
fn naru_binary_path() -> Result<PathBuf> {
    let path = env::var_os("NARU_BIN").map(PathBuf::from);
    path.context("NARU_BIN is not set: run this as `cargo xtask bench`")
}

/// Returns the binary that `--naru` names, or else that of the packages.
fn select_naru_binary(option: Option<&Path>) -> Result<PathBuf> {
    match option {
        Some(path) => path
            .canonicalize()
            .with_context(|| format!("--naru {}", path.display())),
        None => naru_binary_path(),
    }
}
