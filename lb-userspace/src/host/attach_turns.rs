//! Keeps the nodes from resetting their network cards at the same moment.
//!
//! With some drivers, the first attachment of native XDP takes the link down. All nodes would attach at
//! once when a DaemonSet starts, or when a new backend is reached through a further interface. So each
//! node attaches only in its own slot of wall-clock time. This needs no communication, because the
//! nodes may not have discovered each other yet.
//!
//! The turns are dealt out in the order of the node names. For its uplink, the agent waits before
//! it serves anything. For any other interface it keeps running, and the backends behind that
//! interface get no connections meanwhile. A single node and a link without a carrier do not wait.

use std::time::{Duration, SystemTime};

use lb_datapath::DriverWithResetOnXdpAttach;
use lb_linux::net::Link;
use lb_model::DesiredState;

use crate::options::{Options, StaggerAttach};

/// The length of the time slot in which one node attaches native XDP while the others wait.
const TURN_LENGTH: Duration = Duration::from_secs(10);
/// The first part of a node's time slot, in which it may attach native XDP. The rest of the slot lets
/// its link come back up before the next node attaches.
const ATTACH_WINDOW: Duration = Duration::from_secs(4);
/// The largest number of time slots for attaching, which limits the wait. In a larger cluster, nodes
/// share a slot.
const MAX_TURNS: usize = 4;

/// The recurring time slot in which a node may attach native XDP, so that the nodes do not reset their
/// links at once. The cycle of slots starts at the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct XdpAttachTimeSlot {
    index: u32,
    slots_per_cycle: u32,
}

impl XdpAttachTimeSlot {
    /// Returns the time slot of [`Self::find_for_link`], unless the interface has the programs of a previous
    /// agent. Waiting would then interrupt its traffic.
    pub(crate) fn find_for_first_attachment(
        options: &Options,
        desired: Option<&DesiredState>,
        link: &Link,
    ) -> Option<Self> {
        let is_inherited = options
            .datapath
            .has_pinned_tc_ingress_on_interface(link.index);
        Self::find_for_link(options, desired, link).filter(|_| !is_inherited)
    }

    /// Returns the time slot that this node must await before it attaches native XDP to `link`, so that
    /// the nodes do not reset their links at once. Returns `None` if no wait is needed: attaching does
    /// not disturb the link, or there are no other nodes.
    pub(crate) fn find_for_link(
        options: &Options,
        desired: Option<&DesiredState>,
        link: &Link,
    ) -> Option<Self> {
        if !link.carrier {
            return None;
        }
        let must_wait = match options.stagger_attach {
            StaggerAttach::Auto => DriverWithResetOnXdpAttach::find(&link.card.driver).is_some(),
            StaggerAttach::Always => true,
            StaggerAttach::Never => false,
        };
        if !must_wait {
            return None;
        }
        let nodes = desired.iter().flat_map(|desired| desired.nodes.keys());
        let nodes: Vec<&str> = nodes.map(String::as_str).collect();
        Self::assign_to_node(&options.node_name, &nodes, options.gossip.is_some())
    }

    /// Returns the time slot in which the node `name` may attach its XDP program, by its position among
    /// the sorted `nodes`. Returns `None` if there are no other nodes.
    fn assign_to_node(name: &str, nodes: &[&str], has_gossip: bool) -> Option<Self> {
        let (position, count) = match nodes.contains(&name) {
            true if nodes.len() == 1 => return None,
            true => (
                nodes.iter().filter(|other| **other < name).count(),
                nodes.len().min(MAX_TURNS),
            ),
            // The other nodes are unknown. The sum differs for names that end in consecutive digits.
            false if has_gossip => (name.bytes().map(usize::from).sum(), MAX_TURNS),
            false => return None,
        };
        Some(Self {
            index: (position % count) as u32,
            slots_per_cycle: count as u32,
        })
    }

    /// Returns whether the node's time slot for attaching native XDP has just begun, so that it may
    /// attach now.
    pub(crate) fn may_attach_now(self) -> bool {
        self.measure_time_since_slot_start(SystemTime::now()) < ATTACH_WINDOW
    }

    /// Returns how long a starting agent must wait from `now` for its time slot to attach native XDP.
    /// The delay is zero only in the first half of [`ATTACH_WINDOW`], because the agent needs the
    /// second half to fill the BPF maps.
    pub(crate) fn compute_startup_delay(self, now: SystemTime) -> Duration {
        match self.measure_time_since_slot_start(now) {
            elapsed if elapsed < ATTACH_WINDOW / 2 => Duration::ZERO,
            elapsed => (TURN_LENGTH * self.slots_per_cycle).saturating_sub(elapsed),
        }
    }

    /// Returns the message for the log and `naru status` while `interface` waits for this turn.
    pub(crate) fn describe_wait(self, interface: &str) -> String {
        format!(
            "{interface}: attaching native XDP resets the link, so this node waits for its turn, \
             which comes every {} s (--stagger-attach never attaches at once)",
            (TURN_LENGTH * self.slots_per_cycle).as_secs()
        )
    }

    fn measure_time_since_slot_start(self, now: SystemTime) -> Duration {
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH);
        let shifted =
            since_epoch.unwrap_or_default() + TURN_LENGTH * (self.slots_per_cycle - self.index);
        let cycle = TURN_LENGTH * self.slots_per_cycle;
        Duration::from_millis((shifted.as_millis() % cycle.as_millis()) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_to_four_nodes_attach_at_least_six_seconds_apart_whenever_they_start() {
        let names = ["nuc01", "nuc02", "nuc03", "nuc04"];
        // Without a list of nodes, the names alone decide.
        for (count, known) in [(2, 2), (3, 3), (4, 4), (4, 0)] {
            let mut attach_times = Vec::new();
            for name in &names[..count] {
                let turn = XdpAttachTimeSlot::assign_to_node(name, &names[..known], true).unwrap();
                for start in (0..100).map(|step| Duration::from_millis(step * 700)) {
                    let now = SystemTime::UNIX_EPOCH + start;
                    let delay = turn.compute_startup_delay(now);
                    assert!(delay <= Duration::from_secs(38), "{delay:?}");
                    assert!(turn.measure_time_since_slot_start(now + delay) < ATTACH_WINDOW);
                    attach_times.push((name, start + delay));
                }
            }
            for (name, time) in &attach_times {
                let mut others = attach_times.iter().filter(|(other, _)| other != name);
                assert!(others.all(|(_, other)| other.abs_diff(*time).as_secs() >= 6));
            }
        }
    }

    #[test]
    fn a_large_cluster_is_divided_evenly() {
        let names: Vec<String> = (0..100).map(|number| format!("node{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut nodes_per_turn = [0; MAX_TURNS];
        for name in &names {
            let turn = XdpAttachTimeSlot::assign_to_node(name, &names, true).unwrap();
            nodes_per_turn[turn.index as usize] += 1;
        }
        assert_eq!(nodes_per_turn, [25; MAX_TURNS]);
    }

    #[test]
    fn a_single_node_does_not_wait() {
        assert_eq!(
            XdpAttachTimeSlot::assign_to_node("nuc01", &["nuc01"], true),
            None
        );
        assert_eq!(XdpAttachTimeSlot::assign_to_node("nuc01", &[], false), None);
    }
}
