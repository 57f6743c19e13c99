//! Finds the map entries that a change of the desired state affects, and the services that decide them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::{Backend, ForwardingMode, Frontend};
use lb_model::{
    DesiredState, MAX_INCREMENTAL_CHANGES, NodeFacts, PersistentMap, Service, ServiceName,
};

use crate::{
    frontend_key,
    image::{LiveMapState, MapImage, list_entries_at_address},
    service_index::{IndexKey, ServiceIndex},
    topology::find_own_zone,
    variants::node_port_frontends,
};

/// The inputs of one compile.
type Inputs<'a> = (&'a DesiredState, &'a NodeFacts);

/// The difference between two inputs of the compiler.
pub(super) struct ServiceChange<'a> {
    previous: Inputs<'a>,
    current: Inputs<'a>,
    /// The services whose slot tables and session affinities are computed anew.
    pub(super) services: BTreeSet<&'a ServiceName>,
    /// The subset of `services` whose frontends and settings are computed anew too.
    pub(super) whole_services: BTreeSet<&'a ServiceName>,
    /// The frontends that either version of `whole_services` asks for.
    pub(super) frontends: BTreeSet<Frontend>,
    /// The addresses of `frontends`.
    pub(super) frontend_ips: BTreeSet<IpAddr>,
    /// The addresses whose backends are computed anew. That covers all their ports, because a port range can
    /// replace a single port.
    pub(super) endpoint_ips: BTreeSet<IpAddr>,
}

impl<'a> ServiceChange<'a> {
    /// Computes the change from `previous` to `current`, whose services are in `index`. Returns `None` if it
    /// needs a full compile.
    pub(super) fn between_states(
        previous: Inputs<'a>,
        current: Inputs<'a>,
        index: &ServiceIndex,
        live_state: &LiveMapState,
    ) -> Option<Self> {
        if find_own_zone(previous.0, previous.1) != find_own_zone(current.0, current.1)
            || previous.0.floating_address_groups != current.0.floating_address_groups
            || !previous.1.eq_ignoring_endpoint_paths(current.1)
        {
            return None;
        }
        let mut change = Self {
            previous,
            current,
            services: BTreeSet::new(),
            whole_services: BTreeSet::new(),
            frontends: BTreeSet::new(),
            frontend_ips: BTreeSet::new(),
            endpoint_ips: BTreeSet::new(),
        };
        for name in current.0.services.diff_keys(&previous.0.services) {
            match change.find_versions(name) {
                [Some(old), Some(new)] if old.eq_ignoring_endpoints(new) => {
                    change.add_service(name, index)?;
                    let changed = old.diff_endpoints(new).map(|(addr, ..)| addr.ip());
                    change.endpoint_ips.extend(changed);
                }
                _ => change.add_whole_service(name, index)?,
            }
        }
        for ip in change.list_ips_with_new_path(live_state) {
            change.endpoint_ips.insert(ip);
            for name in index.list_services_using(IndexKey::EndpointIp(ip)) {
                change.add_service(current.0.services.get_key_value(name)?.0, index)?;
            }
        }
        Some(change)
    }

    /// Returns the previous and the current version of a service, where it exists.
    fn find_versions(&self, name: &ServiceName) -> [Option<&'a Service>; 2] {
        [self.previous, self.current].map(|(state, _)| state.services.get(name))
    }

    /// Returns the addresses of the endpoints that packets may now reach in another way.
    fn list_ips_with_new_path(&self, live_state: &LiveMapState) -> BTreeSet<IpAddr> {
        let (old, new) = (self.previous.1, self.current.1);
        let mut ips = &old.local_endpoint_ips ^ &new.local_endpoint_ips;
        ips.extend(list_changed_keys(
            &old.route_source_by_backend,
            &new.route_source_by_backend,
        ));
        let unknown = (old.endpoints_unknown_to_their_node)
            .symmetric_difference(&new.endpoints_unknown_to_their_node);
        ips.extend(unknown.map(|addr| addr.ip()));
        ips.extend(self.list_ips_on_changed_nodes(live_state));
        for peer in list_changed_keys(&old.dsr_frontends_by_peer, &new.dsr_frontends_by_peer) {
            let accepted = [old, new].map(|facts| facts.dsr_frontends_by_peer.get(peer));
            // A peer without an entry is assumed to accept all frontends.
            let has_switched = |frontend| {
                let [before, after] =
                    accepted.map(|all| all.is_none_or(|all| all.contains(frontend)));
                before != after
            };
            let switched = self.current.0.services.values().filter(|service| {
                service.remote_forwarding_mode == ForwardingMode::Dsr
                    && (service.load_balancer_and_external_ip_frontends()).any(has_switched)
            });
            let endpoints = switched.flat_map(|service| &service.endpoints);
            let on_peer = endpoints.filter(|(_, endpoint)| endpoint.node.as_ref() == Some(peer));
            ips.extend(on_peer.map(|(addr, _)| addr.ip()));
        }
        ips
    }

    /// Returns the addresses of the endpoints that DSR reaches, or should reach, through a node whose addresses or
    /// paths have changed. No other mode depends on the nodes.
    fn list_ips_on_changed_nodes(&self, live_state: &LiveMapState) -> Vec<IpAddr> {
        let ((old_state, old), (new_state, new)) = (self.previous, self.current);
        let mut nodes = BTreeSet::from_iter(list_changed_keys(&old_state.nodes, &new_state.nodes));
        nodes.extend(list_changed_keys(
            &old.on_link_peer_addresses,
            &new.on_link_peer_addresses,
        ));
        nodes.extend(list_changed_keys(
            &old.tunnel_addresses_by_peer,
            &new.tunnel_addresses_by_peer,
        ));
        nodes.extend(
            (old.peers_unreachable_by_dsr).symmetric_difference(&new.peers_unreachable_by_dsr),
        );
        if nodes.is_empty() {
            return Vec::new();
        }
        let mut addresses = BTreeSet::<&IpAddr>::new();
        for (state, facts) in [self.previous, self.current] {
            for &name in &nodes {
                addresses.extend(
                    state
                        .nodes
                        .get(name)
                        .into_iter()
                        .flat_map(|node| &node.addresses),
                );
                addresses.extend(facts.on_link_peer_addresses.get(name));
            }
        }
        let backends = live_state.backends.iter();
        let live_dsr_backends = backends
            .filter(|backend| backend.liveness != 0 && backend.mode() == ForwardingMode::Dsr);
        let (through_node, others): (Vec<&Backend>, _) = live_dsr_backends
            .partition(|backend| addresses.contains(&backend.dsr_node_addr.to_ip()));
        let other_dsr_ips = BTreeSet::from_iter(others.iter().map(|backend| backend.addr.to_ip()));
        let mut ips = Vec::from_iter(through_node.iter().map(|backend| backend.addr.to_ip()));
        for service in new_state.services.values() {
            let uses_dsr = service.remote_forwarding_mode == ForwardingMode::Dsr;
            let on_node = service.endpoints.iter().filter(|(addr, endpoint)| {
                (uses_dsr || other_dsr_ips.contains(&addr.ip()))
                    && match &endpoint.node {
                        Some(node) => nodes.contains(node),
                        None => addresses.contains(&addr.ip()),
                    }
            });
            ips.extend(on_node.map(|(addr, _)| addr.ip()));
        }
        ips
    }

    /// Returns the current services that use `key`.
    fn list_services_using(&self, key: IndexKey, index: &ServiceIndex) -> Vec<&'a ServiceName> {
        let (services, names) = (&self.current.0.services, index.list_services_using(key));
        names
            .filter_map(|name| Some(services.get_key_value(name)?.0))
            .collect()
    }

    /// Adds a service, and those that share its session affinity. Returns `None` if the change has become too large.
    fn add_service(&mut self, name: &'a ServiceName, index: &ServiceIndex) -> Option<()> {
        let mut pending = vec![name];
        while let Some(name) = pending.pop() {
            if self.services.insert(name) {
                let versions = self.find_versions(name).into_iter().flatten();
                let groups = versions.filter_map(IndexKey::for_affinity_group);
                pending.extend(groups.flat_map(|group| self.list_services_using(group, index)));
            }
        }
        (self.services.len() <= MAX_INCREMENTAL_CHANGES).then_some(())
    }

    /// Adds a service with all its frontends and endpoints. A port range also adds the other services at its address,
    /// which compete with it. Returns `None` if the change has become too large.
    fn add_whole_service(&mut self, name: &'a ServiceName, index: &ServiceIndex) -> Option<()> {
        let (mut pending, facts) = (vec![name], self.current.1);
        while let Some(name) = pending.pop() {
            if !self.whole_services.insert(name) {
                continue;
            }
            self.add_service(name, index)?;
            for service in self.find_versions(name).into_iter().flatten() {
                self.endpoint_ips
                    .extend(service.endpoints.keys().map(|addr| addr.ip()));
                let node_ports = node_port_frontends(service, &facts.node_port_addresses).chain(
                    node_port_frontends(service, &facts.node_port_loopback_addresses),
                );
                for frontend in node_ports.chain(service.frontends_except_node_port().copied()) {
                    self.frontends.insert(frontend_key(&frontend));
                    self.frontend_ips.insert(frontend.addr.ip());
                }
                for key in list_addresses_with_range(service) {
                    pending.extend(self.list_services_using(key, index));
                }
            }
        }
        Some(())
    }

    /// Adds all frontends and endpoints of the changed services. Returns `None` if the change has become too large.
    pub(super) fn widen_to_whole_services(&mut self, index: &ServiceIndex) -> Option<()> {
        let mut services = self.services.clone().into_iter();
        services.try_for_each(|name| self.add_whole_service(name, index))
    }

    pub(super) fn includes_backend(&self, backend: &Backend) -> bool {
        self.endpoint_ips.contains(&backend.addr.to_ip())
    }

    /// Returns the part of the desired state that decides the changed entries of `image`: the changed
    /// services, and those that share an address or compete for a port with them.
    pub(super) fn select_services_to_recompile(
        &self,
        image: &MapImage,
        index: &ServiceIndex,
    ) -> DesiredState {
        let effective = self.current.0;
        let endpoint_ips = self.endpoint_ips.union(&self.frontend_ips).copied();
        let frontend_ips = self.frontend_ips.iter().copied().map(IndexKey::FrontendIp);
        let ports = self.frontends.iter().map(|key| key.port.get());
        let keys = (endpoint_ips.map(IndexKey::EndpointIp))
            .chain(frontend_ips)
            .chain(ports.map(IndexKey::NodePort));
        let sharing = keys.flat_map(|key| index.list_services_using(key));
        // All node ports give an address the same roles, so one of them stands for the others.
        let with_node_port = self.frontend_ips.iter().filter_map(|&ip| {
            let mut frontends = list_entries_at_address(&image.frontends, ip.into());
            let (_, other) = frontends.find(|(key, _)| !self.frontends.contains(key))?;
            image.service_names.get(&other.service_index())
        });
        let mut names = BTreeSet::from_iter(sharing.chain(with_node_port));
        names.extend(&self.services);
        // The backends that a port range keeps for old flows depend on the single ports at its address.
        let selected = names
            .iter()
            .filter_map(|name| effective.services.get(*name));
        let with_range = BTreeSet::from_iter(selected.flat_map(list_addresses_with_range));
        names.extend(
            with_range
                .into_iter()
                .flat_map(|key| index.list_services_using(key)),
        );
        let mut services = PersistentMap::default();
        for name in names {
            services.copy_entry_from(name, &effective.services);
        }
        DesiredState {
            services,
            nodes: effective.nodes.clone(),
            floating_address_groups: effective.floating_address_groups.clone(),
            ..DesiredState::default()
        }
    }
}

fn list_addresses_with_range(service: &Service) -> impl Iterator<Item = IndexKey> {
    let ranges = service
        .frontends_except_node_port()
        .filter(|frontend| frontend.is_range());
    ranges.map(|range| IndexKey::FrontendIp(range.addr.ip()))
}

/// Returns the keys that only one of two maps has, or that have different values. A key may occur twice.
fn list_changed_keys<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    let keys = (old != new).then(|| old.keys().chain(new.keys()));
    keys.into_iter()
        .flatten()
        .filter(|key| old.get(key) != new.get(key))
}
