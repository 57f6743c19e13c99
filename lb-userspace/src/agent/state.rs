//! The agent's components, the handlers of its events, and the one place that reconciles.
//!
//! A handler records what has happened, and returns the stages that are [`Outdated`] now. Only
//! [`AgentState::reconcile`] runs them.

use std::time::Duration;

use lb_datapath::{Datapath, PinLifetime, heap};
use lb_findings::{Finding, FindingId};
use lb_health::CheckResult;
use lb_linux::{
    announce::Announcer,
    net::{ChangedLinks, NetworkSnapshot},
};
use lb_model::timers::{ANNOUNCEMENT_SETTLE_TIME, GRACEFUL_FAILOVER_TIMEOUT, SUCCESSOR_TIMEOUT};
use lb_source::{ConfigProblem, ConfigWarning, LoadResult, LoadedSource, SourceUpdate};
use tokio::time::{Instant, timeout_at};

use super::startup::preflight::invalid_configuration_error;
use crate::{
    connections::{self, Connections, rules::Event},
    forwarding::{INHERITED_CONFIG_DESCRIPTION, LocalNode},
    report::Monitor,
    runtime::{
        event_log::EventLog,
        outdated::{Outdated, RECONCILE_GRACE_PERIOD},
        stop_signals::StopReason,
    },
    vips::{Vips, floating::FloatingAddresses},
};

/// Time for which the frontends on the host's addresses take new clients after a stop, which bridges a stop and a start.
const SERVICE_AFTER_STOP: Duration = Duration::from_secs(60);

/// All state of the agent. Each component reads only those before it.
pub(super) struct AgentState {
    pub(super) datapath: Datapath,
    pub(super) events: EventLog,
    pub(super) node: LocalNode,
    pub(super) vips: Vips,
    pub(super) connections: Connections,
    pub(super) monitor: Monitor,
    /// The steps that have failed since the maps were last reconciled. Each tick repeats the reconcile
    /// while there are any.
    pub(super) failures: Vec<Finding>,
}

impl AgentState {
    pub(super) fn new(
        node: LocalNode,
        floating: FloatingAddresses,
        announcer: Announcer,
        mut datapath: Datapath,
        pin_lifetime: PinLifetime,
    ) -> Self {
        Self {
            events: EventLog::default(),
            monitor: Monitor::start(&node.options, &floating, &mut datapath, pin_lifetime),
            vips: Vips::new(&node.options, floating, announcer, &datapath),
            connections: Connections::default(),
            failures: Vec::new(),
            node,
            datapath,
        }
    }

    /// Takes the first configuration, and reconciles. Until the maps are usable, the plan keeps the previous agent's programs.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid or cannot be applied and the maps hold none from an earlier
    /// run, or if attaching to an uplink fails.
    pub(super) async fn start_datapath(&mut self, first_outcome: LoadResult) -> anyhow::Result<()> {
        let snapshot = self.node.host.snapshot().await?;
        self.node
            .record_host_addresses(&snapshot, self.vips.ownership());
        let has_inherited_config = self.node.applied.has_services();
        let source = &mut self.node.source;
        match first_outcome {
            // Only the maps still hold the last valid version of an invalid object, so leave them
            // unchanged.
            Ok(loaded)
                if has_inherited_config
                    && source.may_drop_service_with_invalid_manifest(&loaded) =>
            {
                source.reject_update(
                    loaded
                        .rejected_manifest_object_warnings()
                        .map(ConfigWarning::diagnose),
                    INHERITED_CONFIG_DESCRIPTION,
                );
            }
            Ok(loaded) => {
                self.store_configuration(loaded);
                self.node.reconcile_addresses(self.vips.ownership(), true);
            }
            Err(rejected) if has_inherited_config => {
                source.reject_update(
                    rejected.problems.iter().map(ConfigProblem::diagnose),
                    INHERITED_CONFIG_DESCRIPTION,
                );
            }
            Err(rejected) => return Err(invalid_configuration_error(&rejected)),
        }
        self.node.adopt_previous_agent(&snapshot, &self.datapath)?;
        let reconciled = self.reconcile_host_and_maps().await;
        let fatal = self.node.host.writer().list_fatal_failures();
        let fatal = Vec::from_iter(fatal.map(|failure| failure.message.as_str()));
        anyhow::ensure!(fatal.is_empty(), fatal.join("\n"));
        match reconciled {
            Err(error) if !self.node.host.has_attached() => return Err(error),
            Err(error) if self.node.applied.applied_at.is_none() => {
                tracing::error!("{error:#}; the previous agent's settings remain in effect");
            }
            Err(error) => tracing::warn!("{error:#}; trying again"),
            Ok(()) => {}
        }
        // Netlink's change events are not being processed yet.
        self.node.host.invalidate_cache(ChangedLinks::All);
        self.reconcile(Outdated::MAPS).await;
        self.update_findings();
        let maps = &self.node.applied.bpf_map_contents;
        let attached = self.node.host.links().bpf_attachments.values();
        let attached = attached.map(|attachment| {
            format!(
                "{} ({})",
                attachment.interface,
                attachment.first_hook_name()
            )
        });
        tracing::info!(
            "ready: {} service ports, {} backends on {}",
            maps.service_count(),
            maps.backends.len(),
            attached.collect::<Vec<_>>().join(", ")
        );
        // Trim the heap right away, because loading the programs left most of the freed memory.
        heap::trim_heap();
        Ok(())
    }

    /// Starts gossip and the replication of flows.
    pub(super) async fn join_group(&mut self, settings: lb_gossip::Options) -> anyhow::Result<()> {
        let (node, deadline) = (
            &mut self.node,
            self.datapath.services.open_arp_deadline_handle(),
        );
        let joined = node
            .peers
            .join_gossip(settings, &node.source, &mut node.host, deadline);
        match joined.await? {
            Some(channel) => self.connections.start_replication(channel, &self.datapath),
            None => Ok(()),
        }
    }

    /// Stores a configuration from files, flags or Kubernetes, or the errors for which it is rejected.
    pub(super) fn on_source_update(&mut self, update: SourceUpdate<LoadResult>) -> Outdated {
        let source = &mut self.node.source;
        match update.new_config {
            Ok(loaded) if source.may_drop_service_with_invalid_manifest(&loaded) => {
                source.reject_update(
                    loaded
                        .rejected_manifest_object_warnings()
                        .map(ConfigWarning::diagnose),
                    INHERITED_CONFIG_DESCRIPTION,
                );
            }
            Ok(loaded) => {
                source.mark_change_pending(update.detected_at);
                self.store_configuration(loaded);
                return Outdated::ADDRESSES;
            }
            Err(rejected) => source.reject_update(
                rejected.problems.iter().map(ConfigProblem::diagnose),
                "the last valid state",
            ),
        }
        Outdated::NOTHING
    }

    fn store_configuration(&mut self, loaded: LoadedSource) {
        self.vips.configure_floating_addresses(&loaded.desired);
        self.node.store_configuration(loaded, self.vips.ownership());
    }

    pub(super) fn on_membership_change(&mut self) -> Outdated {
        let node = &mut self.node;
        node.peers.on_membership_change(
            &node.source,
            node.host.links(),
            &mut node.store,
            &mut self.events,
        )
    }

    pub(super) fn on_health_check_results(&mut self, results: Vec<CheckResult>) -> Outdated {
        let outcomes = results
            .iter()
            .filter_map(CheckResult::classify_as_pass_or_fail);
        self.connections
            .record_event(Event::ChecksEnded(outcomes.collect()));
        let node = &mut self.node;
        Outdated::MAPS.when(node.backend_health.record_results(
            results,
            &mut self.events,
            &mut node.store,
        ))
    }

    /// Performs the work that is due every second.
    pub(super) async fn on_tick(&mut self) -> Outdated {
        let (node, vips, datapath) = (&mut self.node, &mut self.vips, &mut self.datapath);
        vips.renew_arp_responder_deadline(node.peers.gossip());
        let prepared = self.connections.on_tick(node, vips, datapath).await;
        self.failures.extend(
            prepared
                .err()
                .map(|error| report_failure("announcements", &error)),
        );
        let snapshot = node.host.snapshot().await.ok();
        let outdated = node.run_address_timers(vips.ownership())
            | node
                .detect_silent_interfaces(|applied| vips.list_electable(applied, datapath))
                .await
            | node.on_tick(datapath).await
            | vips.on_tick(node, datapath)
            | self.monitor.on_tick(node, snapshot.as_deref(), datapath)
            | Outdated::MAPS.when(!self.failures.is_empty());
        if self.monitor.are_findings_due(&self.node.applied) {
            self.update_findings();
        }
        // BGP sessions and findings change without an announcement.
        self.monitor.publish_kubernetes_status(
            self.node.host.links(),
            self.node.peers.gossip(),
            &self.node.addresses,
            &self.vips,
        );
        outdated
    }

    /// Runs the stages that are `outdated`, and those that depend on them. A failed step becomes a
    /// finding, is retried, and does not hold up the announcements.
    pub(super) async fn reconcile(&mut self, outdated: Outdated) {
        if outdated.announcements {
            self.reconcile_announcements();
        }
        // This follows the announcements, because it may wait for the disk, and because a Service gets another
        // address if another host turns out to use its own.
        let have_addresses_changed =
            (outdated.addresses || outdated.maps || outdated.announcements)
                && (self.node).reconcile_addresses(self.vips.ownership(), outdated.addresses);
        // The pass over the maps repeats a failed plan, and reports its error.
        let are_maps_outdated = outdated.maps
            || have_addresses_changed
            || outdated.host
                && (self.node.apply_host_plan(&mut self.datapath).await.is_err()
                    || self.node.are_maps_behind_host());
        if are_maps_outdated {
            self.report_new_failures();
            self.failures.clear();
            if let Err(error) = self.reconcile_host_and_maps().await {
                self.failures.push(report_failure("maps", &error));
                self.node.source.status.is_latest_config_applied &= self.node.is_desired_applied();
            }
            self.failures
                .extend(self.monitor.sync_health_ports(&self.node.applied));
            self.reconcile_announcements();
        }
        self.connections
            .end_dead_connections(&self.node, &self.vips, &self.datapath);
        self.connections.audit_flows_if_due(
            &self.node.peers,
            &self.node.finishing_endpoints,
            &self.node.applied,
            &self.datapath,
        );
        self.node.count_drained_connections_if_due(&self.datapath);
        self.report_new_failures();
    }

    /// Logs a failure at once, because its retry may succeed before the findings are due.
    fn report_new_failures(&mut self) {
        let of_host = self.node.host.list_failures();
        let of_programs = of_host.filter(|failure| failure.id() == FindingId::AttachFailed);
        let has_new_failure = (self.failures.iter().cloned().chain(of_programs))
            .any(|failure| !self.monitor.has_reported(&failure));
        if has_new_failure {
            self.update_findings();
        }
    }

    /// Applies the host's plan before the maps are written, so that the host has what they will rely on, and afterwards, so
    /// that it follows their new frontends and loses what they no longer need.
    async fn reconcile_host_and_maps(&mut self) -> anyhow::Result<()> {
        let (node, datapath) = (&mut self.node, &mut self.datapath);
        let (snapshot, previous_links) = node.host.refresh_links().await?;
        self.vips.record_links(&snapshot, &previous_links);
        node.record_host_addresses(&snapshot, self.vips.ownership());
        node.select_interfaces(&snapshot, datapath).await?;
        let prepared = node.apply_host_plan(datapath).await;
        if node.host.has_attached() {
            node.follow_attached_links(&snapshot, &previous_links);
        }
        let written = self.write_maps(&snapshot).await;
        let (node, datapath) = (&mut self.node, &mut self.datapath);
        if !node.host.are_maps_usable() && (written.is_ok() || node.applied.has_services()) {
            connections::suppress_resets_at_startup(node.peers.gossip(), datapath)?;
            node.host.record_usable_maps();
        }
        let routed = node.host.sync_policy_routing_of_replies(datapath).await;
        let followed = node.apply_host_plan(datapath).await;
        written.and(routed)?;
        Ok(prepared.and(followed)?)
    }

    async fn write_maps(&mut self, snapshot: &NetworkSnapshot) -> anyhow::Result<()> {
        self.vips.record_next_hops(
            &self.node.options,
            &self.node.source,
            self.node.host.links(),
            snapshot,
            &self.node.host.links().list_devices().into_keys().collect(),
        );
        if let Some(change) = self.node.write_maps(snapshot, &mut self.datapath).await? {
            self.monitor.on_maps_written(&change, &self.node, snapshot);
            self.connections
                .record_event(Event::SnatAddressesLost(change.lost_snat_addresses));
        }
        Ok(())
    }

    /// Decides which addresses this node owns, and tells the LAN, the routers, the other nodes and
    /// Kubernetes. The BPF program learns of the previous owners before anything is announced.
    fn reconcile_announcements(&mut self) {
        let (node, vips, datapath) = (&self.node, &mut self.vips, &mut self.datapath);
        let decision = vips.decide(node, datapath);
        let actions = &decision.actions;
        let prepared = self
            .connections
            .prepare_for_failover(actions, node, vips, datapath);
        let errors = vips
            .announce(&decision, node, datapath)
            .into_iter()
            .chain(prepared.err());
        self.failures
            .extend(errors.map(|error| report_failure("announcements", &error)));
        vips.publish_gossip_state(node, self.monitor.list_findings_to_gossip());
        vips.renew_arp_responder_deadline(node.peers.gossip());
        self.connections.record_moved_addresses(
            &actions.gained_addresses,
            node.host.links(),
            node.peers.gossip(),
            vips,
        );
        self.connections.end_dead_connections(node, vips, datapath);
        self.events
            .record_address_moves(&actions.address_moves, |ip| {
                vips.ownership().is_address_tracked(ip)
            });
        self.monitor
            .on_announced(&actions.address_moves, node, vips);
    }

    /// Collects the findings of all components, and gossips them if they have changed.
    pub(super) fn update_findings(&mut self) {
        self.vips.review_redundancy(&self.node);
        let (node, vips) = (&self.node, &self.vips);
        let mut findings =
            node.list_findings(|name, service| vips.is_served_by_other_nodes(node, name, service));
        findings.extend(vips.list_findings(node, &self.datapath));
        findings.extend(self.connections.list_findings());
        findings.extend_from_slice(&self.failures);
        if self.monitor.update_findings(findings, node, vips) {
            self.publish_gossip_state();
        }
    }

    pub(super) fn publish_gossip_state(&self) {
        let findings = self.monitor.list_findings_to_gossip();
        self.vips.publish_gossip_state(&self.node, findings);
    }

    /// Lets the frontends of a file or flags on the host's addresses end soon, unless another agent follows. Returns
    /// whether they will.
    pub(super) fn close_host_frontends_after_stop(&self, reason: StopReason) -> bool {
        let options = &self.node.options;
        reason == StopReason::Shutdown
            && options.config_source.is_plain()
            && !options.datapath.serves_api_server
            && (self
                .datapath
                .services
                .close_host_frontends_after(SERVICE_AFTER_STOP))
            .inspect_err(|error| {
                tracing::warn!("the frontends on this host's addresses stay open: {error}");
            })
            .is_ok()
    }

    /// Waits briefly for other nodes to take over this node's VIPs, then leaves gossip, closes the BGP
    /// sessions and finishes pending work.
    pub(super) async fn shut_down(&mut self, reason: StopReason) {
        self.datapath.services.enable_socket_lb_for_new_pods();
        // Only the probes of the other nodes keep them from taking an address that stays here.
        let is_restarting =
            reason == StopReason::Restart && self.node.options.detect_address_conflicts;
        let owned = self.vips.list_addresses_to_hand_over(is_restarting);
        self.node.peers.begin_leaving(is_restarting);
        self.vips.record_stop_reason(reason);
        self.reconcile_announcements();
        // Only an election moves a floating address, and the other host may not be eligible yet: it is listening,
        // has just yielded to this one, or is back from an outage and still unheard.
        let is_succession_decided = |state: &Self| {
            let installer = &state.vips.floating().installer;
            state.node.peers.gossip().is_last_node()
                || !owned.iter().any(|ip| installer.is_address_installed(*ip))
        };
        let has_handed_over = |state: &Self| {
            let view = &state.node.peers.gossip().membership_view;
            let ownership = state.vips.ownership();
            (owned.iter()).all(|ip| ownership.is_address_handed_over(*ip, view))
        };
        let is_in_time = self
            .follow_membership_until(is_succession_decided, SUCCESSOR_TIMEOUT)
            .await
            && self
                .follow_membership_until(has_handed_over, GRACEFUL_FAILOVER_TIMEOUT)
                .await;
        if !is_in_time {
            tracing::warn!("other nodes did not take over all addresses in time");
        } else if !owned.is_empty() && !self.node.peers.gossip().is_last_node() {
            self.follow_membership_until(|_| false, ANNOUNCEMENT_SETTLE_TIME)
                .await;
        }
        self.connections.flush_replicas().await;
        self.node.peers.stop_gossip();
        self.vips
            .shut_down(
                &self.node.options,
                self.node.peers.gossip(),
                &mut self.datapath,
            )
            .await;
        self.monitor.shut_down().await;
        if let Some(warning) = self.node.store.writer().wait_until_saved() {
            tracing::warn!("{warning}");
        }
    }

    /// Reconciles the announcements of a stopping agent with each new membership view, until `is_done`.
    /// Returns false if `timeout` passes first.
    async fn follow_membership_until(
        &mut self,
        is_done: impl Fn(&Self) -> bool,
        timeout: Duration,
    ) -> bool {
        let deadline = Instant::now() + timeout;
        while !is_done(self) {
            let change = self.node.peers.wait_for_change();
            if timeout_at(deadline, change).await.is_err() {
                return false;
            }
            self.node.peers.fetch_view_while_leaving();
            self.reconcile_announcements();
        }
        true
    }
}

fn report_failure(step: &str, error: &anyhow::Error) -> Finding {
    Finding::from_error(FindingId::ReconcileFailed, step, error)
        .with_grace_period(RECONCILE_GRACE_PERIOD)
}
