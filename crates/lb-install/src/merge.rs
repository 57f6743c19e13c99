//! Brings a workload up to a new manifest, and keeps what its user has changed. Does no I/O.
//!
//! Server-side apply cannot do that: it replaces a list such as `args` as a whole. Nor can the annotation of
//! `kubectl apply` serve as the base, because it has the user's edits of the manifest too.

use itertools::Itertools;
use serde_json::Value;

/// The fields that hold settings rather than being one. Without a base, only these get what they lack.
const STRUCTURE: [&str; 9] = [
    "spec",
    "template",
    "metadata",
    "annotations",
    "containers",
    "initContainers",
    CONTAINER,
    "volumes",
    "volumeMounts",
];
/// The name that stands for an item of `containers` or `initContainers`.
const CONTAINER: &str = "container";

/// Returns the `live` spec with the changes from the manifest `base` to the manifest `new`. Where the user has
/// changed the same field, theirs stays. `base` is unknown for a workload that `kubectl` has made.
pub(super) fn merge_spec(base: Option<&Value>, new: &Value, live: &Value) -> Value {
    merge_field("spec", base, Some(new), Some(live)).unwrap_or_default()
}

fn merge_field(
    name: &str,
    base: Option<&Value>,
    new: Option<&Value>,
    live: Option<&Value>,
) -> Option<Value> {
    // To remove the tolerations is how one keeps the agent off the tainted nodes.
    if base == new || base.is_none() && name == "tolerations" {
        return live.cloned();
    } else if base == live {
        return new.cloned();
    } else if base.is_none() && !STRUCTURE.contains(&name) {
        return live.cloned();
    }
    match (new, live) {
        (Some(Value::Object(new)), Some(Value::Object(live))) => {
            let fields = live.keys().chain(new.keys()).unique().filter_map(|key| {
                let base = base.and_then(|base| base.get(key));
                Some((
                    key.clone(),
                    merge_field(key, base, new.get(key), live.get(key))?,
                ))
            });
            Some(Value::Object(fields.collect()))
        }
        (Some(Value::Array(new)), Some(Value::Array(live))) => {
            let base = base
                .and_then(Value::as_array)
                .map_or(&[][..], Vec::as_slice);
            Some(Value::Array(merge_list(name, base, new, live)))
        }
        _ => live.cloned(),
    }
}

/// Merges lists whose items are known by their `name`, or else by their whole value.
fn merge_list(name: &str, base: &[Value], new: &[Value], live: &[Value]) -> Vec<Value> {
    fn find_item<'a>(list: &'a [Value], like: &Value) -> Option<&'a Value> {
        let key = like.get("name").unwrap_or(like);
        list.iter()
            .find(|item| item.get("name").unwrap_or(item) == key)
    }
    let item_name = match name {
        "containers" | "initContainers" => CONTAINER,
        _ => "item",
    };
    let added = new.iter().filter(|item| find_item(live, item).is_none());
    let items = (live.iter().map(|item| (item, Some(item)))).chain(added.map(|item| (item, None)));
    items
        .filter_map(|(item, live)| {
            merge_field(item_name, find_item(base, item), find_item(new, item), live)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn build_spec(pod: Value) -> Value {
        json!({ "template": { "spec": pod } })
    }

    #[test]
    fn a_takeover_adds_what_an_older_manifest_lacks_and_changes_no_setting() {
        let new = build_spec(json!({
            "tolerations": [{ "operator": "Exists" }],
            "containers": [{ "name": "agent", "args": ["agent", "--cgroup=/a"], "startupProbe": {},
                             "resources": { "requests": { "memory": "256Mi" } } }],
            "volumes": [{ "name": "gossip", "secret": {} }, { "name": "proc" }],
        }));
        let mut live = build_spec(json!({
            "nodeSelector": { "edge": "yes" },
            "containers": [{ "name": "agent", "args": ["agent", "--interface", "a", "--interface", "b"],
                             "resources": { "limits": { "memory": "200Mi" } } }],
            "volumes": [{ "name": "gossip", "projected": {} }],
        }));
        let merged = merge_spec(None, &new, &live);
        let pod = &mut live["template"]["spec"];
        pod["containers"][0]["startupProbe"] = json!({});
        pod["volumes"] = json!([{ "name": "gossip", "projected": {} }, { "name": "proc" }]);
        assert_eq!(merged, live);
    }

    #[test]
    fn an_upgrade_applies_the_changes_of_the_manifest_unless_the_user_has_made_another() {
        let build = |args: &[&str], cpu, memory| {
            let resources = json!({ "cpu": cpu, "memory": memory });
            build_spec(
                json!({ "containers": [{ "name": "agent", "args": args, "resources": resources }] }),
            )
        };
        let base = build(&["--old", "--kept", "--unwanted"], 1, 1);
        let new = build(&["--kept", "--unwanted", "--new"], 2, 2);
        let live = build(&["--old", "--kept", "--mine", "a", "--mine", "b"], 1, 3);
        assert_eq!(
            merge_spec(Some(&base), &new, &live),
            build(&["--kept", "--mine", "a", "--mine", "b", "--new"], 2, 3)
        );
        assert_eq!(merge_spec(Some(&new), &new, &live), live);
    }
}
