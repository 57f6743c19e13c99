//! Nodes → their names, addresses and labels.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::Node;

use super::{Key, Sourced};
use crate::{About, Findings};

/// The cluster autoscaler's mark on a node that it is about to remove.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

/// What each node is known by in the cluster, by its name.
pub(super) fn read(
    nodes: BTreeMap<Key, &Arc<Sourced<Node>>>,
    findings: &mut Findings,
) -> BTreeMap<String, lb_model::Node> {
    let nodes = nodes.into_iter().map(|(Key { name, .. }, node)| {
        let label = format!("Node {name}");
        let node = one(&node.object, &mut findings.about(&node.origin, &label));
        (name, node)
    });
    nodes.collect()
}

fn one(node: &Node, about: &mut About<'_>) -> lb_model::Node {
    let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
    let is_marked = taints.any(|it| it.key == TO_BE_DELETED);
    let mut known = lb_model::Node {
        labels: node.metadata.labels.clone().unwrap_or_default(),
        leaving: is_marked || node.metadata.deletion_timestamp.is_some(),
        ..lb_model::Node::default()
    };
    let status = node.status.iter();
    let addresses = status.clone().flat_map(|it| it.addresses.iter().flatten());
    for it in addresses.filter(|it| it.type_ == "InternalIP") {
        match it.address.parse() {
            Ok(ip) => drop(known.addresses.insert(ip)),
            Err(_) => about.problem(
                format!("its InternalIP `{}` is not an IP address", it.address),
                "write one such as 192.168.56.101",
            ),
        }
    }
    if known.addresses.is_empty() {
        about.note(
            "it has no InternalIP among status.addresses, so no packet can be handed over \
                    to it",
        );
    }
    let mut conditions = status.flat_map(|it| it.conditions.iter().flatten());
    known.network_unavailable =
        conditions.any(|it| it.type_ == "NetworkUnavailable" && it.status == "True");
    known
}
