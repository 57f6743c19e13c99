//! The part `packets` of the `scale` benchmark: the CPU time per packet at several numbers of
//! services and backends.

use anyhow::Result;
use lb_common::{Algorithm, Family, ForwardingMode};

use super::{
    candidate::{CoreUse, ForwarderUnderTest, TrafficDirection},
    lineup::{Samples, take_samples, with_candidates},
};
use crate::{
    args::ScaleArgs,
    card::Card,
    kind::{ForwarderKind, name_matches_all_filters},
    report::{Report, Row},
    rounds::{median, median_ratio_to_baseline},
};

const CANDIDATES: [ForwarderKind; 2] = [
    ForwarderKind::DEFAULT_REMOTE,
    ForwarderKind::Naru(Algorithm::Maglev, ForwardingMode::Dsr),
];
const FLOWS: u32 = 1024;
/// Naru's target: the maximum ratio of the per-packet time with 10,000 services to the time at the
/// first size.
const MAX_SLOWDOWN: f64 = 1.1;

/// Measures each candidate at all sizes, which take turns.
pub(crate) fn run_benchmark(args: &ScaleArgs) -> Result<Report> {
    let mut report = Report::default();
    for kind in CANDIDATES {
        if name_matches_all_filters(&args.common.only, &kind.name()) {
            let sizes = Vec::from_iter(args.sizes.iter().map(|size| (kind, *size)));
            with_candidates(
                &sizes,
                (Card::NativeXdp, CoreUse::One),
                Family::V4,
                FLOWS,
                |candidates| measure_sizes(args, candidates, &mut report),
            )?;
        }
    }
    Ok(report)
}

fn measure_sizes(
    args: &ScaleArgs,
    candidates: &mut [ForwarderUnderTest],
    report: &mut Report,
) -> Result<()> {
    let title = "To the pods, 1k flows, by services × backends";
    let samples = take_samples(
        title,
        args.precision,
        &mut *candidates,
        |candidate| candidate.establish_flows(FLOWS),
        |candidate| candidate.time_established_flows(TrafficDirection::Forward, 64, FLOWS),
    )?;
    add_rows(report, title, &samples);
    let title = "First packets, by services × backends";
    let take_sample = |candidate: &mut ForwarderUnderTest| candidate.time_first_packets(false);
    let samples = take_samples(title, args.precision, candidates, |_| Ok(()), take_sample)?;
    add_rows(report, title, &samples);
    Ok(())
}

fn add_rows(report: &mut Report, title: &str, samples: &[Samples]) {
    let Some(first) = samples.first() else { return };
    for Samples { kind, size, times } in samples {
        let name = format!("{}, {size}", kind.name());
        let ratio = median_ratio_to_baseline(times, &first.times).filter(|_| *size != first.size);
        let row = Row::new(title, &name)
            .with_number("ns", "ns", median(times).round())
            .with_ratio(&format!("× {}", first.size), "ratio_to_first", ratio);
        report.rows.push(row);
        if let Some(ratio) = ratio.filter(|_| size.services == 10_000) {
            report.check_at_most(&format!("{title}: {name}"), ratio, MAX_SLOWDOWN);
        }
    }
}
