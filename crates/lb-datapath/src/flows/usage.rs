//! Measures how much of the flow table and of the SNAT port ranges is in use.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
};

use lb_common::{
    Protocol,
    eviction::DATAGRAM_ACTIVE_TICKS,
    flow_table::{WAYS, flow_capacity_for_bucket_count},
};

use crate::{FlowReader, error::Result, maps::flow_tables::StoredFlow};

/// The number of flow table entries and SNAT ports that are in use, as counted by one scan of the flow
/// table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowTableUsage {
    /// The number of flows that the table is sized for. It can hold about half as many again.
    pub max_flows: u32,
    /// The number of flows that have not expired.
    pub unexpired_flow_count: u32,
    /// The number of established TCP connections, and of active established UDP and SCTP flows. All
    /// other entries can be evicted for new flows without harm.
    pub established_flow_count: u32,
    /// The number of SNAT ports that established flows hold, for each pair of SNAT address and backend.
    /// Ports that a new flow may take over are not counted.
    pub used_snat_port_count_by_pool: HashMap<SnatPortPool, u32>,
}

/// A combination of SNAT address, backend and protocol. Each such combination can use the whole range of
/// SNAT ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnatPortPool {
    /// The SNAT address.
    pub source: IpAddr,
    /// The address and port of the backend.
    pub backend: SocketAddr,
    /// The IP protocol number.
    pub protocol: u8,
}

impl FlowReader {
    /// Scans the flow table. The time that this takes grows with the table's capacity.
    pub fn measure_usage(&self) -> Result<FlowTableUsage> {
        let (now, tables) = (self.clock.read_tick()?, &self.flow_tables);
        let mut usage = FlowTableUsage {
            max_flows: flow_capacity_for_bucket_count(tables.capacity() / WAYS),
            ..FlowTableUsage::default()
        };
        for stored in tables.iter().filter(|stored| !stored.flow.is_expired(now)) {
            let is_tcp = stored.tuple.protocol == Protocol::Tcp as u8;
            let is_finished_exchange =
                !is_tcp && stored.flow.idle_ticks(now, false) >= DATAGRAM_ACTIVE_TICKS;
            usage.unexpired_flow_count += 1;
            usage.established_flow_count +=
                u32::from(stored.flow.state.is_established(is_tcp) && !is_finished_exchange);
            if let Some(pool) = snat_pool_of_held_port(&stored) {
                *usage.used_snat_port_count_by_pool.entry(pool).or_default() += 1;
            }
        }
        Ok(usage)
    }
}

/// Returns the pool of a flow's SNAT port, unless the flow has no such port or a new flow may take
/// it over.
fn snat_pool_of_held_port(stored: &StoredFlow) -> Option<SnatPortPool> {
    let state = stored.flow.state;
    let is_assured = state.is_assured(stored.tuple.protocol == Protocol::Tcp as u8);
    let (source, _) = stored.snat_endpoint()?;
    let reply = stored.reply_tuple?;
    (is_assured && !state.is_closed() && !stored.has_remapped_client_port()).then(|| SnatPortPool {
        source: source.to_ip(),
        backend: SocketAddr::new(reply.src.to_ip(), reply.src_port.get()),
        protocol: reply.protocol,
    })
}
