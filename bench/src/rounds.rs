//! Measures candidates in interleaved rounds, and computes statistics over the samples.

use std::{
    fmt,
    io::{IsTerminal, Write},
};

use anyhow::Result;

/// Measures every candidate once per round. Returns the samples of each candidate in round order. A
/// candidate that fails is reported, is skipped from then on and has no samples.
pub(crate) fn measure_interleaved<C, T>(
    label: &str,
    rounds: u32,
    candidates: &mut [C],
    mut measure: impl FnMut(&mut C) -> Result<T>,
) -> Vec<Vec<T>> {
    let mut samples: Vec<Option<Vec<T>>> = candidates.iter().map(|_| Some(Vec::new())).collect();
    for round in 0..rounds {
        print_progress(&format!("{label}: round {} of {rounds}", round + 1));
        let mut order: Vec<_> = candidates.iter_mut().zip(&mut samples).collect();
        // Vary the order, so that no candidate always inherits the CPU temperature and cache state
        // of the same predecessor.
        let first = round as usize % order.len().max(1);
        order.rotate_left(first);
        if round % 2 == 1 {
            order.reverse();
        }
        for (candidate, samples) in order {
            let Some(earlier_samples) = samples else {
                continue;
            };
            match measure(candidate) {
                Ok(value) => earlier_samples.push(value),
                Err(error) => {
                    print_warning(&format!("{label}: candidate skipped: {error:#}"));
                    *samples = None;
                }
            }
        }
    }
    print_progress("");
    samples.into_iter().map(Option::unwrap_or_default).collect()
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

/// Returns half the interquartile range of `values`.
pub(crate) fn half_interquartile_range(values: &[f64]) -> f64 {
    (quantile(values, 0.75) - quantile(values, 0.25)) / 2.0
}

/// The median over all rounds and its 95 % confidence interval. With fewer than six rounds, the
/// interval spans all samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct MedianWithInterval {
    pub(crate) median: f64,
    pub(crate) confidence_interval_low: f64,
    pub(crate) confidence_interval_high: f64,
}

impl fmt::Display for MedianWithInterval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (low, high) = (self.confidence_interval_low, self.confidence_interval_high);
        write!(f, "{:.2} ({low:.2}–{high:.2})", self.median)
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

    #[test]
    fn each_benchmark_candidate_runs_once_per_round_and_all_samples_of_a_failing_one_are_discarded()
    {
        let mut run_counts = [0, 0, 0];
        let mut total_runs = 0;
        let samples = measure_interleaved("test", 4, &mut run_counts, |run_count| {
            total_runs += 1;
            *run_count += 1;
            anyhow::ensure!(total_runs != 5, "broken");
            Ok(*run_count)
        });
        let complete = samples
            .iter()
            .filter(|values| **values == [1, 2, 3, 4])
            .count();
        assert_eq!(
            (
                complete,
                samples.iter().filter(|values| values.is_empty()).count()
            ),
            (2, 1)
        );
    }

    #[test]
    fn median_and_interquartile_range_are_unaffected_by_an_outlier() {
        let values = [4.0, 1.0, 2.0, 3.0, 100.0];
        assert_eq!(
            (median(&values), half_interquartile_range(&values)),
            (3.0, 1.0)
        );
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
