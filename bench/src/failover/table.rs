//! Summarizes the metrics of failover runs as table rows and progress lines.

use naru_lab::{ConnectionFate, TrialMetrics};

use super::FaultInjectionResult;
use crate::report::Row;

/// Formats the metrics of one run as a single line.
pub(super) fn format_failover_metrics(metrics: &TrialMetrics) -> String {
    let gap = metrics
        .longest_gap_ms
        .map_or("replies never resumed".to_owned(), |gap| {
            format!("gap {gap} ms")
        });
    let mut line = format!(
        "{gap}, lost {} of {}, unowned {} ms, two owners {} ms, connections {}",
        metrics.lost_probes,
        metrics.probes_after_fault,
        metrics.no_owner_ms,
        metrics.multiple_owners_ms,
        format_broken_connections([metrics].into_iter())
    );
    if !metrics.recovered {
        line.push_str(", DID NOT RECOVER");
    }
    line
}

type MetricGetter = fn(&TrialMetrics) -> u64;

/// A table column: its heading, its JSON key, and the function that reads the metric.
type Column = (&'static str, &'static str, MetricGetter);

const REQUEST_COLUMNS: [Column; 3] = [
    // If replies never resumed, the gap counts as infinite.
    ("longest gap, ms", "gap_ms", |metrics| {
        metrics.longest_gap_ms.unwrap_or(u64::MAX)
    }),
    ("requests lost", "lost", |metrics| {
        metrics.lost_probes as u64
    }),
    ("last loss after, ms", "lossy_ms", |metrics| {
        metrics.time_to_last_loss_ms
    }),
];
const OWNERSHIP_COLUMNS: [Column; 4] = [
    ("without an owner, ms", "unowned_ms", |metrics| {
        metrics.no_owner_ms
    }),
    ("two owners, ms", "two_owners_ms", |metrics| {
        metrics.multiple_owners_ms
    }),
    ("one owner after, ms", "single_after_ms", |metrics| {
        metrics.time_to_single_owner_ms
    }),
    ("changes of owner", "changes", |metrics| {
        metrics.owner_changes as u64
    }),
];

/// Returns one row for the injection and one for the clearing of each fault, with the median and
/// worst value of each metric.
pub(super) fn layer2_failover_table_rows(runs: &[FaultInjectionResult]) -> Vec<Row> {
    let columns = [&REQUEST_COLUMNS[..], &OWNERSHIP_COLUMNS].concat();
    summarize_runs(runs, "What happens to the owner", &columns)
}

/// Returns the rows for the routed benchmark. These have no ownership columns, because a VIP
/// advertised by BGP has no single owner.
pub(super) fn bgp_failover_table_rows(runs: &[FaultInjectionResult]) -> Vec<Row> {
    // The other nodes keep answering, so gaps occur only in individual flows.
    let pause: Column = ("longest pause of a flow, ms", "pause_ms", |metrics| {
        metrics.longest_flow_gap_ms
    });
    summarize_runs(
        runs,
        "What happens to a node",
        &[pause, REQUEST_COLUMNS[1], REQUEST_COLUMNS[2]],
    )
}

fn summarize_runs(runs: &[FaultInjectionResult], title: &str, columns: &[Column]) -> Vec<Row> {
    let mut keys: Vec<(&str, &str, u8)> = Vec::new();
    for run in runs {
        let key = (run.fault_name, run.description, run.node_count);
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    let row = |(fault, description, node_count)| {
        let is_in_group = |run: &&FaultInjectionResult| {
            (run.fault_name, run.description, run.node_count) == (fault, description, node_count)
        };
        let group = runs.iter().filter(is_in_group);
        let all_metrics: Vec<&TrialMetrics> = group.map(|run| &run.metrics).collect();
        let mut row = Row::new(title, format!("{fault}: {description}, {node_count} nodes"))
            .with_number("runs", "runs", all_metrics.len() as f64);
        for &(column, json_key, get_metric) in columns {
            let numbers: Vec<u64> = all_metrics
                .iter()
                .map(|metrics| get_metric(metrics))
                .collect();
            row = row
                .with_cell(column, format_median_and_worst(numbers.clone()))
                .with_json_value(json_key, numbers);
        }
        row.with_cell(
            "connections broken",
            format_broken_connections(all_metrics.iter().copied()),
        )
    };
    keys.into_iter().map(row).collect()
}

/// Formats the values as `median (worst)`, or as a single number if they are all equal.
fn format_median_and_worst(mut numbers: Vec<u64>) -> String {
    numbers.sort_unstable();
    let (median, worst) = (numbers.get(numbers.len() / 2), numbers.last());
    let format_value = |number: &u64| match *number {
        u64::MAX => "for ever".to_owned(),
        number => number.to_string(),
    };
    match (median, worst, numbers.first()) {
        (Some(_), Some(worst), Some(least)) if worst == least => format_value(worst),
        (Some(median), Some(worst), _) => {
            format!("{} ({})", format_value(median), format_value(worst))
        }
        _ => "-".to_owned(),
    }
}

/// Formats the number of broken connections by cause, followed by the total number of connections.
fn format_broken_connections<'a>(
    all_metrics: impl Iterator<Item = &'a TrialMetrics> + Clone,
) -> String {
    let count = |fate: ConnectionFate| -> usize {
        let count_in = |metrics: &'a TrialMetrics| metrics.connections_by_fate.get(&fate).copied();
        all_metrics.clone().filter_map(count_in).sum()
    };
    let causes = [
        (ConnectionFate::PodGone, "pod gone"),
        (ConnectionFate::SlotChanged, "slot changed"),
        (ConnectionFate::Unexplained, "unexplained"),
    ];
    let total: usize =
        count(ConnectionFate::Alive) + causes.iter().map(|(fate, _)| count(*fate)).sum::<usize>();
    let causes = causes.map(|(fate, name)| (count(fate), name));
    let nonzero_causes = causes.iter().filter(|(number, _)| *number > 0);
    let cause_texts: Vec<_> = nonzero_causes
        .map(|(number, name)| format!("{number} {name}"))
        .collect();
    match cause_texts.is_empty() {
        true => format!("0 of {total}"),
        false => format!("{} of {total}", cause_texts.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node_off_run(gap: Option<u64>, broken: usize) -> FaultInjectionResult {
        FaultInjectionResult {
            fault_name: "node-off",
            description: "node switched off",
            node_count: 3,
            metrics: TrialMetrics {
                longest_flow_gap_ms: 0,
                probes_after_fault: 500,
                lost_probes: 60,
                longest_gap_ms: gap,
                time_to_last_loss_ms: 700,
                no_owner_ms: 600,
                multiple_owners_ms: 0,
                time_to_single_owner_ms: 0,
                owner_changes: 1,
                connections_by_fate: [
                    (ConnectionFate::Alive, 30 - broken),
                    (ConnectionFate::PodGone, broken),
                ]
                .into(),
                recovered: true,
            },
        }
    }

    #[test]
    fn a_failover_table_row_shows_the_median_and_worst_value_of_all_runs() {
        let runs = [
            node_off_run(Some(700), 4),
            node_off_run(Some(900), 6),
            node_off_run(Some(650), 0),
        ];
        let [row] = &layer2_failover_table_rows(&runs)[..] else {
            panic!("one row")
        };
        let expected = "node-off: node switched off, 3 nodes: runs 3; longest gap, ms 700 (900); \
                        requests lost 60; last loss after, ms 700; without an owner, ms 600; \
                        two owners, ms 0; one owner after, ms 0; changes of owner 1; \
                        connections broken 10 pod gone of 90";
        assert_eq!(row.format_line(), expected);
    }

    #[test]
    fn a_failover_run_in_which_replies_never_resume_is_reported_as_an_infinite_outage() {
        let runs = [node_off_run(Some(700), 0), node_off_run(None, 0)];
        assert!(
            layer2_failover_table_rows(&runs)[0]
                .format_line()
                .contains("(for ever)")
        );
        assert!(format_failover_metrics(&runs[1].metrics).starts_with("replies never resumed"));
    }
}
