//! Measures candidates in interleaved rounds, and computes statistics over the samples.

use std::{
    fmt,
    io::{IsTerminal, Write},
    time::{Duration, Instant},
};

use anyhow::Result;

use crate::args::PrecisionArgs;

/// Number of rounds between two checks of the precision.
const ROUNDS_PER_CHECK: usize = 20;
/// The fewest samples whose range contains the median with 95 % confidence.
const MIN_ROUNDS: usize = 6;
/// The largest relative distance from a ratio to the ends of its interval that is printed without
/// [`IMPRECISE_MARK`].
const MAX_RELATIVE_ERROR: f64 = 0.05;
const IMPRECISE_MARK: &str = " †";

/// Measures every candidate once per round, until the ratio of any two has the requested precision
/// or the time is up. Returns the samples of each candidate in round order.
///
/// A sample should take only milliseconds, so that all samples of a round see the machine at the
/// same speed. A candidate that fails is reported, is skipped from then on and has no samples.
pub(crate) fn measure_until_precise<C>(
    label: &str,
    args: PrecisionArgs,
    candidates: &mut [C],
    mut measure: impl FnMut(&mut C) -> Result<f64>,
) -> Vec<Vec<f64>> {
    print_progress(label);
    let (start, time_limit) = (Instant::now(), Duration::from_secs(args.time_limit));
    let mut samples = vec![Vec::new(); candidates.len()];
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    for round in 1.. {
        // No candidate should always inherit the cache state of the same predecessor.
        fastrand::shuffle(&mut order);
        order.retain(|&index| {
            let sample = measure(&mut candidates[index]);
            match &sample {
                Ok(value) => samples[index].push(*value),
                Err(error) => {
                    print_warning(&format!("{label}: candidate skipped: {error:#}"));
                    samples[index].clear();
                }
            }
            sample.is_ok()
        });
        if round >= MIN_ROUNDS && start.elapsed() >= time_limit
            || round % ROUNDS_PER_CHECK == 0 && are_all_ratios_within(&samples, args.precision)
        {
            break;
        }
    }
    print_progress("");
    samples
}

fn are_all_ratios_within(samples: &[Vec<f64>], percent: f64) -> bool {
    samples.iter().enumerate().all(|(index, values)| {
        let baselines = samples[..index].iter();
        let mut ratios = baselines.filter_map(|base| median_ratio_to_baseline(values, base));
        ratios.all(|ratio| ratio.relative_error() * 100.0 <= percent)
    })
}

/// Prints a progress message to stderr. On a terminal, the next message overwrites it.
pub(crate) fn print_progress(text: &str) {
    let mut stderr = std::io::stderr();
    // Ignore write errors: progress output does not matter once the terminal is closed.
    let _ = match (stderr.is_terminal(), text) {
        (true, _) => write!(stderr, "\r\x1b[K{text}"),
        (false, "") => Ok(()),
        (false, _) => writeln!(stderr, "{text}"),
    };
}

pub(crate) fn print_warning(text: &str) {
    print_progress("");
    eprintln!("{text}");
}

/// Returns the quantile of `values` at `fraction` (0 to 1), with linear interpolation. Returns 0 if
/// `values` is empty.
pub(crate) fn quantile(values: &[f64], fraction: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = sorted.len().saturating_sub(1) as f64 * fraction;
    let value = |index: f64| sorted.get(index as usize).copied().unwrap_or_default();
    let (low, high) = (value(rank.floor()), value(rank.ceil()));
    low + (high - low) * rank.fract()
}

pub(crate) fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// The median over all rounds and its 95 % confidence interval. With fewer than six rounds, the
/// interval spans all samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct MedianWithInterval {
    pub(crate) median: f64,
    pub(crate) confidence_interval_low: f64,
    pub(crate) confidence_interval_high: f64,
}

impl MedianWithInterval {
    /// Returns the distance from the median to the farther end of the interval, as a fraction of the
    /// median.
    fn relative_error(self) -> f64 {
        let below = self.median - self.confidence_interval_low;
        below.max(self.confidence_interval_high - self.median) / self.median
    }
}

impl fmt::Display for MedianWithInterval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (low, high) = (self.confidence_interval_low, self.confidence_interval_high);
        let digits = if self.median < 1.5 { 3 } else { 2 };
        let is_precise = self.relative_error() <= MAX_RELATIVE_ERROR;
        let mark = if is_precise { "" } else { IMPRECISE_MARK };
        write!(
            f,
            "{:.digits$} ({low:.digits$}–{high:.digits$}){mark}",
            self.median
        )
    }
}

/// Divides each value by the baseline of the same round. Returns the median ratio with its
/// confidence interval, or `None` if there are no rounds.
pub(crate) fn median_ratio_to_baseline(
    values: &[f64],
    baseline: &[f64],
) -> Option<MedianWithInterval> {
    let rounds = values.iter().zip(baseline);
    median_with_interval(rounds.map(|(value, baseline)| value / baseline).collect())
}

/// Returns the median of `values` with its confidence interval, or `None` if there are none.
pub(crate) fn median_with_interval(mut values: Vec<f64>) -> Option<MedianWithInterval> {
    values.sort_by(f64::total_cmp);
    // Each value is below the true median with probability 1/2. `cumulative` is the binomial
    // probability that at most `skip` values are below it.
    let count = values.len() as f64;
    // The probability is kept as a logarithm, because it underflows with a thousand values.
    let (mut skip, mut log_probability) = (0, -count);
    let mut cumulative = log_probability.exp2();
    loop {
        log_probability += ((count - skip as f64) / (skip as f64 + 1.0)).log2();
        cumulative += log_probability.exp2();
        if cumulative > 0.025 {
            break;
        }
        skip += 1;
    }
    Some(MedianWithInterval {
        median: median(&values),
        confidence_interval_low: *values.get(skip)?,
        confidence_interval_high: *values.iter().rev().nth(skip)?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const FIVE_PERCENT: PrecisionArgs = PrecisionArgs {
        precision: 5.0,
        time_limit: 3600,
    };

    #[test]
    fn each_candidate_runs_once_per_round_and_all_samples_of_a_failing_one_are_discarded() {
        let mut runs_left = [usize::MAX, 3, usize::MAX];
        let samples = measure_until_precise("test", FIVE_PERCENT, &mut runs_left, |runs_left| {
            *runs_left -= 1;
            anyhow::ensure!(*runs_left > 0, "broken");
            Ok(1.0)
        });
        let counts: Vec<usize> = samples.iter().map(Vec::len).collect();
        assert_eq!(counts, [ROUNDS_PER_CHECK, 0, ROUNDS_PER_CHECK]);
    }

    #[test]
    fn noisy_candidates_are_repeated_until_their_ratio_is_precise_or_else_marked() {
        let measure_ratio = |args| {
            let mut generators = [1, 2].map(fastrand::Rng::with_seed);
            let samples =
                measure_until_precise("test", args, &mut generators, |rng| Ok(1.0 + rng.f64()));
            let ratio = median_ratio_to_baseline(&samples[1], &samples[0]).unwrap();
            (samples[0].len(), ratio.to_string())
        };
        let (rounds, ratio) = measure_ratio(FIVE_PERCENT);
        assert!(rounds > ROUNDS_PER_CHECK && !ratio.ends_with(IMPRECISE_MARK));
        let (rounds, ratio) = measure_ratio(PrecisionArgs {
            time_limit: 0,
            ..FIVE_PERCENT
        });
        assert!(rounds == MIN_ROUNDS && ratio.ends_with(IMPRECISE_MARK));
    }

    #[test]
    fn median_is_unaffected_by_an_outlier() {
        let values = [4.0, 1.0, 2.0, 3.0, 100.0];
        assert_eq!(median(&values), 3.0);
        assert_eq!((median(&[1.0, 2.0]), median(&[])), (1.5, 0.0));
        assert_eq!(quantile(&values, 1.0), 100.0);
    }

    #[test]
    fn ratio_to_the_baseline_is_unaffected_by_a_slowdown_that_hits_both_measurements() {
        // Both candidates took twice as long in the second round.
        let ratio = median_ratio_to_baseline(&[100.0, 200.0], &[50.0, 100.0]).unwrap();
        assert_eq!(
            (
                ratio.confidence_interval_low,
                ratio.median,
                ratio.confidence_interval_high
            ),
            (2.0, 2.0, 2.0)
        );
        assert_eq!(median_ratio_to_baseline(&[], &[1.0]), None);
    }

    #[test]
    fn confidence_interval_spans_all_of_8_samples_but_excludes_the_extremes_of_10() {
        let interval = |rounds: u32| {
            let values: Vec<f64> = (1..=rounds).map(f64::from).collect();
            let ratio = median_ratio_to_baseline(&values, &vec![1.0; values.len()]).unwrap();
            (
                ratio.confidence_interval_low,
                ratio.confidence_interval_high,
            )
        };
        assert_eq!(interval(5), (1.0, 5.0));
        assert_eq!(interval(8), (1.0, 8.0));
        assert_eq!(interval(10), (2.0, 9.0));
        assert_eq!(interval(2000), (956.0, 1045.0));
    }
}
