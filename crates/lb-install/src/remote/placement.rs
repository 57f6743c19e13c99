//! Decides whether a DaemonSet is to run on a node, by the rules of its controller. The pods alone do not tell,
//! because admission or a quota can keep one from being created.

use std::collections::BTreeMap;

use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{Node, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration},
};

/// The prefix of the taints for a node's conditions, which the controller lets each pod of a DaemonSet tolerate.
const CONDITION_TAINT_PREFIX: &str = "node.kubernetes.io/";

/// Returns the terms of the required node affinity of `pod`, of which a node must match one.
pub(super) fn find_affinity_terms(pod: &PodSpec) -> Option<&[NodeSelectorTerm]> {
    let affinity = pod.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = &affinity.required_during_scheduling_ignored_during_execution;
    Some(&required.as_ref()?.node_selector_terms)
}

/// Returns whether the node selector and the node affinity admit the node `name`.
pub(super) fn matches_labels(
    daemon_set: &DaemonSet,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> bool {
    let Some(pod) = &daemon_set.spec.template.spec else {
        return false;
    };
    let matches_term = |term: &NodeSelectorTerm| {
        let on_labels = term.match_expressions.iter().flatten();
        let on_labels =
            on_labels.map(|rule| is_met(rule, labels.get(&rule.key).map(String::as_str)));
        let on_name = term.match_fields.iter().flatten();
        let on_name = on_name.map(|rule| is_met(rule, Some(name)));
        // An empty term matches no node.
        on_labels.chain(on_name).min().unwrap_or(false)
    };
    let mut selector = pod.node_selector.iter().flatten();
    selector.all(|(key, value)| labels.get(key) == Some(value))
        && find_affinity_terms(pod).is_none_or(|terms| terms.iter().any(matches_term))
}

fn is_met(rule: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = rule.values.as_deref().unwrap_or_default();
    let is_listed = values.iter().any(|listed| Some(listed.as_str()) == value);
    let parse = |text: Option<&str>| text?.parse::<i64>().ok();
    let numbers = parse(value).zip(parse(values.first().map(String::as_str)));
    match rule.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers.is_some_and(|(number, bound)| number > bound),
        "Lt" => numbers.is_some_and(|(number, bound)| number < bound),
        _ => false,
    }
}

/// Returns whether no taint of `node` keeps a new pod of the DaemonSet away.
pub(super) fn tolerates_taints(daemon_set: &DaemonSet, node: &Node) -> bool {
    let pod = daemon_set.spec.template.spec.iter();
    let tolerations = pod.flat_map(|pod| &pod.tolerations).flatten();
    let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
    taints.all(|taint| {
        taint.effect == "PreferNoSchedule"
            || taint.key.starts_with(CONDITION_TAINT_PREFIX)
            || (tolerations.clone()).any(|toleration| tolerates(toleration, taint))
    })
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let read = |text: &Option<String>| text.clone().unwrap_or_default();
    let admits = |wanted: String, actual: &str| wanted.is_empty() || wanted == actual;
    admits(read(&toleration.key), &taint.key)
        && admits(read(&toleration.effect), &taint.effect)
        && (read(&toleration.operator) == "Exists" || read(&toleration.value) == read(&taint.value))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, from_value, json};

    use super::*;

    fn build_daemon_set(pod: &Value) -> DaemonSet {
        from_value(json!({ "spec": { "template": { "spec": pod } } })).unwrap()
    }

    #[test]
    fn a_node_must_match_the_selector_and_one_whole_term_of_the_affinity() {
        let labels = from_value(json!({ "role": "edge", "rack": "4" })).unwrap();
        let matches = |pod: Value| matches_labels(&build_daemon_set(&pod), "nuc03", &labels);
        assert!(matches(json!({})));
        assert!(matches(json!({ "nodeSelector": { "role": "edge" } })));
        assert!(!matches(json!({ "nodeSelector": { "role": "core" } })));
        let rule =
            |key, operator, value| json!({ "key": key, "operator": operator, "values": [value] });
        let (met, unmet) = (rule("rack", "Gt", "3"), rule("role", "NotIn", "edge"));
        for (terms, expected) in [
            (
                json!([{ "matchExpressions": [unmet] }, { "matchExpressions": [met] }]),
                true,
            ),
            (json!([{ "matchExpressions": [met, unmet] }]), false),
            (
                json!([{ "matchFields": [rule("metadata.name", "In", "nuc03")] }]),
                true,
            ),
            (
                json!([{ "matchExpressions": [{ "key": "gpu", "operator": "Exists" }] }]),
                false,
            ),
            (json!([{}]), false),
        ] {
            let required = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } });
            assert_eq!(
                matches(json!({ "affinity": { "nodeAffinity": required } })),
                expected,
                "{terms}"
            );
        }
    }

    #[test]
    fn each_taint_needs_a_toleration_except_those_of_conditions() {
        let taints = json!([
            { "key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule" },
            { "key": "dedicated", "value": "db", "effect": "NoSchedule" },
        ]);
        let node = from_value(json!({ "spec": { "taints": taints } })).unwrap();
        for (toleration, expected) in [
            (json!({ "operator": "Exists" }), true),
            (json!({ "key": "dedicated", "value": "db" }), true),
            (json!({ "key": "dedicated", "value": "web" }), false),
            (
                json!({ "operator": "Exists", "effect": "NoExecute" }),
                false,
            ),
        ] {
            let daemon_set = build_daemon_set(&json!({ "tolerations": [toleration] }));
            assert_eq!(
                tolerates_taints(&daemon_set, &node),
                expected,
                "{toleration}"
            );
        }
    }
}
