//! Compares the external formats with the golden files in the workspace's `tests/formats`.
//!
//! Formats of private types are tested in the modules that define them.
#![forbid(unsafe_code)]

use clap::{Command, CommandFactory};
use lb_api::{Reply, Request, server::PendingRequest};
use lb_common::{Hook, Verdict};
use lb_model::DynamicAddresses;
use lb_observe::metrics::{self, AgentMetrics, ControllerMetrics};
use naru::cli::Cli;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::sync::mpsc;

const GOLDEN_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/formats");

/// Reads a golden file that holds a JSON array of examples.
fn read_examples(file: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(format!("{GOLDEN_DIR}/{file}")).expect("the file exists");
    serde_json::from_str(&text).expect("the file holds a JSON array")
}

/// Asserts that each example is unchanged after it is deserialized as `T` and serialized again.
fn assert_round_trip<T: Serialize + DeserializeOwned>(file: &str) {
    for example in read_examples(file) {
        let parsed: T = serde_json::from_value(example.clone())
            .unwrap_or_else(|error| panic!("{file}: {error} in {example}"));
        assert_eq!(serde_json::json!(parsed), example, "{file}");
    }
}

fn assert_golden_text(name: &str, lines: &[String]) {
    let mut settings = insta::Settings::clone_current();
    settings.set_snapshot_path(GOLDEN_DIR);
    settings.set_prepend_module_to_snapshot(false);
    settings.set_omit_expression(true);
    settings.bind(|| insta::assert_snapshot!(name, lines.join("\n")));
}

/// Returns the first golden reply of the given kind, such as `status`.
fn find_reply(kind: &str) -> Value {
    let mut replies = read_examples("replies.json").into_iter();
    let reply = replies.find(|reply| reply.get(kind).is_some());
    reply.unwrap_or_else(|| panic!("there is no golden reply to {kind}"))
}

/// Removes the help texts, which may be reworded, and the values that depend on the process.
fn select_stable_lines(metrics: &str) -> Vec<String> {
    let lines = metrics.lines();
    let stable = lines.filter(|line| !line.starts_with("# HELP") && !line.starts_with("process_"));
    stable.map(str::to_owned).collect()
}

/// Appends a line for the command, and one for each of its arguments and subcommands.
fn describe_command(parent: &str, command: &Command, lines: &mut Vec<String>) {
    let path = format!("{parent}{}", command.get_name());
    lines.push(path.clone());
    for argument in command.get_arguments() {
        let mut words = vec![path.clone()];
        words.extend(argument.is_positional().then(|| "POSITIONAL".to_owned()));
        words.extend(argument.get_long().map(|long| format!("--{long}")));
        words.extend(argument.get_short().map(|short| format!("-{short}")));
        words.extend(
            argument
                .get_env()
                .map(|name| format!("${}", name.display())),
        );
        let values = argument.get_possible_values();
        let names = values.iter().flat_map(|value| value.get_name_and_aliases());
        words.extend(names.map(str::to_owned));
        lines.push(words.join(" "));
    }
    for subcommand in command.get_subcommands() {
        describe_command(&format!("{path} "), subcommand, lines);
    }
}

#[test]
fn golden_control_socket_requests_survive_a_json_round_trip() {
    assert_round_trip::<Request>("requests.json");
}

#[test]
fn golden_control_socket_replies_survive_a_json_round_trip() {
    assert_round_trip::<Reply>("replies.json");
}

#[test]
fn annotation_with_ipv6_prefixes_and_dhcp_leases_keeps_its_json_format() {
    assert_round_trip::<DynamicAddresses>("learned.json");
}

#[tokio::test]
async fn agent_metrics_match_the_golden_file() {
    let (sender, mut calls) = mpsc::channel::<PendingRequest>(1);
    tokio::spawn(async move {
        while let Some((request, reply_sender)) = calls.recv().await {
            let kind = match request {
                Request::BackendsAmong(_) => "backends".into(),
                request => serde_json::to_value(request).unwrap(),
            };
            let reply = serde_json::from_value(find_reply(kind.as_str().unwrap()));
            reply_sender.send(reply.unwrap()).unwrap();
        }
    });
    let page =
        AgentMetrics::collect(sender, true, metrics::new_reconcile_duration_histogram()).await;
    let text = metrics::encode_metrics(page.unwrap()).unwrap();
    assert_golden_text("metrics-agent", &select_stable_lines(&text));
}

#[test]
fn controller_metrics_match_the_golden_file() {
    let pools = find_reply("pools")["pools"]["pools"].take();
    let page = ControllerMetrics {
        is_leader: true,
        is_latest_config_applied: Some(true),
        pools: serde_json::from_value(pools).unwrap(),
        services_without_address_count: 2,
    };
    let text = metrics::encode_metrics(page).unwrap();
    assert_golden_text("metrics-controller", &select_stable_lines(&text));
}

#[test]
fn names_of_bpf_hooks_and_packet_verdicts_match_the_golden_file() {
    let mut lines = Vec::from(Hook::ALL.map(|hook| format!("hook {}", hook.name())));
    for verdict in Verdict::ALL {
        lines.push(format!("{} {}", verdict.name(), verdict.fate().name()));
    }
    assert_golden_text("verdicts", &lines);
}

#[test]
fn commands_and_flags_match_the_golden_file() {
    let mut lines = Vec::new();
    describe_command("", &Cli::command(), &mut lines);
    assert_golden_text("command-line", &lines);
}

#[test]
fn the_report_of_leases_that_dfde454_has_written_is_read() {
    let stored = include_str!("../../tests/formats/stored/dfde454/learned.json");
    let object: kube::core::DynamicObject = serde_json::from_str(stored).unwrap();
    let report = lb_kube::status::parse_prefixes_and_dhcp_leases(&object.metadata).unwrap();
    let annotation = &object.metadata.annotations.unwrap()["naru.dev/learned"];
    assert!(annotation.contains("192.168.56.20"), "{annotation}");
    let expected: Value = serde_json::from_str(annotation).unwrap();
    assert_eq!(serde_json::json!(report), expected);
}
