//! Handles the requests that the CLI sends to the control socket.

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::Context;
use lb_common::{Addr, BackendId, Port, Protocol, Verdict, path_probe};
use lb_model::{Endpoint, EndpointCondition, ServiceName};
use lb_node::{
    announce::AnnounceState,
    datapath::{DatapathError, FlowReader, TestPacket},
};
use tokio::sync::oneshot;

use crate::{
    agent::{
        drain::{self, DrainTarget},
        peer::addresses::NodeNamesByEndpointIp,
        state::AgentState,
    },
    control::{
        AnnouncedVip, Backend, DrainResult, ExplainQuery, Flow, FlowTableListing,
        HealthCheckStatus, PacketTrace, Reply, Request, Service, Status, VerdictCount,
    },
};

/// The reply to a control request, or a closure that computes it and is too slow for the event loop.
enum ReadyOrDeferredReply {
    Ready(Reply),
    Slow(Box<dyn FnOnce() -> anyhow::Result<Reply> + Send>),
}

impl ReadyOrDeferredReply {
    fn defer(work: impl FnOnce() -> anyhow::Result<Reply> + Send + 'static) -> Self {
        Self::Slow(Box::new(work))
    }
}

impl AgentState {
    /// Answers a request. A scan of the flow table and a wait for the disk run in another thread.
    pub(crate) async fn handle_control_request(
        &mut self,
        request: Request,
        sender: oneshot::Sender<Reply>,
    ) {
        let send_reply = |reply: anyhow::Result<Reply>| {
            // The client may have disconnected, which is not an error.
            let _ = sender.send(reply.unwrap_or_else(|error| Reply::Failed(error.to_string())));
        };
        match self.dispatch_request(request).await {
            Ok(ReadyOrDeferredReply::Ready(reply)) => send_reply(Ok(reply)),
            Ok(ReadyOrDeferredReply::Slow(work)) => {
                drop(tokio::task::spawn_blocking(|| send_reply(work())));
            }
            Err(error) => send_reply(Err(error)),
        }
    }

    async fn dispatch_request(&mut self, request: Request) -> anyhow::Result<ReadyOrDeferredReply> {
        Ok(ReadyOrDeferredReply::Ready(match request {
            Request::Status => Reply::Status(Box::new(self.build_status_report()?)),
            Request::Services => Reply::Services(self.list_services()?),
            Request::Backends => Reply::Backends(self.list_backends()?),
            Request::Pools => Reply::Pools(self.address_assigner.pool_report()?),
            Request::Owner { ip, nodes } => {
                Reply::Owner(self.explain_vip_owner(ip, nodes.as_deref()))
            }
            Request::Events => Reply::Events(self.events.list_events()),
            Request::Explain(question) => self.handle_explain_packet_request(&question),
            Request::Flows(limit) => {
                let flows = self.datapath.open_flow_reader();
                return Ok(ReadyOrDeferredReply::defer(move || {
                    Ok(Reply::Flows(list_flows(&flows, limit)?))
                }));
            }
            Request::Connections => {
                let flows = self.datapath.open_flow_reader();
                return Ok(ReadyOrDeferredReply::defer(move || {
                    Ok(Reply::Connections(flows.count_connections_by_backend()?))
                }));
            }
            Request::Drain { backend, undo } => {
                let mut result = self.handle_drain_request(&backend, undo).await?;
                let (flows, state_writer) =
                    (self.datapath.open_flow_reader(), self.state_writer.clone());
                let affinities = self.datapath.open_session_affinity_handle();
                let counted =
                    self.include_backends_from_before_port_change(&result.matching_backends);
                return Ok(ReadyOrDeferredReply::defer(move || {
                    let counts = flows.count_connections_by_backend()?;
                    let count_for = |address: &SocketAddr| {
                        (*address, counts.get(address).copied().unwrap_or_default())
                    };
                    let counts = counted.iter().map(count_for).filter(|(address, count)| {
                        *count > 0 || result.matching_backends.contains(address)
                    });
                    result.connections_by_backend = counts.collect();
                    result.clients_with_affinity =
                        affinities.count_clients_of_drained_backends(&result.matching_backends)?;
                    result.warning = state_writer.wait_until_saved();
                    Ok(Reply::Drained(result))
                }));
            }
            Request::Maintenance(is_on) => {
                let (mut status, state_writer) =
                    (self.set_maintenance(is_on)?, self.state_writer.clone());
                return Ok(ReadyOrDeferredReply::defer(move || {
                    status.warning = state_writer.wait_until_saved();
                    Ok(Reply::Maintenance(status))
                }));
            }
        }))
    }

    fn build_status_report(&self) -> Result<Status, DatapathError> {
        let verdicts = self.datapath.verdict_counts()?;
        let mut source = self.config_source.status.clone();
        source.config_age_secs = self
            .applied
            .applied_at
            .map(|since| since.elapsed().as_secs());
        Ok(Status {
            version: crate::build_info::VERSION.to_owned(),
            commit: crate::build_info::commit().to_owned(),
            pid: std::process::id(),
            uptime_secs: self.gossip.agent_started_at.elapsed().as_secs(),
            node_name: self.options.node_name.clone(),
            map_abi_version: self.datapath.map_abi_version(),
            bpf_pin_dir: self.options.datapath.pin_dir.clone(),
            attached_interfaces: self.links.bpf_attachments.values().cloned().collect(),
            pod_interface_bypass_errors: self
                .pod_veths
                .host_stack_bypass_blockers
                .iter()
                .map(|(name, blocker)| (name.clone(), blocker.map(str::to_owned)))
                .collect(),
            side_interfaces: self
                .links
                .non_announcing_client_attachments
                .values()
                .cloned()
                .collect(),
            missing_interfaces: self.links.missing_interfaces.clone(),
            socket_lb_cgroup: self.options.socket_lb_cgroup.clone(),
            service_proxy: (self.options.kube_proxy_detector.as_ref())
                .map(|handle| handle.status.borrow().clone()),
            config_source: source,
            service_count: self.applied.bpf_map_contents.service_count(),
            backend_count: self.applied.bpf_map_contents.backends.len(),
            flow_table: self.flow_table_monitor.status.clone(),
            gossip: self.gossip_status(),
            announced_vips: self.list_announced_vips()?,
            address_moves: self.events.list_ownership_change_counts(),
            in_maintenance: self.persisted.in_maintenance,
            floating_addresses: self.list_floating_addresses(),
            bgp_sessions: self.bgp.session_statuses(),
            advertised_routes: self.bgp.advertised_vips.clone(),
            drained_backends: self
                .persisted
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
            warnings: self.collect_warnings(),
            problems: self.collect_problems_affecting_clients(),
        })
    }

    fn list_announced_vips(&self) -> Result<Vec<AnnouncedVip>, DatapathError> {
        let counts = self.datapath.arp_ndp_counters()?;
        let status = self.gratuitous_arp_announcer.status(&counts);
        let announced = status.into_iter().map(|status| AnnouncedVip {
            vip: status.vip,
            interface: status.interface,
            state: match status.state {
                AnnounceState::Pending => "starting".to_owned(),
                AnnounceState::Answering => "answering".to_owned(),
                AnnounceState::Skipped(reason) => format!("silent: {reason}"),
                AnnounceState::Failed(reason) => format!("failed: {reason}"),
            },
            arp_ndp_requests_received: status.requests_received,
            arp_ndp_replies_sent: status.responses_sent,
            gratuitous_arp_ndp_sent: status.gratuitous_sent,
            address_conflict_frames: status.conflicts,
        });
        Ok(announced.collect())
    }

    fn list_services(&self) -> Result<Vec<Service>, DatapathError> {
        let mut services = Vec::new();
        let mut frontends: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for (key, entry) in &self.applied.bpf_map_contents.frontends {
            frontends
                .entry(entry.service_index())
                .or_default()
                .push(self.applied.bpf_map_contents.format_frontend(key));
        }
        // Counts the distinct backends of each table without sorting its slots.
        let mut last_service_by_backend = vec![u32::MAX; lb_common::config::MAX_BACKENDS];
        let mut socket_frontends = self.applied.bpf_map_contents.socket_lb_only_frontends();
        for (&index, name) in &self.applied.bpf_map_contents.service_names {
            let (Some(service), Some(table)) = (
                self.applied.desired.services.get(name),
                self.applied
                    .bpf_map_contents
                    .lookup_table_by_service
                    .get(&index),
            ) else {
                continue;
            };
            let slots = self
                .applied
                .bpf_map_contents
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
                    .filter(|key| !key.addr.to_ip().is_loopback())
                    .map(|key| self.applied.bpf_map_contents.format_frontend(key))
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
                traffic: self.datapath.service_stats(index)?.into(),
            });
        }
        let desired_with_network_facts = self.config_source.desired_with_network_facts.as_ref();
        self.address_assigner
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

    fn list_backends(&self) -> Result<Vec<Backend>, DatapathError> {
        // An endpoint can have several backend entries, if services reach it in different
        // forwarding modes.
        let mut entries_by_address: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let backends = self.applied.bpf_map_contents.backends.iter();
        for (&index, entry) in backends.filter(|(index, _)| {
            !self
                .applied
                .bpf_map_contents
                .backends_kept_for_old_flows
                .contains(*index)
        }) {
            let key = (to_socket_addr(entry.addr, entry.port), entry.protocol);
            entries_by_address
                .entry(key)
                .or_default()
                .push((index, entry));
        }
        let hosts = self
            .node_addresses
            .infer_endpoint_node_names(&self.gossip, &self.config_source);
        let mut backends = Vec::new();
        for (name, service) in self.applied.desired.services.iter() {
            let Some(protocol) = service.protocol() else {
                continue;
            };
            for (&address, endpoint) in &service.endpoints {
                // An endpoint has no entry if the service has no frontend in its address family.
                let entries = entries_by_address
                    .get(&(address, protocol as u8))
                    .into_iter()
                    .flatten();
                let mode = self
                    .forwarding_peers
                    .nat_or_dsr_for_remote_endpoint(service, endpoint);
                let is_plain = service.is_external_server_without_snat(endpoint);
                let Some(&(index, entry)) = entries.max_by_key(|(_, entry)| {
                    (
                        entry.is_external_server_without_snat() == is_plain,
                        entry.mode() == mode,
                    )
                }) else {
                    continue;
                };
                backends.push(Backend {
                    service: name.to_string(),
                    address,
                    name: endpoint.name.clone(),
                    node: hosts.node_of(address, endpoint).cloned(),
                    forwarding_mode: entry.mode_name().to_owned(),
                    weight: endpoint.weight,
                    condition: self
                        .endpoint_state_label(name, address, endpoint, &hosts)
                        .to_owned(),
                    health: self
                        .backend_health
                        .tracker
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
                    id: entry.id.to_string(),
                    traffic: self.datapath.backend_stats(index)?.into(),
                });
            }
        }
        Ok(backends)
    }

    /// Returns the state of an endpoint as the CLI shows it. A manual drain or a failed node takes
    /// precedence over the endpoint's own condition.
    pub(crate) fn endpoint_state_label(
        &self,
        service: &ServiceName,
        address: SocketAddr,
        endpoint: &Endpoint,
        hosts: &NodeNamesByEndpointIp,
    ) -> &'static str {
        let mut drained = self.persisted.drained_backends.iter();
        if drained.any(|target| target.matches_endpoint(service, address, endpoint)) {
            return "drained";
        }
        if hosts
            .node_of(address, endpoint)
            .is_some_and(|node| self.excluded_nodes.contains(node))
        {
            return "lost";
        }
        let accepts_new_flows = |endpoint: &Endpoint| {
            endpoint.condition == EndpointCondition::Ready && endpoint.weight > 0
        };
        let applied_service = || self.applied.desired.services.get(service);
        match endpoint.condition {
            EndpointCondition::Backup
                if applied_service()
                    .is_some_and(|service| service.endpoints.values().any(accepts_new_flows)) =>
            {
                "backup"
            }
            EndpointCondition::Ready | EndpointCondition::Backup => "ready",
            EndpointCondition::Draining => "draining",
            EndpointCondition::Unhealthy => "unhealthy",
        }
    }

    /// Returns `backends`, plus the old backends on the same IP addresses that remain from a change
    /// between a single port and a port range. Those keep only their existing connections.
    fn include_backends_from_before_port_change(&self, backends: &[SocketAddr]) -> Vec<SocketAddr> {
        let image = &self.applied.bpf_map_contents;
        let indices = image.backends_kept_for_old_flows.iter();
        let kept = indices.filter_map(|index| image.backends.get(index));
        let kept = kept.map(|backend| to_socket_addr(backend.addr, backend.port));
        let predecessors = kept.filter(|old| {
            let mut successors = backends.iter();
            successors.any(|new| new.ip() == old.ip() && (new.port() == 0) != (old.port() == 0))
        });
        backends.iter().copied().chain(predecessors).collect()
    }

    /// Drains a backend, or undrains it if `undo` is set, and applies the change to the BPF maps.
    /// Returns the affected backends and services. The caller fills in the connection counts, which
    /// need a slow scan.
    async fn handle_drain_request(
        &mut self,
        backend: &str,
        undo: bool,
    ) -> anyhow::Result<DrainResult> {
        let Ok(target) = backend.parse::<DrainTarget>();
        let mut persisted = self.persisted.clone();
        let target = if undo {
            for entry in target.entries_to_undrain(&persisted.drained_backends)? {
                persisted.drained_backends.remove(&entry);
            }
            target
        } else {
            let desired_with_network_facts = self.config_source.desired_with_network_facts.as_ref();
            let target = target.validate_and_add_namespace(desired_with_network_facts.context(
                "no valid configuration has been loaded, so there are no backends to show; see `naru \
                 status`",
            )?)?;
            persisted.drained_backends.insert(target.clone());
            target
        };
        if persisted != self.persisted {
            self.state_writer.save(&persisted);
            self.persisted = persisted;
            tracing::info!("{}: {target}", if undo { "undrained" } else { "drained" });
            self.reconcile().await;
            if self.config_source.desired_with_network_facts.is_some()
                && self
                    .compute_effective_desired(&self.links.attached_interfaces())
                    .as_ref()
                    != Some(&self.applied.desired)
            {
                anyhow::bail!(
                    "accepted, but not applied yet: {}",
                    self.warnings.reconcile_failures.join("; ")
                );
            }
        }
        let (backends, services_without_backend) =
            drain::list_drained_backends_and_emptied_services(&self.applied.desired, &target);
        let mut services = self.applied.desired.services.values();
        Ok(DrainResult {
            connections_by_backend: BTreeMap::new(),
            clients_with_affinity: 0,
            warning: None,
            connection_counts_incomplete: services.any(|service| {
                let mut drained = backends.iter();
                service.algorithm.is_hash_based()
                    && drained.any(|address| service.endpoints.contains_key(address))
            }),
            requested_backend: target.to_string(),
            is_undo: undo,
            matching_backends: backends,
            services_without_backend,
        })
    }

    fn handle_explain_packet_request(&mut self, request: &ExplainQuery) -> Reply {
        let requested_interface = request.interface.as_deref();
        let Some(attachment) = self
            .links
            .bpf_attachments
            .values()
            .filter(|attachment| {
                requested_interface.is_none_or(|name| name == attachment.interface)
            })
            .min_by_key(|attachment| !self.links.is_client_facing(attachment.ifindex))
            .cloned()
        else {
            let names: Vec<_> = self
                .links
                .bpf_attachments
                .keys()
                .map(String::as_str)
                .collect();
            return Reply::Failed(format!(
                "Naru is not attached to {}; it is attached to: {}",
                requested_interface.unwrap_or("any interface"),
                names.join(", ")
            ));
        };
        let test_packet = TestPacket {
            client: request.client,
            frontend: request.frontend,
            protocol: request.protocol,
            ifindex: attachment.ifindex,
            ingress_mac: self
                .applied
                .bpf_map_contents
                .devices
                .get(&attachment.ifindex)
                .map_or([0; 6], |device| device.mac),
        };
        match self.datapath.dry_run_packet(&test_packet) {
            Ok(explanation) => {
                let explanation =
                    self.build_packet_explanation_reply(&attachment.interface, explanation);
                Reply::Explain(Box::new(explanation))
            }
            Err(error) => Reply::Failed(error.to_string()),
        }
    }

    fn build_packet_explanation_reply(
        &self,
        interface: &str,
        explanation: lb_node::datapath::DryRunResult,
    ) -> PacketTrace {
        let name = explanation.service_index.map(|index| {
            self.applied
                .bpf_map_contents
                .service_names
                .get(&index)
                .map_or_else(|| format!("service #{index}"), ToString::to_string)
        });
        let egress = explanation.egress_ifindex.map(|index| {
            self.links
                .bpf_attachments
                .values()
                .find(|attachment| attachment.ifindex == index)
                .map_or_else(
                    || format!("interface #{index}"),
                    |attachment| attachment.interface.clone(),
                )
        });
        let backend = explanation.backend;
        let probe_failure = backend.and_then(|backend| {
            self.path_prober
                .backend_failure_reason(to_socket_addr(backend.addr, backend.port))
        });
        PacketTrace {
            verdict: explanation.verdict.name().to_owned(),
            verdict_description: explanation.verdict.text().to_owned(),
            interface: interface.to_owned(),
            service: name,
            backend_table_index: explanation.lookup_slot_index,
            matched_flow_entry: explanation.matched_existing_flow,
            backend: backend.map(|backend| to_socket_addr(backend.addr, backend.port)),
            forwarding_mode: backend.map(|backend| backend.mode_name().to_owned()),
            rewritten_source: explanation
                .tuple_after_nat
                .map(|tuple| to_socket_addr(tuple.src, tuple.src_port)),
            rewritten_destination: explanation
                .tuple_after_nat
                .map(|tuple| to_socket_addr(tuple.dst, tuple.dst_port)),
            tunnel_endpoints: explanation.outer_gue_tuple.map(|outer| {
                [
                    to_socket_addr(outer.src, outer.src_port),
                    to_socket_addr(outer.dst, outer.dst_port),
                ]
            }),
            egress_interface: egress,
            backend_probe_failure: probe_failure.map(str::to_owned),
        }
    }
}

fn list_flows(flows: &FlowReader, limit: usize) -> Result<FlowTableListing, DatapathError> {
    let (entries, more) = flows.list_flows(limit)?;
    let clients = entries.into_iter();
    let clients =
        clients.filter(|entry| !path_probe::is_reserved_for_synthetic_probes(entry.tuple.src_port));
    let mut flows: Vec<_> = clients
        .map(|entry| {
            let tuple = entry.tuple;
            let direct = entry.flow.backend == BackendId::POD_IP;
            let backend = entry.backend;
            let backend =
                backend.map(|backend| (backend.addr, backend.target_port_for(tuple.dst_port)));
            let backend = backend.or(direct.then_some((tuple.dst, tuple.dst_port)));
            Flow {
                protocol: protocol_name(tuple.protocol),
                client: to_socket_addr(tuple.src, tuple.src_port),
                frontend: to_socket_addr(tuple.dst, tuple.dst_port),
                backend: backend.map(|(addr, port)| to_socket_addr(addr, port)),
                snat_source: entry.snat.map(|(addr, port)| to_socket_addr(addr, port)),
                state: if entry.flow.backend == BackendId::PREVIOUS_OWNER {
                    Verdict::Returned.name().to_owned()
                } else {
                    let tcp = tuple.protocol == Protocol::Tcp as u8;
                    entry.flow.state.name(tcp).to_owned()
                },
                idle_secs: entry.idle_ticks,
            }
        })
        .collect();
    flows.sort_by_key(|flow| (flow.frontend, flow.client));
    Ok(FlowTableListing {
        flows,
        truncated: more,
    })
}

fn to_socket_addr(addr: Addr, port: Port) -> SocketAddr {
    SocketAddr::new(addr.to_ip(), port.get())
}

fn protocol_name(number: u8) -> String {
    Protocol::from_number(number)
        .map_or_else(|| number.to_string(), |protocol| protocol.name().to_owned())
}
