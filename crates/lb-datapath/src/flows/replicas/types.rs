//! The types of replicas, which are flow entries and session affinities in a form that another node can
//! use, and the snapshot of services that translates between them and map entries.

use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use lb_common::{
    Addr, AddressRoles, FlowState, Frontend, FrontendMapValue, NodePortState, Port, Protocol,
    SlotTable, Tuple, affinity_link::ServiceBackend, port_range::PortRanges,
};
use lb_compile::image::BackendTable;

use crate::{Flows, maps::clock::duration_to_ticks};

/// An entry of the flow table or of the session affinity map, independent of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replica {
    /// A flow entry.
    Flow(FlowReplica),
    /// A client's session affinity.
    Affinity(AffinityReplica),
}

/// A flow entry, independent of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowReplica {
    /// The tuple as sent by the client.
    pub tuple: Tuple,
    /// The address and port of the backend. The port is 0 if the backend serves a port range.
    pub backend: (Addr, Port),
    /// The way in which the exporting node reaches the backend.
    pub forwarding_path: FlowForwardingPath,
    /// The flow's connection tracking state.
    pub state: FlowState,
    /// The time since the flow's last packet, in ticks of about a second.
    pub idle_ticks: u32,
}

/// The way in which a node forwards a flow to its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowForwardingPath {
    /// The backend is on the node itself.
    Local,
    /// The flow is forwarded by DSR to the node with this address.
    Dsr(Addr),
    /// The flow is source-NATed to the VIP and this port. Any node that takes over the VIP can keep
    /// forwarding it.
    VipSnat(Port),
    /// The flow is source-NATed to an address of the node, so only that node can keep forwarding it.
    NodeSnat,
}

/// A client's session affinity, independent of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AffinityReplica {
    /// A frontend of the service. If the backend serves a port range (its port is 0), the frontend has
    /// the first port of that range.
    pub frontend: Frontend,
    /// The client's address.
    pub client: Addr,
    /// The address and port of the backend.
    pub backend: (Addr, Port),
    /// The time until the affinity expires, in ticks of about a second.
    pub ticks_left: u32,
}

impl Replica {
    /// Returns the VIP that the client connects to.
    pub const fn vip(&self) -> Addr {
        match self {
            Self::Flow(flow) => flow.tuple.dst,
            Self::Affinity(affinity) => affinity.frontend.addr,
        }
    }

    /// Returns this flow entry or session affinity with `time` added to its idle time, or `None` if it
    /// has expired by then.
    pub fn with_added_idle_time(mut self, time: Duration) -> Option<Self> {
        let ticks = duration_to_ticks(time);
        match &mut self {
            Self::Flow(flow) => {
                flow.idle_ticks = flow.idle_ticks.saturating_add(ticks);
                (flow.idle_ticks <= flow.state.idle_timeout_ticks(flow.is_tcp())).then_some(self)
            }
            Self::Affinity(affinity) => {
                affinity.ticks_left = affinity.ticks_left.checked_sub(ticks)?;
                Some(self)
            }
        }
    }
}

impl FlowReplica {
    pub(crate) const fn is_tcp(&self) -> bool {
        self.tuple.protocol == Protocol::Tcp as u8
    }
}

/// The frontends and backends in the BPF maps at one time. Snapshots share their unchanged entries, so
/// a clone is cheap, and comparing two takes time proportional to their differences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSnapshot {
    pub(crate) addresses: OrdMap<Addr, AddressRoles>,
    pub(crate) frontends: OrdMap<Frontend, FrontendMapValue>,
    pub(crate) node_ports: OrdMap<Frontend, NodePortState>,
    pub(crate) port_ranges: OrdMap<Frontend, PortRanges>,
    pub(super) slot_tables: OrdMap<u32, SlotTable>,
    pub(crate) backends: BackendTable,
    pub(crate) backends_kept_for_affinities: OrdSet<ServiceBackend>,
}

impl ServiceSnapshot {
    /// Returns whether the entry of `addr` in the `ADDRESSES` map has the flag `role`.
    pub fn has_role(&self, addr: Addr, role: AddressRoles) -> bool {
        let roles = self.addresses.get(&addr);
        roles.is_some_and(|roles| roles.contains(role))
    }
}

impl Flows<'_> {
    /// Returns the frontends and backends that are in the maps now.
    pub fn snapshot_services(&self) -> ServiceSnapshot {
        ServiceSnapshot {
            addresses: self.services.mirrored_maps.addresses.entries.clone(),
            frontends: self.services.mirrored_maps.frontends.entries.clone(),
            node_ports: self.services.mirrored_maps.node_ports.entries.clone(),
            port_ranges: self.services.mirrored_maps.port_ranges.entries.clone(),
            slot_tables: self.services.cached_map_state.lookup_table_by_index.clone(),
            backends: self.services.cached_map_state.backends.clone(),
            backends_kept_for_affinities: (self.services.last_applied_map_contents())
                .map(|image| image.backends_kept_for_affinities.clone())
                .unwrap_or_default(),
        }
    }
}
