//! The work that the agent does every second.

use std::time::Instant;

use crate::agent::state::AgentState;

impl AgentState {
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
        if let Err(error) = self
            .datapath
            .reassign_per_cpu_traffic_counters(Instant::now())
        {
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
        let list_interfaces_cut_off_from_clients = |state: &Self| {
            [false, true].map(|is_owner| {
                state
                    .silent_interface_monitor
                    .list_interfaces_cut_off_from_clients(is_owner)
            })
        };
        let cut_off_before = list_interfaces_cut_off_from_clients(self);
        if let Err(error) = self.detect_silent_backends_and_interfaces().await {
            tracing::warn!("watching whether clients are served: {error:#}");
        }
        let has_cut_off_changed = cut_off_before != list_interfaces_cut_off_from_clients(self);
        let have_hooks_changed = self
            .hook_monitor
            .check_hooks(&mut self.links, &mut self.datapath);
        let dry_run_changed = self.self_test_next_batch_of_vips();
        let has_lingering_ended = self.lingering_vips.remove_idle_vips(&self.datapath);
        // This node may have waited long enough for the other nodes, and may now allocate addresses
        // alone.
        let became_allocator =
            self.address_assigner.is_waiting_for_allocating_node && self.is_address_allocator();
        if became_allocator {
            self.assign_addresses();
        }
        let has_prefix_hold_ended = self.prefix_hold_down.holds_lost_prefix()
            && self.reassign_addresses_if_network_changed();
        let attached = self.links.attached_interfaces();
        self.forwarding_peers
            .refresh_next_hop_neighbours(&self.datapath, &attached, &self.netlink)
            .await;
        // An error triggers a reconcile, which repeats the request and reports the error.
        let has_neighbour_sync_failed = self.sync_peer_neighbours().await.is_err();
        self.maintain_connections_of_moving_vips().await;
        self.connection_resetter
            .rescan_flows_and_reset_if_due(self.applied.view_with_datapath(&self.datapath));
        self.start_path_probes_if_due().await;
        let has_veth_scan_failed =
            self.pod_veths.is_scan_due() && self.sync_pod_veths().await.is_err();
        self.pod_veths
            .report_veth_coverage_to_socket_programs(&self.datapath);
        let endpoint_hosts_changed = self
            .node_addresses
            .record_peer_addresses(&self.gossip, &self.config_source);
        let needs_retry = self.applied.force_recompile_if_shortage_retry_due()
            || !self.warnings.reconcile_failures.is_empty();
        let sysctl_changed = self.warnings.is_recheck_due_after_sysctl_change();
        self.reset_connections_via_dead_vip_owners();
        let have_paths_changed = self.probe_paths_to_peers().await;
        let has_check_failed = self.run_deferred_misconfig_check_if_due().await.is_err();
        let floating_changed = self
            .floating_addresses
            .record_tick(self.silent_interface_monitor.has_received_packets());
        if self.update_excluded_nodes()
            || became_allocator
            || has_prefix_hold_ended
            || has_neighbour_sync_failed
            || has_veth_scan_failed
            || endpoint_hosts_changed
            || needs_retry
            || have_hooks_changed
            || have_paths_changed
            || self.bridge_ports.is_any_port_awaiting_attach
            || sysctl_changed
            || has_check_failed
            || self.slow_starts.is_step_due(Instant::now())
        {
            self.reconcile().await;
        } else if dry_run_changed
            || has_lingering_ended
            || floating_changed
            || has_cut_off_changed
            || self.gratuitous_arp_announcer.has_address_conflicts()
        {
            self.reconcile_announcements();
        }
    }

    /// Runs the misconfiguration check if it was deferred after an endpoint change and is now due. Runs
    /// only the check, because a full reconcile would delay the next configuration change for longer.
    async fn run_deferred_misconfig_check_if_due(&mut self) -> Result<(), lb_node::net::NetError> {
        // A network change empties the cache of routes. Its reconcile then fills it and checks.
        if self.warnings.is_deferred_check_due()
            && self.netlink_cache.backend_routes.has_looked_up_routes()
        {
            let snapshot = self.netlink_cache.snapshot(&self.netlink).await?;
            self.check_misconfigurations(&snapshot);
        }
        Ok(())
    }
}
