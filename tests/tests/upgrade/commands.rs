//! The command line without an agent: subcommands, flags, defaults, exit codes and JSON output.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Output,
};

use naru_tests::naru;

use crate::{
    Release,
    formats::json_schema,
    testbed::{Site, service},
};

/// Flags whose default was changed on purpose. The old value must still be accepted.
const CHANGED_DEFAULTS: [&str; 1] = ["--snat-ports"];

/// The exit code for a wrong command line.
const USAGE: i32 = 2;

/// A configuration file with every field of the first release.
const CONFIG: &str = r#"
services:
  - name: api
    frontend: 192.168.56.20:443
    algorithm: maglev
    maglev_slots: 1021
    mode: dsr
    session_affinity: 600
    source_ranges: [192.168.0.0/16]
    health_check: {check: "http:/ready", interval: 3s, timeout: 2s, rise: 1, fall: 2, port: 9000}
    backends: [{address: "10.1.0.2:8443", weight: 3, node: nuc02}, "10.1.0.3:8443"]
  - frontend: "[fd00::20]:123/udp"
    algorithm: round-robin
    mode: nat
    backends: ["[fd00:1::2]:123"]
nodes: {nuc02: 192.168.56.102}
"#;

const CALLS: [&str; 19] = [
    "check valid.yaml",
    "check invalid.yaml",
    "check missing.yaml",
    "check manifests",
    "pools --manifests manifests",
    "owner 192.168.56.11 --nodes a,b,c --offline",
    "owner 192.168.56.11 --nodes nuc01,nuc02 --manifests manifests",
    "owner 192.168.56.11",
    "status",
    "services",
    "backends",
    "flows",
    "pools",
    "drain 10.1.0.2",
    "explain 192.168.56.1:40000 192.168.56.11:80",
    "agent --config invalid.yaml",
    "detach",
    "crds",
    "completions bash",
];

pub fn compare(release: Release) {
    let site = Site::new(&[service("web")]);
    let dir = site.lab.dir();
    fs::write(dir.join("valid.yaml"), CONFIG).unwrap();
    fs::write(dir.join("invalid.yaml"), CONFIG.replace(":443", "")).unwrap();
    let programs = [release.program(), naru()];
    let run_both = |line: &str| programs.each_ref().map(|program| run(&site, program, line));

    let mut differences = Vec::new();
    let [help, _] = run_both("--help");
    let subcommands = subcommands(&stdout(&help));
    assert!(subcommands.contains(&"agent".to_owned()), "{subcommands:?}");
    let mut compared = 0;
    for subcommand in subcommands {
        let [old, new] = run_both(&format!("{subcommand} --help"));
        let new_help = stdout(&new);
        let new = flags(&new_help);
        for (flag, mut facts) in flags(&stdout(&old)) {
            compared += 1;
            // A flag may describe its values in words instead of listing them.
            let lists_values =
                |facts: &BTreeSet<String>| facts.iter().any(|fact| fact.starts_with("value "));
            if !new.get(&flag).is_some_and(lists_values) {
                let (_, text) = new_help
                    .split_once(&format!("  {flag} "))
                    .unwrap_or_default();
                let paragraph = text.split("\n\n").next().unwrap_or_default();
                let is_named = |value: &str| paragraph.contains(value);
                facts.retain(|fact| !fact.strip_prefix("value ").is_some_and(is_named));
            }
            if CHANGED_DEFAULTS.contains(&flag.as_str()) {
                facts.retain(|fact| !fact.starts_with("default"));
            }
            if !new.get(&flag).is_some_and(|new| new.is_superset(&facts)) {
                let new = new.get(&flag);
                differences.push(format!("{subcommand} {flag}: had {facts:?}, has {new:?}"));
            }
        }
    }
    assert!(compared > 50, "only {compared} flags were found");

    let [valid, _] = run_both(CALLS[0]);
    assert!(valid.status.success(), "{valid:?}");
    for call in CALLS
        .iter()
        .flat_map(|call| [call.to_string(), format!("{call} -o json")])
    {
        let [old, new] = run_both(&call);
        // A command line that was wrong may have got a meaning.
        if old.status.code() != Some(USAGE) && old.status != new.status {
            differences.push(format!("{call}: was {}, is {}", old.status, new.status));
        }
        let [old, new] = [old, new].map(|output| {
            json_schema(
                "",
                &serde_json::from_slice(&output.stdout).unwrap_or_default(),
            )
        });
        differences.extend(
            old.difference(&new)
                .map(|field| format!("{call}: lost {field}")),
        );
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

/// Runs a command line on a node of the lab, with directories that the lab removes.
fn run(site: &Site, program: &Path, line: &str) -> Output {
    let (lab, dir) = (&site.lab, site.lab.dir());
    let mut command = lab.node("nuc01").command(program);
    command.current_dir(&dir).args(line.split(' '));
    command.args([
        "--pin-dir",
        &format!("/sys/fs/bpf/naru-lab-{}-commands", lab.id()),
    ]);
    command.args(["--state-dir", "state", "--run-dir", "run"]);
    command.output().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn subcommands(help: &str) -> Vec<String> {
    let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let entries = section.take_while(|line| !line.is_empty());
    // Continuation lines are indented further, and give an empty name.
    let names = entries.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !["", "help"].contains(name));
    names.map(str::to_owned).collect()
}

/// Parses clap's help. Returns each long flag with its short form, default, variable and values.
fn flags(help: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut blocks: Vec<Vec<&str>> = Vec::new();
    for line in help.lines() {
        let text = line.trim_start();
        let indent = line.len() - text.len();
        if text.starts_with('-') && matches!(indent, 2 | 6) {
            blocks.push(Vec::new());
        }
        if let Some(block) = blocks.last_mut() {
            block.push(text);
        }
    }
    let parse = |block: &Vec<&str>| {
        let mut names = block[0].split([' ', ',', '[', '=']);
        let flag = names.clone().find(|name| name.starts_with("--"))?;
        let mut facts = BTreeSet::new();
        facts.extend(
            names
                .next()
                .filter(|short| *short != flag)
                .map(str::to_owned),
        );
        let values = block
            .iter()
            .filter_map(|line| line.strip_prefix("- ")?.split(':').next());
        facts.extend(values.map(|value| format!("value {value}")));
        let text = block.join(" ");
        for (key, list) in text
            .split('[')
            .filter_map(|note| note.split_once(']')?.0.split_once(": "))
        {
            let key = match key {
                "possible values" => "value",
                // A default that is described in words may be reworded.
                "default" | "env" if !list.contains(' ') => key,
                _ => continue,
            };
            facts.extend(list.split(", ").map(|value| format!("{key} {value}")));
        }
        Some((flag.to_owned(), facts))
    };
    blocks.iter().filter_map(parse).collect()
}
