//! Summarizes the metrics of failover runs as table rows and progress lines.

use naru_lab::{ConnectionFate, Fault, TrialMetrics, TrialRecording};

use crate::report::Row;

/// The outcome of one trial.
pub(super) struct TrialResult {
    pub(super) metrics: TrialMetrics,
    /// The fate of each long-lived connection.
    pub(super) connections: Vec<ConnectionOutcome>,
}

/// The state of a long-lived connection at the end of a trial, as its client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionOutcome {
    Alive,
    /// The connection is closed or silent, and its pod is off or unreachable.
    PodGone,
    /// The connection is open but silent, although its pod is reachable.
    Stalled,
    /// The connection is closed, although its pod is reachable.
    Reset,
}

/// All trials of one fault in one cluster.
pub(super) struct FaultRuns {
    fault: Fault,
    pub(super) injections: Vec<TrialResult>,
    pub(super) recoveries: Vec<TrialResult>,
}

/// A table column: its heading, its JSON key, and the function that reads the metric.
pub(super) type Column = (&'static str, &'static str, fn(&TrialMetrics) -> u64);

/// If replies never resumed, the gap counts as infinite.
pub(super) const LONGEST_GAP: Column = ("longest gap, ms", "gap_ms", |metrics| {
    metrics.longest_gap_ms.unwrap_or(u64::MAX)
});
pub(super) const REQUESTS_LOST: Column = ("requests lost", "lost", |metrics| {
    metrics.lost_probes as u64
});
pub(super) const OWNER_CHANGES: Column = ("changes of owner", "changes", |metrics| {
    metrics.owner_changes as u64
});
const LAST_LOSS: Column = ("last loss after, ms", "lossy_ms", |metrics| {
    metrics.time_to_last_loss_ms
});
const RECOVERY_COLUMNS: [Column; 2] = [
    (
        "recovery: longest gap, ms",
        "recovery_gap_ms",
        LONGEST_GAP.2,
    ),
    (
        "recovery: two owners, ms",
        "recovery_two_owners_ms",
        |metrics| metrics.multiple_owners_ms,
    ),
];

// === impl TrialResult ===

impl TrialResult {
    pub(super) fn new(recording: &TrialRecording) -> Self {
        let connections = recording.connections.iter();
        let connections = connections.map(|(status, fate)| match fate {
            ConnectionFate::Alive => ConnectionOutcome::Alive,
            ConnectionFate::PodGone => ConnectionOutcome::PodGone,
            _ if status.close_reason.is_none() => ConnectionOutcome::Stalled,
            _ => ConnectionOutcome::Reset,
        });
        Self {
            metrics: recording.compute_metrics(),
            connections: connections.collect(),
        }
    }

    /// Formats the trial as a single line.
    pub(super) fn format_line(&self) -> String {
        let metrics = &self.metrics;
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
            format_broken_connections(std::slice::from_ref(self))
        );
        if !metrics.recovered {
            line.push_str(", DID NOT RECOVER");
        }
        line
    }
}

// === impl FaultRuns ===

impl FaultRuns {
    pub(super) fn new(fault: Fault) -> Self {
        Self {
            fault,
            injections: Vec::new(),
            recoveries: Vec::new(),
        }
    }
}

/// Returns the row for one fault on a LAN and for the recovery from it.
pub(super) fn layer2_failover_row(title: &str, runs: &FaultRuns) -> Row {
    let row = Row::new(title, runs.fault.descriptions()[0]).with_number(
        "runs",
        "runs",
        runs.injections.len() as f64,
    );
    let row = add_columns(row, &runs.injections, &[LONGEST_GAP, LAST_LOSS]).with_cell(
        "connections broken",
        format_broken_connections(&runs.injections),
    );
    add_columns(row, &runs.recoveries, &RECOVERY_COLUMNS).with_cell(
        "recovery: connections broken",
        format_broken_connections(&runs.recoveries),
    )
}

/// Returns the row for one fault behind a router. It has no ownership columns, because a VIP
/// advertised by BGP has no single owner.
pub(super) fn bgp_failover_row(node_count: u8, runs: &FaultRuns) -> Row {
    // The other nodes keep answering, so gaps occur only in individual flows.
    let pause: Column = ("longest pause of a flow, ms", "pause_ms", |metrics| {
        metrics.longest_flow_gap_ms
    });
    let (name, description) = (runs.fault.name(), runs.fault.descriptions()[0]);
    let row = Row::new(
        "What happens to a node",
        format!("{name}: {description}, {node_count} nodes"),
    )
    .with_number("runs", "runs", runs.injections.len() as f64);
    add_columns(row, &runs.injections, &[pause, REQUESTS_LOST, LAST_LOSS]).with_cell(
        "connections broken",
        format_broken_connections(&runs.injections),
    )
}

/// Adds the median and the worst value of each column's metric to `row`.
pub(super) fn add_columns(row: Row, trials: &[TrialResult], columns: &[Column]) -> Row {
    columns
        .iter()
        .fold(row, |row, &(heading, json_key, get_metric)| {
            let numbers = trials.iter().map(|trial| get_metric(&trial.metrics));
            add_median_and_worst(row, heading, json_key, numbers.collect())
        })
}

/// Adds the median and the worst of `numbers` to the table, and all of them to the JSON output.
pub(crate) fn add_median_and_worst(
    row: Row,
    heading: &str,
    json_key: &str,
    numbers: Vec<u64>,
) -> Row {
    row.with_cell(heading, format_median_and_worst(numbers.clone()))
        .with_json_value(json_key, numbers)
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

/// Formats the number of broken connections by outcome, followed by the total number of
/// connections.
pub(super) fn format_broken_connections(trials: &[TrialResult]) -> String {
    let connections = || trials.iter().flat_map(|trial| &trial.connections);
    let names = [
        (ConnectionOutcome::PodGone, "pod gone"),
        (ConnectionOutcome::Stalled, "stalled"),
        (ConnectionOutcome::Reset, "reset"),
    ];
    let counts = names.iter().filter_map(|(outcome, name)| {
        let count = connections().filter(|other| *other == outcome).count();
        (count > 0).then(|| format!("{count} {name}"))
    });
    let (counts, total): (Vec<_>, _) = (counts.collect(), connections().count());
    match counts.is_empty() {
        true => format!("0 of {total}"),
        false => format!("{} of {total}", counts.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trial(gap: Option<u64>, broken: &[ConnectionOutcome]) -> TrialResult {
        let mut connections = broken.to_vec();
        connections.resize(30, ConnectionOutcome::Alive);
        TrialResult {
            connections,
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
                connections_by_fate: [].into(),
                recovered: true,
            },
        }
    }

    #[test]
    fn a_failover_table_row_shows_the_median_and_worst_value_of_all_runs() {
        let runs = FaultRuns {
            fault: Fault::NodeOff,
            injections: vec![
                trial(Some(700), &[ConnectionOutcome::PodGone; 4]),
                trial(
                    Some(900),
                    &[ConnectionOutcome::PodGone, ConnectionOutcome::Reset],
                ),
                trial(Some(650), &[]),
            ],
            recoveries: vec![trial(Some(12), &[])],
        };
        let expected = "node switched off: runs 3; longest gap, ms 700 (900); \
                        last loss after, ms 700; connections broken 5 pod gone, 1 reset of 90; \
                        recovery: longest gap, ms 12; recovery: two owners, ms 0; \
                        recovery: connections broken 0 of 30";
        assert_eq!(layer2_failover_row("title", &runs).format_line(), expected);
    }

    #[test]
    fn a_failover_run_in_which_replies_never_resume_is_reported_as_an_infinite_outage() {
        let trials = [trial(Some(700), &[]), trial(None, &[])];
        let row = add_columns(Row::new("title", "case"), &trials, &[LONGEST_GAP]);
        assert!(row.format_line().contains("for ever"));
        assert!(trials[1].format_line().starts_with("replies never resumed"));
    }
}
