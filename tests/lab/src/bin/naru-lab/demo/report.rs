//! What the demo prints: headings, pictures, and what was expected and seen.

use std::fmt::Display;

use anyhow::ensure;
use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Cell, Color, ContentArrangement, Table};
use naru_lab::{Answer, Tally, Topology};

/// What was expected of the balancer, and what it did.
#[derive(Default)]
pub(super) struct Report(Vec<Expectation>);

struct Expectation {
    what: String,
    expected: String,
    seen: String,
    held: bool,
}

impl Report {
    /// Records and prints one expectation.
    pub(super) fn expect(
        &mut self,
        what: impl Display,
        expected: impl Display,
        seen: impl Display,
        held: bool,
    ) {
        println!("   {} {what}: {seen}", if held { "✓" } else { "✗" });
        if !held {
            println!("     expected: {expected}");
        }
        // The rest, such as a log, has been printed above.
        let first = seen.to_string().lines().next().map(str::to_owned);
        self.0.push(Expectation {
            what: what.to_string(),
            expected: expected.to_string(),
            seen: first.unwrap_or_default(),
            held,
        });
    }

    /// Records that these requests were all answered; tells of the failures.
    pub(super) fn expect_all_answered(&mut self, what: &str, tally: &Tally) {
        let seen = format!("{} answered, {} failed", tally.ok, tally.failed);
        let all = tally.failed == 0 && tally.ok > 0;
        self.expect(what, "every one answered", seen, all);
        for failure in &tally.failures {
            println!("     {failure}");
        }
    }

    /// Prints the table that the demo ends with; fails with what did not hold.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        let mut shown = table(&["", "what", "expected", "seen"]);
        let mut failed = Vec::new();
        for it in &self.0 {
            let mark = match it.held {
                true => Cell::new("ok").fg(Color::Green),
                false => Cell::new("NO").fg(Color::Red),
            };
            shown.add_row([
                mark,
                (&it.what).into(),
                (&it.expected).into(),
                (&it.seen).into(),
            ]);
            failed.extend((!it.held).then_some(&*it.what));
        }
        println!("\n{shown}");
        ensure!(failed.is_empty(), "did not hold: {}", failed.join("; "));
        Ok(())
    }
}

/// A table in the demo's style.
pub(super) fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(UTF8_FULL_CONDENSED)
        .set_header(header.iter());
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table
}

/// The heading of a step.
pub(super) fn heading(number: u32, text: &str) {
    let line = "━".repeat(70usize.saturating_sub(text.len()));
    println!("\n━━ {number}  {text} {line}");
}

/// Machines side by side on their LAN, each with its pods below it.
pub(super) fn picture(topology: &Topology) -> String {
    const WIDTH: usize = 21;
    let clients = topology.clients.iter();
    let clients = clients.map(|it| vec![it.name.clone(), it.address.to_string()]);
    let nodes = topology.nodes.iter().map(|node| {
        let pods = topology.pods.iter().filter(|pod| pod.node == node.name);
        let mut column = vec![node.name.clone(), node.address.to_string()];
        column.push(node.pod_net.to_string());
        column.extend(pods.map(|pod| pod.name.clone()));
        column
    });
    let columns: Vec<Vec<String>> = clients.chain(nodes).collect();
    let row = |cell: &dyn Fn(&Vec<String>) -> String| {
        let cells = columns.iter().map(|it| format!("{:<WIDTH$}", cell(it)));
        format!("   {}\n", cells.collect::<String>().trim_end())
    };
    let line = |number| row(&|column| column.get(number).cloned().unwrap_or_default());
    let wire = format!("──┴{}", "─".repeat(WIDTH - 3)).repeat(columns.len());
    let mut drawn = line(0) + &line(1) + &row(&|_| "  │".to_owned());
    drawn += &format!("   {wire} {}\n", topology.lan);
    let longest = columns.iter().map(Vec::len).max().unwrap_or(0);
    drawn + &(2..longest).map(line).collect::<String>()
}

/// Counts by pod, one column a tally.
pub(super) fn counts(topology: &Topology, tallies: &[(&str, &Tally)]) -> Table {
    let names = tallies.iter().map(|(name, _)| *name);
    let mut shown = table(&["pod", "node"].into_iter().chain(names).collect::<Vec<_>>());
    for pod in &topology.pods {
        let counts = tallies.iter().map(|(_, it)| of(it, &pod.name).to_string());
        shown.add_row(
            [pod.name.clone(), pod.node.clone()]
                .into_iter()
                .chain(counts),
        );
    }
    shown
}

/// How many a pod has answered.
pub(super) fn of(tally: &Tally, pod: &str) -> u64 {
    tally.by_pod.get(pod).copied().unwrap_or(0)
}

/// The answers as a list of pods; what was not answered as why.
pub(super) fn in_order(answers: &[naru_lab::Result<Answer>]) -> Vec<String> {
    let text = |answer: &naru_lab::Result<Answer>| match answer {
        Ok(answer) => answer.body.clone(),
        Err(error) => error.to_string(),
    };
    answers.iter().map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_picture_shows_every_machine_and_pod() {
        let nuc = Topology::nuc();
        let drawn = picture(&nuc);
        let nodes = nuc.nodes.iter().map(|node| node.address.to_string());
        for name in nodes.chain(nuc.pods.iter().map(|pod| pod.name.clone())) {
            assert!(drawn.contains(&name), "no {name} in\n{drawn}");
        }
    }
}
