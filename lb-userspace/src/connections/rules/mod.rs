//! Decides which connections and UDP flows this node ends. It does no I/O, and reads no clock.
//!
//! ```text
//! applied services, ownership, excluded nodes ─► Inputs ─┐
//! ticks, gained addresses, check results ──────► Event ──┴─► ConnectionRules::step ─► FlowFailures, Ending
//! ```
//!
//! The failures are state, from which `decide_fate` concludes what becomes of each flow entry.
//!
//! A wrong decision breaks a healthy connection, so each rule waits until a failure is certain. The
//! simulation in `tests/simulation` runs the rules with the real failure detector.

mod dead_nodes;
mod failed_backends;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::Addr;
use lb_compile::{
    flow_failures::{DeadNode, FailedBackendsByService, FlowFailures, NodesDroppingDatagrams},
    image::MapImage,
};
use lb_gossip::ExcludedNodes;
use lb_group::ownership::Ownership;
use lb_health::EndpointKey;
use lb_model::DesiredState;

use self::{dead_nodes::DeadNodeRules, failed_backends::FailedBackendRules};

/// Time for which a lost SNAT address counts as a failure. No flow gets that address any more.
const LOST_ADDRESS_MEMORY: Duration = Duration::from_secs(30);

/// The state of the node, as the maps and the announcements have it.
pub(crate) struct Inputs<'a> {
    pub(crate) desired: &'a DesiredState,
    pub(crate) maps: &'a MapImage,
    pub(crate) ownership: &'a Ownership,
    pub(crate) excluded_nodes: &'a ExcludedNodes,
    /// The VIPs that another node serves while this one has no carrier towards their backends.
    pub(crate) unplugged_vips: &'a BTreeSet<IpAddr>,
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
    /// This node has put these floating addresses on its interfaces. Each comes with whether the previous
    /// owner can still reach the clients without it.
    FloatingAddressesGained(BTreeMap<IpAddr, bool>),
    /// These floating addresses are no longer on this node's interfaces.
    FloatingAddressesLost(BTreeSet<IpAddr>),
    /// Health checks have passed or failed, and the maps reflect that.
    ChecksEnded(Vec<(EndpointKey, bool)>),
    /// The present set of nodes that would drop forwarded datagrams.
    DeadEndsListed(NodesDroppingDatagrams),
    /// The host no longer has these addresses.
    SnatAddressesLost(BTreeSet<IpAddr>),
}

/// Work outside the flow table that helps to end connections or flows.
#[derive(Debug)]
pub(crate) enum Ending {
    /// Provokes an ACK from a few clients of each dead node. It ends nothing, but shows whether the LAN works.
    ProbeClientsOfNodes(Vec<DeadNode>),
    /// Aborts the sockets of this node's processes that are connected to these backends.
    AbortSocketsToBackends(FailedBackendsByService),
    /// Aborts the sockets that have connected to these frontends before Naru could translate them.
    AbortSocketsToFrontends(Vec<SocketAddr>),
    /// Removes the UDP flows for which the host has decided on masquerading before these addresses moved.
    RemoveUdpFlowsOfHost {
        addresses: BTreeSet<IpAddr>,
        are_local: bool,
    },
}

/// The rules that say which failures are certain enough to end connections.
#[derive(Default)]
pub(crate) struct ConnectionRules {
    dead_nodes: DeadNodeRules,
    failed_backends: FailedBackendRules,
    lost_at_by_snat_address: BTreeMap<Addr, Instant>,
    failures: FlowFailures,
}

impl ConnectionRules {
    /// Updates the failures after `event`, and returns the further work.
    pub(crate) fn step(&mut self, inputs: &Inputs<'_>, event: Event, now: Instant) -> Vec<Ending> {
        let mut endings = Vec::new();
        match event {
            Event::Tick => endings.extend(dead_nodes::probe_clients_if_isolated(inputs)),
            Event::FloatingAddressesGained(gained) => {
                self.dead_nodes.record_stranded_owners(&gained, now);
                let addresses = BTreeSet::from_iter(gained.into_keys());
                endings.extend(
                    (!addresses.is_empty()).then_some(Ending::RemoveUdpFlowsOfHost {
                        addresses,
                        are_local: true,
                    }),
                );
            }
            Event::FloatingAddressesLost(addresses) => {
                endings.push(Ending::RemoveUdpFlowsOfHost {
                    addresses,
                    are_local: false,
                });
            }
            Event::ChecksEnded(results) => {
                endings = self.failed_backends.record_results(inputs, &results);
            }
            Event::DeadEndsListed(dead_ends) => self.failures.dead_ends = dead_ends,
            Event::SnatAddressesLost(lost) => {
                self.lost_at_by_snat_address
                    .extend(lost.into_iter().map(|ip| (Addr::from(ip), now)));
            }
        }
        self.lost_at_by_snat_address.retain(|address, lost_at| {
            let mut devices = inputs.maps.devices.values();
            now < *lost_at + LOST_ADDRESS_MEMORY
                && !devices.any(|device| device.snat_source(address).addr == *address)
                && !inputs
                    .maps
                    .list_route_sources()
                    .any(|source| source == *address)
        });
        self.failures.lost_snat_addresses = self.lost_at_by_snat_address.keys().copied().collect();
        self.failures.dead_nodes = self.dead_nodes.list_dead_nodes(inputs, now);
        self.failures.unplugged_vips = self.dead_nodes.list_unplugged_vips(inputs, now);
        self.failures.failed_backends = self.failed_backends.list_failed_backends(inputs);
        endings
    }

    /// Returns the failures as of the last step.
    pub(crate) const fn failures(&self) -> &FlowFailures {
        &self.failures
    }
}

#[cfg(test)]
mod tests;
