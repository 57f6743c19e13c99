//! The state that a host should have, as plain data.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use lb_common::{
    BridgePort, Family, PodVeth,
    firewall::{Entrance, Questions},
};
use lb_linux::net::{FrontendAliasRoute, QuestionRoutes};

use crate::attach::{firewall::PlannedEndPoint, interfaces::AttachMode};

/// The wanted state of one part of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Planned<T> {
    /// The part is not known yet, so the host keeps what it has.
    #[default]
    Keep,
    /// The host has this, and nothing else of its kind from this agent.
    Exactly(T),
}

impl<T> Planned<T> {
    /// Returns the wanted state, if it is known.
    pub const fn as_known(&self) -> Option<&T> {
        match self {
            Self::Keep => None,
            Self::Exactly(wanted) => Some(wanted),
        }
    }
}

/// The objects that a host should have from one agent. The default plan keeps everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostPlan {
    /// The places in netfilter where the firewall's questions end, if any frontend may ask.
    pub firewall_end_point: Planned<Option<PlannedEndPoint>>,
    /// The entrances whose clients do not all get the ordinary question.
    pub questions: Arc<BTreeMap<Entrance, PlannedQuestions>>,
    /// The routes that take the questions for virtual IPs to INPUT. They exist only with the end point, and go with it.
    pub question_routes: Planned<QuestionRoutes>,
    /// The programs on the host's interfaces.
    pub interfaces: Planned<PlannedInterfaces>,
    /// The ports of attached bridges that get TC ingress, by index.
    pub bridge_ports: Planned<BTreeMap<u32, BridgePort>>,
    /// The programs on the pods' veths, and the node veth.
    pub pods: Planned<PlannedPods>,
    /// The cgroup whose sockets are load-balanced, if any.
    pub socket_cgroup: Planned<Option<PathBuf>>,
    /// The neighbours that the kernel must keep resolved, by interface index and address. One that leaves the plan stays
    /// resolved, because its entry has no mark.
    pub neighbours: BTreeSet<(u32, IpAddr)>,
    /// The host's own settings that must be in force. One that leaves the plan stays, for the open connections.
    pub settings: BTreeSet<HostSetting>,
}

impl HostPlan {
    /// Returns the plan of a host without Naru.
    pub fn empty() -> Self {
        Self {
            firewall_end_point: Planned::Exactly(None),
            interfaces: Planned::Exactly(PlannedInterfaces::default()),
            bridge_ports: Planned::Exactly(BTreeMap::new()),
            pods: Planned::Exactly(PlannedPods::default()),
            socket_cgroup: Planned::Exactly(None),
            ..Self::default()
        }
    }
}

/// The questions about the clients of one entrance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedQuestions {
    /// The questions about each network, of which the longest prefix counts.
    pub clients: Arc<[(IpNet, Questions)]>,
    /// The destination and the mark of the forward question. The port 0 keeps the frontend's.
    pub forward: Option<(SocketAddr, u16)>,
}

/// The interfaces with programs, and what those programs must know about them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedInterfaces {
    /// The interfaces, in the order in which they are attached.
    pub hooks: Vec<PlannedHook>,
    /// The VLANs that have programs of their own, each as its parent's index and its ID.
    pub attached_vlans: BTreeSet<(u32, u16)>,
    /// The interfaces whose packets of one family a routing rule or a VRF routes in a way of their own.
    pub with_own_routing: BTreeSet<(u32, Family)>,
    /// The names of the cards that stay promiscuous while the agent runs, by index.
    pub promiscuous: BTreeMap<u32, String>,
}

/// The programs on one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedHook {
    /// The interface's index.
    pub ifindex: u32,
    /// The interface's name.
    pub name: String,
    /// The reason for which the interface gets the programs.
    pub purpose: HookPurpose,
    /// The first hook, or `None` on a layer 3 interface. Native XDP also turns off the card's stripping of VLAN tags.
    pub mode: Option<AttachMode>,
    /// Whether the interface receives tagged frames.
    pub carries_vlans: bool,
    /// The reason why the interface does not get the hook that the operator wants.
    pub obstacle: Option<HookObstacle>,
}

/// The reason for which an interface gets the programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookPurpose {
    /// It is an uplink, without which the node serves nothing.
    Uplink,
    /// It leads to clients or backends beside the uplinks.
    Further,
    /// It is a side interface, such as a VPN, which has no entry in `DEVICES`.
    Side,
}

/// The reason why an interface does not get native XDP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HookObstacle {
    /// It would not work for this reason. The interface keeps what it has.
    Impossible(&'static str),
    /// It would harm the host for this reason. TC serves meanwhile.
    Harmful(&'static str),
    /// The node waits for its turn to reset the link, as this message says. The interface keeps what it has.
    AwaitsTurn(String),
}

/// The programs that translate the packets of pods and of the node's own processes, or let them bypass the stack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedPods {
    /// The host ends of the pods' veths, by index.
    pub veths: BTreeMap<u32, PodVeth>,
    /// The longest time from the creation of a veth until it is in a plan. `None` if some pod is not translated on its
    /// veth, so that the socket programs must serve all pods.
    pub attach_delay: Option<Duration>,
    /// The veth pair for the node's own processes, if they need it.
    pub node_veth: Option<PlannedNodeVeth>,
}

/// The veth pair on which the packets of the node's own processes are translated, see [`lb_common::internal`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedNodeVeth {
    /// The routes that lead the node's sockets to the pair.
    pub routes: Vec<FrontendAliasRoute>,
    /// The node's addresses.
    pub node_addresses: BTreeSet<IpAddr>,
    /// The interfaces without pods whose clients may be source-NATed on the pair.
    pub non_pod_interfaces: BTreeSet<u32>,
}

/// A setting of the host itself that a plan may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostSetting {
    /// Forwarding is on for the loopback interface, which route lookups need on a host that is no router. `naru detach`
    /// turns it off again.
    LoopbackForwarding(Family),
    /// Large receive offload is off for the interface with this index, as forwarding would have it.
    LroOff(u32),
    /// Conntrack keeps a half-closed connection as long as with kube-proxy.
    ConntrackCloseWait,
    /// Conntrack's table is as large as with kube-proxy.
    ConntrackSize,
}

/// A part of a plan, which is written, fails and is checked as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostPart {
    /// The absence of the objects that the plan lacks.
    Removals,
    /// [`HostPlan::firewall_end_point`].
    FirewallEndPoint,
    /// [`HostPlan::questions`].
    Questions,
    /// [`HostPlan::question_routes`].
    QuestionRoutes,
    /// The rules of those routes alone, which are cheap to list also on a router with a full table.
    QuestionRules,
    /// [`HostPlan::interfaces`].
    Interfaces,
    /// [`HostPlan::bridge_ports`].
    BridgePorts,
    /// [`HostPlan::pods`].
    Pods,
    /// [`HostPlan::socket_cgroup`].
    Sockets,
    /// [`HostPlan::neighbours`].
    Neighbours,
    /// One of [`HostPlan::settings`].
    Setting(HostSetting),
}
