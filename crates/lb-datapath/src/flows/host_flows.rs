//! Maintains the map of the host's own connections, whose packets the BPF programs must leave to the
//! network stack (see [`lb_common::host_flow`]). It adds the connections that were opened before the
//! programs could see them, and removes expired ones.
//!
//! The existing connections come from conntrack and from the kernel's socket tables. An entry has
//! these effects:
//!
//! - `nat` flows to the same backend skip its port.
//! - Its replies go to the stack, even if its source port equals a node port.
//! - A UDP flow to a node port that netfilter has served stays there while it gets replies.
//!
//! A TCP segment of no known connection also goes to the stack if it is for the node's own address.
//! For a VIP, the programs send a reset.

use std::{collections::BTreeSet, net::IpAddr};

use lb_common::{AddressRoles, FlowState, Frontend, HostStackConnection, Port, Protocol, Tuple};
use lb_compile::image::MapImage;
use lb_linux::net::{self, Connection, ConnectionPhase};

use crate::{
    Datapath, Flows,
    error::{DatapathError, Result},
    maps::{
        shared::{CurrentMaps, MapSet},
        table,
    },
};

/// A handle for ending the host's UDP flows. It can be moved to another thread, because
/// finding them needs a slow dump of the conntrack table.
pub struct HostFlowHandle(CurrentMaps);

impl HostFlowHandle {
    /// Ends the UDP flows to `addresses`, which have just moved to this host if they `are_local`, or else away.
    /// A masqueraded flow would bypass the services on a local address, and netfilter would change the source
    /// port of any reply. A flow that began while the address was local would leave without masquerading.
    pub fn end_udp_flows_to_moved_addresses(
        &self,
        addresses: &BTreeSet<IpAddr>,
        are_local: bool,
    ) -> Result<()> {
        let removed = net::remove_udp_entries_of_moved_addresses(addresses, are_local);
        let requests = removed.map_err(|error| DatapathError::Map {
            map: table::HOST_FLOWS.name,
            reason: format!("removing conntrack entries: {error}"),
        })?;
        let maps = self.0.prevent_replacement();
        requests
            .iter()
            .try_for_each(|request| maps.host_flows.remove(request))
    }
}

impl MapSet {
    /// Adds entries for existing connections of the host, each given by its inbound tuple and
    /// its phase. Returns whether any of them goes to a frontend of `image`.
    fn import_existing_connections(
        &self,
        found: Vec<(Tuple, ConnectionPhase)>,
        image: &MapImage,
    ) -> Result<bool> {
        let now = self.clock.read_tick()?;
        let mut to_frontends = false;
        for (inbound, phase) in found {
            // Conntrack keeps entries of dead connections, whose tuple may belong to one of Naru's
            // flows by now.
            if self.flow_tables.get(&inbound).is_none() {
                to_frontends |= image
                    .lookup_frontend(&destination_as_frontend(&inbound))
                    .is_some();
                self.insert_host_flow_if_untracked(inbound, phase, now)?;
            }
        }
        if to_frontends {
            self.adoptions.set(0, self.adoptions.get(0) + 1);
        }
        Ok(to_frontends)
    }

    fn insert_host_flow_if_untracked(
        &self,
        inbound: Tuple,
        phase: ConnectionPhase,
        now: u32,
    ) -> Result<()> {
        let translated = self.host_ports.map.get(&inbound.reversed(), 0).is_ok();
        // A closed entry does not stand for an open connection, which may have reused the tuple since the
        // last import without the programs seeing its SYN.
        let is_tracked = self
            .find_unexpired_host_flow(&inbound, now)
            .is_some_and(|flow| phase == ConnectionPhase::Closed || !flow.state().is_closed());
        if translated || is_tracked {
            return Ok(());
        }
        let state = match phase {
            ConnectionPhase::Transient => FlowState::NEW,
            ConnectionPhase::Established => {
                FlowState(FlowState::REPLIED.0 | FlowState::CONFIRMED.0)
            }
            ConnectionPhase::Closed => {
                FlowState(FlowState::CLIENT_FIN.0 | FlowState::BACKEND_FIN.0)
            }
        };
        let tcp = inbound.protocol == Protocol::Tcp as u8;
        let flow = HostStackConnection::new(inbound.dst_port, state, tcp, now);
        self.host_flows.insert(inbound, flow)
    }

    fn find_unexpired_host_flow(&self, inbound: &Tuple, now: u32) -> Option<HostStackConnection> {
        let flow = self.host_flows.map.get(inbound, 0).ok();
        flow.filter(|flow| !flow.is_expired(now))
    }

    /// Removes the expired entries for the host's own connections, so that the LRU map does not evict
    /// idle but open connections instead.
    pub(super) fn remove_expired_host_flows(
        &self,
        now: u32,
        is_frontend: impl Fn(&Frontend) -> bool,
    ) -> Result<()> {
        let adoptions = self.adoptions.get(0);
        let mut to_frontends = false;
        let tuples: Vec<Tuple> = self.host_flows.map.keys().filter_map(Result::ok).collect();
        for inbound in tuples {
            match self.find_unexpired_host_flow(&inbound, now) {
                Some(_) => to_frontends |= is_frontend(&destination_as_frontend(&inbound)),
                None => self.host_flows.remove(&inbound)?,
            }
        }
        if !to_frontends {
            // The compare-and-swap fails if the agent has adopted more connections in the meantime.
            self.adoptions.compare_and_swap(0, adoptions, 0);
        }
        let tuples: Vec<Tuple> = self.host_ports.map.keys().filter_map(Result::ok).collect();
        for outbound in tuples {
            let flow = self
                .host_ports
                .map
                .get(&outbound, 0)
                .ok()
                .and_then(|wire_port| {
                    let mut inbound = outbound.reversed();
                    inbound.dst_port = Port::from_network_order(wire_port);
                    self.find_unexpired_host_flow(&inbound, now)
                });
            if flow.is_none_or(|flow| flow.local_port_before_nat() != outbound.src_port) {
                self.host_ports.remove(&outbound)?;
            }
        }
        Ok(())
    }
}

impl Flows<'_> {
    /// Returns a handle with which another thread can end host flows.
    pub fn open_host_flow_handle(&self) -> HostFlowHandle {
        HostFlowHandle(self.current_maps.clone())
    }
}

impl Datapath {
    /// Starts tracking the host's open connections, before the desired map contents `image` make
    /// Naru intercept packets to their addresses.
    ///
    /// Returns whether netfilter carries any connection to a frontend. A failure must not keep
    /// Services from working, so it is only logged, unless a later attempt will find room.
    pub(crate) fn import_existing_host_connections(&mut self, image: &MapImage) -> Result<bool> {
        match self.try_import_existing_host_connections(image) {
            result @ (Ok(_) | Err(DatapathError::MapsGrowing)) => result,
            Err(error) => {
                tracing::warn!(
                    "{error}; connections that were open before Naru served their address may break \
                     (the kernel needs the modules nf_conntrack_netlink and inet_diag)"
                );
                Ok(false)
            }
        }
    }

    fn try_import_existing_host_connections(&mut self, image: &MapImage) -> Result<bool> {
        let mut found = Vec::new();
        let mut collect = |connection: Connection| {
            let tuples = inbound_tuples_to_exempt_from_load_balancing(&connection, image);
            found.extend(tuples.map(|inbound| (inbound, connection.phase)));
        };
        let listed = net::for_each_conntrack_entry(&mut collect)
            .and(net::for_each_socket_connection(&mut collect));
        // Half of the map stays for the entries that it has already.
        let made_room = self.ensure_map_capacity(&[(table::HOST_FLOWS, 2 * found.len())]);
        if matches!(made_room, Err(DatapathError::MapsGrowing)) {
            return Err(DatapathError::MapsGrowing);
        }
        let to_frontends = self
            .services
            .maps
            .import_existing_connections(found, image)?;
        listed.map_err(|error| DatapathError::Map {
            map: table::HOST_FLOWS.name,
            reason: format!("listing the host's connections: {error}"),
        })?;
        made_room
            .map(|()| to_frontends)
            .map_err(|error| DatapathError::Map {
                map: table::HOST_FLOWS.name,
                reason: error.to_string(),
            })
    }
}

/// Returns the tuples of a connection's inbound packets that the BPF programs could mistake for
/// load-balanced traffic, because they go to a frontend, a SNAT address or another address that Naru
/// shares with the host.
fn inbound_tuples_to_exempt_from_load_balancing(
    connection: &Connection,
    image: &MapImage,
) -> impl Iterator<Item = Tuple> {
    let Connection {
        original, reply, ..
    } = *connection;
    let is_dnat = destination_as_frontend(&original) != destination_as_frontend(&reply.reversed());
    // The host masquerades a client of a side interface on its way to the node that owns the address.
    // A UDP flow would keep that way for as long as it sends, even if nothing answers there.
    let is_masqueraded =
        connection.phase == ConnectionPhase::Established && original.src != reply.dst;
    let to_frontend = (is_dnat || is_masqueraded)
        && image
            .lookup_frontend(&destination_as_frontend(&original))
            .is_some();
    let usage = image.addresses.get(&reply.dst).copied().unwrap_or_default();
    // A server in mode `direct` has accepted connections on the VIP itself before it ran Naru.
    let is_on_frontend = || {
        let frontend = image.lookup_frontend(&destination_as_frontend(&reply));
        reply.protocol == Protocol::Tcp as u8 && frontend.is_some()
    };
    let to_shared_address = (usage.contains(AddressRoles::SNAT)
        || usage.contains(AddressRoles::HOST)
        || is_on_frontend())
        && !image
            .local_backends
            .contains_key(&destination_as_frontend(&reply));
    let tuples = [
        to_frontend.then_some(original),
        to_shared_address.then_some(reply),
    ];
    tuples.into_iter().flatten()
}

fn destination_as_frontend(tuple: &Tuple) -> Frontend {
    Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol)
}
