//! The reconcile pipeline, from the source's configuration to the BPF maps and the VIP
//! announcements.
//!
//! The desired state has one type but passes through five stages, which fields and variables name:
//!
//! - `desired_from_source`: as read from files, flags or the Kubernetes API.
//! - `desired_with_network_facts`: with unusable addresses, IPv6 prefixes and DHCP leases added.
//! - `desired_with_addresses`: with pool addresses assigned, and only the admitted Services.
//! - `effective_desired`: with unhealthy, drained and unreachable backends excluded from new flows.
//! - `applied_desired` (the field `applied.desired`): the effective state last written to the maps.

mod announce;
mod attach;
mod connections;
mod dead_connections;
mod kubernetes_status;
mod membership;
mod ownership_inputs;
mod probe_rounds;
mod shared_addresses;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Instant,
};

use lb_common::AddressRoles;
use lb_model::{DesiredState, DynamicAddresses, NodeFacts, Service};
use lb_node::{
    datapath::heap,
    net::{Link, NetworkSnapshot, is_local_endpoint},
};
use lb_source::{LoadResult, SourceUpdate};

use super::{
    address::{dhcp, prefixes, unusable::UnusableAddresses},
    drain,
    host::{links, pods::PodVethInputs},
    preflight::invalid_configuration_error,
    state::AgentState,
};
use crate::health::{self, CheckResult};

/// Describes, in log messages, the configuration that stays active until a valid one has been
/// loaded.
const INHERITED_CONFIG_DESCRIPTION: &str = "the previous agent's configuration";

impl AgentState {
    /// Brings up the datapath: fills the BPF maps, then attaches the programs, then starts
    /// answering ARP and NDP for VIPs.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid or cannot be applied and the maps hold none from an
    /// earlier run, or if attaching to an uplink fails.
    pub(crate) async fn start_datapath(&mut self, first_outcome: LoadResult) -> anyhow::Result<()> {
        let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
        self.cache_host_addresses_and_prefixes(&snapshot);
        let has_inherited_config = !self
            .applied
            .bpf_map_contents
            .lookup_table_by_service
            .is_empty();
        match first_outcome {
            // Only the maps still hold the last valid version of an invalid object, so leave them
            // unchanged.
            Ok(loaded)
                if has_inherited_config
                    && self.config_source.may_lack_last_valid_versions(&loaded) =>
            {
                self.config_source.reject_update(
                    loaded.rejected_file_object_warnings(),
                    INHERITED_CONFIG_DESCRIPTION,
                );
            }
            Ok(loaded) => {
                self.config_source.record_diagnostics(&loaded);
                self.store_loaded_configuration(loaded.desired);
            }
            Err(rejected) if has_inherited_config => self
                .config_source
                .reject_update(&rejected.problems, INHERITED_CONFIG_DESCRIPTION),
            Err(rejected) => return Err(invalid_configuration_error(&rejected)),
        }
        let interfaces = self.select_interfaces_at_startup(&snapshot).await?;
        if let Err(error) = self.apply_desired_to_maps(&snapshot, &interfaces).await {
            if !has_inherited_config {
                return Err(error);
            }
            self.warnings.record_startup_failure(format!("{error:#}"));
        }
        self.hold_resets_at_startup()?;
        let selected: Vec<u32> = self.links.interfaces_selected_for_attachment().collect();
        for error in self.datapath.replace_inherited_ingress_programs(&selected) {
            tracing::warn!("{error}; trying again");
        }
        let failures = self.sync_bpf_attachments(&snapshot).into_iter();
        let failures = failures.filter_map(|failure| failure.is_fatal.then_some(failure.message));
        let failures: Vec<String> = failures.collect();
        anyhow::ensure!(failures.is_empty(), failures.join("\n"));
        self.conntrack_limits.raise_limits(&self.datapath);
        // The socket programs leave the pods to the programs on their veths, so those come first.
        self.sync_pod_veths().await?;
        self.datapath
            .attach_socket_programs(self.options.socket_lb_cgroup.as_deref())?;
        self.datapath.remove_maps_of_other_abi_versions()?;
        // Drop the cache, because netlink change events are not being processed yet.
        self.netlink_cache.invalidate(&self.netlink);
        self.reconcile().await;
        // The reconcile has replaced the last programs of the previous agent, those on pod veths.
        self.datapath.convert_maps_of_releases()?;
        let attached = self.links.bpf_attachments.values();
        let attached = attached.map(|attachment| {
            format!(
                "{} ({})",
                attachment.interface,
                attachment.first_hook_name()
            )
        });
        tracing::info!(
            "ready: {} service ports, {} backends on {}",
            self.applied.bpf_map_contents.service_count(),
            self.applied.bpf_map_contents.backends.len(),
            attached.collect::<Vec<_>>().join(", ")
        );
        // Trim the heap right away, because loading the programs left most of the freed memory.
        heap::trim_heap();
        Ok(())
    }

    /// Applies a configuration update from files, flags or Kubernetes, or records the errors for
    /// which it is rejected.
    pub(crate) async fn on_source_update(&mut self, update: SourceUpdate<LoadResult>) {
        match update.state {
            Ok(loaded) if self.config_source.may_lack_last_valid_versions(&loaded) => {
                self.config_source.reject_update(
                    loaded.rejected_file_object_warnings(),
                    INHERITED_CONFIG_DESCRIPTION,
                );
            }
            Ok(loaded) => {
                self.config_source.mark_change_pending(update.detected_at);
                self.config_source.record_diagnostics(&loaded);
                self.store_loaded_configuration(loaded.desired);
                self.reconcile().await;
            }
            Err(rejected) => {
                let problems = &rejected.problems;
                self.config_source
                    .reject_update(problems, "the last valid state");
            }
        }
    }

    /// Stores a newly loaded desired state, adds the data learned from the network (such as DHCP
    /// leases), and updates the health checks, gossip seeds and address assignments.
    fn store_loaded_configuration(&mut self, mut desired_from_source: DesiredState) {
        self.add_network_facts(&mut desired_from_source);
        let previous = self.config_source.desired_with_network_facts.as_ref();
        let changes = previous
            .and_then(|previous| desired_from_source.diff_if_only_endpoints_changed(previous));
        let affects_health_checks = |changes: &[(_, &Service, _)]| {
            changes.iter().any(|change| change.1.health_check.is_some())
        };
        if changes.is_none_or(|changes| affects_health_checks(&changes)) {
            self.backend_health.sync_checks(
                &desired_from_source,
                &mut self.persisted,
                &self.state_writer,
            );
        }
        self.floating
            .set_groups(&desired_from_source.floating_groups);
        self.config_source.desired_with_network_facts = Some(desired_from_source);
        self.gossip.update_seeds(&self.config_source);
        self.assign_addresses();
    }

    /// Assigns pool addresses to the configured LoadBalancer Services.
    pub(crate) fn assign_addresses(&mut self) {
        self.address_assigner.assign_addresses(
            &self.config_source,
            &self.gossip,
            (&mut self.persisted, &self.state_writer),
            &self.options,
        );
    }

    /// Updates the network facts (unusable addresses, IPv6 prefixes and DHCP leases) in the desired
    /// state, and reassigns addresses if they changed. Returns whether they did.
    pub(crate) fn reassign_addresses_if_network_changed(&mut self) -> bool {
        let mut desired_with_network_facts = self.config_source.desired_with_network_facts.take();
        let changed = desired_with_network_facts
            .as_mut()
            .is_some_and(|desired| self.add_network_facts(desired));
        self.config_source.desired_with_network_facts = desired_with_network_facts;
        if changed {
            self.assign_addresses();
        }
        changed
    }

    /// Stores in the desired state the facts that the nodes have learned from the network: IPv6
    /// prefixes, DHCP leases and unusable addresses. Returns whether any of them changed.
    fn add_network_facts(&mut self, desired_with_network_facts: &mut DesiredState) -> bool {
        if self.address_assigner.latest_assignment.is_some() {
            self.dhcp_leases
                .merge_gossiped_records(&self.gossip, &self.address_assigner.dhcp_clients);
        }
        if self.persisted.dhcp_leases != self.dhcp_leases.records_by_client {
            self.persisted
                .dhcp_leases
                .clone_from(&self.dhcp_leases.records_by_client);
            self.state_writer.save(&self.persisted);
        }
        let local_prefixes = prefixes::ipv6_prefixes_used_by_address_pools(
            &self.local_ipv6_prefixes,
            desired_with_network_facts,
        );
        let remote_prefixes = self
            .gossip
            .other_members()
            .map(|(_, member)| &member.state.interface_ipv6_prefixes);
        let leases = self.dhcp_leases.records_by_client.iter();
        let learned = DynamicAddresses {
            ipv6_prefixes: prefixes::merge_ipv6_prefixes_of_all_nodes(
                remote_prefixes.chain([&local_prefixes]),
            ),
            dhcp_leases: leases
                .map(|(name, lease)| (name.clone(), lease.leased_address_or_error()))
                .collect(),
        };
        let learned_changed =
            std::mem::replace(&mut desired_with_network_facts.dynamic_addresses, learned)
                != desired_with_network_facts.dynamic_addresses;
        self.unusable_addresses.store_in_desired_state(
            desired_with_network_facts,
            &self.ownership,
            &self.gossip,
        ) || learned_changed
    }

    /// Handles the result of a DHCP exchange, and applies any resulting address change.
    pub(crate) async fn on_dhcp_result(&mut self, outcome: dhcp::DhcpExchangeResult) {
        self.dhcp_leases.record_exchange_result(outcome);
        self.maintain_dhcp_leases().await;
    }

    async fn maintain_dhcp_leases(&mut self) {
        if let Some(desired_with_network_facts) = &self.config_source.desired_with_network_facts {
            self.dhcp_leases.acquire_renew_and_release_leases(
                &self.address_assigner.dhcp_clients,
                desired_with_network_facts,
                &self.gossip,
                &self.links,
                |ip| self.ownership.claims().contains_key(&ip),
            );
        }
        if self.persisted.dhcp_leases != self.dhcp_leases.records_by_client {
            match self.reassign_addresses_if_network_changed() {
                true => self.reconcile().await,
                false => self.publish_gossip_state(),
            }
        }
    }

    fn cache_host_addresses_and_prefixes(&mut self, snapshot: &NetworkSnapshot) {
        self.local_ipv6_prefixes = snapshot.ipv6_prefixes();
        self.node_addresses.record_host_addresses(snapshot);
        self.unusable_addresses = UnusableAddresses::from_snapshot(snapshot);
        self.reassign_addresses_if_network_changed();
    }

    /// Handles a batch of health check results, and reconciles if an endpoint's health changed.
    pub(crate) async fn on_health_check_results(&mut self, observations: Vec<CheckResult>) {
        let results = observations.iter().filter_map(CheckResult::judge_endpoint);
        let results: Vec<_> = results.collect();
        let (changed, needs_save) = self
            .backend_health
            .record_results(observations, &mut self.events);
        if changed {
            self.reconcile().await;
        }
        self.connection_resetter
            .record_results(&results, self.applied.pair_with(&self.datapath));
        if needs_save {
            self.backend_health
                .save_health_states(&mut self.persisted, &self.state_writer);
        }
    }

    /// Returns the desired state to write to the BPF maps: Services have their addresses, and
    /// backends that are unhealthy, drained, unreachable or on a failed node get no new flows.
    /// `None` until a valid configuration has been loaded.
    pub(crate) fn compute_effective_desired(
        &self,
        attached: &BTreeSet<u32>,
    ) -> Option<DesiredState> {
        let mut effective_desired = self.address_assigner.desired_with_addresses()?.clone();
        self.excluded_nodes
            .remove_unready_endpoints(&mut effective_desired);
        health::mark_unhealthy_endpoints(&mut effective_desired, &self.backend_health.tracker);
        drain::set_drained_endpoint_weights_to_zero(
            &mut effective_desired,
            &self.persisted.drained_backends,
        );
        self.exclude_unreachable_backends(&mut effective_desired, attached);
        // This comes after the other exclusions, because it must know which other endpoints remain.
        self.node_addresses
            .find_endpoint_hosts(&self.gossip, &self.config_source)
            .with_node_names(&mut effective_desired, |desired| {
                self.excluded_nodes.mark_endpoints_unhealthy(desired);
            });
        self.slow_starts.scale_weights(&mut effective_desired);
        for ip in self.find_unusable_snat_sources().into_keys() {
            effective_desired.refuse_snat_source(ip);
        }
        Some(effective_desired)
    }

    /// Advances the slow starts, and returns the effective desired state with their weights.
    fn advance_slow_starts(&mut self, attached: &BTreeSet<u32>) -> Option<DesiredState> {
        let effective_desired = self.compute_effective_desired(attached)?;
        match self
            .slow_starts
            .update_steps(&effective_desired, Instant::now())
        {
            true => self.compute_effective_desired(attached),
            false => Some(effective_desired),
        }
    }

    /// Performs the agent's periodic work: renews DHCP leases and the deadline for answering ARP
    /// and NDP, runs checks that are due, retries a failed reconcile and repairs the hooks of the BPF
    /// programs.
    pub(crate) async fn on_tick(&mut self) {
        self.renew_arp_responder_deadline();
        self.gossip.reload_keys();
        self.conntrack_limits.raise_limits(&self.datapath);
        self.healthz_server.record_heartbeat(
            self.config_source
                .is_node_being_removed(&self.options.node_name),
        );
        if let Err(error) = self.datapath.apply_expired_drain_timers() {
            tracing::warn!("ending drain windows failed, and will be tried again: {error}");
        }
        if let Err(error) = self.datapath.reassign_per_cpu_counters(Instant::now()) {
            tracing::warn!("reassigning per-CPU counters failed, and will be tried again: {error}");
        }
        self.affinity_renewal.start_if_due(&self.datapath);
        self.maintain_dhcp_leases().await;
        // A VIP without an owner is reported only after a delay, so publish the status on every
        // tick.
        self.publish_kubernetes_status();
        self.applied.trim_heap_if_idle();
        self.flow_table_monitor
            .poll(&self.datapath, &self.applied.bpf_map_contents)
            .await;
        if let Err(error) = self.watch_clients().await {
            tracing::warn!("watching whether clients are served: {error:#}");
        }
        let have_hooks_changed = self
            .hook_monitor
            .check_hooks(&mut self.links, &mut self.datapath);
        let dry_run_changed = self.self_test_next_batch_of_vips();
        // This node may have waited long enough for the other nodes, and may now allocate addresses
        // alone.
        let became_allocator =
            self.address_assigner.is_waiting_for_allocating_node && self.is_address_allocator();
        if became_allocator {
            self.assign_addresses();
        }
        let attached = self.links.attached_interfaces();
        self.forwarding_peers
            .refresh_next_hop_neighbours(&self.datapath, &attached, &self.netlink)
            .await;
        // An error triggers a reconcile, which repeats the request and reports the error.
        let has_neighbour_sync_failed = self.sync_peer_neighbours().await.is_err();
        self.maintain_connections_of_moving_vips().await;
        self.connection_resetter
            .scan_if_due(self.applied.pair_with(&self.datapath));
        self.start_path_probes_if_due().await;
        let has_veth_scan_failed =
            self.pod_veths.is_scan_due() && self.sync_pod_veths().await.is_err();
        self.pod_veths.report_coverage(&self.datapath);
        let endpoint_hosts_changed = self
            .node_addresses
            .record_peer_addresses(&self.gossip, &self.config_source);
        let needs_retry = self.applied.force_recompile_if_shortage_retry_due()
            || !self.warnings.reconcile_failures.is_empty();
        let sysctl_changed = self.warnings.is_check_of_changed_sysctl_due();
        self.reset_connections_of_dead_owners();
        let have_paths_changed = self.probe_paths_to_peers().await;
        let has_check_failed = self.run_deferred_check_if_due().await.is_err();
        let floating_changed = self
            .floating
            .record_tick(self.silence_monitor.has_received());
        if self.update_excluded_nodes()
            || became_allocator
            || has_neighbour_sync_failed
            || has_veth_scan_failed
            || endpoint_hosts_changed
            || needs_retry
            || have_hooks_changed
            || have_paths_changed
            || self.bridge_ports.is_any_waiting
            || sysctl_changed
            || has_check_failed
            || self.slow_starts.is_step_due(Instant::now())
        {
            self.reconcile().await;
        } else if dry_run_changed
            || floating_changed
            || self.gratuitous_arp_announcer.has_address_conflicts()
        {
            self.reconcile_announcements();
        }
    }

    /// Updates the attachments, maps and announcements to match the desired state. A failed step is
    /// logged once, shown in `naru status` and retried, and does not prevent the announcements from
    /// being updated.
    pub(crate) async fn reconcile(&mut self) {
        let previous_failures = std::mem::take(&mut self.warnings.reconcile_failures);
        if let Err(error) = self.reconcile_datapath().await {
            self.warnings.reconcile_failures.push(format!("{error:#}"));
            let effective_desired =
                self.compute_effective_desired(&self.links.attached_interfaces());
            let is_applied = effective_desired.as_ref() == Some(&self.applied.desired);
            self.config_source.status.is_latest_config_applied &= is_applied;
        }
        if let Some((applied_desired, node_facts)) = self.applied.last_compile_inputs() {
            let failures = self
                .health_check_node_ports
                .sync_servers(applied_desired, node_facts);
            self.warnings.reconcile_failures.extend(failures);
        }
        self.reconcile_announcements();
        let failures = self.warnings.reconcile_failures.iter();
        for failure in failures.filter(|failure| !previous_failures.contains(failure)) {
            tracing::error!("{failure}; trying again");
        }
    }

    async fn reconcile_datapath(&mut self) -> anyhow::Result<()> {
        self.netlink_cache.invalidate_if_oversized(&self.netlink);
        let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
        let previous_links = self.links.update_from_snapshot(&snapshot);
        self.floating.set_snapshot(&snapshot);
        self.lan_prober
            .record_link_changes(&previous_links, &self.links.by_index);
        self.cache_host_addresses_and_prefixes(&snapshot);
        self.select_interfaces(&snapshot).await?;
        let failures = self.sync_bpf_attachments(&snapshot).into_iter();
        self.warnings
            .reconcile_failures
            .extend(failures.map(|failure| failure.message));
        self.sync_bridge_ports(&snapshot).await;
        self.sync_pod_veths().await?;
        self.update_gossip_address(&snapshot);
        if self.gossip.membership_view.is_isolated()
            && self.links.has_regained_carrier(&previous_links)
        {
            self.gossip.pause_announcing_to_discover_peers();
        }
        self.update_excluded_nodes();
        let attached = self.links.bpf_attachments.values();
        let attached = attached
            .map(|attachment| (attachment.ifindex, attachment.is_native_xdp))
            .collect();
        self.apply_desired_to_maps(&snapshot, &attached).await?;
        if self.pod_veths.translates != self.translates_internal_clients() {
            self.sync_pod_veths().await?;
        }
        self.sync_policy_routing_of_replies().await?;
        let neighbours = self
            .forwarding_peers
            .neighbours_to_keep_resolved(&self.gossip);
        if self.netlink_cache.installed_peer_neighbours != Some(neighbours)
            && let Err(error) = self.sync_peer_neighbours().await
        {
            self.warnings.reconcile_failures.push(format!(
                "{error}; until then no packets are forwarded to that node by DSR"
            ));
        }
        Ok(())
    }

    /// Makes the datapath route replies by their source address if a policy routing rule matches a
    /// VIP as the source. Replies to a VIP that is a SNAT source need the same second route lookup,
    /// because the stack has routed them to the VIP and not to the client.
    async fn sync_policy_routing_of_replies(&mut self) -> anyhow::Result<()> {
        let rule_sources = self.netlink.rule_source_prefixes().await?;
        let mut frontends = self.datapath.addresses();
        let has_rule_for_vip = frontends.any(|(addr, usage)| {
            let ip = addr.to_ip();
            usage.contains(AddressRoles::VIP_SNAT_REPLIES)
                || usage.contains(AddressRoles::VIP)
                    && rule_sources.iter().any(|network| network.contains(&ip))
        });
        self.datapath.set_route_replies_by_vip(has_rule_for_vip);
        Ok(())
    }

    /// Attaches the programs to new pod veths ahead of the next reconcile, because a pod's first
    /// connection may follow within milliseconds.
    pub(crate) async fn on_link_change(&mut self) {
        if self.datapath.serves_internal_clients()
            && let Err(error) = self.sync_pod_veths().await
        {
            tracing::warn!("{error}; new pods get the programs with the next attempt");
        }
    }

    /// Returns whether the packets of pods and of the node's processes need translation. Beside
    /// another service proxy, most nodes never have a frontend for them.
    fn translates_internal_clients(&self) -> bool {
        let detector = self.options.kube_proxy_detector.as_ref();
        self.datapath.serves_internal_clients()
            && (detector.is_none_or(|detector| detector.status.borrow().is_served_by_naru())
                || self.datapath.has_work_for_internal_clients())
    }

    async fn sync_pod_veths(&mut self) -> Result<(), lb_node::net::NetError> {
        let translates = self.translates_internal_clients();
        let (netlink_cache, netlink) = (&mut self.netlink_cache, &self.netlink);
        let snapshot = netlink_cache.snapshot(netlink).await?;
        let default_route_interfaces = netlink_cache.default_route_interfaces(netlink).await?;
        let inputs = PodVethInputs {
            snapshot: &snapshot,
            links: &self.links,
            default_route_interfaces: &default_route_interfaces,
            translates,
        };
        self.pod_veths
            .sync_attachments(inputs, netlink, &mut self.datapath)
            .await;
        Ok(())
    }

    async fn sync_bridge_ports(&mut self, snapshot: &NetworkSnapshot) {
        let interfaces = (snapshot, &self.links.list_interfaces_with_programs());
        let failures = self
            .bridge_ports
            .sync_attachments(interfaces, &self.netlink, &mut self.datapath)
            .await;
        let failures = failures
            .unwrap_or_else(|error| vec![format!("attaching to bridge ports failed: {error:#}")]);
        self.warnings.reconcile_failures.extend(failures);
    }

    fn sync_bpf_attachments(&mut self, snapshot: &NetworkSnapshot) -> Vec<links::AttachFailure> {
        let desired = self.config_source.desired_with_network_facts.as_ref();
        self.links
            .sync_attachments(&self.options, desired, &mut self.datapath, snapshot)
    }

    /// Asks the kernel to keep the MAC addresses of the on-link peers resolved.
    async fn sync_peer_neighbours(&mut self) -> Result<(), lb_node::net::NetError> {
        let neighbours = self
            .forwarding_peers
            .neighbours_to_keep_resolved(&self.gossip);
        self.netlink_cache.installed_peer_neighbours = None;
        self.netlink.keep_neighbours_resolved(&neighbours).await?;
        self.netlink_cache.installed_peer_neighbours = Some(neighbours);
        Ok(())
    }

    /// Updates the nodes whose endpoints get no new flows, and returns whether they have changed.
    fn update_excluded_nodes(&mut self) -> bool {
        let mut uplinks = self.links.client_facing_interfaces().into_iter();
        let has_carrier = uplinks.any(|index| {
            self.links
                .by_index
                .get(&index)
                .is_some_and(|link| link.carrier)
        });
        self.excluded_nodes
            .follow_view(&self.gossip.membership_view, has_carrier, Instant::now())
    }

    /// Lets gossip follow the host's current addresses.
    fn update_gossip_address(&self, snapshot: &NetworkSnapshot) {
        self.gossip.follow_host_addresses(
            snapshot,
            &self.list_uplinks(snapshot),
            &self.config_source,
        );
    }

    /// Returns the attached client-facing interfaces, uplinks first.
    fn list_uplinks<'a>(&self, snapshot: &'a NetworkSnapshot) -> Vec<&'a Link> {
        let indices = self
            .links
            .client_facing_with_uplinks_first(&self.links.attached_interfaces());
        indices
            .iter()
            .filter_map(|index| snapshot.links.get(index))
            .collect()
    }

    /// Translates the desired state, after health checks and drains, into BPF map contents and
    /// writes them. `attached` maps the index of each attached interface to whether it runs native
    /// XDP.
    async fn apply_desired_to_maps(
        &mut self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeMap<u32, bool>,
    ) -> anyhow::Result<()> {
        let node_facts = self.collect_node_facts(snapshot, attached).await?;
        let attached: BTreeSet<u32> = attached.keys().copied().collect();
        let client_facing = self.links.client_facing_with_uplinks_first(&attached);
        let links = client_facing
            .iter()
            .filter_map(|index| snapshot.links.get(index));
        let min_mtu = links.map(|link| link.mtu).min();
        let tunnel_mtu = min_mtu.filter(|_| self.forwarding_peers.has_tunneled_peers());
        self.datapath.set_mss_clamp(tunnel_mtu);
        self.bgp
            .update_host_addresses(snapshot, client_facing, &self.options.node_name);
        let Some(effective_desired) = self.advance_slow_starts(&attached) else {
            let devices = self
                .applied
                .update_interface_map_entries(&node_facts, &mut self.datapath);
            return Ok(devices?);
        };
        let applied = &mut self.applied;
        let only_endpoints_changed =
            applied.differs_only_in_endpoints(&effective_desired, &node_facts);
        if !applied.is_up_to_date(&effective_desired, &node_facts) {
            let (_, previous_facts) = applied.last_compile_inputs().unzip();
            let lost =
                previous_facts.map(|facts| facts.list_snat_addresses_missing_in(&node_facts));
            applied.compile_and_apply(effective_desired, node_facts, &mut self.datapath)?;
            if let Some(lost) = lost.filter(|lost| !lost.is_empty()) {
                let (flows, lost) = (
                    self.datapath.open_flow_reader(),
                    lost.into_iter().map(Into::into).collect(),
                );
                tokio::task::spawn_blocking(move || flows.remove_datagram_flows_through(&lost));
            }
        }
        self.config_source.mark_pending_changes_applied();
        if !(only_endpoints_changed && self.warnings.defer_misconfig_check_if_too_soon()) {
            self.check_misconfigurations(snapshot);
        }
        Ok(())
    }

    /// Runs the misconfiguration check that endpoint changes have deferred. A whole reconcile would
    /// delay the next change for longer.
    async fn run_deferred_check_if_due(&mut self) -> Result<(), lb_node::net::NetError> {
        // A network change empties the cache of routes. Its reconcile then fills it and checks.
        if self.warnings.is_deferred_check_due() && self.netlink_cache.backend_routes.is_filled() {
            let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
            self.check_misconfigurations(&snapshot);
        }
        Ok(())
    }

    fn check_misconfigurations(&mut self, snapshot: &NetworkSnapshot) {
        let refused_settings = self.describe_refused_snat_sources();
        let routes = (&self.links, &self.netlink_cache.backend_routes);
        self.warnings.check_misconfigurations(
            &self.options,
            &self.applied,
            &self.gossip,
            snapshot,
            routes,
            refused_settings,
        );
    }

    /// Gathers the information about this node from which the BPF map contents are computed: its
    /// interfaces, addresses, local endpoints and peers.
    async fn collect_node_facts(
        &mut self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeMap<u32, bool>,
    ) -> anyhow::Result<NodeFacts> {
        let indices: BTreeSet<_> = attached.keys().copied().collect();
        let direct_vips = self.find_direct_vips_on_loopback(snapshot);
        let netlink_cache = &mut self.netlink_cache;
        let endpoints = self.config_source.endpoint_ips_without_node_name();
        netlink_cache
            .routes_to_endpoints_without_node_name
            .cache_routes_for_exactly(&self.netlink, endpoints)
            .await?;
        let local = netlink_cache.routes_to_endpoints_without_node_name.iter();
        let local = local.filter(|(_, route)| is_local_endpoint(route, &indices));
        let local = local.map(|(ip, _)| ip).collect();
        let desired_with_network_facts = self.config_source.desired_with_network_facts.as_ref();
        // Forwarding to an on-link peer rewrites the Ethernet header, so L3 interfaces do not
        // qualify.
        let mut ethernet_interfaces = indices;
        ethernet_interfaces.retain(|index| self.links.is_client_facing(*index));
        for attachment in self
            .links
            .bpf_attachments
            .values()
            .filter(|attachment| attachment.is_l3)
        {
            ethernet_interfaces.remove(&attachment.ifindex);
        }
        let host_addresses = &snapshot.host_addresses();
        self.forwarding_peers
            .discover_peers(
                desired_with_network_facts,
                &self.gossip,
                (&ethernet_interfaces, host_addresses),
                netlink_cache,
                &self.netlink,
            )
            .await?;
        let options = &self.options;
        let mut node_facts =
            snapshot.build_node_facts(&options.node_name, attached, local, &options.snat);
        (node_facts.host_addresses).retain(|ip| !direct_vips.contains(ip));
        // Services on a floating address take only their own ports, as on an address of the host.
        let floating_ips = self.floating.configured_ips();
        let floating_frontends = floating_ips.filter(|ip| {
            let services = desired_with_network_facts.iter();
            let services = services.flat_map(|desired| desired.services.values());
            let mut frontends = services.flat_map(|service| &service.frontends);
            frontends.any(|frontend| frontend.addr.ip() == *ip)
        });
        node_facts.host_addresses.extend(floating_frontends);
        let addresses = snapshot.addresses.iter();
        node_facts.client_facing_addresses = addresses
            .filter(|address| address.global && self.links.is_client_facing(address.interface))
            .map(|address| address.addr)
            .collect();
        self.links
            .add_fallback_snat_addresses(&mut node_facts, options);
        self.forwarding_peers
            .copy_peer_reachability_into(&mut node_facts);
        node_facts.peers_without_dsr_path = self.path_monitor.failing_peers().clone();
        node_facts.maglev_seed = options.datapath.flow_hash_seed;
        node_facts.socket_lb_enabled = options.socket_lb_cgroup.is_some();
        node_facts.vips_can_move_between_nodes = options.gossip.is_some();
        let networks = &options.node_port_networks;
        node_facts.node_port_addresses = &snapshot.global_addresses(networks) - &direct_vips;
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let is_in_networks = |ip: &IpAddr| networks.iter().any(|network| network.contains(ip));
        let loopback = loopback.into_iter();
        let loopback = loopback.filter(|ip| networks.is_empty() || is_in_networks(ip));
        node_facts.node_port_loopback_addresses = loopback.collect();
        Ok(node_facts)
    }
}
