//! Which endpoints are near enough, by the hints that a cluster gives them.

use lb_model::{Condition, Endpoint, Hints};

/// The label of a Node that names its zone.
pub(super) const ZONE: &str = "topology.kubernetes.io/zone";

/// Where clients are.
pub(super) struct Place<'a> {
    pub(super) node: &'a str,
    pub(super) zone: Option<&'a str>,
}

/// Whether an endpoint is for a place, by one kind of hint; none where it has no such hint.
pub(super) type Hint = fn(&Place<'_>, &Hints) -> Option<bool>;

impl Place<'_> {
    /// The kind of hint that counts, as kube-proxy has it: one that every ready endpoint has, and by
    /// which some endpoint is for this place. Nodes come before zones.
    pub(super) fn hint<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a Endpoint> + Clone,
    ) -> Option<Hint> {
        let ready = endpoints.filter(|it| it.condition == Condition::Ready && it.weight > 0);
        let kinds: [Hint; 2] = [by_node, by_zone];
        kinds.into_iter().find(|&hint| {
            let mut all = ready.clone().map(|it| self.is_near(hint, it));
            all.clone().all(|it| it.is_some()) && all.any(|it| it == Some(true))
        })
    }

    pub(super) fn is_near(&self, hint: Hint, endpoint: &Endpoint) -> Option<bool> {
        hint(self, endpoint.hints.as_deref()?)
    }
}

fn by_node(place: &Place<'_>, hints: &Hints) -> Option<bool> {
    (!hints.nodes.is_empty()).then(|| hints.nodes.contains(place.node))
}

fn by_zone(place: &Place<'_>, hints: &Hints) -> Option<bool> {
    let is_ours = || place.zone.is_some_and(|zone| hints.zones.contains(zone));
    (!hints.zones.is_empty()).then(is_ours)
}
