//! From the configuration to the programs and their maps: [`LocalNode`] joins the components that decide what
//! this node forwards.
//!
//! The desired state has one type but passes through five stages, which fields and variables name:
//!
//! - `desired_from_source`: as read from files, flags or the Kubernetes API.
//! - `desired_with_network_facts`: with unusable addresses, IPv6 prefixes and DHCP leases added.
//! - `desired_with_addresses`: with pool addresses assigned, and only the admitted Services.
//! - `effective_desired`: with unhealthy, drained and unreachable backends excluded from new flows.
//! - `applied_desired` (the field `applied.desired`): the effective state last written to the maps.

mod backends;
mod desired;
pub(crate) mod drain_progress;
pub(crate) mod finishing;
pub(crate) mod firewall;
pub(crate) mod health;
mod maps;
mod node_facts;
mod refused_clients;
mod shared_addresses;
mod slow_start;
mod table_size;
mod wildcards;

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_compile::image::MapImage;
use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};
use lb_group::ownership::Ownership;
use lb_linux::net::NetlinkClient;
use lb_model::{Service, ServiceName};
use lb_source::ConfigSource;

pub(crate) use self::{desired::INHERITED_CONFIG_DESCRIPTION, maps::MapChange};
use self::{
    drain_progress::DrainProgressCounter, finishing::FinishingEndpoints,
    firewall::FirewallQuestions, health::BackendHealth, maps::HostReadiness,
    refused_clients::RefusedClients, slow_start::SlowStarts, table_size::TableSizePeak,
};
use crate::{
    addresses::{ServiceAddresses, TimerInputs},
    host::HostNetwork,
    options::Options,
    peers::{Peers, addresses::NodeNamesByEndpointIp},
    runtime::outdated::Outdated,
    state::{apply::AppliedState, source::ConfigSourceState, state_writer::StateStore},
};

/// The components that decide what this node forwards. The later stages of the agent only read them.
pub(crate) struct LocalNode {
    pub(crate) options: Options,
    pub(crate) store: StateStore,
    pub(crate) source: ConfigSourceState,
    pub(crate) host: HostNetwork,
    pub(crate) peers: Peers,
    pub(crate) addresses: ServiceAddresses,
    pub(crate) backend_health: BackendHealth,
    refused_clients: RefusedClients,
    slow_starts: SlowStarts,
    table_size_peak: TableSizePeak,
    pub(crate) finishing_endpoints: FinishingEndpoints,
    pub(crate) firewall: FirewallQuestions,
    pub(crate) applied: AppliedState,
    readiness_in_maps: HostReadiness,
    pub(crate) drain_progress: DrainProgressCounter,
}

impl LocalNode {
    /// Creates the state from the pinned maps and the state file, before any configuration is applied.
    pub(crate) fn new(
        options: Options,
        netlink: NetlinkClient,
        backend_health: BackendHealth,
        store: StateStore,
        inherited_maps: MapImage,
    ) -> Self {
        Self {
            source: ConfigSourceState::new(&options.config_source),
            host: HostNetwork::new(netlink),
            peers: Peers::new(&options, store.state()),
            addresses: ServiceAddresses::new(&options, store.state()),
            backend_health,
            refused_clients: RefusedClients::default(),
            slow_starts: SlowStarts::default(),
            table_size_peak: TableSizePeak(Instant::now()),
            finishing_endpoints: FinishingEndpoints::new(&store, &options),
            firewall: FirewallQuestions::new(&options, &inherited_maps),
            applied: AppliedState::from_pinned_maps(inherited_maps),
            readiness_in_maps: HostReadiness::default(),
            drain_progress: DrainProgressCounter::default(),
            store,
            options,
        }
    }

    /// Returns the addresses of all nodes, each with the node's name.
    pub(crate) fn list_node_addresses(&self) -> impl Iterator<Item = (IpAddr, &String)> {
        self.peers
            .addresses()
            .list_addresses_with_node_names(self.peers.gossip(), &self.source)
    }

    /// Finds the nodes of the endpoints for which the source names none.
    pub(crate) fn infer_endpoint_nodes(&self) -> NodeNamesByEndpointIp {
        self.peers.addresses().infer_endpoint_node_names(
            self.peers.gossip(),
            &self.source,
            &self.finishing_endpoints.list_ips_without_node_name(),
        )
    }

    /// Starts the DHCP exchanges that are due, and notices the timers that can change an address.
    pub(crate) fn run_address_timers(&mut self, ownership: &Ownership) -> Outdated {
        self.addresses.run_timers(TimerInputs {
            source: &self.source,
            store: &self.store,
            gossip: self.peers.gossip(),
            ownership,
            links: self.host.links(),
            maps: &self.applied.bpf_map_contents,
        })
    }

    /// Looks for attached interfaces that receive nothing. `list_vips` returns the addresses that nodes
    /// announce, whose answers prove nothing about the clients.
    pub(crate) async fn detect_silent_interfaces(
        &mut self,
        list_vips: impl Fn(&AppliedState) -> BTreeSet<IpAddr>,
    ) -> Outdated {
        let gossip = self.peers.gossip();
        let list_nodes = || {
            let nodes = self
                .peers
                .addresses()
                .list_addresses_with_node_names(gossip, &self.source);
            nodes
                .map(|(ip, _)| ip)
                .chain(list_vips(&self.applied))
                .collect()
        };
        let live_peers = gossip
            .other_members()
            .flat_map(|(_, member)| &member.state.host_addresses);
        let live_peers = live_peers.copied().collect();
        let detected = self.host.detect_silent_interfaces(list_nodes, &live_peers);
        detected.await.unwrap_or_else(|error| {
            tracing::warn!("watching whether the interfaces receive packets: {error:#}");
            Outdated::NOTHING
        })
    }

    /// Performs the periodic work on the maps, the host and the peers.
    pub(crate) async fn on_tick(&mut self, datapath: &mut Datapath) -> Outdated {
        if let Err(error) = datapath.services.apply_expired_drain_timers() {
            tracing::warn!("ending drain windows failed, and will be tried again: {error}");
        }
        if let Err(error) = datapath.reassign_per_cpu_traffic_counters(Instant::now()) {
            tracing::warn!("reassigning per-CPU counters failed, and will be tried again: {error}");
        }
        let remembered = self.store.state().flow_table_size;
        let size = self.table_size_peak.record_need(
            remembered,
            datapath.needed_flow_table_size(),
            Instant::now(),
        );
        if size != remembered {
            self.store
                .edit_and_save(|state| state.flow_table_size = size);
        }
        self.refused_clients.record_refusals(
            datapath.stats().take_refusing_services(),
            &self.applied.bpf_map_contents,
            &self.applied.desired,
        );
        self.applied.trim_heap_if_idle();
        let suspect_parts = self.firewall.on_tick(self.host.writer().plan());
        self.host.recheck(suspect_parts);
        self.host.on_tick(datapath)
            | self
                .peers
                .on_tick(&self.source, &self.host, &mut self.store, datapath)
                .await
            | Outdated::MAPS.when(self.backend_health.release_returning_endpoints())
            | Outdated::MAPS.when(self.have_wildcards_new_listeners())
            | Outdated::MAPS.when(self.applied.force_recompile_if_shortage_retry_due(datapath))
            | Outdated::MAPS.when(self.slow_starts.is_step_due(Instant::now()))
    }

    fn have_wildcards_new_listeners(&self) -> bool {
        let inputs = self.applied.last_compile_inputs();
        self.options.config_source.is_plain()
            && inputs.is_some_and(|(desired, facts)| {
                wildcards::list_guarded_frontends(desired, facts)
                    != facts.guarded_wildcard_frontends
            })
    }

    /// Returns a finding if this host cannot be one of the `nodes` of its configuration file, because it has
    /// another name or no key.
    fn check_listed_nodes(&self) -> Option<Finding> {
        let ConfigSource::Config(file) = &self.options.config_source else {
            return None;
        };
        let (file, own_name) = (file.display(), &self.options.node_name);
        let mut others = self.source.nodes().filter(|(name, _)| *name != own_name);
        if self.source.nodes().all(|(name, _)| name != own_name) {
            let own_addresses = self.addresses.host_addresses();
            let (name, ip) = others.find_map(|(name, node)| {
                Some((name, node.addresses.intersection(own_addresses).next()?))
            })?;
            let cause = format!("{file} calls {ip} {name}, but this host calls itself {own_name}");
            let remedy =
                format!("write {own_name} in `nodes` on all hosts, or add --node-name {name}");
            return Some(Finding::new(FindingId::WrongNodeName, ip, cause).with_remedy(remedy));
        }
        // A command line that names a source and no key asks for a node without gossip.
        let files = self.options.default_files.as_ref();
        let files = files.filter(|_| self.options.gossip.is_none())?;
        files.report_missing_key(others.next()?.0)
    }

    /// Returns the findings. `is_served_elsewhere` tells whether other nodes get all clients of a service.
    pub(crate) fn list_findings(
        &self,
        is_served_elsewhere: impl Fn(&ServiceName, &Service) -> bool,
    ) -> Vec<Finding> {
        let mut findings = self.report_missing_backends(is_served_elsewhere);
        findings.extend(self.store.writer().list_findings());
        findings.extend(self.source.list_findings());
        if let Some(files) = &self.options.default_files {
            let has_gossip = self.options.gossip.is_some();
            findings.extend(files.report_unused(&self.options.config_source, has_gossip));
        }
        findings.extend(self.check_listed_nodes());
        findings.extend(self.report_refused_snat_sources());
        findings.extend(self.host.list_findings());
        findings.extend(
            self.firewall
                .list_findings(&self.applied.bpf_map_contents, &self.options),
        );
        findings.extend(
            self.peers
                .list_findings(&self.source, &self.applied.desired),
        );
        findings.extend(self.addresses.list_findings());
        findings.extend(self.backend_health.list_findings());
        findings.extend(self.applied.list_findings());
        findings.extend(self.drain_progress.failure.clone());
        findings
    }
}
