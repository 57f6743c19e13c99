//! Builds the replies of `naru status`, `naru services` and `naru backends`.

use std::collections::{BTreeMap, BTreeSet};

use lb_api::{Backend, HealthCheckStatus, Service, Status, TrafficCounters, VerdictCount};
use lb_common::avoidance::AvoidedBy;
use lb_datapath::DatapathError;

use super::to_socket_addr;
use crate::agent::state::AgentState;

impl AgentState {
    pub(super) fn build_status_report(&self) -> Result<Status, DatapathError> {
        let verdicts = self.datapath.stats().verdict_counts()?;
        let mut source = self.node.source.status.clone();
        source.config_age_secs = self
            .node
            .applied
            .applied_at
            .map(|since| since.elapsed().as_secs());
        Ok(Status {
            version: crate::build_info::VERSION.to_owned(),
            commit: crate::build_info::commit().to_owned(),
            pid: std::process::id(),
            uptime_secs: self
                .node
                .peers
                .gossip()
                .agent_started_at
                .elapsed()
                .as_secs(),
            node_name: self.node.options.node_name.clone(),
            map_abi_version: lb_common::ABI_VERSION,
            bpf_pin_dir: self.node.options.datapath.pin_dir.clone(),
            attached_interfaces: self
                .node
                .host
                .links()
                .bpf_attachments
                .values()
                .cloned()
                .collect(),
            pod_interface_bypass_errors: self
                .node
                .host
                .bypass_blockers()
                .iter()
                .map(|(name, blocker)| (name.clone(), blocker.map(str::to_owned)))
                .collect(),
            side_interfaces: self
                .node
                .host
                .links()
                .non_announcing_client_attachments
                .values()
                .cloned()
                .collect(),
            missing_interfaces: self.node.host.links().plan().missing_interfaces.clone(),
            socket_lb_cgroup: self.node.options.socket_lb_cgroup.clone(),
            service_proxy: (self.node.options.kube_proxy_detector.as_ref())
                .map(|handle| handle.describe_serving_proxy(&self.node.applied.desired)),
            config_source: source,
            service_count: self.node.applied.bpf_map_contents.service_count(),
            backend_count: self.node.applied.bpf_map_contents.backends.len(),
            flow_table: self.monitor.flow_table_status(),
            gossip: self
                .vips
                .gossip_status(&self.node.source, self.node.peers.gossip()),
            announced_vips: self.vips.list_announced_vips(&self.datapath)?,
            address_moves: self.events.list_ownership_change_counts(),
            addresses_without_standby: self
                .vips
                .redundancy()
                .list_addresses_without_standby()
                .collect(),
            in_maintenance: self.node.store.state().in_maintenance,
            floating_addresses: self
                .vips
                .list_floating_addresses(self.node.host.links(), self.node.peers.gossip()),
            bgp_sessions: self.vips.bgp().session_statuses(),
            advertised_routes: self.vips.bgp().advertised_vips.clone(),
            drained_backends: self
                .node
                .store
                .state()
                .drained_backends
                .iter()
                .map(ToString::to_string)
                .collect(),
            packet_verdict_counts: verdicts
                .into_iter()
                .map(|(hook, verdict, count)| VerdictCount {
                    hook: hook.name().to_owned(),
                    verdict: verdict.name().to_owned(),
                    packets: count.packets,
                    bytes: count.bytes,
                })
                .collect(),
            findings: self.monitor.list_group_findings(self.node.peers.gossip()),
        })
    }

    pub(super) fn list_services(&self) -> Result<Vec<Service>, DatapathError> {
        let maps = &self.node.applied.bpf_map_contents;
        let mut services = Vec::new();
        let mut frontends: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for (key, entry) in &maps.frontends {
            frontends
                .entry(entry.service_index())
                .or_default()
                .push(maps.format_frontend(key));
        }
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
                name: name.to_string(),
                frontends: frontends.remove(&index).unwrap_or_default(),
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
                external_traffic_policy: service.external_policy.name().to_owned(),
                internal_traffic_policy: service.internal_policy.name().to_owned(),
                session_affinity_timeout_secs: service
                    .affinity_timeout
                    .map(|timeout| timeout.as_secs()),
                health_check: service.health_check.as_ref().map(ToString::to_string),
                source_ranges: service
                    .source_ranges
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                no_address_reason: None,
                traffic: self.datapath.stats().service_stats(index)?.into(),
            });
        }
        let desired_with_network_facts = self.node.source.desired_with_network_facts.as_ref();
        self.node
            .addresses
            .assigner()
            .report_services_without_address(desired_with_network_facts, &mut services);
        let key = |service: &Service| {
            (
                service.name.clone(),
                service.frontends.clone(),
                service.in_cluster_frontends.clone(),
            )
        };
        services.sort_by_cached_key(key);
        Ok(services)
    }

    pub(super) fn list_backends(&self) -> Result<Vec<Backend>, DatapathError> {
        let maps = &self.node.applied.bpf_map_contents;
        // An endpoint can have several backend entries, if services reach it in different
        // forwarding modes.
        let mut entries_by_address: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let backends = maps.backends.iter();
        for (&index, entry) in
            backends.filter(|(index, _)| !maps.backends_kept_for_old_flows.contains(*index))
        {
            let key = (to_socket_addr(entry.addr, entry.port), entry.protocol);
            entries_by_address
                .entry(key)
                .or_default()
                .push((index, entry));
        }
        let hosts = self.node.infer_endpoint_nodes();
        let services_with_retries: BTreeSet<_> = (maps.lookup_table_by_service.iter())
            .filter(|(_, table)| table.allows_retries())
            .filter_map(|(index, _)| maps.service_names.get(index))
            .collect();
        let configured = self.node.source.desired_with_network_facts.as_ref();
        let assigner = self.node.addresses.assigner();
        let waiting = configured.map(|configured| assigner.list_ports_without_address(configured));
        let (waiting, served) = (
            waiting.unwrap_or_default(),
            BTreeSet::from_iter(maps.service_names.values()),
        );
        let mut backends = Vec::new();
        let applied = &self.node.applied.desired.services;
        let unapplied = waiting.keys().filter(|name| applied.get(name).is_none());
        let unapplied = unapplied.filter_map(|name| Some((*name, configured?.services.get(name)?)));
        for (name, service) in applied.iter().chain(unapplied) {
            for (address, endpoint) in self.node.list_endpoints_with_those_of_source(name, service)
            {
                let entries = (service.protocol())
                    .and_then(|protocol| entries_by_address.get(&(address, protocol as u8)))
                    .into_iter()
                    .flatten();
                let is_plain = service.is_external_server_without_snat(endpoint);
                let mode = match endpoint.node.is_some() || is_plain {
                    true => service.remote_forwarding_mode,
                    false => lb_common::ForwardingMode::Nat,
                };
                let entry = entries.max_by_key(|(_, entry)| {
                    (
                        entry.is_external_server_without_snat() == is_plain,
                        entry.mode() == mode,
                    )
                });
                // Any other endpoint without an entry is of an IP family or a service that Naru does not serve.
                let is_withheld = waiting.contains_key(name)
                    || served.contains(name) && !service.endpoints.contains_key(&address);
                if entry.is_none() && !is_withheld {
                    continue;
                }
                let (mut avoided_by, mut traffic) = (None, TrafficCounters::default());
                if let Some(&(index, entry)) = entry {
                    avoided_by =
                        (self.datapath.stats().find_avoiding_clients(entry.id)?).filter(|_| {
                            entry.accepts_new_flows != 0 && services_with_retries.contains(name)
                        });
                    traffic = self.datapath.stats().backend_stats(index)?.into();
                }
                backends.push(Backend {
                    service: name.to_string(),
                    address,
                    name: endpoint.name.clone(),
                    node: hosts.node_of(address, endpoint).cloned(),
                    forwarding_mode: match service.is_announced_only {
                        true => "announce".to_owned(),
                        false => entry
                            .map_or("none", |(_, entry)| entry.mode_name())
                            .to_owned(),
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
                    health: self
                        .node
                        .backend_health
                        .tracker()
                        .get(&(name.clone(), address))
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
                    id: entry
                        .map(|(_, entry)| entry.id.to_string())
                        .unwrap_or_default(),
                    traffic,
                });
            }
        }
        Ok(backends)
    }
}
