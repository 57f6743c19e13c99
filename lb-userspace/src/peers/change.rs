//! Decides what a change of the membership view makes out of date, and in which order.

use lb_group::member::MembershipView;

use crate::runtime::outdated::Outdated;

/// Two successive membership views, and the conclusions that were drawn from their difference.
pub(super) struct MembershipChange<'a> {
    pub(super) previous: &'a MembershipView,
    pub(super) current: &'a MembershipView,
    /// Whether this node heard no peer, and must now release its addresses to listen first.
    pub(super) has_isolation_ended: bool,
    /// Whether a peer is new or has other features.
    pub(super) has_forwarding_changed: bool,
    /// Whether the endpoints of some node must be treated differently.
    pub(super) have_exclusions_changed: bool,
    /// Whether the peers' allocations have changed, or another node allocates now.
    pub(super) have_allocations_changed: bool,
    /// Whether a drain has begun or ended. This node must not take an address for a backend that is drained now.
    pub(super) have_drains_changed: bool,
}

impl MembershipChange<'_> {
    /// After a death the announcements go first, because clients wait for the failover. After a return
    /// the maps do, so that the node's endpoints and the way to it exist before any address is claimed.
    /// They also do when this node joins, because the others release its addresses as soon as it is ready.
    pub(super) fn list_outdated_stages(&self) -> Outdated {
        let (previous, current) = (self.previous, self.current);
        let (was_down, is_down) = (&previous.down_since_by_node, &current.down_since_by_node);
        let has_node_returned = was_down.keys().any(|name| !is_down.contains_key(name));
        let has_joined = !previous.converged && current.converged && current.members.len() > 1;
        let needs_maps_first = has_joined
            || has_node_returned
            || self.has_forwarding_changed
            || self.have_drains_changed;
        let have_nodes_changed = self.have_exclusions_changed
            || !was_down.keys().eq(is_down.keys())
            || !previous.members.keys().eq(current.members.keys());
        let needs_assignment = self.have_allocations_changed
            || self.has_forwarding_changed
            || previous.converged != current.converged;
        Outdated::ADDRESSES.when(needs_assignment)
            | Outdated::MAPS.when(has_joined || have_nodes_changed || self.have_drains_changed)
            | Outdated::ANNOUNCEMENTS.when(!needs_maps_first || self.has_isolation_ended)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use lb_group::member::Member;

    use super::*;

    fn view_with_down_nodes(names: &[&str]) -> MembershipView {
        let mut view = MembershipView::default();
        let down = names.iter().map(|name| (name.to_string(), Instant::now()));
        view.down_since_by_node.extend(down);
        view
    }

    #[test]
    fn announcements_go_first_after_a_death_and_maps_after_a_return() {
        let (up, down) = (view_with_down_nodes(&[]), view_with_down_nodes(&["nuc02"]));
        let member = Member {
            address: ([192, 0, 2, 1], 7947).into(),
            generation: 1,
            state: Arc::default(),
        };
        let members = ["nuc01", "nuc02"].map(|name| (name.to_owned(), member.clone()));
        let joined = MembershipView {
            converged: true,
            members: members.into(),
            ..up.clone()
        };
        let decide = |previous, current, has_isolation_ended| {
            let change = MembershipChange {
                previous,
                current,
                has_isolation_ended,
                has_forwarding_changed: false,
                have_exclusions_changed: false,
                have_allocations_changed: false,
                have_drains_changed: false,
            };
            change.list_outdated_stages()
        };
        let both = Outdated::ANNOUNCEMENTS | Outdated::MAPS;
        assert_eq!(decide(&up, &up, false), Outdated::ANNOUNCEMENTS);
        assert_eq!(
            decide(&up, &joined, false),
            Outdated::ADDRESSES | Outdated::MAPS
        );
        assert_eq!(decide(&up, &down, false), both);
        assert_eq!(decide(&down, &up, false), Outdated::MAPS);
        assert_eq!(
            decide(&down, &up, true),
            both,
            "a node that was cut off releases at once"
        );
    }
}
