//! Extracts the names, addresses and labels of Kubernetes Nodes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use lb_model::DesiredState;

use super::{ObjectKey, WithOrigin, cache::TranslationCache, index_by_key};
use crate::{Diagnostics, ObjectDiagnostics};

/// The taint that the cluster autoscaler puts on a node that it is about to remove.
const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

impl TranslationCache {
    /// Replaces the nodes of `desired` by the translation of all Node `objects`.
    pub(super) fn translate_nodes(
        &mut self,
        objects: &[Arc<WithOrigin<Node>>],
        desired: &mut DesiredState,
        diagnostics: &mut Diagnostics,
    ) {
        self.node_diagnostics = Diagnostics::default();
        let nodes = index_by_key(objects, &mut self.node_diagnostics).into_iter();
        let nodes = nodes.map(|(ObjectKey { name, .. }, node)| {
            let label = format!("Node {name}");
            let reporter = &mut self.node_diagnostics.reporter_for(&node.origin, &label);
            (name, translate_node(&node.object, reporter))
        });
        desired.nodes = nodes.collect();
        diagnostics.extend_from(&self.node_diagnostics);
    }
}

fn translate_node(node: &Node, reporter: &mut ObjectDiagnostics<'_>) -> lb_model::Node {
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let is_tainted = taints.any(|taint| taint.key == TO_BE_DELETED_TAINT);
    let mut translated = lb_model::Node {
        labels: node.metadata.labels.clone().unwrap_or_default(),
        is_cordoned: node
            .spec
            .as_ref()
            .is_some_and(|spec| spec.unschedulable == Some(true)),
        is_being_removed: is_tainted || node.metadata.deletion_timestamp.is_some(),
        ..lb_model::Node::default()
    };
    let status = node.status.iter();
    let addresses = status
        .clone()
        .flat_map(|status| status.addresses.iter().flatten());
    for entry in addresses.filter(|entry| entry.type_ == "InternalIP") {
        match entry.address.parse() {
            Ok(ip) => drop(translated.addresses.insert(ip)),
            Err(_) => reporter.add_problem(
                format!("its InternalIP `{}` is not an IP address", entry.address),
                "write one such as 192.168.56.101",
            ),
        }
    }
    if translated.addresses.is_empty() {
        reporter.warn(
            "it has no InternalIP among status.addresses, so DSR cannot forward packets \
                    to it",
        );
    }
    let mut conditions = status.flat_map(|status| status.conditions.iter().flatten());
    translated.network_unavailable = conditions
        .any(|condition| condition.type_ == "NetworkUnavailable" && condition.status == "True");
    translated
}

/// Returns whether two versions of a Node differ only in fields that Naru does not read, such as the times
/// of the kubelet's heartbeats.
pub(crate) fn are_node_versions_equivalent(old: &WithOrigin<Node>, new: &WithOrigin<Node>) -> bool {
    let translate = |node: &WithOrigin<Node>| {
        let mut diagnostics = Diagnostics::default();
        let translated = translate_node(
            &node.object,
            &mut diagnostics.reporter_for(&node.origin, "Node"),
        );
        (translated, diagnostics)
    };
    translate(old) == translate(new)
}
