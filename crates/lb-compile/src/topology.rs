//! Applies Kubernetes topology hints to decide which endpoints this node should use.

use lb_model::{DesiredState, Endpoint, EndpointCondition, NodeFacts, TopologyHints};

/// The Node label that holds the node's zone.
pub(super) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// Returns the zone of this node.
pub(super) fn find_own_zone<'a>(desired: &'a DesiredState, facts: &NodeFacts) -> Option<&'a str> {
    let labels = &desired.nodes.get(&facts.node_name)?.labels;
    labels.get(ZONE_LABEL).map(String::as_str)
}

/// The node and zone that clients connect from.
pub(super) struct ClientLocality<'a> {
    pub(super) node: &'a str,
    pub(super) zone: Option<&'a str>,
}

/// Checks one kind of topology hint against a locality. Returns `None` if the endpoint has no hint
/// of that kind.
pub(super) type HintMatcher = fn(&ClientLocality<'_>, &TopologyHints) -> Option<bool>;

impl ClientLocality<'_> {
    /// Selects the kind of hint to use, as kube-proxy does: every ready endpoint must have it, and
    /// at least one must match this locality. Node hints take precedence over zone hints.
    pub(super) fn select_hint_matcher<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a Endpoint> + Clone,
    ) -> Option<HintMatcher> {
        let ready = endpoints.filter(|endpoint| {
            endpoint.condition == EndpointCondition::Ready && endpoint.weight > 0
        });
        let kinds: [HintMatcher; 2] = [match_node_hint, match_zone_hint];
        kinds.into_iter().find(|&matcher| {
            let mut matches = ready
                .clone()
                .map(|endpoint| self.matches_endpoint_hints(matcher, endpoint));
            matches.clone().all(|matched| matched.is_some())
                && matches.any(|matched| matched == Some(true))
        })
    }

    pub(super) fn matches_endpoint_hints(
        &self,
        matcher: HintMatcher,
        endpoint: &Endpoint,
    ) -> Option<bool> {
        matcher(self, endpoint.hints.as_deref()?)
    }
}

fn match_node_hint(locality: &ClientLocality<'_>, hints: &TopologyHints) -> Option<bool> {
    (!hints.nodes.is_empty()).then(|| hints.nodes.contains(locality.node))
}

fn match_zone_hint(locality: &ClientLocality<'_>, hints: &TopologyHints) -> Option<bool> {
    let is_local_zone = || locality.zone.is_some_and(|zone| hints.zones.contains(zone));
    (!hints.zones.is_empty()).then(is_local_zone)
}
