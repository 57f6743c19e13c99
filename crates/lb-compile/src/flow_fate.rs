//! Decides whether a tracked flow may stay on its backend. Does no I/O.
//!
//! A flow entry names a backend, and services with the same endpoint share that backend. The programs
//! therefore see only whether any service still has it. The rules here look at the flow's own service, and at
//! the present failures.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use lb_common::{Addr, Backend, BackendId, FlowOrigin, Frontend, Port, Protocol};
use lb_model::{Endpoint, EndpointCondition, PersistentMap, Service, ServiceName};

use super::{
    flow_failures::FlowFailures,
    image::{self, BackendTable, MapImage},
};

/// The services as the maps have them.
#[derive(Clone, Debug, Default)]
pub struct AppliedServices {
    /// The services from which `image` was compiled.
    pub services: PersistentMap<ServiceName, Service>,
    /// The contents of the maps.
    pub image: MapImage,
    /// The backends of `image`, and those that have been removed.
    pub backends: BackendTable,
    /// The default of [`Service::lets_removed_endpoints_finish`].
    pub lets_removed_endpoints_finish: bool,
    /// The frontends that peers do not have.
    pub frontends_missing_on_peers: MissingFrontends,
    /// The failures that end flows.
    pub failures: FlowFailures,
}

/// Maps a frontend and the address of a peer that lacks it to the peer's frontends that overlap it, as a
/// port range does with one of its ports.
pub type MissingFrontends = BTreeMap<(lb_model::Frontend, IpAddr), Vec<lb_model::Frontend>>;

/// The parts of a flow entry that decide its fate.
#[derive(Clone, Copy, Debug)]
pub struct TrackedFlow {
    /// The kind of the flow's client.
    pub origin: FlowOrigin,
    /// The address, port and protocol that the client has asked for.
    pub destination: Frontend,
    /// The index that the flow's service had when the flow began.
    pub service_index: u32,
    /// The backend that the entry names.
    pub backend: BackendId,
    /// The destination after NAT, or `None` for a flow that is forwarded unchanged.
    pub translated_destination: Option<SocketAddr>,
    /// The address that replaces the client's.
    pub snat_address: Option<Addr>,
    /// The other node to which the flow is forwarded in place of a backend.
    pub serving_node: Option<Addr>,
    /// Whether the flow is open, and past its handshake.
    pub is_established: bool,
}

/// The action that a flow entry needs after its service has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowFate<'a> {
    /// The entry needs no change. If its backend is gone, the programs end the flow themselves.
    Stays,
    /// A TCP connection stays on this endpoint, which takes no new ones and may have been removed.
    Finishes(&'a ServiceName, SocketAddr),
    /// A TCP connection is reset, and any other flow starts anew with its next packet.
    Ends,
    /// The flow ends as with [`Self::Ends`], because of a failure: of the node with this name, or else of its
    /// backend or its path.
    Fails(Option<&'a str>),
    /// The connection goes on to the same server, whose backend now has this ID.
    Rebinds(BackendId),
}

impl AppliedServices {
    /// Decides the fate of `flow`, which must be older than this snapshot. A younger one may have an
    /// endpoint that was added since.
    pub fn decide_fate(&self, flow: &TrackedFlow) -> FlowFate<'_> {
        let is_tcp = flow.destination.protocol == Protocol::Tcp as u8;
        let is_internal = flow.origin != FlowOrigin::External;
        // An internal client's connection outlives its Service, as it does with kube-proxy. It then counts
        // as one to the pod's own address, which no later Service resets by merely existing.
        let is_detached = flow.backend == BackendId::POD_IP;
        let entry = self.backends.get(flow.backend.index());
        let entry = entry.filter(|backend| backend.has_id(flow.backend));
        if let Some(fate) = self.find_failure(flow, entry) {
            return fate;
        }
        let backend = entry.filter(|backend| backend.exists_with_id(flow.backend));
        let server = entry.map(address_of).or(flow.translated_destination);
        let Some(server) = server.filter(|_| match is_detached {
            true => is_internal && is_tcp && server != Some(address_of_frontend(&flow.destination)),
            false => flow.backend.index() != 0,
        }) else {
            return FlowFate::Stays;
        };
        let Some((name, service)) = self.find_service(flow, server) else {
            return match (is_internal && !is_detached, is_tcp) {
                (false, _) => FlowFate::Stays,
                (true, true) => FlowFate::Rebinds(BackendId::POD_IP),
                (true, false) => FlowFate::Ends,
            };
        };
        let Some((address, endpoint)) = find_endpoint(service, server) else {
            let may_finish = (service.lets_removed_endpoints_finish)
                .unwrap_or(self.lets_removed_endpoints_finish);
            let is_forwarded =
                backend.is_some() || is_detached || is_tcp && self.lets_removed_endpoints_finish;
            // The endpoints of a Service that is created again arrive after it.
            let awaits_endpoints = is_detached && service.endpoints.is_empty();
            return match is_forwarded && !(is_tcp && may_finish) && !awaits_endpoints {
                true => FlowFate::Ends,
                false => FlowFate::Stays,
            };
        };
        let is_unhealthy = endpoint.condition == EndpointCondition::Unhealthy;
        match backend {
            None if is_internal && is_tcp => self.find_successor(flow, address),
            Some(backend) if self.is_dropped_by_peer(flow, service, backend) => FlowFate::Ends,
            Some(backend)
                if is_unhealthy
                    && flow.destination.protocol == Protocol::Udp as u8
                    && backend.is_healthy_with_id(flow.backend) =>
            {
                FlowFate::Ends
            }
            Some(_) if is_tcp && endpoint.is_finishing() => FlowFate::Finishes(name, address),
            _ => FlowFate::Stays,
        }
    }

    /// Returns the fate of a flow that a failure ends. A connection waits for a node for longer than a datagram
    /// flow, which loses nothing by starting anew.
    fn find_failure(&self, flow: &TrackedFlow, backend: Option<&Backend>) -> Option<FlowFate<'_>> {
        let (failures, vip) = (&self.failures, flow.destination.addr);
        if flow.destination.protocol != Protocol::Tcp as u8 {
            let has_failed = flow
                .serving_node
                .is_some_and(|node| failures.dead_ends.contains(vip, node))
                || flow
                    .snat_address
                    .is_some_and(|source| failures.lost_snat_addresses.contains(&source));
            return has_failed.then_some(FlowFate::Fails(None));
        }
        if !flow.is_established {
            return None;
        }
        let failed = failures.failed_backends.get(&flow.service_index);
        let is_unplugged = failures.unplugged_vips.contains(&vip)
            && flow.origin == FlowOrigin::External
            && flow.snat_address.is_some_and(|source| source != vip);
        if is_unplugged
            || failed.is_some_and(|failed| failed.has_connection(flow.serving_node, backend))
        {
            return Some(FlowFate::Fails(None));
        }
        let mut dead_nodes = failures
            .dead_nodes
            .iter()
            .filter(|_| flow.origin == FlowOrigin::External);
        let node = dead_nodes.find(|node| node.has_connection(vip, flow.serving_node, backend))?;
        Some(FlowFate::Fails(Some(&node.name)))
    }

    /// Returns the service of a flow to `server`. That is the one with the flow's destination, unless the
    /// one under which it began still has a claim to it.
    fn find_service(
        &self,
        flow: &TrackedFlow,
        server: SocketAddr,
    ) -> Option<(&ServiceName, &Service)> {
        let image = &self.image;
        let look_up = |index| {
            self.services
                .get_key_value(image.service_names.get(&index)?)
        };
        let index = match flow.origin {
            FlowOrigin::External => {
                (image.lookup_frontend(&flow.destination)).map(|entry| entry.service_index())
            }
            _ => image::lookup_frontend(
                &image.socket_lb_frontends,
                &image.port_ranges,
                &flow.destination,
            ),
        };
        let original = look_up(flow.service_index).filter(|(_, service)| {
            // A connected UDP socket keeps its first backend as the destination of later flows.
            let is_from_socket = index.is_none()
                && flow.destination.protocol == Protocol::Udp as u8
                && is_socket_destination(flow, service);
            // A port range keeps its connections when one of its ports becomes a service.
            let is_in_range = || {
                let mut ranges = service.frontends_except_node_port();
                ranges.any(|range| range.is_range() && covers_destination(range, &flow.destination))
            };
            index != Some(flow.service_index)
                && (is_from_socket || is_in_range())
                && find_endpoint(service, server).is_some()
        });
        original.or_else(|| look_up(index?))
    }

    /// Returns whether a flow goes by DSR to a peer that lacks its frontend.
    fn is_dropped_by_peer(&self, flow: &TrackedFlow, service: &Service, backend: &Backend) -> bool {
        let (missing, peer) = (
            &self.frontends_missing_on_peers,
            backend.dsr_node_addr.to_ip(),
        );
        let mut frontends = service.load_balancer_and_external_ip_frontends();
        flow.translated_destination.is_none()
            && !missing.is_empty()
            && frontends.any(|frontend| {
                let covers_flow = |frontend| covers_destination(frontend, &flow.destination);
                let overlapping = missing.get(&(*frontend, peer));
                covers_flow(frontend)
                    && overlapping.is_some_and(|of_peer| !of_peer.iter().any(covers_flow))
            })
    }

    /// Binds a connection whose backend is gone to the backend that its endpoint has now.
    fn find_successor(&self, flow: &TrackedFlow, endpoint: SocketAddr) -> FlowFate<'_> {
        let key = Frontend::new(
            endpoint.ip().into(),
            Port::new(endpoint.port()),
            flow.destination.protocol,
        );
        let successor =
            (self.backends.for_endpoint(key)).find(|backend| backend.exists_with_id(backend.id));
        successor.map_or(FlowFate::Stays, |backend| FlowFate::Rebinds(backend.id))
    }
}

/// Returns the endpoint of `service` that stands for `server`. An endpoint of a port range has the port 0,
/// and stands for all ports of its address.
fn find_endpoint(service: &Service, server: SocketAddr) -> Option<(SocketAddr, &Endpoint)> {
    let mut endpoints = service.endpoints_at(server.ip());
    let found = endpoints
        .find(|(address, _)| **address == server || address.port() == 0 || server.port() == 0);
    found.map(|(address, endpoint)| (*address, endpoint))
}

/// Returns whether the flow's destination may be a former backend of `service`, and no frontend that
/// has been removed from it.
fn is_socket_destination(flow: &TrackedFlow, service: &Service) -> bool {
    let mut frontends = service.frontends_except_node_port();
    flow.origin == FlowOrigin::Pod
        && !frontends.any(|frontend| frontend.addr.ip() == flow.destination.addr.to_ip())
}

fn covers_destination(frontend: &lb_model::Frontend, destination: &Frontend) -> bool {
    frontend.addr.ip() == destination.addr.to_ip()
        && frontend.protocol as u8 == destination.protocol
        && frontend.ports().numbers().contains(&destination.port.get())
}

fn address_of(backend: &Backend) -> SocketAddr {
    SocketAddr::new(backend.addr.to_ip(), backend.port.get())
}

fn address_of_frontend(frontend: &Frontend) -> SocketAddr {
    SocketAddr::new(frontend.addr.to_ip(), frontend.port.get())
}
