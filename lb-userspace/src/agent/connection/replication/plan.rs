//! The agent's instructions to the replication thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use lb_common::Addr;
use lb_node::compile::flow_failures::NodesDroppingDatagrams;

/// Time after a VIP has moved, or a node has failed or returned, during which unknown connections
/// are not reset. A cable or a switch that is out for less than this breaks no connection.
pub(crate) const RESET_HOLD_PERIOD: Duration = Duration::from_secs(30);

/// The entries to send to each peer, and the VIPs for which to use the entries of peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicationPlan {
    /// The VIPs that this node announces.
    pub(crate) owned_vips: BTreeSet<Addr>,
    /// The VIPs whose entries each peer gets, by node name.
    pub(crate) vips_by_recipient: BTreeMap<String, BTreeSet<Addr>>,
    /// Maps each VIP that this node no longer owns to the name of its current owner, or to `None` until
    /// [`RESET_HOLD_PERIOD`] has passed. A router may still send this node new connections to such a
    /// VIP, whose handshakes then complete elsewhere.
    pub(crate) new_owner_by_released_vip: BTreeMap<Addr, Option<String>>,
    /// The address to which packets for each on-link peer are forwarded, by node name.
    pub(crate) peer_addresses: BTreeMap<String, Addr>,
    pub(crate) nodes_dropping_datagrams: NodesDroppingDatagrams,
}
