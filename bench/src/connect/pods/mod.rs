//! The part `pods` of the `connect` benchmark: requests from a pod to a cluster IP, and the cost of
//! Naru's programs for a pod's other traffic.

mod other_traffic;
mod testbed;

use anyhow::{Context, Result};

use self::testbed::{Candidate, Proxy, Testbed};
use super::wrk::{self, HttpWorkload, WrkResult};
use crate::{
    args::ConnectArgs,
    kind::name_matches_all_filters,
    report::{Report, Row},
    rounds::{self, median, median_ratio_to_baseline},
};

const SERVICE_COUNTS: [u32; 2] = [10, 10_000];
const WORKLOADS: [(HttpWorkload, &str); 2] = [
    (
        HttpWorkload::KeepAlive,
        "From a pod: requests over keep-alive connections",
    ),
    (
        HttpWorkload::ConnectionPerRequest,
        "From a pod: requests over one connection each",
    ),
];

/// Measures every selected candidate with each workload, and then with traffic for no Service.
pub(super) fn run_benchmark(args: &ConnectArgs) -> Result<Report> {
    let mut report = Report::default();
    let mut candidates = select_candidates(&args.common.only);
    if candidates.len() == 1 {
        return Ok(report);
    }
    println!("building a node with two pods for each candidate …");
    let testbed = Testbed::build(&crate::naru_binary_path()?, &candidates)?;
    for (workload, title) in WORKLOADS {
        let results =
            rounds::measure_interleaved(title, args.rounds, &mut candidates, |candidate| {
                let result = measure_requests(args, &testbed, *candidate, workload);
                result.with_context(|| candidate.name())
            });
        add_result_rows(&mut report, title, &candidates, &results);
    }
    other_traffic::measure_time_per_packet(&testbed, &candidates, args.rounds, &mut report)?;
    testbed.teardown()?;
    Ok(report)
}

/// Returns the baseline, followed by the candidates that `--only` selects.
fn select_candidates(only: &[String]) -> Vec<Candidate> {
    let with_each_proxy = |count| [Proxy::Nftables, Proxy::Naru].map(|proxy| (proxy, count));
    let candidates = SERVICE_COUNTS.into_iter().flat_map(with_each_proxy);
    let candidates = candidates.map(|(proxy, count)| Candidate::Service(proxy, count));
    let selected = candidates.filter(|candidate| name_matches_all_filters(only, &candidate.name()));
    [Candidate::Direct].into_iter().chain(selected).collect()
}

fn measure_requests(
    args: &ConnectArgs,
    testbed: &Testbed,
    candidate: Candidate,
    workload: HttpWorkload,
) -> Result<WrkResult> {
    testbed.flush_conntrack(candidate)?;
    let script = testbed.work_dir().join("wrk.lua");
    let run = |arguments: &[String]| testbed.run_in_client_pod(candidate, "wrk", arguments);
    let target = testbed.target_address(candidate)?;
    wrk::run_wrk(run, target, workload, args, &script)
}

/// Adds a row for each candidate, and checks that Naru is no slower than nftables.
fn add_result_rows(
    report: &mut Report,
    title: &str,
    candidates: &[Candidate],
    results: &[Vec<WrkResult>],
) {
    let rates_of = |wanted: Candidate| -> Vec<f64> {
        let all = candidates.iter().zip(results);
        let own = all.filter(|(candidate, _)| **candidate == wanted);
        let rounds = own.flat_map(|(_, rounds)| rounds);
        rounds.map(|result| result.requests_per_second).collect()
    };
    for (&candidate, rounds) in candidates.iter().zip(results) {
        let rates = rates_of(candidate);
        let Some(to_direct) = median_ratio_to_baseline(&rates, &rates_of(Candidate::Direct)) else {
            continue;
        };
        let errors: u64 = rounds.iter().map(|result| result.errors).sum();
        let mut row = Row::new(title, candidate.name())
            .with_number("requests/s", "requests_per_second", median(&rates).round())
            .with_number("errors", "errors", errors as f64)
            .with_cell("× straight to the pod", to_direct.to_string())
            .with_json_value("ratio", to_direct.median);
        if let Candidate::Service(Proxy::Naru, count) = candidate
            && let nftables = rates_of(Candidate::Service(Proxy::Nftables, count))
            && let Some(ratio) = median_ratio_to_baseline(&rates, &nftables)
        {
            row = row
                .with_cell("× nftables", ratio.to_string())
                .with_json_value("nftables_ratio", ratio.median);
            let name = candidate.name();
            let description = format!("{name}, {title}: {ratio} × nftables, target at least 1");
            let is_met = ratio.median >= 1.0;
            report.performance_targets_met.push((description, is_met));
        }
        report.rows.push(row);
    }
}
