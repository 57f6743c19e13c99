//! The values that scenarios are made of, their dimensions, and the rules for combining them.
//!
//! To add a value, add a variant to its dimension, a rule if it cannot meet every other value, and
//! the lines that build it. The generated tests then combine it with all others.

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use self::Value::*;

/// One choice in a scenario. The variants are grouped by [`Dimension`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub enum Value {
    /// One host with a configuration file
    File,
    /// One host with `--vip` and `--backend`
    Flags,
    /// A group with one configuration file and `--join`
    Join,
    /// A group with Services, EndpointSlices and Nodes in `--manifests`
    Manifests,
    /// A group with a floating address, to which the hosts' own servers bind
    Floating,
    /// A group with a service on a floating address
    FloatingService,

    /// The group has three nodes instead of two
    ThirdNode,
    /// `--heartbeat-interval 10ms`
    FastHeartbeat,
    /// Gossip runs on a cable between the two nodes, which fails only with their power
    HeartbeatCable,
    /// The clients that belong to a node are on the owner instead of the last node
    ClientsOnOwner,

    /// The cards have native XDP
    NativeXdp,
    /// The node's address is on a bridge, and the card is a port
    BridgedUplink,
    /// A second network has the default route
    TwoNetworks,
    /// A second card with an address of its own is on the LAN too
    SecondCard,
    /// Routing rules send packets from the LAN's addresses through a table of their own
    PolicyRouting,
    /// Each node is a VPN server with a tun device
    Vpn,
    /// Pods and private servers are masqueraded
    Masquerade,
    /// `br_netfilter` shows bridged packets to netfilter
    BrNetfilter,
    /// A firewall drops all that the docs do not ask to admit, and bans one client
    Firewall,
    /// The switch lets each port send only from its machine's MAC addresses
    MacFilter,
    /// Each server limits the connections of a source, and its clients leave room for four more
    RateLimit,
    /// The router gives its client's connections random ports, as `MASQUERADE --random-fully` does
    RandomNat,
    /// The clients take a new socket for each UDP query, even to repeat one, as resolvers do
    OneQuery,

    /// Mode `nat` from the node's address
    Nat,
    /// Mode `nat` from the virtual IP
    NatFromVip,
    /// Mode `nat` from a `--snat-address`
    NatFromAddress,
    /// Mode `dsr`
    Dsr,
    /// Mode `direct`
    Direct,
    /// Mode `dnat`
    Dnat,

    /// Round robin
    RoundRobin,
    /// Maglev
    Maglev,
    /// Least connections
    LeastConnections,

    /// Session affinity
    Affinity,
    /// The frontend is a range of ports
    PortRange,
    /// Source ranges admit the clients, and not the router
    SourceRanges,
    /// A TCP health check
    HealthCheck,
    /// The frontend is a wildcard
    Wildcard,
    /// The backends have host names
    NamedBackends,
    /// The backend listens only on localhost
    Localhost,
    /// That backend sees its clients as localhost
    LocalhostSource,

    /// An IPv4 service
    Ipv4,
    /// An IPv6 service on dual-stack hosts
    Ipv6,

    /// Short TCP connections
    Tcp,
    /// UDP queries, each from a new port
    Udp,

    /// The backends are machines without Naru
    PlainServer,
    /// The backends are in the nodes' own network
    HostNetwork,
    /// The backends are pods on a bridge
    BridgedPod,
    /// The backends are pods with a route each
    RoutedPod,
    /// The backends are virtual machines in pods, which only pass frames on
    VmPod,

    /// A client on the LAN
    LanClient,
    /// A client behind the router
    RoutedClient,
    /// A client behind a node's VPN
    VpnClient,
    /// A guest on the bridge of a node's uplink
    BridgedGuest,
    /// A guest on a NAT bridge of a node
    NatGuest,
    /// A pod
    PodClient,
    /// A process of a node
    NodeClient,

    /// Long connections with small messages, of which more open all the time
    Chat,
    /// Bulk data from the server
    Download,
    /// Bulk data from the client
    Upload,
    /// Connections that are busy, then idle until the server speaks
    BusyThenIdle,
    /// Connections whose client has closed its sending side and waits for the result
    HalfClosed,
    /// Long UDP flows
    UdpFlow,

    /// Nothing happens
    NoEvent,
    /// The owner's agent is stopped
    AgentStopped,
    /// The owner's agent is killed
    AgentKilled,
    /// The owner's agent hangs
    AgentPaused,
    /// The agents restart one after the other
    RollingRestart,
    /// A service is added to the configuration, host by host
    ServiceAdded,
    /// The service's port becomes a range, host by host
    PortWidened,
    /// The disks are full, and the owner's agent restarts
    DiskFull,
    /// The switch drops gossip
    GossipBlocked,
    /// The owner's cables are pulled
    CablePulled,
    /// The owner is cut off while its links stay up
    OwnerCutOff,
    /// The switch forwards nothing
    SwitchOutage,
    /// `naru detach` runs on the owner
    Detached,
    /// The owner loses power
    PoweredOff,
    /// The owner gets another address
    AddressChanged,
    /// A firewall on each backend's machine or node drops new connections
    FirewallClosed,
    /// A firewall on each backend's machine or node drops the clients' TCP data
    DataBlocked,
    /// The server of one backend exits
    ServerDies,
    /// The server of one backend is away for half a second
    ServerRestarts,
    /// All backends are drained, and the LAN's machines forget their neighbours
    BackendsDrained,
    /// Up to four faults from the scenario's seed overlap
    OverlappingFaults,
}

/// A group of consecutive [`Value`]s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dimension {
    /// The name under which scenarios print the values.
    pub name: &'static str,
    /// The number of values that a scenario has.
    pub choice: Choice,
    /// The first value, which is the default if a scenario needs one.
    first: Value,
}

/// The number of a dimension's values in one scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// Exactly one.
    One,
    /// One or more.
    AtLeastOne,
    /// Any number, also none.
    Any,
}

/// All dimensions, in the order of their values.
pub const DIMENSIONS: [Dimension; 12] = [
    Dimension::new("set-up", Choice::One, File),
    Dimension::new("group", Choice::Any, ThirdNode),
    Dimension::new("host", Choice::Any, NativeXdp),
    Dimension::new("mode", Choice::One, Nat),
    Dimension::new("algorithm", Choice::One, RoundRobin),
    Dimension::new("settings", Choice::Any, Affinity),
    Dimension::new("family", Choice::One, Ipv4),
    Dimension::new("protocol", Choice::AtLeastOne, Tcp),
    Dimension::new("backend", Choice::One, PlainServer),
    Dimension::new("client", Choice::AtLeastOne, LanClient),
    Dimension::new("traffic", Choice::Any, Chat),
    Dimension::new("event", Choice::One, NoEvent),
];

/// The set-ups with several nodes.
pub const GROUPS: &[Value] = &[Join, Manifests, Floating, FloatingService];

/// The values that need a pod network on the nodes.
pub(super) const PODS: &[Value] = &[BridgedPod, RoutedPod, VmPod, PodClient];

/// The other values for which the docs or the nodes' other jobs turn on IP forwarding.
pub(super) const ROUTED_BY_NODES: &[Value] = &[Dnat, NatGuest, VpnClient];

/// Each value on the left needs one of the values on the right, of which the first is the simplest. A rule
/// for the judges' convenience would keep a value from ever running alone, so there is none.
pub(super) const NEEDS: &[(&[Value], &[Value])] = &[
    (&[ThirdNode, FastHeartbeat, ClientsOnOwner], GROUPS),
    (&[GossipBlocked], GROUPS),
    (&[HeartbeatCable], &[Join, Floating, FloatingService]),
    // A node that is heard keeps its backends, even if the LAN does not reach them.
    (&[HeartbeatCable], &[Floating, PlainServer]),
    (&[OverlappingFaults], &[Join, Manifests]),
    (&[Floating], &[HostNetwork]),
    (&[Floating], &[Nat]),
    (&[Floating], &[RoundRobin]),
    (&[Dsr], &[Join, Manifests, FloatingService]),
    (&[Direct, Dnat], &[PlainServer]),
    // In a group, the servers' gateway has to move with the virtual IP.
    (&[Dnat], &[File, FloatingService]),
    // Only a floating address makes the wildcards of a group one service.
    (&[Wildcard], &[File, Flags, FloatingService]),
    (&[LocalhostSource], &[Localhost]),
    (&[LocalhostSource], &[File]),
    // A service has one `snat_source`.
    (&[LocalhostSource], &[Nat, NatFromAddress]),
    // In a group, no client would reach the other hosts' backends.
    (&[Localhost], &[File, Flags]),
    (&[Localhost], &[HostNetwork]),
    (&[VpnClient], &[Vpn]),
    (&[BridgedGuest], &[BridgedUplink]),
    (&[Chat, Download, Upload, BusyThenIdle, HalfClosed], &[Tcp]),
    (&[DataBlocked, RateLimit], &[Tcp]),
    (&[UdpFlow, OneQuery], &[Udp]),
    (&[RandomNat], &[RoutedClient]),
];

/// No value on the left can be combined with a value on the right.
pub(super) const EXCLUDES: &[(&[Value], &[Value])] = &[
    // These set-ups have no place for such settings.
    (&[Flags, Floating], &[Affinity, SourceRanges, HealthCheck]),
    (&[Flags], &[Direct, ServiceAdded, PortWidened]),
    (&[Floating], &[PortRange, PortWidened, BackendsDrained]),
    (&[PortRange], &[PortWidened]),
    (
        &[Wildcard],
        &[PortRange, PortWidened, Dsr, Direct, NatFromVip],
    ),
    // The clients of one host's wildcard know no other address.
    (&[Wildcard], &[AddressChanged]),
    (&[NamedBackends], &[Manifests, Floating, Localhost]),
    // These rules do not see the loopback interface, or see one source for all clients there.
    (&[Localhost], &[RateLimit, FirewallClosed, DataBlocked]),
    (&[Dsr], &[PlainServer]),
    // The user's own checks would use up the limit.
    (&[RateLimit], &[HealthCheck, Floating]),
    (
        &[HeartbeatCable],
        &[ThirdNode, GossipBlocked, OverlappingFaults],
    ),
    // Naru attaches to the bridge, which has no native XDP.
    (&[BridgedUplink], &[NativeXdp]),
    // These events change the node's address, and so would be a change of backends.
    (&[AddressChanged, OverlappingFaults], &[HostNetwork]),
];

// === impl Value ===

impl Value {
    /// Returns all values, dimension by dimension.
    pub fn all() -> impl DoubleEndedIterator<Item = Self> + Clone {
        Self::value_variants().iter().copied()
    }

    /// Returns the dimension that the value belongs to.
    pub fn dimension(self) -> Dimension {
        let found = DIMENSIONS.iter().rfind(|dimension| dimension.first <= self);
        *found.unwrap_or(&DIMENSIONS[0])
    }

    /// Returns a line with the value's dimension, name and description.
    pub fn describe(self) -> String {
        let (dimension, description) = (self.dimension().name, self.description());
        format!("  {dimension:<11}{self:<20}{description}\n")
    }

    /// Returns the variant's documentation.
    pub fn description(self) -> String {
        let value = self.to_possible_value();
        let help = value.as_ref().and_then(|value| value.get_help());
        help.map(ToString::to_string).unwrap_or_default()
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().ok_or(fmt::Error)?;
        f.pad(value.get_name())
    }
}

// === impl Dimension ===

impl Dimension {
    const fn new(name: &'static str, choice: Choice, first: Value) -> Self {
        Self {
            name,
            choice,
            first,
        }
    }

    /// Returns the dimension's values, starting with the default.
    pub fn values(self) -> impl Iterator<Item = Value> {
        let from_first = Value::all().skip(self.first as usize);
        let next = DIMENSIONS.iter().find(|next| next.first > self.first);
        from_first.take_while(move |value| next.is_none_or(|next| *value < next.first))
    }
}
