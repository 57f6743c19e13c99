//! Reads the formats that must stay compatible between releases: JSON output, metrics, `state.json`
//! and pinned maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use aya::maps::MapInfo;
use naru_lab::{Agent, NetNs};
use serde_json::Value;

/// The address at which each agent serves metrics, inside its node's network namespace.
pub const METRICS_ADDRESS: &str = "127.0.0.1:7948";

/// Lists every field of a JSON value as `PATH: TYPE`.
pub fn json_schema(path: &str, value: &Value) -> BTreeSet<String> {
    let mut schema = BTreeSet::new();
    let kind = match value {
        Value::Null => return schema,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            let path = format!("{path}[]");
            schema.extend(items.iter().flat_map(|item| json_schema(&path, item)));
            "array"
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                schema.extend(json_schema(&format!("{path}.{name}"), field));
            }
            "object"
        }
    };
    schema.insert(format!("{path}: {kind}"));
    schema
}

/// Lists the type of every metric, and the label names of every series.
pub fn metrics_schema(node: &NetNs) -> BTreeSet<String> {
    let curl = format!("curl -fsS --noproxy '*' --max-time 10 http://{METRICS_ADDRESS}/metrics");
    let page = node.run_shell(&curl).unwrap();
    let describe = |line: &str| {
        if line.starts_with('#') {
            return line.starts_with("# TYPE").then(|| line.to_owned());
        }
        let (name, labels) = line.split_once(['{', ' '])?;
        // Label values are at the odd positions between quotes.
        let between_values = labels.split('"').step_by(2);
        let labels =
            between_values.filter_map(|text| text.trim_start_matches(',').strip_suffix('='));
        Some(format!("{name}{:?}", labels.collect::<BTreeSet<_>>()))
    };
    page.lines().filter_map(describe).collect()
}

pub fn read_state(agent: &Agent) -> Value {
    let dir = agent.state_dir();
    let damaged = dir.join("state.json.damaged");
    assert!(
        !damaged.exists(),
        "state.json could not be parsed completely"
    );
    serde_json::from_slice(&fs::read(dir.join("state.json")).unwrap()).unwrap()
}

/// Returns whether the state `new` contains every value of the state `old`. Extra fields and
/// `generation` counters are ignored.
pub fn contains_state(new: &Value, old: &Value) -> bool {
    match old.as_object() {
        Some(fields) => fields
            .iter()
            .all(|(name, old)| name == "generation" || contains_state(&new[name], old)),
        None => new == old,
    }
}

/// Returns the kernel's ID of each pinned map, by path. A recreated map has a different ID.
pub fn pinned_map_ids(agent: &Agent) -> BTreeMap<PathBuf, u32> {
    let mut maps = BTreeMap::new();
    for dir in fs::read_dir(agent.pin_dir()).unwrap() {
        let dir = dir.unwrap().path();
        if !dir.join("FLOWS").exists() {
            continue;
        }
        for pin in fs::read_dir(dir).unwrap() {
            let pin = pin.unwrap().path();
            maps.insert(pin.clone(), MapInfo::from_pin(pin).unwrap().id());
        }
    }
    assert!(!maps.is_empty(), "no maps in {:?}", agent.pin_dir());
    maps
}
