//! Builds the replies of `naru services` and `naru backends`.

use std::{cell::LazyCell, collections::BTreeMap};

use itertools::Itertools;
use lb_api::{
    Backend, HealthCheckStatus, Selection, Service, TrafficCounters, matches_service_port,
};
use lb_common::{Frontend, Port, avoidance::AvoidedBy};
use lb_datapath::DatapathError;
use lb_model::ServiceName;

use crate::agent::state::AgentState;

fn is_selected(
    selection: &Selection,
    name: &ServiceName,
    service: &lb_model::Service,
    waits_for_address: bool,
) -> bool {
    match selection {
        Selection::All => true,
        Selection::Named(typed) => matches_service_port(typed, &name.0),
        Selection::Exposed => {
            waits_for_address
                || service.node_port.is_some()
                || service
                    .externally_served_cluster_ip_frontends()
                    .next()
                    .is_some()
                || service
                    .frontends_except_node_port()
                    .any(|frontend| !service.cluster_ip_frontends.contains(frontend))
                || !service.external_ip_frontends.is_empty()
        }
        // Most names are outside the bounds of a small selection.
        Selection::Exactly(names) => {
            names.first() <= Some(&name.0)
                && Some(&name.0) <= names.last()
                && names.binary_search(&name.0).is_ok()
        }
    }
}

impl AgentState {
    pub(super) fn list_services(
        &self,
        selection: &Selection,
    ) -> Result<Vec<Service>, DatapathError> {
        let maps = &self.node.applied.bpf_map_contents;
        let mut services = Vec::new();
        let mut frontends: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (key, entry) in &maps.frontends {
            frontends
                .entry(entry.service_index())
                .or_default()
                .push(key);
        }
        let desired_with_network_facts = self.node.source.desired_with_network_facts.as_ref();
        let assigner = self.node.addresses.assigner();
        let waiting =
            desired_with_network_facts.map(|desired| assigner.list_ports_without_address(desired));
        let waiting = waiting.unwrap_or_default();
        // Counts the distinct backends of each table without sorting its slots.
        let mut last_service_by_backend = vec![u32::MAX; lb_common::config::MAX_BACKENDS];
        let mut socket_frontends = maps.socket_lb_only_frontends();
        for (&index, name) in &maps.service_names {
            let (Some(service), Some(table)) = (
                self.node.applied.desired.services.get(name),
                maps.lookup_table_by_service.get(&index),
            ) else {
                continue;
            };
            if !is_selected(selection, name, service, waiting.contains_key(name)) {
                continue;
            }
            let slots = maps
                .lookup_slots_by_table_offset
                .get(&table.first_slot_index());
            let slots = slots.filter(|_| !table.is_empty());
            let mut active_backends = 0;
            for slot in slots.map_or(&[][..], |slots| slots) {
                let last_service =
                    &mut last_service_by_backend[slot.current_backend().index() as usize];
                active_backends += usize::from(*last_service != index);
                *last_service = index;
            }
            services.push(Service {
                frontends: (frontends.remove(&index).into_iter().flatten())
                    .map(|key| maps.format_frontend(key))
                    .collect(),
                in_cluster_frontends: socket_frontends
                    .remove(&index)
                    .into_iter()
                    .flatten()
                    // Omit the node port's loopback frontends, which the `node_port` field already
                    // implies.
                    .filter(|key| service.node_port.is_none() || !key.addr.to_ip().is_loopback())
                    .map(|key| maps.format_frontend(key))
                    .collect(),
                node_port: service
                    .node_port_unless_left_to_kube_proxy()
                    .map(|node_port| node_port.port),
                algorithm: table.algorithm().name().to_owned(),
                backend_table_size: table.len(),
                ready_backends: active_backends,
                traffic: self.datapath.stats().service_stats(index)?.into(),
                ..Service::from_settings(name, service)
            });
        }
        let served_count = services.len();
        assigner.report_services_without_address(desired_with_network_facts, &mut services);
        // That has also added the waiting services that are not selected.
        let is_unselected = |row: &mut Service| {
            !is_selected(
                selection,
                &ServiceName(row.name.clone()),
                &Default::default(),
                true,
            )
        };
        services
            .extract_if(served_count.., is_unselected)
            .for_each(drop);
        services.sort_by(|left, right| {
            let [left, right] =
                [left, right].map(|row| (&row.name, &row.frontends, &row.in_cluster_frontends));
            left.cmp(&right)
        });
        Ok(services)
    }

    pub(super) fn list_backends(
        &self,
        selection: &Selection,
    ) -> Result<Vec<Backend>, DatapathError> {
        let maps = &self.node.applied.bpf_map_contents;
        let live_backends = self.datapath.services.live_backends();
        let hosts = self.node.infer_endpoint_nodes();
        let configured = self.node.source.desired_with_network_facts.as_ref();
        let assigner = self.node.addresses.assigner();
        let waiting = configured.map(|configured| assigner.list_ports_without_address(configured));
        let waiting = waiting.unwrap_or_default();
        let mut backends = Vec::new();
        let applied = &self.node.applied.desired.services;
        let unapplied = waiting.keys().filter(|name| applied.get(name).is_none());
        let unapplied = unapplied.filter_map(|name| Some((*name, configured?.services.get(name)?)));
        let selected = (applied.iter().chain(unapplied)).filter(|(name, service)| {
            is_selected(selection, name, service, waiting.contains_key(name))
        });
        // Only an avoided backend and an endpoint without an entry need this index.
        let indices_by_name = LazyCell::new(|| {
            let names = maps.service_names.iter();
            names.map(|(index, name)| (name, *index)).into_group_map()
        });
        let allows_retries = |name| {
            let mut indices = indices_by_name.get(name).into_iter().flatten();
            indices.any(|index| {
                (maps.lookup_table_by_service.get(index))
                    .is_some_and(|table| table.allows_retries())
            })
        };
        for (name, service) in selected {
            for (address, endpoint) in self.node.list_endpoints_with_those_of_source(name, service)
            {
                // An endpoint has several entries if services reach it in different forwarding modes.
                let key = (service.protocol()).map(|protocol| {
                    Frontend::new(
                        address.ip().into(),
                        Port::new(address.port()),
                        protocol as u8,
                    )
                });
                let entries = key
                    .into_iter()
                    .flat_map(|key| live_backends.for_endpoint(key));
                let entries = entries.filter_map(|live| {
                    let (index, kept) = (live.id.index(), &maps.backends_kept_for_old_flows);
                    maps.backends
                        .get(&index)
                        .filter(|entry| entry.id == live.id && !kept.contains(&index))
                });
                let is_plain = service.is_external_server_without_snat(endpoint);
                let mode = match endpoint.node.is_some() || is_plain {
                    true => service.remote_forwarding_mode,
                    false => lb_common::ForwardingMode::Nat,
                };
                let entry = entries.max_by_key(|entry| {
                    (
                        entry.is_external_server_without_snat() == is_plain,
                        entry.mode() == mode,
                    )
                });
                // Any other endpoint without an entry is of an IP family or a service that Naru does not serve.
                let is_withheld = || {
                    waiting.contains_key(name)
                        || !service.endpoints.contains_key(&address)
                            && indices_by_name.contains_key(name)
                };
                if entry.is_none() && !is_withheld() {
                    continue;
                }
                let (mut avoided_by, mut traffic) = (None, TrafficCounters::default());
                if let Some(entry) = entry {
                    avoided_by = (self.datapath.stats().find_avoiding_clients(entry.id)?)
                        .filter(|_| entry.accepts_new_flows != 0 && allows_retries(name));
                    traffic = self
                        .datapath
                        .stats()
                        .backend_stats(entry.id.index())?
                        .into();
                }
                backends.push(Backend {
                    service: name.to_string(),
                    address,
                    name: endpoint.name.clone(),
                    node: hosts.node_of(address, endpoint).cloned(),
                    forwarding_mode: match service.is_announced_only {
                        true => "announce".to_owned(),
                        false => entry.map_or("none", |entry| entry.mode_name()).to_owned(),
                    },
                    weight: endpoint.weight,
                    condition: self
                        .node
                        .find_backend_state(name, (address, endpoint), &hosts)
                        .name()
                        .to_owned(),
                    avoided_by: avoided_by.map(|clients| match clients {
                        AvoidedBy::OneClient => "one-client".to_owned(),
                        AvoidedBy::AllClients => "all-clients".to_owned(),
                    }),
                    health: (service.health_check.as_ref())
                        .and_then(|_| {
                            self.node
                                .backend_health
                                .tracker()
                                .get(&(name.clone(), address))
                        })
                        .map(|health| HealthCheckStatus {
                            state: match (health.healthy, health.has_been_checked) {
                                (true, true) => "healthy",
                                (false, true) => "unhealthy",
                                (_, false) => "unknown",
                            }
                            .to_owned(),
                            state_age_secs: health.changed_at.elapsed().as_secs(),
                            error: health.last_error.clone(),
                        }),
                    id: entry.map(|entry| entry.id.to_string()).unwrap_or_default(),
                    traffic,
                });
            }
        }
        Ok(backends)
    }
}
