//! The agent's share in tracking host flows, see [`lb_common::host_flow`]: it adopts connections that
//! are older than the programs' view of them, and removes expired ones.

use std::path::Path;

use aya::maps::{HashMap, MapData};
use lb_common::{AddressUse, FlowState, Frontend, HostFlow, Port, Protocol, Tuple};

use super::{
    Datapath, DatapathError, Records, Result, mmap_array::Words, named_map::Named, read::now,
};
use crate::{
    compile::image::MapImage,
    net::{self, Connection},
};

/// The maps of host flows.
pub(super) struct HostFlows {
    flows: Named<HashMap<MapData, Tuple, HostFlow>>,
    ports: Named<HashMap<MapData, Tuple, u16>>,
    adoptions: Words,
}

impl HostFlows {
    /// Opens the maps that are pinned in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        Ok(Self {
            flows: Named::open(dir, "HOST_FLOWS")?,
            ports: Named::open(dir, "HOST_PORTS")?,
            adoptions: Words::open(dir, "ADOPTIONS")?,
        })
    }

    /// Adopts the stack's connections that use an address or a frontend of `image`. Returns whether
    /// netfilter carries any connection to a frontend.
    fn adopt(&mut self, image: &MapImage, records: &Records) -> Result<bool> {
        let mut found = Vec::new();
        let mut collect = |connection: Connection| {
            let tuples = inbound_tuples(&connection, image);
            found.extend(tuples.map(|inbound| (inbound, connection.established)));
        };
        let listed = net::visit_conntrack(&mut collect).and(net::visit_sockets(&mut collect));
        let now = now()?;
        let mut to_frontends = false;
        for (inbound, established) in found {
            // Conntrack keeps entries of dead connections, whose tuple may be Naru's by now.
            if records.get(&inbound).is_none() {
                to_frontends |= image.frontends.contains_key(&destination(&inbound));
                self.insert_missing(inbound, established, now)?;
            }
        }
        if to_frontends {
            self.adoptions.set(0, self.adoptions.get(0) + 1);
        }
        listed.map_err(|error| DatapathError::Map {
            map: "HOST_FLOWS",
            reason: format!("listing the host's connections: {error}"),
        })?;
        Ok(to_frontends)
    }

    fn insert_missing(&mut self, inbound: Tuple, established: bool, now: u32) -> Result<()> {
        let translated = self.ports.map.get(&inbound.reversed(), 0).is_ok();
        if translated || self.get_live(&inbound, now).is_some() {
            return Ok(());
        }
        let state = match established {
            true => FlowState(FlowState::REPLIED.0 | FlowState::CONFIRMED.0),
            false => FlowState::NEW,
        };
        let tcp = inbound.protocol == Protocol::Tcp as u8;
        let flow = HostFlow::new(inbound.dst_port, state, tcp, now);
        self.flows.insert(inbound, flow)
    }

    fn get_live(&self, inbound: &Tuple, now: u32) -> Option<HostFlow> {
        let flow = self.flows.map.get(inbound, 0).ok();
        flow.filter(|flow| !flow.is_expired(now))
    }

    /// Removes expired host flows, so that the LRU map does not evict idle connections in their place.
    pub(super) fn sweep(
        &mut self,
        now: u32,
        is_frontend: impl Fn(&Frontend) -> bool,
    ) -> Result<()> {
        let adoptions = self.adoptions.get(0);
        let mut to_frontends = false;
        let tuples: Vec<Tuple> = self.flows.map.keys().filter_map(Result::ok).collect();
        for inbound in tuples {
            match self.get_live(&inbound, now) {
                Some(_) => to_frontends |= is_frontend(&destination(&inbound)),
                None => self.flows.remove(&inbound)?,
            }
        }
        if !to_frontends {
            // The exchange fails if the agent has adopted more in the meantime.
            self.adoptions.exchange(0, adoptions, 0);
        }
        let tuples: Vec<Tuple> = self.ports.map.keys().filter_map(Result::ok).collect();
        for outbound in tuples {
            let flow = self.ports.map.get(&outbound, 0).ok().and_then(|wire_port| {
                let mut inbound = outbound.reversed();
                inbound.dst_port = Port::from_word(wire_port);
                self.get_live(&inbound, now)
            });
            if flow.is_none_or(|flow| flow.stack_port() != outbound.src_port) {
                self.ports.remove(&outbound)?;
            }
        }
        Ok(())
    }
}

impl Datapath {
    /// Adopts the stack's open connections, before Naru takes packets by `image`. Returns whether
    /// netfilter carries any connection to a frontend.
    ///
    /// A failure must not keep Services from working, so it is only logged.
    pub(super) fn adopt_host_flows(&mut self, image: &MapImage) -> bool {
        let adopted = self.host_flows.adopt(image, &self.records);
        adopted.unwrap_or_else(|error| {
            tracing::warn!(
                "{error}; connections that were open before Naru served their address may break \
                 (the kernel needs the modules nf_conntrack_netlink and inet_diag)"
            );
            false
        })
    }
}

/// Returns the tuples of a connection's inbound packets that Naru could mistake for its own.
fn inbound_tuples(connection: &Connection, image: &MapImage) -> impl Iterator<Item = Tuple> {
    let Connection {
        original, reply, ..
    } = *connection;
    let is_dnat = destination(&original) != destination(&reply.reversed());
    let to_frontend = is_dnat && image.frontends.contains_key(&destination(&original));
    let usage = image.addresses.get(&reply.dst).copied().unwrap_or_default();
    let to_shared_address = (usage.contains(AddressUse::SNAT) || usage.contains(AddressUse::HOST))
        && !image.primaries.contains_key(&destination(&reply));
    let tuples = [
        to_frontend.then_some(original),
        to_shared_address.then_some(reply),
    ];
    tuples.into_iter().flatten()
}

fn destination(tuple: &Tuple) -> Frontend {
    Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol)
}
