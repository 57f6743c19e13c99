//! Compares Naru with the real kube-proxy in its nftables mode.
//!
//! Two equal clusters get the same random Services, endpoints and changes, and the same traffic
//! from pods, nodes and outside. The test compares what applications see: the endpoints that
//! answer, the source addresses that these see, errors, and the fate of sockets that are open
//! during a change. Every difference must be one of [`allowed::ALLOWED_DIFFERENCES`].
//!
//! `NARU_DIFFERENTIAL_SEEDS` replaces the default seeds with a list such as `17` or `3,200-999`.
#![allow(clippy::unwrap_used, reason = "a test")]

mod allowed;
mod api_server;
mod batch;
mod cluster;
mod compare;
mod machine;
mod network;
mod scenario;
mod service;
mod worker;

use std::{env, fs, path::Path, process::ExitCode};

use libtest_mimic::{Arguments, Failed};
use naru_tests::trials;

use crate::{allowed::ALLOWED_DIFFERENCES, batch::Tally, cluster::Cluster, service::SLOTS};

const SEEDS_VARIABLE: &str = "NARU_DIFFERENTIAL_SEEDS";
const DEFAULT_SEEDS: &str = "0-199";
/// The number of seeds that run at the same time, and so share the waits for changes and timeouts.
const SEEDS_PER_BATCH: usize = 40;

fn main() -> ExitCode {
    if let Ok(machine) = env::var(worker::MACHINE_VARIABLE) {
        worker::run_worker(serde_json::from_str(&machine).unwrap());
        return ExitCode::SUCCESS;
    }
    let trials = vec![
        trials::timed_trial("each_allowed_difference_is_documented", check_documentation),
        trials::timed_trial("applications_see_no_other_difference", compare_clusters),
    ];
    trials::run_trials(&Arguments::from_args(), trials)
}

/// Checks that the table in the documentation has a row for each allowed difference.
fn check_documentation() -> Result<(), Failed> {
    let page = fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/kube-proxy-differences.md"
    ))?;
    for (identifier, _) in ALLOWED_DIFFERENCES {
        if !page.contains(&format!("| `{identifier}` |")) {
            let remedy = format!("docs/kube-proxy-differences.md needs a row for `{identifier}`");
            return Err(remedy.into());
        }
    }
    Ok(())
}

fn compare_clusters() -> Result<(), Failed> {
    let seeds = env::var(SEEDS_VARIABLE).unwrap_or(DEFAULT_SEEDS.to_owned());
    let seeds =
        trials::parse_number_list(&seeds).map_err(|error| format!("{SEEDS_VARIABLE}: {error}"))?;
    let control_plane = env::var_os("NARU_CONTROLPLANE")
        .ok_or("NARU_CONTROLPLANE is not set: run `cargo xtask test differential`")?;
    let mut clusters = [
        Cluster::start_with_kube_proxy(&Path::new(&control_plane).join("kube-proxy")),
        Cluster::start_with_naru(),
    ];
    let mut tally = Tally::default();
    let mut slots = (0..SLOTS).cycle();
    for seeds in seeds.chunks(SEEDS_PER_BATCH) {
        let seeds = seeds.iter().zip(&mut slots);
        let scenarios = seeds.flat_map(|(seed, slot)| scenario::draw_scenarios(*seed, slot));
        batch::run_batch(&mut clusters, &scenarios.collect::<Vec<_>>(), &mut tally);
    }
    report_tally(seeds.len(), &tally)
}

fn report_tally(seed_count: usize, tally: &Tally) -> Result<(), Failed> {
    for text in tally.unexplained_by_seed.values().flatten() {
        println!("{text}");
    }
    println!(
        "{seed_count} seeds: {} probes, of which {} were answered in both clusters; \
         {} pairs of sockets open during a change",
        tally.probes, tally.answered_probes, tally.open_sockets
    );
    for (identifier, count) in &tally.allowed_by_identifier {
        println!("{count:>6} × {identifier}");
    }
    let failed_seeds = Vec::from_iter(tally.unexplained_by_seed.keys().map(u64::to_string));
    if !failed_seeds.is_empty() {
        let command = "cargo xtask test differential";
        let seeds = failed_seeds.join(",");
        return Err(
            format!("replay the differences with {SEEDS_VARIABLE}={seeds} {command}").into(),
        );
    }
    match tally.answered_probes {
        0 => Err("no probe was answered, so nothing was compared".into()),
        _ => Ok(()),
    }
}
