//! The snapshot of the gossip group that the agent works with: which nodes are live, have failed or are
//! down.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Instant,
};

use super::member_state::MemberState;

/// A snapshot of the gossip membership, as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipView {
    /// The view's sequence number, with which the agent acknowledges the view.
    pub sequence: u64,
    /// Whether this node has listened to gossip long enough to know the live members. This node
    /// announces no VIP while it is false. It is also false while another host has the same node name
    /// and the group accepts that host instead of this node.
    pub converged: bool,
    /// The members whose agents answer, including this node, by name.
    pub members: BTreeMap<String, Member>,
    /// The names of members whose agents stopped answering without announcing a shutdown.
    pub failed_members: BTreeSet<String>,
    /// The nodes on which neither the agent nor the kernel answers, each with the time at which it was
    /// declared down. This includes nodes whose agent had shut down gracefully.
    pub down_since_by_node: BTreeMap<String, Instant>,
    /// Whether no member has answered since a node went down. This node may then be cut off itself, because
    /// it misses its peers one after the other.
    pub has_no_answer_since_failure: bool,
    /// The last known state of the nodes that have failed or left, by name.
    pub absent_member_states: BTreeMap<String, Arc<MemberState>>,
    /// Another live host that has this node's name.
    pub host_with_same_node_name: Option<HostWithSameNodeName>,
    /// The number of peer rediscovery requests from the agent that the gossip thread had handled when
    /// it built this view.
    pub handled_peer_rediscovery_request_count: u64,
}

/// A live member of the gossip group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's gossip address.
    pub address: SocketAddr,
    /// The member's generation number, which changes each time that its agent restarts.
    pub generation: u64,
    /// The state that the member publishes by gossip.
    pub state: Arc<MemberState>,
}

/// Another host with this node's name, such as a cloned machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostWithSameNodeName {
    /// The host's gossip address.
    pub address: SocketAddr,
    /// Whether the gossip group accepts the other host, and not this node, as the member with the
    /// shared node name.
    pub has_precedence: bool,
}

impl MembershipView {
    /// Checks whether the view has converged and contains no member other than this node.
    pub fn is_isolated(&self) -> bool {
        self.converged && self.members.len() <= 1
    }

    /// Returns the names of the failed members whose kernels still answer. Their agents have
    /// stopped, or gossip does not get through.
    pub fn failed_members_with_live_kernel(&self) -> impl Iterator<Item = &String> {
        let failed = self.failed_members.iter();
        failed.filter(|name| !self.down_since_by_node.contains_key(*name))
    }
}
