//! Removes the TCP connections of failed backends from the flow table.

use std::{collections::BTreeSet, net::SocketAddr};

use lb_common::{FlowState, Protocol, Tuple, path_probe};

use super::{Datapath, Result, StoredFlow, read::current_tick};

impl Datapath {
    /// Removes the entries of the open TCP connections to `backends`, and of those that are forwarded
    /// to the node of such a backend. With round robin, the program answers their next segment with a
    /// reset. Returns the clients' tuples.
    pub fn remove_connections_to(&self, backends: &BTreeSet<SocketAddr>) -> Result<Vec<Tuple>> {
        let now = current_tick()?;
        let is_open_connection = |stored: &StoredFlow| {
            stored.tuple.protocol == Protocol::Tcp as u8
                && stored.flow.state.contains(FlowState::CONFIRMED)
                && !stored.flow.state.is_closed()
                && !stored.flow.is_expired(now)
                && !path_probe::is_reserved_for_synthetic_probes(stored.tuple.src_port)
        };
        let leads_to_backends = |stored: &StoredFlow| {
            if let Some(node) = stored.serving_node() {
                return backends.iter().any(|backend| backend.ip() == node.to_ip());
            }
            let id = stored.flow.backend;
            let backend = self.cached_map_state.backends.get(id.index());
            backend.is_some_and(|backend| {
                let address = SocketAddr::new(backend.addr.to_ip(), backend.port.get());
                backend.has_id(id) && backends.contains(&address)
            })
        };
        let flows = self.flow_tables.iter();
        Ok(flows
            .filter(|stored| is_open_connection(stored) && leads_to_backends(stored))
            .filter(|stored| self.flow_tables.remove(stored))
            .map(|stored| stored.tuple)
            .collect())
    }
}
