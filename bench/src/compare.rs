//! The `compare` benchmark: runs `forward` of this build and of another commit in alternating turns.
//!
//! Each commit runs its own `naru-bench`, because only that knows the commit's maps. The speed of the
//! machine cancels out, because each turn divides by a baseline that it has measured in the same rounds.

use std::{env, fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{
    args::CompareArgs,
    report::{Report, Row},
    rounds::{median, median_ratio_to_baseline, print_progress},
};

/// The arguments of `forward` that cover Naru's main paths in a short turn.
const DEFAULT_FORWARD_ARGS: &str = "--part tc,established,first --flows 1024,1048576 --table empty \
    --only round-robin-nat,round-robin-local,maglev-dsr --time-limit 1";
/// The time of this build, as a multiple of the other commit's, beyond which it has a regression.
const MAX_SLOWDOWN: f64 = 1.05;

/// The fields of a row in the JSON output of `forward` that every release has.
#[derive(Deserialize)]
struct ForwardRow {
    table: String,
    case: String,
    #[serde(alias = "ratio_to_xdp_tx", alias = "ratio_to_lower_bound")]
    ratio_to_baseline: Option<f64>,
}

pub(crate) fn run_benchmark(args: &CompareArgs) -> Result<Report> {
    let other_bench = args.other_bench.as_deref();
    let other_bench = other_bench.context("run this as `cargo xtask bench compare COMMIT`")?;
    let this_bench = env::current_exe().context("the running program")?;
    let forward_args = match &args.forward_args[..] {
        [] => Vec::from_iter(DEFAULT_FORWARD_ARGS.split_whitespace()),
        given => Vec::from_iter(given.iter().map(String::as_str)),
    };
    let (mut other_rows, mut these_rows) = (Vec::new(), Vec::new());
    for turn in 1..=args.turns {
        print_progress(&format!("turn {turn} of {}", args.turns));
        other_rows.extend(run_forward(other_bench, &forward_args).context(args.commit.clone())?);
        these_rows.extend(run_forward(&this_bench, &forward_args)?);
    }
    print_progress("");
    let report = compare_rows(&args.commit, &other_rows, &these_rows);
    ensure!(
        !report.rows.is_empty(),
        "the two commits have no table in common for these arguments"
    );
    Ok(report)
}

/// Runs one turn, and returns its rows.
fn run_forward(bench: &Path, forward_args: &[&str]) -> Result<Vec<ForwardRow>> {
    let json = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(bench);
    command.arg("forward").args(forward_args).arg("--json");
    let output = command.arg(json.path()).output();
    let output = output.with_context(|| bench.display().to_string())?;
    // The exit status is no sign of an error, because a missed target sets it too.
    let rows = serde_json::from_slice::<Vec<ForwardRow>>(&fs::read(json.path())?);
    let messages = String::from_utf8_lossy(&output.stderr);
    let has_failed = messages.contains("naru-bench") || messages.contains("candidate skipped");
    let rows = rows.ok().filter(|_| !has_failed);
    rows.with_context(|| format!("`forward` has failed:\n{}", messages.trim_end()))
}

/// Returns a row for each case that both commits have measured. Both slices are in the order of the turns.
fn compare_rows(commit: &str, other_rows: &[ForwardRow], these_rows: &[ForwardRow]) -> Report {
    let mut report = Report::default();
    for (index, row) in these_rows.iter().enumerate() {
        let is_same_case =
            |other: &&ForwardRow| (&other.table, &other.case) == (&row.table, &row.case);
        if these_rows[..index]
            .iter()
            .any(|earlier| is_same_case(&earlier))
        {
            continue;
        }
        let [other, this] = [other_rows, these_rows].map(|rows| {
            let turns = rows.iter().filter(is_same_case);
            Vec::from_iter(turns.filter_map(|row| row.ratio_to_baseline))
        });
        let Some(ratio) = median_ratio_to_baseline(&this, &other) else {
            continue;
        };
        report.rows.push(
            Row::new(&row.table, &row.case)
                .with_number(&format!("{commit}, × baseline"), "other", median(&other))
                .with_number("this checkout, × baseline", "this", median(&this))
                .with_ratio(&format!("× {commit}"), "ratio", Some(ratio)),
        );
        if ratio.confidence_interval_low > MAX_SLOWDOWN {
            let subject = format!("{}, {}, × {commit}", row.table, row.case);
            report.check_at_most(&subject, ratio, MAX_SLOWDOWN);
        }
    }
    report
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse_turns(case: &str, key: &str, ratios: &[f64]) -> Vec<ForwardRow> {
        let rows = ratios.iter();
        let rows = rows.map(|ratio| serde_json::json!({"table": "t", "case": case, key: ratio}));
        serde_json::from_value(rows.collect()).unwrap()
    }

    #[test]
    fn only_a_case_that_is_slower_in_its_whole_interval_is_a_regression() {
        for (these_ratios, regressions) in [([2.2, 4.6], 1), ([2.0, 4.6], 0), ([1.0, 2.0], 0)] {
            let other = parse_turns("nat", "ratio_to_xdp_tx", &[2.0, 4.0]);
            let this = parse_turns("nat", "ratio_to_xdp_tx", &these_ratios);
            let report = compare_rows("abc", &other, &this);
            assert_eq!(report.rows.len(), 1);
            assert_eq!(report.performance_targets_met.len(), regressions);
        }
    }

    #[test]
    fn baselines_and_cases_of_only_one_commit_are_left_out() {
        let build_rows = |case| {
            let mut rows = parse_turns("xdp_tx", "ns", &[100.0]);
            rows.extend(parse_turns("tc", "ratio_to_lower_bound", &[1.5]));
            rows.extend(parse_turns(case, "ratio_to_xdp_tx", &[2.0]));
            rows
        };
        let report = compare_rows("abc", &build_rows("old"), &build_rows("new"));
        let cases = Vec::from_iter(report.rows.iter().map(|row| row.case_name.as_str()));
        assert_eq!(cases, ["tc"]);
    }
}
