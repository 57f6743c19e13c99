//! The numbers of many runs, for people.

use naru_lab::{Fate, Outcome};

use super::Run;
use crate::report::Row;

/// One run in one line.
pub(super) fn line(outcome: &Outcome) -> String {
    let gap = outcome.gap.map_or("no answer any more".to_owned(), |gap| {
        format!("gap {gap} ms")
    });
    let mut line = format!(
        "{gap}, lost {} of {}, unowned {} ms, two owners {} ms, connections {}",
        outcome.lost,
        outcome.requests,
        outcome.unowned,
        outcome.several,
        broken([outcome].into_iter())
    );
    if !outcome.calm {
        line.push_str(", NOT CALM AGAIN");
    }
    line
}

type Field = fn(&Outcome) -> u64;

/// What is told of an outcome: for people, for programs, and the number.
type Column = (&'static str, &'static str, Field);

const REQUESTS: [Column; 3] = [
    // Without an answer at the end it is longer than any number.
    ("longest gap, ms", "gap_ms", |it| it.gap.unwrap_or(u64::MAX)),
    ("requests lost", "lost", |it| it.lost as u64),
    ("last loss after, ms", "lossy_ms", |it| it.lossy),
];
const OWNERS: [Column; 4] = [
    ("without an owner, ms", "unowned_ms", |it| it.unowned),
    ("two owners, ms", "two_owners_ms", |it| it.several),
    ("one owner after, ms", "single_after_ms", |it| {
        it.single_after
    }),
    ("changes of owner", "changes", |it| it.changes as u64),
];

/// A row for each fault and each end of one: median, and worst.
pub(super) fn rows(runs: &[Run]) -> Vec<Row> {
    let columns = [&REQUESTS[..], &OWNERS].concat();
    rows_of(runs, "What happens to the owner", &columns)
}

/// The same where an address has no owner.
pub(super) fn routed_rows(runs: &[Run]) -> Vec<Row> {
    // Other nodes go on answering, so only single flows have gaps.
    let pause: Column = ("longest pause of a flow, ms", "pause_ms", |it| it.pause);
    rows_of(
        runs,
        "What happens to a node",
        &[pause, REQUESTS[1], REQUESTS[2]],
    )
}

fn rows_of(runs: &[Run], title: &str, columns: &[Column]) -> Vec<Row> {
    let mut keys: Vec<(&str, &str, u8)> = Vec::new();
    for run in runs {
        let key = (run.fault, run.what, run.nodes);
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    let row = |(fault, what, nodes)| {
        let same = |run: &&Run| (run.fault, run.what, run.nodes) == (fault, what, nodes);
        let same = runs.iter().filter(same);
        let all: Vec<&Outcome> = same.map(|it| &it.outcome).collect();
        let mut row = Row::new(title, format!("{fault}: {what}, {nodes} nodes")).column(
            "runs",
            "runs",
            all.len() as f64,
        );
        for &(column, name, of) in columns {
            let numbers: Vec<u64> = all.iter().map(|it| of(it)).collect();
            row = row
                .cell(column, spread(numbers.clone()))
                .with(name, numbers);
        }
        row.cell("connections broken", broken(all.iter().copied()))
    };
    keys.into_iter().map(row).collect()
}

/// `median (worst)`, or the one number that all are.
fn spread(mut numbers: Vec<u64>) -> String {
    numbers.sort_unstable();
    let (median, worst) = (numbers.get(numbers.len() / 2), numbers.last());
    let told = |number: &u64| match *number {
        u64::MAX => "for ever".to_owned(),
        number => number.to_string(),
    };
    match (median, worst, numbers.first()) {
        (Some(_), Some(worst), Some(least)) if worst == least => told(worst),
        (Some(median), Some(worst), _) => format!("{} ({})", told(median), told(worst)),
        _ => "-".to_owned(),
    }
}

/// How many of all, and why.
fn broken<'a>(outcomes: impl Iterator<Item = &'a Outcome> + Clone) -> String {
    let count = |fate: Fate| -> usize {
        let of = |it: &'a Outcome| it.connections.get(&fate).copied();
        outcomes.clone().filter_map(of).sum()
    };
    let causes = [
        (Fate::PodGone, "pod gone"),
        (Fate::SlotChanged, "slot changed"),
        (Fate::Unexplained, "unexplained"),
    ];
    let total: usize =
        count(Fate::Alive) + causes.iter().map(|(fate, _)| count(*fate)).sum::<usize>();
    let causes = causes.map(|(fate, name)| (count(fate), name));
    let told = causes.iter().filter(|(number, _)| *number > 0);
    let told: Vec<_> = told
        .map(|(number, name)| format!("{number} {name}"))
        .collect();
    match told.is_empty() {
        true => format!("0 of {total}"),
        false => format!("{} of {total}", told.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn run(gap: Option<u64>, broken: usize) -> Run {
        Run {
            fault: "node-off",
            what: "node switched off",
            nodes: 3,
            outcome: Outcome {
                pause: 0,
                requests: 500,
                lost: 60,
                gap,
                lossy: 700,
                unowned: 600,
                several: 0,
                single_after: 0,
                changes: 1,
                connections: [(Fate::Alive, 30 - broken), (Fate::PodGone, broken)].into(),
                calm: true,
            },
        }
    }

    #[test]
    fn a_row_has_the_median_and_the_worst_of_all_runs() {
        let runs = [run(Some(700), 4), run(Some(900), 6), run(Some(650), 0)];
        let [row] = &rows(&runs)[..] else {
            panic!("one row")
        };
        let expected = "node-off: node switched off, 3 nodes: runs 3; longest gap, ms 700 (900); \
                        requests lost 60; last loss after, ms 700; without an owner, ms 600; \
                        two owners, ms 0; one owner after, ms 0; changes of owner 1; \
                        connections broken 10 pod gone of 90";
        assert_eq!(row.line(), expected);
    }

    #[test]
    fn a_run_without_an_end_is_no_small_number() {
        let runs = [run(Some(700), 0), run(None, 0)];
        assert!(rows(&runs)[0].line().contains("(for ever)"));
        assert!(line(&runs[1].outcome).starts_with("no answer any more"));
    }
}
