//! Draws a sequence of faults from a seed.

use std::{fmt, time::Duration};

use fastrand::Rng;
use naru_lab::{PacketLoss, Topology};

pub const CLIENT: &str = "client";
const GOSSIP_PORT: u16 = 7947;

/// The size and the settings of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Layout {
    pub node_count: u8,
    pub fast_heartbeat: bool,
}

/// The faults of one seed, and the cluster that they are meant for.
pub struct Sequence {
    pub seed: u64,
    pub layout: Layout,
    /// The faults, ordered by their start. They may overlap.
    pub faults: Vec<TimedFault>,
}

pub struct TimedFault {
    /// The time from the start of the traffic to the start of the fault.
    pub start: Duration,
    pub duration: Duration,
    pub fault: Fault,
}

pub enum Fault {
    Node(String, NodeFault),
    /// The switch drops packets. A partition is the loss of all packets between two groups.
    Loss(PacketLoss),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFault {
    AgentPaused,
    AgentKilled,
    AgentStopped,
    CablePulled,
    PoweredOff,
    /// The node gets another address and keeps it, so this fault has no duration.
    AddressChanged,
}

// === impl Layout ===

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let heartbeat = if self.fast_heartbeat {
            "10 ms"
        } else {
            "default"
        };
        write!(f, "{} nodes, {heartbeat} heartbeat", self.node_count)
    }
}

// === impl Sequence ===

impl Sequence {
    /// Draws one to four faults. Consecutive seeds cycle through the six layouts.
    pub fn draw(seed: u64) -> Self {
        let layout = Layout {
            node_count: 2 + (seed % 3) as u8,
            fast_heartbeat: seed % 6 >= 3,
        };
        let nodes = Topology::with_node_count(layout.node_count).nodes;
        let nodes: Vec<String> = nodes.into_iter().map(|node| node.name).collect();
        let mut rng = Rng::with_seed(seed);
        let fault_count = [1, 2, 2, 3, 3, 4][rng.u8(..6) as usize];
        let mut faults: Vec<TimedFault> = Vec::new();
        while faults.len() < fault_count {
            let fault = draw_fault(&mut rng, &nodes);
            // Short faults end while they are being detected, and long ones after every reaction.
            let duration_ms = match rng.u8(..4) {
                0 => rng.u64(30..300),
                1 => rng.u64(300..900),
                _ => rng.u64(900..2200),
            };
            if !faults.iter().any(|other| other.fault.excludes(&fault)) {
                faults.push(TimedFault {
                    start: Duration::from_millis(rng.u64(1000..2200)),
                    duration: Duration::from_millis(duration_ms),
                    fault,
                });
            }
        }
        faults.sort_by_key(|fault| fault.start);
        Self {
            seed,
            layout,
            faults,
        }
    }
}

fn draw_fault(rng: &mut Rng, nodes: &[String]) -> Fault {
    let mut nodes = nodes.to_vec();
    rng.shuffle(&mut nodes);
    let on_node = |fault| Fault::Node(nodes[0].clone(), fault);
    // Faults that restart an agent are rarer, because a start costs much CPU time.
    match rng.u8(..24) {
        0..4 => on_node(NodeFault::AgentPaused),
        4..6 => on_node(NodeFault::AgentKilled),
        6..8 => on_node(NodeFault::AgentStopped),
        8..11 => on_node(NodeFault::CablePulled),
        11 => on_node(NodeFault::PoweredOff),
        12..14 => on_node(NodeFault::AddressChanged),
        14..17 => Fault::Loss(draw_partition(rng, nodes)),
        _ => Fault::Loss(draw_loss(rng, nodes)),
    }
}

/// Splits the shuffled nodes into two sides, with the client on one of them, or isolates every
/// machine, as a failed switch does.
fn draw_partition(rng: &mut Rng, mut machines: Vec<String>) -> PacketLoss {
    let split_at = usize::from(rng.u8(1..machines.len() as u8));
    machines.push(CLIENT.to_owned());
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
fn draw_loss(rng: &mut Rng, mut machines: Vec<String>) -> PacketLoss {
    machines.push(CLIENT.to_owned());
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
        percent: [20, 50, 80, 100, 100, 100][rng.u8(..6) as usize],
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
            Self::Node(node, fault) => write!(f, "{node} {fault:?}"),
            Self::Loss(loss) => write!(
                f,
                "{} % of {} lost {} {} {}",
                loss.percent,
                loss.udp_port.map_or("all frames", |_| "gossip"),
                loss.senders.join("+"),
                if loss.both_ways { "<->" } else { "->" },
                loss.receivers.join("+"),
            ),
        }
    }
}
