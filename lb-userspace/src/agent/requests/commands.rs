//! Handles the requests that change the node: `naru drain` and `naru maintenance`.

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::{Context, bail};

use super::{ReadyOrDeferredReply, to_socket_addr};
use crate::{
    agent::{
        drain::{self, DrainTarget},
        outdated::Outdated,
        state::AgentState,
    },
    control::{DrainResult, MaintenanceStatus, Reply},
};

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

    /// Drains a backend, or undrains it if `undo` is set.
    pub(super) fn record_drain(&mut self, backend: &str, undo: bool) -> anyhow::Result<Outdated> {
        let target = self.resolve_drain_target(backend, undo)?;
        let store = &mut self.node.store;
        let mut drained = store.state().drained_backends.clone();
        if undo {
            for entry in target.entries_to_undrain(&drained)? {
                drained.remove(&entry);
            }
        } else {
            drained.insert(target.clone());
        }
        let has_changed = drained != store.state().drained_backends;
        if has_changed {
            store.edit_and_save(|state| state.drained_backends = drained);
            tracing::info!("{}: {target}", if undo { "undrained" } else { "drained" });
        }
        Ok(Outdated::MAPS.when(has_changed))
    }

    /// Returns the drained backends and their services, with the connections that are left.
    pub(super) fn build_drain_reply(
        &self,
        backend: &str,
        undo: bool,
    ) -> anyhow::Result<ReadyOrDeferredReply> {
        let (node, target) = (&self.node, self.resolve_drain_target(backend, undo)?);
        if !self.failures.is_empty()
            && node.addresses.desired().is_some()
            && !node.is_desired_applied()
        {
            let failures: Vec<String> = self.failures.iter().map(ToString::to_string).collect();
            bail!("accepted, but not applied yet: {}", failures.join("; "));
        }
        let (backends, services_without_backend) =
            drain::list_drained_backends_and_emptied_services(&node.applied.desired, &target);
        let may_miss_connections = node.applied.desired.services.values().any(|service| {
            let mut drained = backends.iter();
            service.algorithm.is_hash_based()
                && drained.any(|address| service.endpoints.contains_key(address))
        });
        let counted = self.include_backends_from_before_port_change(&backends);
        let (flows, state_writer) = (
            self.datapath.open_flow_reader(),
            node.store.writer().clone(),
        );
        let affinities = self.datapath.open_session_affinity_handle();
        Ok(ReadyOrDeferredReply::defer_reply(move || {
            let counts = flows.count_connections_by_backend()?;
            let count_for = |address| (address, counts.get(&address).copied().unwrap_or_default());
            let mut connections_by_backend: BTreeMap<_, _> =
                counted.into_iter().map(count_for).collect();
            connections_by_backend
                .retain(|address, count| *count > 0 || backends.contains(address));
            Ok(Reply::Drained(DrainResult {
                connections_by_backend,
                clients_with_affinity: affinities.count_clients_of_drained_backends(&backends)?,
                warning: state_writer.wait_until_saved(),
                connection_counts_incomplete: may_miss_connections,
                requested_backend: target.to_string(),
                is_undo: undo,
                matching_backends: backends,
                services_without_backend,
            }))
        }))
    }

    /// Returns `backends`, plus the old backends on the same IP addresses that remain from a change
    /// between a single port and a port range. Those keep only their existing connections.
    fn include_backends_from_before_port_change(&self, backends: &[SocketAddr]) -> Vec<SocketAddr> {
        let image = &self.node.applied.bpf_map_contents;
        let indices = image.backends_kept_for_old_flows.iter();
        let kept = indices.filter_map(|index| image.backends.get(index));
        let kept = kept.map(|backend| to_socket_addr(backend.addr, backend.port));
        let predecessors = kept.filter(|old| {
            let mut successors = backends.iter();
            successors.any(|new| new.ip() == old.ip() && (new.port() == 0) != (old.port() == 0))
        });
        backends.iter().copied().chain(predecessors).collect()
    }

    /// Starts or ends maintenance, in which this node announces no address.
    pub(super) fn record_maintenance(&mut self, is_on: bool) -> anyhow::Result<Outdated> {
        if is_on == self.node.store.state().in_maintenance {
            return Ok(Outdated::NOTHING);
        }
        if is_on
            && let Some(ip) = self
                .vips
                .find_address_no_other_node_can_take_over(&self.node)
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
            self.vips.list_moving_addresses(&self.node),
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
