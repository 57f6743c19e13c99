//! Finds the map entries that a change of the desired state affects, and the services that decide them.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::{Backend, Frontend};
use lb_model::{
    DesiredState, MAX_INCREMENTAL_CHANGES, NodeFacts, PersistentMap, Service, ServiceName,
};

use crate::{
    affinity_links, frontend_key,
    image::{MapImage, endpoint_key, list_entries_at_address},
    service_index::{IndexKey, ServiceIndex},
    variants::node_port_frontends,
};

/// The previous and the current version of a service, where it exists.
type Versions<'a> = [Option<&'a Service>; 2];

/// The difference between two inputs of the compiler.
#[derive(Default)]
pub(super) struct ServiceChange<'a> {
    /// The services whose slot tables are computed anew.
    pub(super) services: BTreeMap<&'a ServiceName, Versions<'a>>,
    /// The subset of `services` whose frontends and settings are computed anew too.
    pub(super) whole_services: BTreeSet<&'a ServiceName>,
    /// The frontends that either version of `whole_services` asks for.
    pub(super) frontends: BTreeSet<Frontend>,
    /// The addresses of `frontends`.
    pub(super) frontend_ips: BTreeSet<IpAddr>,
    /// The endpoints whose backends are computed anew.
    pub(super) endpoints: HashSet<Frontend>,
    /// The addresses of `endpoints` and of `frontends`.
    pub(super) addresses: BTreeSet<IpAddr>,
}

impl<'a> ServiceChange<'a> {
    /// Computes the change from `previous` to `current`, whose services are in `index`. Returns `None` if it
    /// needs a full compile.
    pub(super) fn between_states(
        (previous, previous_facts): (&'a DesiredState, &NodeFacts),
        (current, facts): (&'a DesiredState, &NodeFacts),
        index: &ServiceIndex,
    ) -> Option<Self> {
        if previous.nodes != current.nodes
            || previous.floating_address_groups != current.floating_address_groups
            || !previous_facts.eq_ignoring_endpoint_placement(facts)
        {
            return None;
        }
        let mut change = Self::default();
        for name in current.services.diff_keys(&previous.services) {
            match [previous, current].map(|state| state.services.get(name)) {
                versions @ [Some(old), Some(new)] if old.eq_ignoring_endpoints(new) => {
                    change.add_service(name, versions)?;
                    change.add_endpoints(new, old.diff_endpoints(new).map(|(addr, ..)| addr));
                }
                versions => change.add_whole_service(name, versions, facts)?,
            }
        }
        change.add_endpoints_with_new_path(current, [previous_facts, facts], index)?;
        Some(change)
    }

    /// Adds the endpoints that have come to this node or left it, those with another source, and those on a peer that has begun or
    /// ceased to accept their service by DSR.
    fn add_endpoints_with_new_path(
        &mut self,
        current: &'a DesiredState,
        [previous_facts, facts]: [&NodeFacts; 2],
        index: &ServiceIndex,
    ) -> Option<()> {
        let [old_sources, new_sources] =
            [previous_facts, facts].map(|facts| &facts.route_source_by_backend);
        let rerouted = old_sources.keys().chain(new_sources.keys());
        let mut changed = &previous_facts.local_endpoint_ips ^ &facts.local_endpoint_ips;
        changed.extend(rerouted.filter(|ip| old_sources.get(ip) != new_sources.get(ip)));
        for ip in changed {
            for name in index.list_services_using(IndexKey::EndpointIp(ip)) {
                let (name, service) = current.services.get_key_value(name)?;
                self.add_service(name, [Some(service); 2])?;
                self.add_endpoints(service, service.endpoints_at(ip).map(|(addr, _)| addr));
            }
        }
        // Both have the same peers.
        let peers = previous_facts.dsr_frontends_by_peer.values();
        for (before, (peer, after)) in peers.zip(&facts.dsr_frontends_by_peer) {
            if before == after {
                continue;
            }
            let switched: BTreeSet<_> = before.symmetric_difference(after).collect();
            for (name, service) in current.services.iter().filter(|(_, service)| {
                let mut frontends = service.load_balancer_and_external_ip_frontends();
                frontends.any(|frontend| switched.contains(frontend))
            }) {
                self.add_service(name, [Some(service); 2])?;
                let endpoints = service.endpoints.iter();
                let on_peer =
                    endpoints.filter(|(_, endpoint)| endpoint.node.as_ref() == Some(peer));
                self.add_endpoints(service, on_peer.map(|(addr, _)| addr));
            }
        }
        Some(())
    }

    /// Adds a service unless it is there. Returns `None` if it needs a full compile: its session affinity
    /// spans several ports or traffic policies, or keeps clients on an endpoint with weight 0.
    fn add_service(&mut self, name: &'a ServiceName, versions: Versions<'a>) -> Option<()> {
        let needs_full_compile = |service: &Service| {
            let mut endpoints = service.endpoints.values();
            affinity_links::may_share_affinity(service)
                || service.affinity_timeout.is_some()
                    && endpoints.any(|endpoint| endpoint.weight == 0)
        };
        self.services.entry(name).or_insert(versions);
        let is_small = self.services.len() <= MAX_INCREMENTAL_CHANGES;
        (is_small && !versions.into_iter().flatten().any(needs_full_compile)).then_some(())
    }

    fn add_endpoints(
        &mut self,
        service: &Service,
        endpoints: impl Iterator<Item = &'a SocketAddr>,
    ) {
        // A service without a frontend has no backends.
        let Some(protocol) = service.protocol() else {
            return;
        };
        for &addr in endpoints {
            self.addresses.insert(addr.ip());
            self.endpoints
                .insert(frontend_key(&lb_model::Frontend::new(addr, protocol)));
        }
    }

    /// Adds a service with all its frontends and endpoints. Returns `None` if it needs a full compile, as
    /// any port range does.
    fn add_whole_service(
        &mut self,
        name: &'a ServiceName,
        versions: Versions<'a>,
        facts: &NodeFacts,
    ) -> Option<()> {
        self.add_service(name, versions)?;
        self.whole_services.insert(name);
        for service in versions.into_iter().flatten() {
            self.add_endpoints(service, service.endpoints.keys());
            let node_ports = node_port_frontends(service, &facts.node_port_addresses).chain(
                node_port_frontends(service, &facts.node_port_loopback_addresses),
            );
            for frontend in node_ports.chain(service.frontends_except_node_port().copied()) {
                if frontend.is_range() {
                    return None;
                }
                self.frontends.insert(frontend_key(&frontend));
                self.frontend_ips.insert(frontend.addr.ip());
                self.addresses.insert(frontend.addr.ip());
            }
        }
        Some(())
    }

    /// Adds all frontends and endpoints of the changed services. Returns `None` if that needs a full compile.
    pub(super) fn widen_to_whole_services(&mut self, facts: &NodeFacts) -> Option<()> {
        let mut services = self.services.clone().into_iter();
        services.try_for_each(|(name, versions)| self.add_whole_service(name, versions, facts))
    }

    pub(super) fn includes_backend(&self, backend: &Backend) -> bool {
        self.endpoints.contains(&endpoint_key(backend))
    }

    /// Returns the part of the desired state that decides the changed entries of `image`: the changed
    /// services, and those that share an address or compete for a port with them.
    pub(super) fn select_services_to_recompile(
        &self,
        effective: &DesiredState,
        image: &MapImage,
        index: &ServiceIndex,
    ) -> DesiredState {
        let endpoint_ips = self.addresses.iter().copied().map(IndexKey::EndpointIp);
        let frontend_ips = self.frontend_ips.iter().copied().map(IndexKey::FrontendIp);
        let ports = self.frontends.iter().map(|key| key.port.get());
        let keys = endpoint_ips
            .chain(frontend_ips)
            .chain(ports.map(IndexKey::NodePort));
        let sharing = keys.flat_map(|key| index.list_services_using(key));
        // All node ports give an address the same roles, so one of them stands for the others.
        let with_node_port = self.frontend_ips.iter().filter_map(|&ip| {
            let mut frontends = list_entries_at_address(&image.frontends, ip.into());
            let (_, other) = frontends.find(|(key, _)| !self.frontends.contains(key))?;
            image.service_names.get(&other.service_index())
        });
        let names = sharing
            .chain(with_node_port)
            .chain(self.services.keys().copied());
        let mut services = PersistentMap::default();
        for name in names.collect::<BTreeSet<_>>() {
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
