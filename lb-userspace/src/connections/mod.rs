//! Decides which connections and UDP flows this node ends. It does no I/O, and reads no clock.
//!
//! ```text
//! applied services, ownership, excluded nodes ─► Inputs ─┐
//! ticks, gained addresses, check results ──────► Event ──┴─► ConnectionRules::step ─► Ending
//! ```
//!
//! A wrong decision breaks a healthy connection, so each rule waits until a failure is certain. The
//! simulation in `src/tests/ownership` runs the rules with the real failure detector.

mod dead_nodes;
mod failed_backends;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_group::ownership::Ownership;
use lb_model::DesiredState;
use lb_node::{
    compile::image::MapImage,
    datapath::{DeadNode, FailedBackendsByService, NodesDroppingDatagrams},
};

use self::{dead_nodes::DeadNodeRules, failed_backends::FailedBackendRules};
use crate::{health::EndpointKey, membership::ExcludedNodes};

/// The state of the node, as the maps and the announcements have it.
pub(crate) struct Inputs<'a> {
    pub(crate) desired: &'a DesiredState,
    pub(crate) maps: &'a MapImage,
    pub(crate) ownership: &'a Ownership,
    pub(crate) excluded_nodes: &'a ExcludedNodes,
    /// Returns the addresses of a node's host.
    pub(crate) list_host_addresses: &'a dyn Fn(&str) -> Vec<IpAddr>,
    /// The frontends of the Kubernetes API server, if this agent serves its address.
    pub(crate) api_server_frontends: Vec<SocketAddr>,
}

/// Something that has happened since the last step.
#[derive(Debug)]
pub(crate) enum Event {
    /// A second has passed.
    Tick,
    /// This node has gained addresses, and with them the connections of other nodes.
    AddressesGained,
    /// This node has put these floating addresses on its interfaces. Each comes with whether the previous
    /// owner can still reach the clients without it.
    FloatingAddressesGained(BTreeMap<IpAddr, bool>),
    /// Health checks have passed or failed, and the maps reflect that.
    ChecksEnded(Vec<(EndpointKey, bool)>),
    /// The present set of nodes that would drop forwarded datagrams.
    DeadEndsListed(NodesDroppingDatagrams),
    /// The host no longer has these addresses.
    SnatAddressesLost(BTreeSet<IpAddr>),
}

/// Work that ends connections or flows. A removed UDP flow starts anew with its next datagram.
#[derive(Debug)]
pub(crate) enum Ending {
    /// After the delay, resets the connections that depend on the node with this name.
    ResetThroughNode(String, DeadNode, Duration),
    /// Provokes an ACK from a few clients of that node. It ends nothing, but shows whether the LAN works.
    ProbeClientsOfNode(DeadNode),
    ResetToBackends(FailedBackendsByService),
    /// Aborts the sockets of this node's processes that are connected to these backends.
    AbortSocketsToBackends(FailedBackendsByService),
    /// Aborts the sockets that have connected to these frontends before Naru could translate them.
    AbortSocketsToFrontends(Vec<SocketAddr>),
    RemoveUdpFlowsToBackends(FailedBackendsByService),
    RemoveDatagramFlowsToNodes(NodesDroppingDatagrams),
    RemoveDatagramFlowsFromSources(BTreeSet<IpAddr>),
    /// Removes the UDP flows that the host has masqueraded to these addresses while another host had them.
    RemoveMasqueradedUdpFlows(BTreeSet<IpAddr>),
}

/// The rules that end connections, with their memory of what has been ended.
#[derive(Default)]
pub(crate) struct ConnectionRules {
    dead_nodes: DeadNodeRules,
    failed_backends: FailedBackendRules,
    dead_ends: NodesDroppingDatagrams,
}

impl ConnectionRules {
    /// Returns the connections and flows to end after `event`.
    pub(crate) fn step(&mut self, inputs: &Inputs<'_>, event: Event, now: Instant) -> Vec<Ending> {
        match event {
            Event::Tick => {
                let mut endings = self.dead_nodes.end_connections(inputs, now);
                endings.extend(self.failed_backends.rescan_if_due(inputs, now));
                endings
            }
            Event::AddressesGained => Vec::from_iter(self.failed_backends.start_scans(inputs, now)),
            Event::FloatingAddressesGained(gained) => {
                let mut endings = dead_nodes::reset_through_stranded_owners(inputs, &gained);
                let addresses = BTreeSet::from_iter(gained.into_keys());
                endings.extend(
                    (!addresses.is_empty()).then_some(Ending::RemoveMasqueradedUdpFlows(addresses)),
                );
                endings
            }
            Event::ChecksEnded(results) => {
                self.failed_backends.record_results(inputs, &results, now)
            }
            Event::DeadEndsListed(dead_ends) => {
                let is_news = !dead_ends.is_subset(&self.dead_ends);
                self.dead_ends = dead_ends;
                Vec::from_iter(
                    is_news.then(|| Ending::RemoveDatagramFlowsToNodes(self.dead_ends.clone())),
                )
            }
            Event::SnatAddressesLost(lost) => Vec::from_iter(
                (!lost.is_empty()).then_some(Ending::RemoveDatagramFlowsFromSources(lost)),
            ),
        }
    }
}

#[cfg(test)]
mod tests;
