//! The `slow-backend` benchmark: the latency of requests if one of several backends is slow, for
//! round robin and for least connections.

mod load;
mod server;
mod testbed;

use std::time::Duration;

use anyhow::{Result, ensure};

use self::{
    load::Load,
    testbed::{Balancer, Testbed},
};
use crate::{
    args::{PrecisionArgs, SlowBackendArgs},
    kind::name_matches_all_filters,
    report::{Report, Row},
    rounds::{self, median, median_ratio_to_baseline, median_with_interval, quantile},
};

/// The percentiles of a candidate's turns in milliseconds, and the slow backend's share in each.
struct Candidate {
    balancer: Balancer,
    p50: Vec<f64>,
    p99: Vec<f64>,
    slow_percent: Vec<f64>,
}

/// Measures every selected candidate at each slowdown.
pub(crate) fn run_benchmark(args: &SlowBackendArgs) -> Result<Report> {
    let balancers = Vec::from_iter(Balancer::ALL.into_iter().filter(|balancer| {
        *balancer == Balancer::NaruRoundRobin
            || name_matches_all_filters(&args.common.only, balancer.name())
    }));
    ensure!(balancers.len() > 1, "no candidate matches --only");
    println!("building the LAN, a node for each balancer …");
    let testbed = Testbed::build(&crate::naru_binary_path()?)?;
    let precision = PrecisionArgs {
        precision: 1.0,
        time_limit: args.time_limit,
    };
    let mut report = Report::default();
    for &slowdown in &args.slowdown {
        let load = Load {
            requests_per_second: args.rate,
            duration: Duration::from_millis(args.turn),
            slowdown,
        };
        let title = format!("One backend takes {slowdown} times as long");
        let mut candidates = Vec::from_iter(balancers.iter().copied().map(Candidate::new));
        let samples =
            rounds::measure_until_precise(&title, precision, &mut candidates, |candidate| {
                candidate.take_turn(&testbed, load)
            });
        ensure!(
            samples.iter().all(|turns| !turns.is_empty()),
            "{title}: a request has failed"
        );
        report.rows.extend(
            candidates
                .iter()
                .map(|candidate| candidate.build_row(&title, &candidates)),
        );
    }
    testbed.teardown()?;
    Ok(report)
}

impl Candidate {
    fn new(balancer: Balancer) -> Self {
        Self {
            balancer,
            p50: Vec::new(),
            p99: Vec::new(),
            slow_percent: Vec::new(),
        }
    }

    /// Sends the requests of the next round, which are the same for all candidates. Returns the 99th
    /// percentile of their latency.
    fn take_turn(&mut self, testbed: &Testbed, load: Load) -> Result<f64> {
        let round = self.p99.len() as u64;
        let responses = testbed.send_load(self.balancer, load, round)?;
        ensure!(
            !responses.is_empty(),
            "no request was due; raise --rate or --turn"
        );
        let latencies = responses
            .iter()
            .map(|response| response.latency.as_secs_f64() * 1e3);
        let latencies = Vec::from_iter(latencies);
        let slow = responses
            .iter()
            .filter(|response| response.is_from_slow_backend);
        self.slow_percent
            .push(100.0 * slow.count() as f64 / responses.len() as f64);
        let p99 = quantile(&latencies, 0.99);
        self.p50.push(median(&latencies));
        self.p99.push(p99);
        Ok(p99)
    }

    fn build_row(&self, title: &str, all: &[Self]) -> Row {
        let p99_ratio_to = |baseline: Balancer| {
            let other = all.iter().find(|other| other.balancer == baseline)?;
            median_ratio_to_baseline(&self.p99, &other.p99).filter(|_| self.balancer != baseline)
        };
        Row::new(title, self.balancer.name())
            .with_json_value("rounds", self.p99.len())
            .with_number(
                "to the slow one, %",
                "slow_percent",
                median(&self.slow_percent),
            )
            .with_ratio("p50, ms", "p50_ms", median_with_interval(self.p50.clone()))
            .with_ratio("p99, ms", "p99_ms", median_with_interval(self.p99.clone()))
            .with_ratio(
                "p99 × round robin",
                "ratio",
                p99_ratio_to(Balancer::NaruRoundRobin),
            )
            .with_ratio(
                "p99 × HAProxy",
                "ratio_to_haproxy",
                p99_ratio_to(Balancer::HaproxyLeastconn),
            )
    }
}
