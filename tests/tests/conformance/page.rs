//! Generates `docs/conformance.md`, with one column for the latest complete run of each cluster
//! configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::Path,
};

use serde_json::Value;

use crate::{
    TestOutcome, parse_outcomes,
    selection::{EXCLUDED, EXCLUDED_IF_IPV6_ONLY, EXCLUDED_IF_TUNNELLED},
};

/// The first header cell of the results table, used to find the table in the page.
const TABLE_START: &str = "| tests |";
const NOT_RUN: &str = "–";

/// The columns of the results table, keyed by their heading `CLUSTER; DAY`. Each column maps a test
/// group to its cell text.
type Columns = BTreeMap<String, BTreeMap<String, String>>;

/// Replaces the column of a cluster configuration with the results of a complete run. Does nothing
/// unless `NARU_DOCS` is `write`.
pub(crate) fn update_results_page(cluster: &str, report: &Value) {
    if env::var_os("NARU_DOCS").is_none_or(|value| value != "write") {
        return;
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/conformance.md");
    let mut columns = parse_columns(&fs::read_to_string(&path).expect("docs/conformance.md"));
    columns.retain(|heading, _| !heading.starts_with(&format!("{cluster};")));
    let started = report[0]["StartTime"].as_str().unwrap_or_default();
    let day = started.get(..10).unwrap_or(started);
    let (skipped, ran): (Vec<_>, Vec<_>) = parse_outcomes(report)
        .into_iter()
        .partition(|outcome| outcome.state == "skipped");
    columns.insert(format!("{cluster}; {day}"), count_passed(&ran));
    fs::write(path, render_page(&columns, &skipped)).expect("docs/conformance.md");
}

fn parse_columns(page: &str) -> Columns {
    let table = page
        .lines()
        .skip_while(|line| !line.starts_with(TABLE_START));
    let table = table.take_while(|line| line.starts_with('|'));
    let rows = table.map(|line| line.trim_matches('|').split('|').map(str::trim).collect());
    let rows: Vec<Vec<&str>> = rows.collect();
    let mut columns = Columns::new();
    for row in rows.iter().skip(2) {
        for (heading, cell) in rows[0].iter().zip(row).skip(1) {
            let column = columns.entry((*heading).to_owned()).or_default();
            column.insert(row[0].to_owned(), (*cell).to_owned());
        }
    }
    columns
}

fn count_passed(outcomes: &[TestOutcome]) -> BTreeMap<String, String> {
    let mut counts: BTreeMap<String, [u32; 2]> = BTreeMap::new();
    for outcome in outcomes {
        let [passed, total] = counts.entry(group_name(outcome)).or_default();
        *passed += u32::from(outcome.state == "passed");
        *total += 1;
    }
    let cells = counts.into_iter();
    cells
        .map(|(group, [passed, total])| (group, format!("{passed} of {total}")))
        .collect()
}

fn render_table(columns: &Columns) -> String {
    let headings: Vec<&str> = columns.keys().map(String::as_str).collect();
    let rule = "---|".repeat(columns.len() + 1);
    let groups: BTreeSet<&String> = columns.values().flat_map(BTreeMap::keys).collect();
    let rows = groups.into_iter().map(|group| {
        let cells = columns.values().map(|column| column.get(group));
        let cells: Vec<&str> = cells
            .map(|cell| cell.map_or(NOT_RUN, |text| text))
            .collect();
        format!("| {group} | {} |\n", cells.join(" | "))
    });
    let rows: String = rows.collect();
    format!("{TABLE_START} {} |\n|{rule}\n{rows}", headings.join(" | "))
}

fn render_page(columns: &Columns, skipped: &[TestOutcome]) -> String {
    let cell = |text: &str| text.replace('|', "\\|").replace('\n', " ");
    let skipped = skipped.iter().map(|outcome| {
        let name = outcome.name.trim_start_matches("[sig-network] ");
        format!("| {} | {} |\n", cell(name), cell(&outcome.message))
    });
    let skipped: String = skipped.collect::<BTreeSet<_>>().into_iter().collect();
    let left_out =
        EXCLUDED.map(|(pattern, reason)| format!("| `{}` | {reason} |\n", cell(pattern)));
    let (pattern, reason) = EXCLUDED_IF_IPV6_ONLY;
    let ipv6_row = format!("| `{}` | with IPv6 alone: {reason} |\n", cell(pattern));
    let (pattern, reason) = EXCLUDED_IF_TUNNELLED;
    let tunnel_row = format!("| `{}` | with a tunnel: {reason} |\n", cell(pattern));
    let left_out = left_out.concat() + &ipv6_row + &tunnel_row;
    let version = env::var("NARU_KUBERNETES").unwrap_or_default();
    let table = render_table(columns);
    format!(
        "# What Kubernetes' tests say

<!-- Made by `NARU_DOCS=write cargo xtask test conformance`: change it in tests/tests/conformance. -->

Kubernetes has its own tests for the network of a cluster. This page shows how many of them pass with Naru, on three
nodes with Kubernetes {version}. Each column is one complete run. Its heading gives the
[pod network](lab.md#pod-networks-kube-proxy-and-networkpolicies), the mode of kube-proxy, the IP families and the day.

Naru serves the load balancer addresses in every run. Cluster IPs and node ports are served by kube-proxy where it runs,
and by Naru otherwise. On Flannel, the agents have the arguments and the environment of `deploy/`.

{table}
To run them yourself, you need a machine that can run [the lab](lab.md):

```
cargo xtask test conformance                              all, on Flannel without kube-proxy
cargo xtask test conformance -- --kube-proxy iptables     all, on Flannel beside kube-proxy
cargo xtask test conformance -- --pod-network lab         all, on the lab's own pod network
cargo xtask test conformance -- --ip-families dual-stack  the same with both families
cargo xtask test conformance -- LoadBalancers             tests with this word in their name
cargo xtask test conformance -- --nodes 6 Traffic         some need six nodes
cargo xtask test conformance -- --restart-agents          restart Naru's agents once a minute meanwhile
```

## Tests that skip themselves

| test | reason |
|---|---|
{skipped}
## Tests that are left out

| tests with these words | reason |
|---|---|
{left_out}"
    )
}

/// Returns the name of a test's group in the results table: the first part of the test name,
/// without Ginkgo labels.
fn group_name(outcome: &TestOutcome) -> String {
    let text = outcome.group.trim_start_matches("[sig-network] ");
    match text.split('[').next().map(str::trim) {
        Some(words) if !words.is_empty() => words.to_owned(),
        _ => text.trim_matches(['[', ']']).replace("Feature:", ""),
    }
}
