//! Generates the reference tables in `docs/` from the code: commands, annotations, findings and metrics.
//!
//! `cargo xtask docs` runs this test with `NARU_DOCS=write` to update the tables. Without that
//! variable, the test fails if a table is out of date.

use std::{collections::BTreeMap, env, fs};

use clap::{Arg, Command, CommandFactory};
use lb_api::{Reply, Request, server::PendingRequest};
use lb_findings::FindingId;
use lb_observe::metrics::{self, AgentMetrics, ControllerMetrics};
use lb_source::kubernetes::ANNOTATIONS;
use naru::cli::Cli;
use serde_json::{from_value, json};
use tokio::sync::mpsc;

use crate::host;

#[tokio::test]
async fn the_reference_tables_in_the_docs_match_the_code() {
    let docs = host::workspace_root().join("docs");
    let should_write = env::var_os("NARU_DOCS").is_some_and(|value| value == "write");
    for (page, name, table) in [
        ("commands.md", "commands", render_command_reference()),
        ("kubernetes.md", "annotations", render_annotation_table()),
        ("findings.md", "findings", render_finding_table()),
        ("metrics.md", "metrics", render_metric_table().await),
    ] {
        let path = docs.join(page);
        let old = fs::read_to_string(&path).expect(page);
        let new = replace_marked_section(&old, name, &table);
        if should_write {
            fs::write(&path, new).expect(page);
        } else {
            assert!(
                old == new,
                "docs/{page} is out of date: run `cargo xtask docs`, and commit it"
            );
        }
    }
}

/// Returns `page` with `text` in place of the content between the markers `<!-- name -->` and
/// `<!-- /name -->`.
fn replace_marked_section(page: &str, name: &str, text: &str) -> String {
    let (begin, end) = (format!("<!-- {name} -->\n"), format!("<!-- /{name} -->"));
    let (head, rest) = page
        .split_once(&begin)
        .expect("the page has the opening marker");
    let (_, tail) = rest
        .split_once(&end)
        .expect("the page has the closing marker");
    format!("{head}{begin}{text}{end}{tail}")
}

/// Renders a Markdown table, and escapes `|` in the cells.
fn render_table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = format!("| {} |\n|{}\n", header.join(" | "), "---|".repeat(N));
    for row in rows {
        let cells = row.map(|cell| cell.replace('|', "\\|").replace('\n', " "));
        table += &format!("| {} |\n", cells.join(" | "));
    }
    table
}

fn render_finding_table() -> String {
    let rows = FindingId::ALL.iter().map(|id| {
        let declared = id.declaration();
        [
            format!("`{}`", declared.name),
            declared.severity.name().to_owned(),
            declared.subject.to_owned(),
            declared.meaning.to_owned(),
            declared.remedy.to_owned(),
        ]
    });
    render_table(["id", "severity", "subject", "meaning", "remedy"], rows)
}

fn render_annotation_table() -> String {
    let rows = ANNOTATIONS.map(|(name, meaning)| [format!("`{name}`"), meaning.to_owned()]);
    render_table(["annotation", "meaning"], rows)
}

fn render_command_reference() -> String {
    let mut naru = Cli::command().disable_help_subcommand(true);
    naru.build();
    let visible_commands = || {
        naru.get_subcommands()
            .filter(|command| !command.is_hide_set())
    };
    let rows = visible_commands().map(|command| {
        let name = command.get_name();
        [
            format!("[`naru {name}`](#naru-{name})"),
            command_summary(command),
        ]
    });
    let mut text = render_table(["command", "what it does"], rows);
    text += "\nEvery command accepts these options:\n\n";
    let global = naru.get_arguments().filter(|arg| arg.is_global_set());
    text += &render_table(["option", "meaning"], global.map(argument_row));
    text += &render_after_help(&naru);
    for command in visible_commands() {
        text += &format!(
            "\n## naru {}\n\n{}.\n",
            command.get_name(),
            command_summary(command)
        );
        let arguments = command.get_arguments();
        let arguments = arguments
            .filter(|arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help");
        text += &render_argument_tables(&arguments.collect::<Vec<_>>());
        text += &render_after_help(command);
    }
    text
}

/// Renders a table for each help heading of `arguments`, in the order of the help text.
fn render_argument_tables(arguments: &[&Arg]) -> String {
    let mut headings = Vec::new();
    for heading in arguments.iter().map(|arg| arg.get_help_heading()) {
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }
    let mut text = String::new();
    for heading in headings {
        if let Some(heading) = heading {
            text += &format!("\n### {heading}\n");
        }
        let members = arguments.iter().copied();
        let members = members.filter(|arg| arg.get_help_heading() == heading);
        let table = render_table(["argument", "meaning"], members.map(argument_row));
        text += &format!("\n{table}");
    }
    text
}

fn command_summary(command: &Command) -> String {
    command
        .get_about()
        .map_or_else(String::new, ToString::to_string)
}

/// Renders a command's `after_help` text as a code block, which preserves its line breaks.
fn render_after_help(command: &Command) -> String {
    let after_help = command.get_after_help();
    after_help.map_or_else(String::new, |text| format!("\n```text\n{text}\n```\n"))
}

fn argument_row(arg: &Arg) -> [String; 2] {
    let names = arg.get_value_names().unwrap_or_default();
    let takes_value = arg.get_action().takes_values();
    let value = names.first().filter(|_| takes_value);
    let value = value.map_or_else(String::new, ToString::to_string);
    let short = arg.get_short().map(|letter| format!("-{letter}, "));
    let name = match arg.get_long() {
        Some(long) => format!("{}--{long} {value}", short.unwrap_or_default()),
        None => value,
    };
    let help = arg.get_long_help().or(arg.get_help());
    let mut meaning = help.map_or_else(String::new, |help| help.to_string().replace("\n\n", ". "));
    let defaults = arg
        .get_default_values()
        .iter()
        .map(|default| default.to_string_lossy());
    let defaults: Vec<_> = defaults.collect();
    if takes_value && !defaults.is_empty() {
        meaning += &format!(" [default: {}]", defaults.join(" "));
    }
    for value in arg.get_possible_values().iter().filter(|_| takes_value) {
        if let Some(help) = value.get_help() {
            meaning += &format!("<br>`{}`: {help}", value.get_name());
        }
    }
    [format!("`{}`", name.trim_end()), meaning]
}

/// Renders the table of metrics, from a fake agent and a controller whose state makes every metric
/// appear.
async fn render_metric_table() -> String {
    let (calls, requests) = mpsc::channel(1);
    tokio::spawn(run_fake_agent(requests));
    let agent =
        AgentMetrics::collect(calls, true, metrics::new_reconcile_duration_histogram()).await;
    let controller = ControllerMetrics {
        is_leader: true,
        ..ControllerMetrics::default()
    };
    let pages = [
        (
            "agent",
            metrics::encode_metrics(agent.expect("the fake agent replies")).expect("text"),
        ),
        (
            "controller",
            metrics::encode_metrics(controller).expect("text"),
        ),
    ];
    let mut merged: Vec<MetricDescription> = Vec::new();
    for (component, text) in &pages {
        for metric in parse_openmetrics(text) {
            match merged.iter_mut().find(|known| known.name == metric.name) {
                Some(known) => known.exported_by.push(component),
                None => merged.push(MetricDescription {
                    exported_by: vec![component],
                    ..metric
                }),
            }
        }
    }
    let rows = merged.into_iter().map(|metric| {
        let labels = match metric.labels.as_slice() {
            [] => String::new(),
            labels => format!(" `{{{}}}`", labels.join(", ")),
        };
        let components = metric.exported_by.join(", ");
        [
            format!("`{}`{labels}", metric.name),
            format!("{} ({components})", metric.help),
        ]
    });
    render_table(["metric", "meaning"], rows)
}

#[derive(Default)]
struct MetricDescription {
    name: String,
    help: String,
    labels: Vec<String>,
    exported_by: Vec<&'static str>,
}

/// Parses the name, help text and label names of each metric in an OpenMetrics text exposition.
fn parse_openmetrics(text: &str) -> Vec<MetricDescription> {
    let mut metrics: Vec<MetricDescription> = Vec::new();
    let mut labels: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in text.lines() {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        match words.as_slice() {
            ["#", "HELP", name, help] => metrics.push(MetricDescription {
                name: (*name).to_owned(),
                help: help.trim_end_matches('.').to_owned(),
                ..MetricDescription::default()
            }),
            ["#", "TYPE", _, "counter"] => {
                if let Some(metric) = metrics.last_mut() {
                    metric.name += "_total";
                }
            }
            ["#", ..] => {}
            _ => {
                let Some((name, rest)) = line.split_once('{') else {
                    continue;
                };
                let names = rest
                    .split("=\"")
                    .filter_map(|part| part.rsplit([',', '"', '{']).next());
                let names: Vec<_> = names.map(ToOwned::to_owned).collect();
                labels.insert(name.to_owned(), names[..names.len() - 1].to_vec());
            }
        }
    }
    for metric in &mut metrics {
        metric.labels = labels.remove(&metric.name).unwrap_or_default();
    }
    metrics
}

/// Replies to control requests like an agent with one service.
async fn run_fake_agent(mut requests: mpsc::Receiver<PendingRequest>) {
    let traffic =
        json!({"packets_in": 1, "bytes_in": 1, "packets_out": 1, "bytes_out": 1, "flows": 1});
    let with_traffic = |mut value: serde_json::Value| {
        let fields = value.as_object_mut().expect("an object");
        fields.extend(traffic.as_object().expect("an object").clone());
        value
    };
    while let Some((request, reply)) = requests.recv().await {
        let answer = match request {
            Request::Status => Reply::Status(from_value(json!({
                "version": "", "pid": 1, "uptime": 1, "node": "nuc01", "abi": 1, "pin_dir": "/",
                "attachments": [], "missing_interfaces": [], "services": 1, "backends": 1,
                "source": {"from": "", "current": true, "problems": [], "stale": false, "notes": [], "age": 1},
                "announced": [{
                    "vip": "192.168.56.11", "interface": "eth0", "state": "answering",
                    "requests_received": 1, "responses_sent": 1, "gratuitous_sent": 1, "conflicts": 0
                }],
                "routers": [{
                    "name": "router", "address": "192.168.56.1:179", "established": true, "since": 1,
                    "routes": 1, "bfd": {
                        "up": true, "packets_received": 1, "packets_sent": 1, "times_up": 1,
                        "times_down": 0
                    }
                }],
                "flow_table": {"max_flows": 1, "entries": 1, "established": 1, "evicted": {"established": 1}},
                "drained": [], "warnings": [],
                "findings": [{
                    "id": "no-backend", "subject": "default/web:80", "severity": "trouble",
                    "node": "nuc01", "since": "", "cause": "", "remedy": ""
                }],
                "verdicts": [{"hook": "xdp", "verdict": "forwarded-local", "packets": 1, "bytes": 1}]
            })).expect("a status")),
            Request::Services => Reply::Services(from_value(json!([with_traffic(json!({
                "name": "default/web:80", "frontends": ["192.168.56.11:80"], "algorithm": "maglev",
                "slots": 1, "backends": 1, "external_policy": "Cluster", "internal_policy": "Cluster",
                "source_ranges": []
            }))])).expect("services")),
            Request::BackendsAmong(_) => Reply::Backends(from_value(json!([with_traffic(json!({
                "service": "default/web:80", "address": "10.244.1.2:80", "mode": "local", "weight": 1,
                "condition": "ready", "id": "0"
            }))])).expect("backends")),
            Request::Pools => Reply::Pools(from_value(json!({
                "pools": [{
                    "name": "lan", "ranges": [], "auto_assign": true, "avoid_buggy_ips": false,
                    "restricted": false, "advertisements": [], "size": {"v4": 1, "v6": 0},
                    "in_use": {"v4": 1, "v6": 0}, "free": {"v4": 0, "v6": 0}, "given": {}
                }],
                "without_address": {}
            })).expect("pools")),
            other => unreachable!("{other:?}"),
        };
        drop(reply.send(answer));
    }
}
