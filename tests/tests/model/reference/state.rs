//! The state of the reference model: the configured services, the flow tables and the counters.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::{BackendId, ForwardingMode, TrafficCounters};
use lb_compile::image::MapImage;

use super::{
    entries::{
        AffinityEntry, EvictPolicy, Flow, FlowService, FragmentPorts, InternalFlow, Origin,
        PodIpConnection, ReplyEntry,
    },
    retries::Failures,
    slots::{ModelSlotTable, dsr_lookup_table_index},
};
use crate::{
    node,
    scenario::{BackendState, Service},
    wire::{TCP, Tuple, ip_octets},
};

/// The first port of the SNAT range. The size of the range is a power of two and does not exceed
/// the number of ports that the program tries, so the program finds every free port.
pub(crate) const FIRST_SNAT_PORT: u16 = 65_520;
/// The last port of the SNAT range.
pub(crate) const LAST_SNAT_PORT: u16 = 65_535;

/// The start of the usual ephemeral port range. Clients rarely use lower ports, so a flow to a
/// local backend is remapped to a lower port if it would collide with another flow of the same
/// client.
pub(crate) const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// A snapshot of the agent-written maps that control stateless flows. The model takes these
/// contents as given and checks only how the program uses them.
#[derive(Clone, Debug, Default)]
pub(crate) struct AgentMapSnapshot {
    /// The slot tables in use, keyed by index. Includes the DSR tables and the previous tables.
    pub(crate) slot_tables: BTreeMap<u32, ModelSlotTable>,
    /// The address and protocol of each local backend.
    pub(crate) local_backends: BTreeSet<(SocketAddr, u8)>,
    /// The key of the hashes that place entries in the program's tables.
    pub(crate) hash_secret: u64,
}

/// The result of a frontend lookup.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrontendEntry {
    pub(crate) service_index: u32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Backend {
    pub(crate) addr: SocketAddr,
    /// Whether the backend runs on this node.
    pub(crate) is_local: bool,
    /// Whether at least one service that uses the backend considers it healthy.
    pub(crate) is_healthy: bool,
    /// Whether any slot, other than those for packets from peers, sends new flows to the backend.
    pub(crate) accepts_new_flows: bool,
    /// Whether the backend is drained in a service with session affinity.
    pub(crate) keeps_affinities: bool,
    /// The address of the peer to which packets are forwarded by DSR. `None` for local and `nat`
    /// backends.
    pub(crate) dsr_peer: Option<IpAddr>,
}

/// The roles that an IP address has in the datapath. An address can have several roles.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AddressRoles {
    pub(crate) is_vip: bool,
    pub(crate) is_host_address: bool,
    pub(crate) is_snat_address: bool,
    pub(crate) is_local_backend: bool,
    /// Whether the program answers pings for the address: it is not a host address, and one of its
    /// services has a backend.
    pub(crate) answers_ping: bool,
}

/// Every label that may be passed to [`ModelState::record_coverage`]. A long random run must hit
/// each of them.
pub(crate) const COVERAGE_POINTS: [&str; 13] = [
    "DSR backend, stateless slot",
    "stateless DSR slot, client on the backend's node",
    "flow entry found in a slot with stale entries",
    "previous backend of the slot",
    "previous backend from the previous table",
    "new stateless DSR flow",
    "source port remapped, through a frontend",
    "source port remapped, to a pod IP",
    "reply on a pod IP connection",
    "ICMP error for a stateless flow",
    "entry of an earlier flow replaced",
    "previous owner's flow: entry created",
    "previous owner's flow: entry found",
];

/// The labels that every long run must hit, with or without internal clients.
pub(crate) const RETRY_COVERAGE_POINTS: [&str; 6] = [
    "retry: a SYN keeps its port after TIME_WAIT",
    "retry: a reset becomes an ACK",
    "retry: a repeated SYN gets its backend",
    "retry: a flow moves to another backend",
    "retry: a new flow skips an avoided backend",
    "retry: an accepted flow ends the avoidance",
];

/// The further labels that a run with internal clients must hit.
pub(crate) const INTERNAL_COVERAGE_POINTS: [&str; 16] = [
    "internal: reverse NAT on the client's veth",
    "internal: reverse NAT on the backend's veth",
    "internal: reverse NAT on an attached interface",
    "internal: a pod is its own backend",
    "internal: backend on the client's bridge",
    "internal: from the node to a local pod",
    "internal: from the node through the hairpin source",
    "internal: from the node to its own server",
    "internal: source port remapped, through a frontend",
    "internal: source port remapped, to a pod IP",
    "internal: a SYN yields to a direct connection",
    "internal: reset for a removed backend",
    "internal: connection outlives its service",
    "internal: ICMP error to a pod",
    "internal: ICMP error from a client",
    "internal: ICMP error from a backend",
];

/// The complete state of the reference model: its configuration, tables and counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct ModelState {
    pub(crate) frontends: BTreeMap<(SocketAddr, u8), FrontendEntry>,
    /// The service index of each frontend that internal clients reach.
    pub(super) internal_frontends: BTreeMap<(SocketAddr, u8), u32>,
    pub(super) cluster_ips: BTreeSet<IpAddr>,
    pub(crate) slot_tables: BTreeMap<u32, ModelSlotTable>,
    pub(super) local_backends: BTreeSet<(SocketAddr, u8)>,
    /// The session affinity timeout in ticks, keyed by service index.
    pub(super) affinity_ticks: BTreeMap<u32, u32>,
    /// The drained backends that keep their session affinities, as (service index, backend ID).
    drained_backends: BTreeSet<(u32, u32)>,
    /// The round-robin counters: the number of flows started so far, keyed by slot table index.
    pub(crate) round_robin_counters: BTreeMap<u32, u64>,
    /// The configured backends, keyed by the full backend ID including its generation.
    pub(crate) backends: BTreeMap<u32, Backend>,
    pub(crate) flows: BTreeMap<Tuple, Flow>,
    /// The service of the latest flow of each client tuple. It is valid while `flows` has that flow.
    pub(super) flow_services: BTreeMap<Tuple, FlowService>,
    pub(crate) failures: Failures,
    pub(super) hash_secret: u64,
    /// The latest internal flow of each client tuple. It is valid while `flows` has that flow.
    pub(super) internal_flows: BTreeMap<Tuple, InternalFlow>,
    /// The sequence and acknowledgment number of the latest segment without a flow on the node veth.
    pub(super) unknown_segments: BTreeMap<Tuple, [u32; 2]>,
    pub(crate) replies: BTreeMap<Tuple, ReplyEntry>,
    pub(crate) pod_ip_connections: BTreeMap<Tuple, PodIpConnection>,
    pub(crate) fragments: BTreeMap<Tuple, FragmentPorts>,
    /// The session affinity entries, keyed by service index and client address.
    pub(crate) affinity: BTreeMap<(u32, IpAddr), AffinityEntry>,
    /// The allowed client networks of each service that restricts its sources.
    source_ranges: BTreeMap<u32, Vec<(IpAddr, u8)>>,
    pub(crate) service_stats: BTreeMap<u32, TrafficCounters>,
    pub(crate) backend_stats: BTreeMap<u32, TrafficCounters>,
    local_backend_ips: BTreeSet<IpAddr>,
    /// Hit counts of the coverage points: code paths that verdicts alone do not distinguish.
    pub(crate) coverage: BTreeMap<&'static str, u64>,
}

impl ModelState {
    /// Returns whether the node answers ARP and NDP for `ip`. In this test, every frontend address
    /// is claimed.
    pub(super) fn is_claimed(&self, ip: IpAddr) -> bool {
        self.frontends.keys().any(|(addr, _)| addr.ip() == ip)
    }

    /// Loads a new set of services into the model. Indices, IDs and slot contents come from the map
    /// compiler. The model derives the role of each address independently.
    pub(crate) fn apply_services(
        &mut self,
        services: &[Service],
        image: &MapImage,
        snapshot: AgentMapSnapshot,
    ) {
        let mut backends = BTreeMap::new();
        for backend in image.backends.values() {
            let ip = backend.addr.to_ip();
            let local = node::is_host_address(ip) || node::is_local_pod(ip);
            let addr = SocketAddr::new(ip, backend.port.get());
            let dsr = backend.mode() == ForwardingMode::Dsr;
            let dsr_peer = dsr.then(|| {
                node::peer_hosting(ip)
                    .expect("a DSR backend must be on a peer")
                    .1
            });
            let same_protocol = services
                .iter()
                .filter(|service| service.protocol == backend.protocol);
            let mut matching = same_protocol
                .flat_map(|service| &service.backends)
                .filter(|endpoint| endpoint.addr == addr);
            let is_healthy = matching.any(|endpoint| endpoint.state != BackendState::Unhealthy);
            let model_backend = Backend {
                addr,
                is_local: local,
                is_healthy,
                accepts_new_flows: (image
                    .lookup_table_by_service
                    .range(..dsr_lookup_table_index(0)))
                .filter(|(_, table)| !table.is_empty())
                .flat_map(|(_, table)| {
                    &*image.lookup_slots_by_table_offset[&table.first_slot_index()]
                })
                .any(|slot| slot.current_backend() == backend.id),
                keeps_affinities: (image.backends_kept_for_affinities.iter())
                    .any(|member| member.backend == backend.id),
                dsr_peer,
            };
            backends.insert(backend.id.0, model_backend);
        }
        self.local_backend_ips = backends
            .values()
            .filter(|backend| backend.is_local)
            .map(|backend| backend.addr.ip())
            .collect();
        self.backends = backends;
        self.frontends = image
            .frontends
            .iter()
            .map(|(frontend, value)| {
                let addr = SocketAddr::new(frontend.addr.to_ip(), frontend.port.get());
                let model_entry = FrontendEntry {
                    service_index: value.service_index(),
                };
                ((addr, frontend.protocol), model_entry)
            })
            .collect();
        let internal_frontends = image.socket_lb_frontends.iter().map(|(frontend, &index)| {
            let addr = SocketAddr::new(frontend.addr.to_ip(), frontend.port.get());
            ((addr, frontend.protocol), index)
        });
        self.internal_frontends = internal_frontends.collect();
        let cluster_ips = services.iter().filter_map(|service| service.cluster_ip);
        self.cluster_ips = cluster_ips.map(|addr| addr.ip()).collect();
        let expected_count: usize = services.iter().map(|service| service.frontends.len()).sum();
        assert_eq!(
            self.frontends.len(),
            expected_count,
            "the compiler lost a frontend"
        );
        self.affinity_ticks = image
            .affinity_timeout_by_service
            .clone()
            .into_iter()
            .collect();
        let old_tables = std::mem::take(&mut self.slot_tables);
        self.load_agent_maps(snapshot);
        let indices: Vec<u32> = image.lookup_table_by_service.keys().copied().collect();
        // Remove the affinity entries whose backend is neither in the service's table nor drained.
        let tables = &self.slot_tables;
        let drained = image.backends_kept_for_affinities.iter();
        let drained = drained.map(|member| (member.service_index, member.backend.0));
        let old_drained = std::mem::replace(&mut self.drained_backends, drained.collect());
        if indices
            .iter()
            .any(|index| old_tables.get(index) != tables.get(index))
            || old_tables.keys().any(|index| !tables.contains_key(index))
            || old_drained != self.drained_backends
        {
            self.affinity.retain(|(service, _), affinity| {
                let table = tables.get(service).filter(|table| table.has_affinity);
                table.is_some_and(|table| table.contains_backend(affinity.backend_id))
                    || (self.drained_backends).contains(&(*service, affinity.backend_id))
            });
        }
        self.source_ranges = services
            .iter()
            .filter(|service| !service.source_ranges.is_empty())
            .map(|service| {
                let frontend = self.frontends[&(service.frontends[0], service.protocol)];
                (frontend.service_index, service.source_ranges.clone())
            })
            .collect();
        self.round_robin_counters =
            carry_over_values(&self.round_robin_counters, indices.iter().copied());
        let services = indices
            .into_iter()
            .filter(|&index| index < dsr_lookup_table_index(0));
        self.service_stats = carry_over_values(&self.service_stats, services);
        self.backend_stats = carry_over_values(&self.backend_stats, self.backends.keys().copied());
    }

    /// Returns the client tuples of the flows of external clients.
    pub(crate) fn external_flows(&self) -> Vec<Tuple> {
        let flows = self.flows.iter();
        let external = flows.filter(|(_, flow)| flow.origin == Origin::External);
        external.map(|(tuple, _)| *tuple).collect()
    }

    /// Returns the reply tuples of the flows of external clients, each with the client's tuple.
    pub(crate) fn external_replies(&self) -> Vec<(Tuple, Tuple)> {
        let replies = self.replies.iter();
        let tuples = replies.map(|(reply, entry)| (*reply, entry.client_tuple));
        let external = tuples.filter(|(_, client)| self.flows[client].origin == Origin::External);
        external.collect()
    }

    /// Updates the model with the current contents of the agent's maps.
    pub(crate) fn load_agent_maps(&mut self, snapshot: AgentMapSnapshot) {
        self.slot_tables = snapshot.slot_tables;
        self.local_backends = snapshot.local_backends;
        self.hash_secret = snapshot.hash_secret;
    }

    /// Returns the roles of an address, or `None` if the program ignores the address.
    pub(super) fn address_roles(&self, ip: IpAddr) -> Option<AddressRoles> {
        let mut roles = AddressRoles::default();
        for ((addr, _), frontend) in &self.frontends {
            if addr.ip() == ip {
                roles.is_vip = true;
                roles.is_host_address = node::is_host_address(ip);
                roles.answers_ping |= !roles.is_host_address
                    && !self.slot_tables[&frontend.service_index].slots.is_empty();
            }
        }
        roles.is_snat_address = node::DEVICES.iter().any(|device| {
            let v6 = device.has_ipv6_snat && ip == IpAddr::V6(device.ipv6_addr);
            device.naru_attached && (v6 || ip == IpAddr::V4(device.ipv4_addr))
        });
        roles.is_local_backend = self.local_backend_ips.contains(&ip);
        (roles.is_vip || roles.is_snat_address || roles.is_local_backend).then_some(roles)
    }

    /// Returns whether the service's source ranges allow the client.
    pub(super) fn is_source_allowed(&self, service: u32, client: IpAddr) -> bool {
        let contains = |(ip, len): &(IpAddr, u8)| {
            let (net, host) = (ip_octets(*ip), ip_octets(client));
            let bit = |bytes: &[u8], index: usize| bytes[index / 8] >> (7 - index % 8) & 1;
            net.len() == host.len()
                && (0..usize::from(*len)).all(|index| bit(&net, index) == bit(&host, index))
        };
        let sources = self.source_ranges.get(&service);
        sources.is_none_or(|sources| sources.iter().any(contains))
    }

    /// Returns the client tuple of the flow that owns a reply tuple, unless that flow has since
    /// changed its backend or SNAT port.
    pub(super) fn reply_tuple_owner(&self, reply: &Tuple) -> Option<Tuple> {
        let reply_entry = self.replies.get(reply)?;
        let flow = self.flows.get(&reply_entry.client_tuple)?;
        let moved = flow.backend_id != reply_entry.backend_id
            || flow.snat.is_some_and(|(_, port)| port != reply.dport);
        (!moved).then_some(reply_entry.client_tuple)
    }

    /// Returns whether a flow other than `flow` owns the reply tuple and cannot be evicted under
    /// `policy`. Expired and reset flows never count as owners.
    pub(crate) fn is_reply_tuple_in_use(
        &self,
        reply: &Tuple,
        flow: &Tuple,
        policy: EvictPolicy,
        now: u32,
    ) -> bool {
        let Some(owner) = self.reply_tuple_owner(reply).filter(|owner| owner != flow) else {
            return false;
        };
        let owner_flow = self.flows[&owner];
        let closed = owner_flow.state.is_reset() && !owner_flow.is_rejected_handshake()
            || policy >= EvictPolicy::Closed && owner_flow.state.is_closed();
        let unassured =
            policy == EvictPolicy::Unassured && !owner_flow.state.is_assured(owner.protocol == TCP);
        let is_evictable = owner.protocol == TCP && closed || unassured;
        !is_evictable && now <= owner_flow.expiry_tick
    }

    /// Counts one hit of a coverage point.
    pub(super) fn record_coverage(&mut self, point: &'static str) {
        let is_known = COVERAGE_POINTS.contains(&point)
            || RETRY_COVERAGE_POINTS.contains(&point)
            || INTERNAL_COVERAGE_POINTS.contains(&point);
        assert!(is_known, "{point}");
        *self.coverage.entry(point).or_default() += 1;
    }

    /// Applies `add` to the counters of a service and of a backend, skipping either if it no longer
    /// exists. Counters belong to an index, so a late reply of a removed backend counts for the backend
    /// that has its index by then.
    pub(super) fn update_stats(
        &mut self,
        service: u32,
        backend: u32,
        add: impl Fn(&mut TrafficCounters),
    ) {
        self.service_stats.get_mut(&service).map(&add);
        let index = BackendId(backend).index();
        let mut counters = self.backend_stats.iter_mut();
        if let Some((_, stats)) = counters.find(|(id, _)| BackendId(**id).index() == index) {
            add(stats);
        }
    }

    /// Returns the tuple with which a client's packet reaches the flow's backend, after any DNAT
    /// and SNAT.
    pub(super) fn tuple_at_backend(&self, client: &Tuple, backend: &Backend, flow: &Flow) -> Tuple {
        if is_dsr(backend, flow) {
            return *client;
        }
        let (src, sport) = flow.snat.unwrap_or((client.src, client.sport));
        Tuple {
            src,
            sport,
            dst: backend.addr.ip(),
            dport: backend.addr.port(),
            protocol: client.protocol,
        }
    }
}

/// Returns whether a flow is forwarded by DSR. A flow to a DSR backend uses NAT instead if the
/// client is on the backend's node.
pub(super) fn is_dsr(backend: &Backend, flow: &Flow) -> bool {
    backend.dsr_peer.is_some() && flow.snat.is_none()
}

/// Returns a map with exactly the given keys. Existing keys keep their values, and new keys get the
/// default value.
fn carry_over_values<T: Copy + Default>(
    old: &BTreeMap<u32, T>,
    keys: impl Iterator<Item = u32>,
) -> BTreeMap<u32, T> {
    keys.map(|key| (key, old.get(&key).copied().unwrap_or_default()))
        .collect()
}
