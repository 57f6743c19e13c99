//! Tables in `docs/` that come from the code: commands, annotations and metrics.
//!
//! `cargo xtask docs` runs this test with NARU_DOCS=write. Otherwise it fails if a table is out of
//! date.

use std::{collections::BTreeMap, env, fs};

use clap::{Arg, Command, CommandFactory};
use lb_source::kubernetes::ANNOTATIONS;
use naru::{
    cli::Cli,
    control::{Reply, Request, server::Call},
    observe::metrics::{self, AgentPage, ControllerPage},
};
use serde_json::{from_value, json};
use tokio::sync::mpsc;

use crate::host;

#[tokio::test]
async fn tables_in_the_docs_are_those_of_the_code() {
    let docs = host::root().join("docs");
    let writes = env::var_os("NARU_DOCS").is_some_and(|it| it == "write");
    for (page, name, table) in [
        ("commands.md", "commands", commands()),
        ("kubernetes.md", "annotations", annotations()),
        ("monitoring.md", "metrics", metrics().await),
    ] {
        let path = docs.join(page);
        let old = fs::read_to_string(&path).expect(page);
        let new = with_table(&old, name, &table);
        if writes {
            fs::write(&path, new).expect(page);
        } else {
            assert!(
                old == new,
                "docs/{page} is out of date: run `cargo xtask docs`, and commit it"
            );
        }
    }
}

/// The page with this text between the markers of that name.
fn with_table(page: &str, name: &str, text: &str) -> String {
    let (begin, end) = (format!("<!-- {name} -->\n"), format!("<!-- /{name} -->"));
    let (head, rest) = page.split_once(&begin).expect("the first marker");
    let (_, tail) = rest.split_once(&end).expect("the last marker");
    format!("{head}{begin}{text}{end}{tail}")
}

/// Rows below a head of two columns; a bar in the text separates no columns.
fn table(head: [&str; 2], rows: impl IntoIterator<Item = [String; 2]>) -> String {
    let mut table = format!("| {} | {} |\n|---|---|\n", head[0], head[1]);
    for row in rows {
        let [first, second] = row.map(|cell| cell.replace('|', "\\|").replace('\n', " "));
        table += &format!("| {first} | {second} |\n");
    }
    table
}

fn annotations() -> String {
    let rows = ANNOTATIONS.map(|(name, meaning)| [format!("`{name}`"), meaning.to_owned()]);
    table(["annotation", "meaning"], rows)
}

fn commands() -> String {
    let mut naru = Cli::command().disable_help_subcommand(true);
    naru.build();
    let shown = || naru.get_subcommands().filter(|it| !it.is_hide_set());
    let rows = shown().map(|it| {
        let name = it.get_name();
        [format!("[`naru {name}`](#naru-{name})"), about(it)]
    });
    let mut text = table(["command", "what it does"], rows);
    text += "\nEvery command accepts these options:\n\n";
    let global = naru.get_arguments().filter(|it| it.is_global_set());
    text += &table(["option", "meaning"], global.map(row));
    text += &notes(&naru);
    for command in shown() {
        text += &format!("\n## naru {}\n\n{}.\n", command.get_name(), about(command));
        let own = command.get_arguments();
        let own =
            own.filter(|it| !it.is_global_set() && !it.is_hide_set() && it.get_id() != "help");
        let rows: Vec<_> = own.map(row).collect();
        if !rows.is_empty() {
            text += &format!("\n{}", table(["argument", "meaning"], rows));
        }
        text += &notes(command);
    }
    text
}

fn about(command: &Command) -> String {
    command
        .get_about()
        .map_or_else(String::new, ToString::to_string)
}

/// Notes and examples keep their lines.
fn notes(command: &Command) -> String {
    let notes = command.get_after_help();
    notes.map_or_else(String::new, |it| format!("\n```text\n{it}\n```\n"))
}

fn row(arg: &Arg) -> [String; 2] {
    let names = arg.get_value_names().unwrap_or_default();
    let takes_value = arg.get_action().takes_values();
    let value = names.first().filter(|_| takes_value);
    let value = value.map_or_else(String::new, ToString::to_string);
    let short = arg.get_short().map(|it| format!("-{it}, "));
    let name = match arg.get_long() {
        Some(long) => format!("{}--{long} {value}", short.unwrap_or_default()),
        None => value,
    };
    let mut meaning = arg.get_help().map_or_else(String::new, ToString::to_string);
    let defaults = arg
        .get_default_values()
        .iter()
        .map(|it| it.to_string_lossy());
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

/// The metrics of an agent and a controller that have something of everything.
async fn metrics() -> String {
    let (calls, asked) = mpsc::channel(1);
    tokio::spawn(answer(asked));
    let agent = AgentPage::ask(calls, true, metrics::durations()).await;
    let controller = ControllerPage {
        leads: true,
        ..ControllerPage::default()
    };
    let pages = [
        (
            "agent",
            metrics::write(agent.expect("a page")).expect("text"),
        ),
        ("controller", metrics::write(controller).expect("text")),
    ];
    let mut all: Vec<Metric> = Vec::new();
    for (of, text) in &pages {
        for metric in read(text) {
            match all.iter_mut().find(|it| it.name == metric.name) {
                Some(known) => known.of.push(of),
                None => all.push(Metric {
                    of: vec![of],
                    ..metric
                }),
            }
        }
    }
    let rows = all.into_iter().map(|it| {
        let labels = match it.labels.as_slice() {
            [] => String::new(),
            labels => format!(" `{{{}}}`", labels.join(", ")),
        };
        let of = it.of.join(", ");
        [
            format!("`{}`{labels}", it.name),
            format!("{} ({of})", it.help),
        ]
    });
    table(["metric", "meaning"], rows)
}

#[derive(Default)]
struct Metric {
    name: String,
    help: String,
    labels: Vec<String>,
    of: Vec<&'static str>,
}

/// Reads OpenMetrics' text.
fn read(text: &str) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    let mut labels: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in text.lines() {
        let words: Vec<&str> = line.splitn(4, ' ').collect();
        match words.as_slice() {
            ["#", "HELP", name, help] => metrics.push(Metric {
                name: (*name).to_owned(),
                help: help.trim_end_matches('.').to_owned(),
                ..Metric::default()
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
                    .filter_map(|it| it.rsplit([',', '"', '{']).next());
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

/// Answers like an agent with one service.
async fn answer(mut asked: mpsc::Receiver<Call>) {
    let traffic =
        json!({"packets_in": 1, "bytes_in": 1, "packets_out": 1, "bytes_out": 1, "flows": 1});
    let with_traffic = |mut it: serde_json::Value| {
        let all = it.as_object_mut().expect("an object");
        all.extend(traffic.as_object().expect("an object").clone());
        it
    };
    while let Some((request, reply)) = asked.recv().await {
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
                "drained": [], "warnings": [],
                "verdicts": [{"hook": "xdp", "verdict": "forwarded-local", "packets": 1, "bytes": 1}]
            })).expect("a status")),
            Request::Services => Reply::Services(from_value(json!([with_traffic(json!({
                "name": "default/web:80", "frontends": ["192.168.56.11:80"], "algorithm": "maglev",
                "slots": 1, "backends": 1, "external_policy": "Cluster", "internal_policy": "Cluster",
                "source_ranges": []
            }))])).expect("services")),
            Request::Backends => Reply::Backends(from_value(json!([with_traffic(json!({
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
