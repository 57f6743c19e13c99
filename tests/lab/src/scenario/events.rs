//! Turns a scenario's event into faults with their times.

use std::{fmt, time::Duration};

use fastrand::Rng;

use super::{
    Scenario, Value,
    plan::{GOSSIP_PORT, ROUTER, node_name},
};
use crate::link_faults::PacketLoss;

/// The time between two hosts in an edit of the configuration.
const EDIT_INTERVAL: Duration = Duration::from_millis(1500);
const SERVER_RESTART_TIME: Duration = Duration::from_millis(500);

/// A fault with its start, counted from the start of the event.
#[derive(Clone, Debug)]
pub struct TimedFault {
    /// The time from the start of the event to the start of the fault.
    pub start: Duration,
    /// The time after which the fault is reverted.
    pub duration: Duration,
    /// The fault.
    pub fault: Fault,
}

/// A change that is made to a running scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A fault of the node with this index.
    Node(u8, NodeFault),
    /// The switch drops packets. A partition is the loss of all packets between two groups.
    Loss(PacketLoss),
    /// The agents restart one after the other.
    RollingRestart,
    /// No agent can write to a file, and the first node's agent restarts.
    DiskFull,
    /// The switches forward nothing.
    SwitchOutage,
    /// A firewall in front of each backend drops new connections.
    FirewallClosed,
    /// A firewall in front of each backend drops TCP segments with data.
    DataBlocked,
    /// The server of the first backend exits.
    ServerDies,
    /// All backends are drained on all nodes, and the LAN's machines forget their neighbours.
    BackendsDrained,
}

/// A fault of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFault {
    /// The agent gets SIGSTOP.
    AgentPaused,
    /// The agent gets SIGKILL.
    AgentKilled,
    /// The agent gets SIGTERM.
    AgentStopped,
    /// The agent is stopped, and its programs are removed.
    Detached,
    /// The node's cards lose their carrier.
    CablePulled,
    /// The switches drop the node's frames.
    CutOff,
    /// The node loses its carrier, its agent and its kernel's state.
    PoweredOff,
    /// The node gets another address, and keeps it.
    AddressChanged,
    /// The node gets the edited configuration, and keeps it.
    Edited,
}

impl Scenario {
    /// Returns the faults of the scenario's event. A single fault lasts for `duration`.
    pub fn plan_faults(self, duration: Duration) -> Vec<TimedFault> {
        let on_owner = |fault| Fault::Node(0, fault);
        let fault = match self.event() {
            Value::AgentStopped => on_owner(NodeFault::AgentStopped),
            Value::AgentKilled => on_owner(NodeFault::AgentKilled),
            Value::AgentPaused => on_owner(NodeFault::AgentPaused),
            Value::Detached => on_owner(NodeFault::Detached),
            Value::CablePulled => on_owner(NodeFault::CablePulled),
            Value::OwnerCutOff => on_owner(NodeFault::CutOff),
            Value::PoweredOff => on_owner(NodeFault::PoweredOff),
            Value::AddressChanged => on_owner(NodeFault::AddressChanged),
            Value::RollingRestart => Fault::RollingRestart,
            Value::DiskFull => Fault::DiskFull,
            Value::SwitchOutage => Fault::SwitchOutage,
            Value::FirewallClosed => Fault::FirewallClosed,
            Value::DataBlocked => Fault::DataBlocked,
            Value::ServerDies | Value::ServerRestarts => Fault::ServerDies,
            Value::BackendsDrained => Fault::BackendsDrained,
            Value::GossipBlocked => Fault::Loss(PacketLoss {
                senders: self.node_names(),
                receivers: self.node_names(),
                both_ways: false,
                percent: 100,
                udp_port: Some(GOSSIP_PORT),
            }),
            Value::ServiceAdded | Value::PortWidened => {
                let edit = |node: u8| TimedFault {
                    start: EDIT_INTERVAL * node.into(),
                    duration: EDIT_INTERVAL,
                    fault: Fault::Node(node, NodeFault::Edited),
                };
                return (0..self.node_count()).map(edit).collect();
            }
            Value::OverlappingFaults => return self.draw_overlapping_faults(),
            _ => return Vec::new(),
        };
        vec![TimedFault {
            start: Duration::ZERO,
            duration: if self.has(Value::ServerRestarts) {
                SERVER_RESTART_TIME
            } else {
                duration
            },
            fault,
        }]
    }

    /// Draws one to four faults. The seed does not determine thread scheduling or which packets a
    /// partial loss hits, so a replay may need several attempts.
    fn draw_overlapping_faults(self) -> Vec<TimedFault> {
        let mut rng = Rng::with_seed(self.seed);
        let fault_count = [1, 2, 2, 3, 3, 4][usize::from(rng.u8(..6))];
        let mut faults: Vec<TimedFault> = Vec::new();
        while faults.len() < fault_count {
            let fault = self.draw_fault(&mut rng);
            // Short faults end while they are being detected, and long ones after every reaction.
            let duration_ms = match rng.u8(..4) {
                0 => rng.u64(30..300),
                1 => rng.u64(300..900),
                _ => rng.u64(900..2200),
            };
            if !faults.iter().any(|other| other.fault.excludes(&fault)) {
                faults.push(TimedFault {
                    start: Duration::from_millis(rng.u64(..1200)),
                    duration: Duration::from_millis(duration_ms),
                    fault,
                });
            }
        }
        faults.sort_by_key(|fault| fault.start);
        faults
    }

    fn draw_fault(self, rng: &mut Rng) -> Fault {
        let node = rng.u8(..self.node_count());
        let mut nodes = self.node_names();
        rng.shuffle(&mut nodes);
        let others = ["client", ROUTER].map(str::to_owned);
        // Faults that restart an agent are rarer, because a start costs much CPU time.
        match rng.u8(..24) {
            0..4 => Fault::Node(node, NodeFault::AgentPaused),
            4..6 => Fault::Node(node, NodeFault::AgentKilled),
            6..8 => Fault::Node(node, NodeFault::AgentStopped),
            8..11 => Fault::Node(node, NodeFault::CablePulled),
            11 => Fault::Node(node, NodeFault::PoweredOff),
            12..14 => Fault::Node(node, NodeFault::AddressChanged),
            14..17 => Fault::Loss(draw_partition(rng, nodes, &others)),
            _ => Fault::Loss(draw_loss(rng, nodes, &others)),
        }
    }

    fn node_names(self) -> Vec<String> {
        (0..self.node_count()).map(node_name).collect()
    }
}

/// Splits the shuffled nodes into two sides, with the clients on one of them, or isolates every
/// machine, as a failed switch does.
fn draw_partition(rng: &mut Rng, mut machines: Vec<String>, clients: &[String]) -> PacketLoss {
    let split_at = rng.usize(1..machines.len());
    machines.extend_from_slice(clients);
    let (senders, receivers) = match rng.u8(..4) {
        0 => (&machines[..], &machines[..]),
        _ => machines.split_at(split_at),
    };
    PacketLoss {
        senders: senders.to_vec(),
        receivers: receivers.to_vec(),
        both_ways: senders != receivers,
        percent: 100,
        udp_port: None,
    }
}

/// Draws a loss between the first of the shuffled nodes and either the second or all machines.
fn draw_loss(rng: &mut Rng, mut machines: Vec<String>, clients: &[String]) -> PacketLoss {
    machines.extend_from_slice(clients);
    let peers_end = if rng.u8(..3) == 0 { 2 } else { machines.len() };
    let (node, peers) = (machines[..1].to_vec(), machines[1..peers_end].to_vec());
    let (senders, receivers) = if rng.bool() {
        (node, peers)
    } else {
        (peers, node)
    };
    PacketLoss {
        senders,
        receivers,
        both_ways: rng.u8(..3) == 0,
        percent: [20, 50, 80, 100, 100, 100][usize::from(rng.u8(..6))],
        udp_port: rng.bool().then_some(GOSSIP_PORT),
    }
}

// === impl Fault ===

impl Fault {
    /// Returns whether both faults act on the same part of the same node, so that the end of one
    /// would also end the other.
    fn excludes(&self, other: &Self) -> bool {
        use NodeFault::{AgentKilled, AgentPaused, AgentStopped, CablePulled, PoweredOff};
        let (Self::Node(node, fault), Self::Node(other_node, other_fault)) = (self, other) else {
            return false;
        };
        let both_in = |group: &[NodeFault]| group.contains(fault) && group.contains(other_fault);
        node == other_node
            && (fault == other_fault
                || both_in(&[AgentPaused, AgentKilled, AgentStopped, PoweredOff])
                || both_in(&[CablePulled, PoweredOff]))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node, fault) => write!(f, "{} {fault:?}", node_name(*node)),
            Self::Loss(loss) => write!(
                f,
                "{} % of {} lost {} {} {}",
                loss.percent,
                loss.udp_port.map_or("all frames", |_| "gossip"),
                loss.senders.join("+"),
                if loss.both_ways { "<->" } else { "->" },
                loss.receivers.join("+"),
            ),
            other => write!(f, "{other:?}"),
        }
    }
}
