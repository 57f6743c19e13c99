//! The settings of the gossip thread, and the errors that keep it from running.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{SocketAddr, UdpSocket},
    path::PathBuf,
    time::Duration,
};

use lb_linux::announce::LocalSubnet;

use super::key::GossipKeys;

/// Default UDP port for gossip.
pub const DEFAULT_PORT: u16 = 7947;
/// Maximum number of nodes in a gossip group. The limit exists because the gossip digest, which lists
/// all members, must fit into one datagram even while recently restarted members are listed twice, as
/// they are for some minutes.
pub const MAX_MEMBERS: usize = 500;

/// The settings with which this node joins the gossip group.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's name, which must be unique among the members.
    pub node_name: String,
    /// The version of this node's program, as its peers show it.
    pub version: String,
    /// The address that this node first listens on and advertises to its peers.
    pub gossip_address: SocketAddr,
    /// The initial keys that authenticate gossip messages. [`LiveSettings`] can replace them later.
    pub keys: GossipKeys,
    /// The interval at which this node pings a VIP's owner, if this node is next in line to take over
    /// that VIP.
    pub heartbeat_interval: Duration,
    /// The maximum size of the group. Once it has this many members, this node refuses new ones.
    pub max_members: usize,
    /// The period after rejoining during which this node takes only VIPs that no other node can
    /// announce.
    pub rejoin_hold_down: Duration,
    /// The directory that stores this node's generation number across restarts.
    pub state_dir: PathBuf,
}

/// The settings that the agent updates while gossip runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveSettings {
    /// The address to listen on and to advertise. A change makes this node join anew.
    pub gossip_address: SocketAddr,
    /// The shared keys that authenticate gossip messages.
    pub keys: GossipKeys,
    /// The addresses that are contacted to discover members that are not yet known.
    pub seeds: BTreeSet<SocketAddr>,
    /// The gossip address of each node that has ever been a member, by name. The kernels of these
    /// nodes are probed while their agents do not answer.
    pub known_peers: BTreeMap<String, SocketAddr>,
    /// The names of the nodes that own a VIP which this node is next in line to take over. The failure
    /// detector pings them regularly.
    pub vip_owners_to_ping: BTreeSet<String>,
    /// This host's directly connected subnets. A peer in one of them is probed by ARP or NDP when its
    /// agent does not answer.
    pub local_subnets: Vec<LocalSubnet>,
}

/// An error that prevents gossip from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The gossip socket cannot be opened.
    #[error(
        "gossip on {address}: {reason}; choose an address of this host and a free port with \
         --gossip-address IP[:PORT]"
    )]
    Socket {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The text of the underlying error.
        reason: String,
    },
    /// The gossip thread or its runtime cannot be created.
    #[error("starting the gossip thread: {0}")]
    Thread(#[from] std::io::Error),
    /// A member has refused this node, because the group has reached its maximum size.
    #[error(
        "{refused_by} refuses this node, because its gossip group has reached the limit of \
         {MAX_MEMBERS} nodes; start the agent here with --no-announce and without --gossip-key"
    )]
    GroupFull {
        /// The gossip address of the member that has refused this node.
        refused_by: SocketAddr,
    },
    /// The task that replicates the members' state has ended.
    #[error("gossip has ended; restart the agent")]
    Ended,
}

impl Options {
    /// Checks that the gossip address can be bound.
    pub fn check_gossip_address_is_bindable(&self) -> Result<(), MembershipError> {
        let address = self.gossip_address;
        UdpSocket::bind(address)
            .map(drop)
            .map_err(|error| MembershipError::Socket {
                address,
                reason: error.to_string(),
            })
    }
}
