//! The faults for which failover is measured, and the recovery from each.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::error::Result;

/// A fault to inject into one node of a cluster, usually the node that owns the VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The node loses power.
    NodeOff,
    /// The node's agent gets SIGKILL.
    AgentKilled,
    /// The node's agent gets SIGTERM.
    AgentStopped,
    /// The node's agent gets SIGSTOP, while its kernel keeps forwarding.
    AgentPaused,
    /// The node hangs with its links up.
    NodeFrozen,
    /// The node's cable is unplugged.
    CableUnplugged,
    /// The LAN is partitioned, with the node and the last client on one side.
    Partition,
    /// A previously absent node joins the cluster.
    NodeAdded,
    /// The wall clock of the node's agent jumps one hour ahead.
    ClockAhead,
    /// The wall clock of the node's agent jumps one hour back.
    ClockBack,
}

impl Fault {
    /// All faults, in the order in which `bench/failover.md` lists them.
    pub const ALL: [Self; 10] = [
        Self::NodeOff,
        Self::AgentKilled,
        Self::AgentStopped,
        Self::AgentPaused,
        Self::NodeFrozen,
        Self::CableUnplugged,
        Self::Partition,
        Self::NodeAdded,
        Self::ClockAhead,
        Self::ClockBack,
    ];

    /// Returns the fault's name on the command line.
    pub fn name(self) -> &'static str {
        self.name_and_descriptions().0
    }

    /// Returns human-readable descriptions of the fault and of the recovery from it.
    pub fn descriptions(self) -> [&'static str; 2] {
        self.name_and_descriptions().1
    }

    fn name_and_descriptions(self) -> (&'static str, [&'static str; 2]) {
        match self {
            Self::NodeOff => ("node-off", ["node switched off", "switched on again"]),
            Self::AgentKilled => ("agent-killed", ["agent killed", "started again"]),
            Self::AgentStopped => ("agent-stopped", ["agent stopped cleanly", "started again"]),
            Self::AgentPaused => ("agent-paused", ["agent paused", "resumed after 10 s"]),
            Self::NodeFrozen => ("node-frozen", ["node hangs", "goes on after 10 s"]),
            Self::CableUnplugged => ("cable-cut", ["cable pulled", "plugged in again"]),
            Self::Partition => ("split", ["LAN split in two", "united"]),
            Self::NodeAdded => ("node-added", ["node added", "removed as planned"]),
            Self::ClockAhead => ("clock-ahead", ["clock jumps 1 h ahead", "and back"]),
            Self::ClockBack => ("clock-back", ["clock jumps 1 h back", "and forward again"]),
        }
    }

    /// Returns the minimum time between injecting the fault and reverting it.
    pub fn min_duration(self) -> Duration {
        match self {
            Self::AgentPaused | Self::NodeFrozen => Duration::from_secs(10),
            _ => Duration::ZERO,
        }
    }

    /// Injects this fault into `node`.
    pub fn inject(self, cluster: &Cluster, node: &str) -> Result<()> {
        match self {
            Self::NodeOff => cluster.power_off(node),
            Self::AgentKilled => cluster.agent(node)?.kill(),
            Self::AgentStopped => cluster.agent(node)?.stop(),
            Self::AgentPaused => cluster.agent(node)?.pause(),
            Self::NodeFrozen => cluster.freeze_node(node),
            Self::CableUnplugged => cluster.unplug_cable(node),
            Self::Partition => cluster.partition_node(node),
            Self::NodeAdded => cluster.add_node(node),
            Self::ClockAhead => cluster.set_clock_offset(node, 3600),
            Self::ClockBack => cluster.set_clock_offset(node, -3600),
        }
    }

    /// Reverts this fault on `node`.
    pub fn revert(self, cluster: &Cluster, node: &str) -> Result<()> {
        match self {
            Self::NodeOff => cluster.power_on(node),
            Self::AgentKilled | Self::AgentStopped => cluster.agent(node)?.restart(),
            Self::AgentPaused => cluster.agent(node)?.resume(),
            Self::NodeFrozen => cluster.thaw_node(node),
            Self::CableUnplugged => cluster.replug_cable(node),
            Self::Partition => cluster.heal_partition(node),
            Self::NodeAdded => cluster.remove_node(node),
            Self::ClockAhead | Self::ClockBack => cluster.set_clock_offset(node, 0),
        }
    }
}
