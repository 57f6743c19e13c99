//! Describes the other nodes in the log and in `naru status`.

use std::time::Duration;

use super::GossipState;
use crate::{agent::source::ConfigSourceState, membership::MembershipView};

/// Time after this agent's start from which a node that was never heard is reported. The hosts of a
/// group rarely start at the same moment.
const UNHEARD_NODE_REPORT_DELAY: Duration = Duration::from_secs(20);

/// Describes a member whose kernel answers while its agent does not.
fn describe_silent_member(name: &str) -> String {
    format!(
        "the agent on node {name} does not answer, but the node is up and its backends stay in use; \
         check that agent, and that UDP on the gossip port passes between the nodes"
    )
}

impl GossipState {
    /// Logs how the other nodes' gossip membership has changed since `previous_view`. Returns the node
    /// name and a short description of each change.
    pub(crate) fn log_membership_changes(
        &self,
        previous_view: &MembershipView,
    ) -> Vec<(String, &'static str)> {
        let (view, mut changes) = (&self.membership_view, Vec::new());
        for (name, member) in self.other_members() {
            // An agent can restart before this node has missed it.
            let previous = previous_view.members.get(name);
            if previous.is_none_or(|previous| previous.generation != member.generation) {
                tracing::info!("node {name} has joined");
                changes.push((name.clone(), "has joined"));
            }
        }
        for name in view.down_since_by_node.keys() {
            if !previous_view.down_since_by_node.contains_key(name) {
                tracing::warn!(
                    "node {name} has disappeared: its backends take no new flows, unless they are a service's last"
                );
                changes.push((name.clone(), "is down"));
            }
        }
        for name in view.failed_members_with_live_kernel() {
            if !previous_view
                .failed_members_with_live_kernel()
                .any(|silent| silent == name)
            {
                tracing::warn!("{}", describe_silent_member(name));
                changes.push((name.clone(), "is up, but its agent does not answer"));
            }
        }
        for name in previous_view.members.keys() {
            if !view.members.contains_key(name) && !view.failed_members.contains(name) {
                tracing::info!("node {name} has left");
                changes.push((name.clone(), "has left"));
            }
        }
        if let Some(warning) = self
            .describe_duplicate_node_name()
            .filter(|_| view.host_with_same_node_name != previous_view.host_with_same_node_name)
        {
            tracing::error!("{warning}");
        }
        changes
    }

    /// Returns a warning if another host has this node's name.
    fn describe_duplicate_node_name(&self) -> Option<String> {
        let (namesake, name) = (
            self.membership_view.host_with_same_node_name?,
            &self.node_name,
        );
        let standby = if namesake.has_precedence {
            "this host"
        } else {
            "that host"
        };
        Some(format!(
            "{} also uses the name {name}, so {standby} announces nothing; start one of the two with \
             --node-name",
            namesake.address.ip()
        ))
    }

    /// Returns the warnings about the other nodes, for `naru status`.
    pub(crate) fn list_warnings<'a>(
        &'a self,
        source_state: &'a ConfigSourceState,
    ) -> impl Iterator<Item = String> {
        let is_overdue = self.agent_started_at.elapsed() >= UNHEARD_NODE_REPORT_DELAY;
        let unheard = self
            .list_nodes_never_heard_from(source_state)
            .filter(move |_| is_overdue);
        let unheard = unheard.map(|node| {
            format!(
                "node {node} has never been heard; check that its agent runs with the same gossip key, \
                 and that UDP on the gossip port passes between the nodes"
            )
        });
        unheard.chain(self.describe_duplicate_node_name())
    }
}
