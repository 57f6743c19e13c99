//! Handles the requests that change the node: `naru drain` and `naru maintenance`.

use anyhow::{Context, bail};
use k8s_openapi::jiff::Timestamp;
use lb_api::{DrainResult, MaintenanceStatus, Reply};
use lb_group::drain::{self, DrainProgress, DrainTarget};

use super::ReadyOrDeferredReply;
use crate::{agent::state::AgentState, runtime::outdated::Outdated};

/// The other nodes' part in a drain.
#[derive(Default)]
struct PeerReports {
    progress: Vec<DrainProgress>,
    unconfirmed_nodes: Vec<String>,
    older_nodes: Vec<String>,
}

impl AgentState {
    fn resolve_drain_target(&self, backend: &str, undo: bool) -> anyhow::Result<DrainTarget> {
        let Ok(target) = backend.parse::<DrainTarget>();
        if undo {
            return Ok(target);
        }
        let configured = self.node.source.desired_with_network_facts.as_ref();
        Ok(target.validate_and_add_namespace(configured.context(
            "no valid configuration has been loaded, so there are no backends to show; see `naru status`",
        )?)?)
    }

    /// Returns whether a command concerns only this node even without `--local`. A drain that the group has
    /// recorded is also undone for the group.
    fn is_drain_local_by_default(&self, target: &DrainTarget, undo: bool) -> bool {
        let record = self.node.store.state().group_drains.get(target);
        target.is_on_loopback(self.node.source.desired_with_network_facts.as_ref())
            && !(undo && record.is_some_and(|record| record.is_drained))
    }

    pub(super) fn ensure_services_survive_drain(&self, backend: &str) -> anyhow::Result<()> {
        let target = self.resolve_drain_target(backend, false)?;
        if let Some(service) = drain::find_service_relying_on(&self.node.applied.desired, &target) {
            let service = service.label();
            bail!(
                "no other backend of {service} takes new flows, so nothing has changed; `naru backends` shows \
                 why; to drain {target} anyway, leave out --wait"
            );
        }
        Ok(())
    }

    /// Drains a backend, or undrains it if `undo` is set. That holds for the group, unless `is_local` or
    /// the backend is on localhost.
    pub(super) fn record_drain(
        &mut self,
        backend: &str,
        undo: bool,
        is_local: bool,
    ) -> anyhow::Result<Outdated> {
        let target = self.resolve_drain_target(backend, undo)?;
        let is_local = is_local || self.is_drain_local_by_default(&target, undo);
        let store = &mut self.node.store;
        let saved = store.state();
        let (mut drains, mut drained) =
            (saved.group_drains.clone(), saved.drained_backends.clone());
        let entries = if undo {
            // Scripts repeat the command on every node, so an undone drain may be undone again.
            let in_group = drains.iter().filter(|_| !is_local);
            let in_group =
                in_group.filter(|(entry, record)| record.is_drained || target.names_entry(entry));
            let in_group = in_group.map(|(entry, _)| entry);
            target.entries_to_undrain(&drained.iter().chain(in_group).cloned().collect())?
        } else {
            [target.clone()].into()
        };
        for entry in entries {
            let is_repeated = !undo
                && drained.contains(&entry)
                && drains.get(&entry).is_some_and(|record| record.is_drained);
            if is_local && undo {
                drained.remove(&entry);
            } else if is_local {
                drained.insert(entry);
            } else if !is_repeated {
                let now_ms = Timestamp::now().as_millisecond().try_into().unwrap_or(0);
                drains.record_command((entry, !undo), now_ms, &mut drained);
            }
        }
        let has_changed = drained != saved.drained_backends || drains != saved.group_drains;
        if has_changed {
            store.edit_and_save(|state| {
                (state.group_drains, state.drained_backends) = (drains, drained);
            });
            tracing::info!("{}: {target}", if undo { "undrained" } else { "drained" });
        }
        Ok(Outdated::MAPS.when(has_changed))
    }

    /// Returns the drained backends and their services, with the connections that are left.
    pub(super) fn build_drain_reply(
        &self,
        backend: &str,
        undo: bool,
        is_local: bool,
    ) -> anyhow::Result<ReadyOrDeferredReply> {
        let (node, target) = (&self.node, self.resolve_drain_target(backend, undo)?);
        let is_local = is_local || self.is_drain_local_by_default(&target, undo);
        let spares_other_nodes = is_local && !node.peers.gossip().is_standalone();
        if !self.failures.is_empty()
            && node.addresses.desired().is_some()
            && !node.is_desired_applied()
        {
            let failures: Vec<String> = self.failures.iter().map(ToString::to_string).collect();
            bail!("accepted, but not applied yet: {}", failures.join("; "));
        }
        if !undo && !node.store.state().drained_backends.contains(&target) {
            bail!("the drain of {target} has been undone meanwhile");
        }
        let (backends, services_without_backend) =
            drain::list_drained_backends_and_emptied_services(&node.applied.desired, &target);
        let may_miss_connections = node.applied.desired.services.values().any(|service| {
            let mut drained = backends.iter();
            service.algorithm.is_hash_based()
                && drained.any(|address| service.endpoints.contains_key(address))
        });
        let peers = match is_local {
            true => PeerReports::default(),
            false => self.collect_peer_reports(&target, undo),
        };
        let targets = std::slice::from_ref(&target);
        let count = node.build_drain_count_task(targets, !is_local, &self.datapath);
        let state_writer = node.store.writer().clone();
        Ok(ReadyOrDeferredReply::defer_reply(move || {
            let mut used = count()?.pop().context("nothing has been counted")?;
            for progress in peers.progress {
                for (backend, count) in progress.connections_by_backend {
                    *used.connections_by_backend.entry(backend).or_default() += count;
                }
                // With DSR, two nodes have an affinity for the same client.
                used.clients_with_affinity =
                    (used.clients_with_affinity).max(progress.clients_with_affinity);
            }
            Ok(Reply::Drained(DrainResult {
                connections_by_backend: used.connections_by_backend,
                clients_with_affinity: used.clients_with_affinity,
                warning: state_writer.wait_until_saved(),
                connection_counts_incomplete: may_miss_connections,
                requested_backend: target.to_string(),
                is_undo: undo,
                spares_other_nodes,
                matching_backends: backends,
                services_without_backend,
                unconfirmed_nodes: peers.unconfirmed_nodes,
                older_nodes: peers.older_nodes,
            }))
        }))
    }

    /// Collects what the members gossip about the latest drain of `target`, or about its undoing.
    fn collect_peer_reports(&self, target: &DrainTarget, undo: bool) -> PeerReports {
        let (gossip, drains) = (
            self.node.peers.gossip(),
            &self.node.store.state().group_drains,
        );
        let mut reports = PeerReports::default();
        for (name, member) in gossip.other_members() {
            let progress = member.state.progress_by_drain.get(target);
            let stamp = drains.get(target).map(|record| record.stamp);
            if member.state.is_too_old() {
                reports.older_nodes.push(name.clone());
            } else if let Some(progress) = progress.filter(|progress| Some(progress.stamp) == stamp)
            {
                reports.progress.push(progress.clone());
            } else if !undo || member.state.drains != *drains {
                reports.unconfirmed_nodes.push(name.clone());
            }
        }
        reports
    }

    /// Starts or ends maintenance, in which this node announces no address.
    pub(super) fn record_maintenance(&mut self, is_on: bool) -> anyhow::Result<Outdated> {
        if is_on == self.node.store.state().in_maintenance {
            return Ok(Outdated::NOTHING);
        }
        if is_on
            && let Some(ip) = self
                .vips
                .find_address_no_other_node_can_take_over(self.node.peers.gossip())
        {
            bail!(
                "no other node can take {ip} over, so nothing has changed; `naru owner {ip}` shows why"
            );
        }
        self.node
            .store
            .edit_and_save(|state| state.in_maintenance = is_on);
        tracing::info!("maintenance is {}", if is_on { "on" } else { "off" });
        Ok(Outdated::ANNOUNCEMENTS)
    }

    /// Returns the addresses whose handover is not complete. The CLI repeats its request until there are
    /// none.
    pub(super) fn build_maintenance_reply(&self) -> ReadyOrDeferredReply {
        let (store, moving) = (
            &self.node.store,
            self.vips
                .ownership()
                .list_moving_addresses(&self.node.peers.gossip().membership_view),
        );
        let (is_on, moving_addresses) = (store.state().in_maintenance, moving.collect());
        let state_writer = store.writer().clone();
        ReadyOrDeferredReply::defer_reply(move || {
            Ok(Reply::Maintenance(MaintenanceStatus {
                is_on,
                moving_addresses,
                warning: state_writer.wait_until_saved(),
            }))
        })
    }
}
