//! Compares the CLI of a release with the current build, without a running agent: subcommands,
//! flags, defaults, exit codes and JSON output.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::Output,
};

use naru_tests::naru_binary;

use crate::{
    formats::json_schema,
    release_binary,
    testbed::{UpgradeTestbed, pool_service},
};

/// Flags whose default was changed on purpose. The old value must still be accepted. The tag of
/// `--image` follows the version. `--max-flows` is lower only under a memory limit.
/// `--gone-flows` resets no connection of a file's backend or of a pod that is still ready, unless it is given.
const CHANGED_DEFAULTS: [&str; 4] = ["--gone-flows", "--snat-ports", "--image", "--max-flows"];

const DIRECTORY_FLAGS: [&str; 3] = ["--state-dir", "--run-dir", "--pin-dir"];

/// The exit code for a command-line usage error.
const USAGE_EXIT_CODE: i32 = 2;

/// A configuration file that uses every field supported by the first release.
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

const COMMAND_LINES: [&str; 19] = [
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

#[test]
fn every_flag_default_exit_code_and_json_field_of_the_release_is_kept() {
    let testbed = UpgradeTestbed::new(&[pool_service("web")]);
    let dir = testbed.lab.dir();
    fs::write(dir.join("valid.yaml"), CONFIG).unwrap();
    fs::write(dir.join("invalid.yaml"), CONFIG.replace(":443", "")).unwrap();
    let programs = [release_binary(), naru_binary()];
    let run_both = |line: &str| {
        programs
            .each_ref()
            .map(|program| run_cli(&testbed, program, line))
    };

    let mut differences = Vec::new();
    let [help, _] = run_both("--help");
    let subcommands = parse_subcommands(&stdout_text(&help));
    assert!(subcommands.contains(&"agent".to_owned()), "{subcommands:?}");
    let mut compared = 0;
    for subcommand in subcommands {
        let [old, new] = run_both(&format!("{subcommand} --help"));
        let new = parse_flags(&stdout_text(&new));
        for (flag, mut properties) in parse_flags(&stdout_text(&old)) {
            compared += 1;
            // A command that does not use a directory accepts its flag without listing it.
            if DIRECTORY_FLAGS.contains(&flag.as_str()) && !new.contains_key(&flag) {
                let [_, accepted] = run_both(&format!("{subcommand} {flag} unused --help"));
                assert!(accepted.status.success(), "{accepted:?}");
                continue;
            }
            // The help gives a duration its unit.
            properties.retain(|property| {
                !new.get(&flag)
                    .is_some_and(|new| new.contains(&format!("{property}s")))
            });
            // The new help need not list a value that the command accepts.
            properties.retain(|property| {
                property.strip_prefix("value ").is_none_or(|value| {
                    let line = format!("{subcommand} {flag}={value} --help");
                    new.get(&flag).is_some_and(|new| new.contains(property))
                        || !run_cli(&testbed, &naru_binary(), &line).status.success()
                })
            });
            if CHANGED_DEFAULTS.contains(&flag.as_str()) {
                properties.retain(|property| !property.starts_with("default"));
            }
            if !new
                .get(&flag)
                .is_some_and(|new| new.is_superset(&properties))
            {
                let new = new.get(&flag);
                differences.push(format!(
                    "{subcommand} {flag}: had {properties:?}, has {new:?}"
                ));
            }
        }
    }
    assert!(compared > 50, "only {compared} flags were found");

    let [valid, _] = run_both(COMMAND_LINES[0]);
    assert!(valid.status.success(), "{valid:?}");
    for command_line in COMMAND_LINES
        .iter()
        .flat_map(|command_line| [command_line.to_string(), format!("{command_line} -o json")])
    {
        let [old, new] = run_both(&command_line);
        // A command line that the release rejected as a usage error may have become valid.
        if old.status.code() != Some(USAGE_EXIT_CODE) && old.status != new.status {
            differences.push(format!(
                "{command_line}: was {}, is {}",
                old.status, new.status
            ));
        }
        let [old, new] = [old, new].map(|output| {
            json_schema(
                "",
                &serde_json::from_slice(&output.stdout).unwrap_or_default(),
            )
        });
        differences.extend(
            old.difference(&new)
                .map(|field| format!("{command_line}: lost {field}")),
        );
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

/// Runs `program` with the arguments in `line` on a lab node, using pin, state and run directories
/// that the lab cleans up.
fn run_cli(testbed: &UpgradeTestbed, program: &Path, line: &str) -> Output {
    let (lab, dir) = (&testbed.lab, testbed.lab.dir());
    let mut command = lab.netns("nuc01").command(program);
    command.current_dir(&dir).args(line.split(' '));
    command.args([
        "--pin-dir",
        &format!("/sys/fs/bpf/naru-lab-{}-commands", lab.id()),
    ]);
    command.args(["--state-dir", "state", "--run-dir", "run"]);
    command.output().unwrap()
}

fn stdout_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn parse_subcommands(help: &str) -> Vec<String> {
    // The commands stand under one heading or several, all before the options.
    let entries = help.lines().take_while(|line| *line != "Options:");
    // Continuation lines are indented further, so they yield an empty name.
    let names = entries.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !["", "help"].contains(name));
    names.map(str::to_owned).collect()
}

/// Parses clap's help text. Returns each long flag with its short form, default, environment
/// variable and possible values.
fn parse_flags(help: &str) -> BTreeMap<String, BTreeSet<String>> {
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
        // An item of a list in the prose may mention a flag.
        if block[0].starts_with("- ") {
            return None;
        }
        let mut names = block[0].split([' ', ',', '[', '=']);
        let flag = names.clone().find(|name| name.starts_with("--"))?;
        let mut properties = BTreeSet::new();
        properties.extend(
            names
                .next()
                .filter(|short| *short != flag)
                .map(str::to_owned),
        );
        let values = block
            .iter()
            .filter_map(|line| line.strip_prefix("- ")?.split(':').next());
        properties.extend(values.map(|value| format!("value {value}")));
        let text = block.join(" ");
        for (key, list) in text
            .split('[')
            .filter_map(|annotation| annotation.split_once(']')?.0.split_once(": "))
        {
            let key = match key {
                "possible values" => "value",
                // Skip defaults that are described in prose, because the wording may change.
                "default" | "env" if !list.contains(' ') => key,
                _ => continue,
            };
            properties.extend(list.split(", ").map(|value| format!("{key} {value}")));
        }
        Some((flag.to_owned(), properties))
    };
    blocks.iter().filter_map(parse).collect()
}
