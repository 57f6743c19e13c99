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
mod desired;
mod kubernetes_status;
mod membership;
mod node_facts;
mod ownership_inputs;
mod path_mtu;
mod probe_rounds;
mod shared_addresses;
mod tick;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use lb_common::AddressRoles;
use lb_node::{
    datapath::heap,
    net::{Link, NetworkSnapshot},
};
use lb_source::LoadResult;

use self::desired::INHERITED_CONFIG_DESCRIPTION;
use super::{
    host::{links, pods::PodVethInputs},
    preflight::invalid_configuration_error,
    state::AgentState,
};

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
                    && self
                        .config_source
                        .may_drop_service_with_invalid_manifest(&loaded) =>
            {
                self.config_source.reject_update(
                    loaded.rejected_manifest_object_warnings(),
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
        self.suppress_resets_at_startup()?;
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
        self.datapath.convert_maps_of_earlier_releases()?;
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
        self.floating_addresses.set_network_snapshot(&snapshot);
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
        if self.pod_veths.is_service_dnat_enabled != self.needs_dnat_for_internal_clients() {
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
        let rule_sources = self.netlink.policy_rule_source_prefixes().await?;
        let mut frontends = self.datapath.addresses();
        let has_rule_for_vip = frontends.any(|(addr, usage)| {
            let ip = addr.to_ip();
            usage.contains(AddressRoles::VIP_SNAT_REPLIES)
                || usage.contains(AddressRoles::VIP)
                    && rule_sources.iter().any(|network| network.contains(&ip))
        });
        self.datapath
            .set_reply_routing_uses_vip_as_source(has_rule_for_vip);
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

    /// Returns whether the TC programs must apply DNAT to the packets that pods and the node's
    /// processes send to services. While another service proxy such as kube-proxy runs, this is needed
    /// only if Naru itself serves a service address for those clients.
    fn needs_dnat_for_internal_clients(&self) -> bool {
        let detector = self.options.kube_proxy_detector.as_ref();
        self.datapath.serves_internal_clients()
            && (detector.is_none_or(|detector| detector.status.borrow().is_served_by_naru())
                || self.datapath.needs_internal_client_programs())
    }

    async fn sync_pod_veths(&mut self) -> Result<(), lb_node::net::NetError> {
        let translates = self.needs_dnat_for_internal_clients();
        let (netlink_cache, netlink) = (&mut self.netlink_cache, &self.netlink);
        let snapshot = netlink_cache.snapshot(netlink).await?;
        let default_route_interfaces = netlink_cache.default_route_interfaces(netlink).await?;
        let inputs = PodVethInputs {
            snapshot: &snapshot,
            links: &self.links,
            default_route_interfaces: &default_route_interfaces,
            node: self.config_source.find_node(&self.options.node_name),
            needs_service_dnat: translates,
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
        self.excluded_nodes.update_from_membership_view(
            &self.gossip.membership_view,
            has_carrier,
            Instant::now(),
        )
    }

    /// Moves gossip to another local address if the host has lost the current one or its InternalIP has
    /// changed.
    fn update_gossip_address(&self, snapshot: &NetworkSnapshot) {
        self.gossip.update_local_address_and_subnets(
            snapshot,
            &self.list_uplinks(snapshot),
            &self.config_source,
        );
    }

    /// Returns the attached client-facing interfaces, uplinks first.
    fn list_uplinks<'a>(&self, snapshot: &'a NetworkSnapshot) -> Vec<&'a Link> {
        let indices = self
            .links
            .list_client_facing_interfaces_uplinks_first(&self.links.attached_interfaces());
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
        let mut node_facts = self.collect_node_facts(snapshot, attached).await?;
        let attached: BTreeSet<u32> = attached.keys().copied().collect();
        let client_facing = self
            .links
            .list_client_facing_interfaces_uplinks_first(&attached);
        let links = client_facing
            .iter()
            .filter_map(|index| snapshot.links.get(index));
        let min_mtu = links.map(|link| link.mtu).min();
        let tunnel_mtu = min_mtu.filter(|_| self.forwarding_peers.has_tunneled_peers());
        self.datapath.set_mss_clamp(tunnel_mtu);
        let node_name = &self.options.node_name;
        let node = self.config_source.find_node(node_name);
        self.bgp
            .update_host_addresses(snapshot, client_facing, (node_name, node));
        let Some(effective_desired) = self.advance_slow_starts(&attached) else {
            let devices = self
                .applied
                .update_interface_map_entries(&node_facts, &mut self.datapath);
            return Ok(devices?);
        };
        let absent = self.gossip.list_peers_without_agent().collect();
        let is_converged = self.gossip.membership_view.converged;
        self.endpoint_changes_missed_by_peers.update(
            &effective_desired.services,
            &absent,
            is_converged,
        );
        node_facts.endpoints_unknown_to_their_node = self
            .endpoint_changes_missed_by_peers
            .list_endpoints_unsafe_for_dsr()
            .collect();
        let applied = &mut self.applied;
        let only_endpoints_changed =
            applied.differs_only_in_endpoints(&effective_desired, &node_facts);
        if !applied.is_up_to_date(&effective_desired, &node_facts) {
            let (_, previous_facts) = applied.last_compile_inputs().unzip();
            let lost =
                previous_facts.map(|facts| facts.list_snat_addresses_removed_in(&node_facts));
            applied.compile_and_apply(effective_desired, node_facts, &mut self.datapath)?;
            if let Some(lost) = lost.filter(|lost| !lost.is_empty()) {
                let flows = self.datapath.open_flow_reader();
                tokio::task::spawn_blocking(move || {
                    flows.remove_datagram_flows_by_vip_and_node(|_, source| {
                        lost.contains(&source.to_ip())
                    });
                });
            }
        }
        self.config_source.mark_pending_changes_applied();
        if !(only_endpoints_changed && self.warnings.defer_misconfig_check_if_too_soon()) {
            self.check_misconfigurations(snapshot);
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
}
