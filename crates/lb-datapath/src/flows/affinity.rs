//! Keeps session affinities alive while their clients have connections.
//!
//! The BPF programs renew an affinity only for a new flow, so that the packets of established flows
//! need no further lookup. The agent does the rest by scanning the flow table.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::SocketAddr,
    time::Duration,
};

use aya::maps::MapError;
use lb_common::{
    FlowOrigin, FlowState, Frontend, Protocol, ServiceClient, SessionAffinityEntry,
    affinity_link::{MAX_LINKED_PORTS, SHARES_AFFINITY_FLAG, ServiceBackend},
    config::MAX_AFFINITY_CLIENTS,
};
use lb_compile::image::MapImage;

use crate::{
    Flows,
    error::Result,
    maps::{flow_tables::StoredFlow, shared::MapSet},
};

/// The longest time between two renewals of the session affinities. The flow entry of a closed
/// connection is kept for longer than this, so a renewal still finds the time at which the connection
/// ended.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// A handle for renewing or counting the clients' session affinities on another thread. It has a
/// snapshot of the services, so open a new one for each use.
pub struct SessionAffinities {
    image: MapImage,
    maps: MapSet,
}

impl Flows<'_> {
    /// Returns the interval at which [`SessionAffinities::renew`] must run so that no affinity of a
    /// connected client expires, or `None` if no service has session affinity.
    pub fn affinity_renewal_interval(&self) -> Option<Duration> {
        let settings = self
            .services
            .last_applied_map_contents()?
            .affinity_timeout_by_service
            .values();
        let shortest = settings
            .map(|setting| setting & !SHARES_AFFINITY_FLAG)
            .min()?;
        Some(MAX_RENEWAL_INTERVAL.min(Duration::from_secs(shortest.into()) / 4))
    }

    /// Returns a handle with which another thread can renew or count the clients' session affinities. It
    /// knows the services that were last written to the maps.
    pub fn open_session_affinity_handle(&self) -> SessionAffinities {
        SessionAffinities {
            image: self
                .services
                .last_applied_map_contents()
                .cloned()
                .unwrap_or_default(),
            maps: self.services.maps.clone(),
        }
    }
}

impl SessionAffinities {
    /// Extends each session affinity, so that its timeout counts from the client's last activity. This
    /// applies to all ports that share the affinity. A client without an affinity gets none, because
    /// its affinity may have been removed on purpose.
    ///
    /// # Errors
    ///
    /// Fails if the clock or the map cannot be read, or an affinity cannot be written.
    pub fn renew(&self) -> Result<()> {
        let now = self.maps.clock.read_tick()?;
        let mut ticks_left_by_client = HashMap::new();
        for stored in self.maps.flow_tables.iter() {
            if let Some((client, ticks_left)) = self.find_affinity_of_flow(&stored, now) {
                let longest = ticks_left_by_client.entry(client).or_insert(0);
                *longest = ticks_left.max(*longest);
            }
        }
        for (client, ticks_left) in ticks_left_by_client {
            self.renew_affinity_on_all_its_ports(client, ticks_left, now)?;
        }
        Ok(())
    }

    /// Counts the clients that still have a session affinity to one of `backends`. Only backends that
    /// are drained, with weight 0, are considered.
    ///
    /// # Errors
    ///
    /// Fails if the clock or the map cannot be read.
    pub fn count_clients_of_drained_backends(&self, backends: &[SocketAddr]) -> Result<usize> {
        let is_listed = |member: &&ServiceBackend| {
            let backend = self.image.backends.get(&member.backend.index());
            backend.is_some_and(|backend| {
                backends.contains(&SocketAddr::new(backend.addr.to_ip(), backend.port.get()))
            })
        };
        let drained = self.image.backends_kept_for_affinities.iter();
        let drained: BTreeSet<_> = drained.filter(is_listed).collect();
        if drained.is_empty() {
            return Ok(0);
        }
        let (now, mut clients) = (self.maps.clock.read_tick()?, HashSet::new());
        // The iteration starts again whenever its current key is evicted.
        for entry in self.maps.affinity.map.iter().take(2 * MAX_AFFINITY_CLIENTS) {
            let (client, affinity) = self.maps.affinity.add_map_name_to_error(entry)?;
            let member = ServiceBackend {
                service_index: client.service_index,
                backend: affinity.backend(),
            };
            if !affinity.is_expired(now) && drained.contains(&member) {
                clients.insert(client.addr);
            }
        }
        Ok(clients.len())
    }

    /// Returns the key of the session affinity that a flow keeps alive, and the number of ticks (of
    /// about a second) from `now` for which that affinity must last.
    fn find_affinity_of_flow(&self, stored: &StoredFlow, now: u32) -> Option<(ServiceClient, u32)> {
        let (tuple, flow) = (&stored.tuple, &stored.flow);
        let is_tcp = tuple.protocol == Protocol::Tcp as u8;
        if flow.is_expired(now) || is_tcp && !flow.state.contains(FlowState::CONFIRMED) {
            return None;
        }
        let service_index = match stored.origin {
            // The frontend may have got another service index since the flow began.
            FlowOrigin::External => {
                let frontend = Frontend::new(tuple.dst, tuple.dst_port, tuple.protocol);
                self.image.lookup_frontend(&frontend)?.service_index()
            }
            _ => stored.service_index,
        };
        let timeout =
            self.image.affinity_timeout_by_service.get(&service_index)? & !SHARES_AFFINITY_FLAG;
        // With DSR, the backend's FIN does not pass this node, so the first FIN counts as the end.
        let idle_ticks = match is_tcp && !flow.state.is_closing() {
            true => 0,
            false => flow.idle_ticks(now, is_tcp),
        };
        let client = ServiceClient {
            service_index,
            addr: tuple.src,
        };
        Some((client, timeout.checked_sub(idle_ticks)?))
    }

    /// Makes a client's session affinity last at least `ticks` from `now`, on every port that shares it.
    /// Does nothing if the client has none.
    fn renew_affinity_on_all_its_ports(
        &self,
        client: ServiceClient,
        ticks: u32,
        now: u32,
    ) -> Result<()> {
        let Some(affinity) = self.read_affinity(&client)? else {
            return Ok(());
        };
        let mut member = ServiceBackend {
            service_index: client.service_index,
            backend: affinity.backend(),
        };
        for _ in 0..MAX_LINKED_PORTS {
            let key = ServiceClient {
                service_index: member.service_index,
                ..client
            };
            let present = self.read_affinity(&key)?;
            if present.is_none_or(|present| present.ticks_left(now) < ticks) {
                let renewed = SessionAffinityEntry::new(member.backend, now.wrapping_add(ticks));
                self.maps.affinity.insert(key, renewed)?;
            }
            match self.image.next_backend_sharing_affinity.get(&member) {
                Some(next) if next.service_index != client.service_index => member = *next,
                _ => break,
            }
        }
        Ok(())
    }

    fn read_affinity(&self, client: &ServiceClient) -> Result<Option<SessionAffinityEntry>> {
        match self.maps.affinity.map.get(client, 0) {
            Err(MapError::KeyNotFound) => Ok(None),
            result => self.maps.affinity.add_map_name_to_error(result).map(Some),
        }
    }
}
