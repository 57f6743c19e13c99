//! The part `pods` of the `connect` benchmark: requests from a pod to a cluster IP, and the cost of
//! Naru's programs for a pod's other traffic.

mod other_traffic;
mod testbed;

use anyhow::{Context, Result};

use self::testbed::{Candidate, Proxy, Testbed};
use super::client::ClientProcess;
use crate::{
    args::ConnectArgs,
    kind::name_matches_all_filters,
    report::{Report, Row},
    rounds::{self, median, median_ratio_to_baseline},
};

const SERVICE_COUNTS: [u32; 2] = [10, 10_000];

/// Measures every selected candidate with each workload, and then with traffic for no Service.
pub(super) fn run_benchmark(args: &ConnectArgs) -> Result<Report> {
    let mut report = Report::default();
    let candidates = select_candidates(&args.common.only);
    if candidates.len() == 1 {
        return Ok(report);
    }
    println!("building a node with two pods for each candidate …");
    let testbed = Testbed::build(&crate::naru_binary_path()?, &candidates)?;
    for &workload in args.workload.iter().filter(|workload| !workload.is_bulk()) {
        let title = format!("{}: from a pod", workload.title());
        let start = |candidate: &Candidate| {
            let client = testbed.start_client(*candidate, workload);
            client.with_context(|| candidate.name())
        };
        let mut clients = candidates.iter().map(start).collect::<Result<Vec<_>>>()?;
        let times = rounds::measure_until_precise(
            &title,
            args.precision,
            &mut clients,
            ClientProcess::time_requests,
        );
        add_result_rows(&mut report, &title, &candidates, &times);
    }
    other_traffic::measure_time_per_packet(&testbed, &candidates, args.precision, &mut report)?;
    testbed.teardown()?;
    Ok(report)
}

/// Returns the baseline, followed by the candidates that `--only` selects.
fn select_candidates(only: &[String]) -> Vec<Candidate> {
    let with_each_proxy = |count| [Proxy::Naru, Proxy::Nftables].map(|proxy| (proxy, count));
    let candidates = SERVICE_COUNTS.into_iter().flat_map(with_each_proxy);
    let candidates = candidates.map(|(proxy, count)| Candidate::Service(proxy, count));
    let selected = candidates.filter(|candidate| name_matches_all_filters(only, &candidate.name()));
    [Candidate::Direct].into_iter().chain(selected).collect()
}

/// Adds a row for each candidate from its microseconds per request, and checks that Naru is no
/// slower than nftables.
fn add_result_rows(report: &mut Report, title: &str, candidates: &[Candidate], times: &[Vec<f64>]) {
    let samples = || candidates.iter().zip(times);
    for (&candidate, own_times) in samples().filter(|(_, times)| !times.is_empty()) {
        // The ratio of the rates is the inverse of the ratio of the times.
        let rate_ratio_to = |baseline| {
            let (_, baseline_times) = samples().find(|(other, _)| **other == baseline)?;
            median_ratio_to_baseline(baseline_times, own_times).filter(|_| candidate != baseline)
        };
        let to_nftables = match candidate {
            Candidate::Service(_, count) => {
                rate_ratio_to(Candidate::Service(Proxy::Nftables, count))
            }
            Candidate::Direct => None,
        };
        let name = candidate.name();
        let row = Row::new(title, &name)
            .with_number("CPU, µs", "cpu_us", median(own_times))
            .with_ratio(
                "× straight to the pod",
                "ratio",
                rate_ratio_to(Candidate::Direct),
            )
            .with_ratio("× nftables", "nftables_ratio", to_nftables);
        report.rows.push(row);
        if let Some(ratio) = to_nftables {
            report.check_at_least(&format!("{title}: {name}, × nftables"), ratio, 1.0);
        }
    }
}
