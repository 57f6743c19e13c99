//! Attaches the programs, and writes the desired state to their maps.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::Context;
use lb_datapath::Datapath;
use lb_findings::{Finding, FindingId};
use lb_linux::net::{Link, NetError, NetworkSnapshot};
use lb_source::ConfigSource;

use super::{LocalNode, wildcards};
use crate::host::{HostConfig, HostNetwork, SelectionInputs};

/// The effects of a write of the maps that concern later stages.
#[derive(Default)]
pub(crate) struct MapChange {
    /// Whether the maps have changed in endpoints, and in nothing else.
    pub(crate) concerns_only_endpoints: bool,
    /// The addresses that flows may have as their source, but that this node no longer has.
    pub(crate) lost_snat_addresses: BTreeSet<IpAddr>,
}

impl LocalNode {
    fn borrow_for_selection<'a>(
        &'a mut self,
        datapath: &'a Datapath,
    ) -> (&'a mut HostNetwork, SelectionInputs<'a>) {
        let inputs = SelectionInputs {
            options: &self.options,
            desired_with_addresses: self.addresses.desired(),
            maps: &self.applied.bpf_map_contents,
            datapath,
        };
        (&mut self.host, inputs)
    }

    /// Selects the interfaces at startup. Returns those to write into the maps before anything is
    /// attached, each with whether it runs native XDP.
    pub(crate) async fn select_interfaces_at_startup(
        &mut self,
        snapshot: &NetworkSnapshot,
        datapath: &Datapath,
    ) -> anyhow::Result<BTreeMap<u32, bool>> {
        let (host, inputs) = self.borrow_for_selection(datapath);
        host.select_interfaces_at_startup(snapshot, &inputs).await
    }

    /// Attaches the programs at startup, in place of those of the previous agent.
    ///
    /// # Errors
    ///
    /// Fails if attaching to an uplink or to the cgroup fails.
    pub(crate) async fn attach_programs_at_startup(
        &mut self,
        snapshot: &NetworkSnapshot,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        let config = HostConfig::new(&self.options, &self.source);
        if let Err(error) = self.host.write_maps_at_startup(config, datapath).await {
            tracing::warn!("{error:#}; trying again");
        }
        datapath.copy_flows_of_interrupted_resize()?;
        let failures = self
            .host
            .attach_to_interfaces(snapshot, config, datapath)
            .into_iter();
        let failures = failures.filter_map(|failure| failure.is_fatal.then_some(failure.message));
        let failures: Vec<String> = failures.collect();
        anyhow::ensure!(failures.is_empty(), failures.join("\n"));
        self.host.raise_conntrack_limits(datapath);
        // The socket programs leave the pods to the programs on their veths, so those come first.
        self.host
            .attach_to_ports_and_veths(config, datapath)
            .await?;
        datapath.copy_flows_of_interrupted_resize()?;
        datapath.attach_socket_programs(self.options.socket_lb_cgroup.as_deref())?;
        self.firewall.record_first_attach();
        Ok(datapath.remove_maps_of_other_abi_versions()?)
    }

    /// Selects the interfaces, and attaches the programs to them, to their bridge ports and to the
    /// pods' veths. Adds a finding to `failures` for each interface that lacks them.
    pub(crate) async fn attach_programs(
        &mut self,
        snapshot: &NetworkSnapshot,
        previous_links: &BTreeMap<u32, Link>,
        datapath: &mut Datapath,
        failures: &mut Vec<Finding>,
    ) -> Result<(), NetError> {
        let (host, inputs) = self.borrow_for_selection(datapath);
        host.select_interfaces(snapshot, &inputs).await?;
        let config = HostConfig::new(&self.options, &self.source);
        for failure in self.host.attach_to_interfaces(snapshot, config, datapath) {
            failures.push(Finding::from_error(
                FindingId::AttachFailed,
                "interfaces",
                failure.message,
            ));
        }
        self.host
            .attach_to_ports_and_veths(config, datapath)
            .await?;
        self.peers
            .follow_links(snapshot, self.host.links(), previous_links);
        if self.peers.has_own_outage_ended(self.host.links()) {
            self.backend_health.restart_checks();
        }
        Ok(())
    }

    /// Attaches the programs to new pod veths ahead of the next reconcile, because a pod's first
    /// connection may follow within milliseconds.
    pub(crate) async fn attach_to_new_pods(&mut self, datapath: &mut Datapath) {
        let config = HostConfig::new(&self.options, &self.source);
        if datapath.serves_internal_clients()
            && let Err(error) = self.host.attach_to_ports_and_veths(config, datapath).await
        {
            tracing::warn!("{error}; new pods get the programs with the next attempt");
        }
    }

    /// Translates the desired state, after health checks and drains, into BPF map contents and
    /// writes them. `attached` maps the index of each attached interface to whether it runs native
    /// XDP. Without a valid configuration, writes only the interfaces and returns `None`.
    pub(crate) async fn write_maps(
        &mut self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeMap<u32, bool>,
        datapath: &mut Datapath,
    ) -> anyhow::Result<Option<MapChange>> {
        let mut node_facts = self.collect_node_facts(snapshot, attached).await?;
        let attached: BTreeSet<u32> = attached.keys().copied().collect();
        let client_facing = attached
            .iter()
            .filter(|index| self.host.links().is_client_facing(**index));
        let mtus = client_facing.filter_map(|index| Some(snapshot.links.get(index)?.mtu));
        self.peers.configure_forwarding(mtus.min(), datapath);
        self.host
            .prepare_route_lookups(&node_facts, datapath)
            .await?;
        self.firewall
            .follow_network(&self.options, snapshot, self.host.links());
        node_facts.firewall_scope = self
            .firewall
            .prepare_host(&self.applied.bpf_map_contents, datapath);
        if let Some(configured) = self.addresses.desired() {
            (self.finishing_endpoints).record_endpoints(configured, &node_facts, &mut self.store);
        }
        let Some(effective_desired) = self.advance_slow_starts(&attached) else {
            self.applied
                .update_interface_map_entries(&node_facts, datapath)?;
            return Ok(None);
        };
        if self.options.config_source.is_plain() {
            node_facts.guarded_wildcard_frontends =
                wildcards::list_guarded_frontends(&effective_desired, &node_facts);
        }
        self.peers
            .record_missed_changes(&effective_desired, &mut node_facts);
        let (applied, mut change) = (&mut self.applied, MapChange::default());
        if !applied.is_up_to_date(&effective_desired, &node_facts) {
            change.concerns_only_endpoints =
                applied.differs_only_in_endpoints(&effective_desired, &node_facts);
            if let Some((_, previous_facts)) = applied.last_compile_inputs() {
                change.lost_snat_addresses =
                    previous_facts.list_snat_addresses_removed_in(&node_facts);
            }
            let dsr_frontends =
                lb_compile::list_frontends_accepting_dsr(&effective_desired, &node_facts);
            applied.compile_and_apply(effective_desired, node_facts, datapath)?;
            // The backends that this node has chosen while it was cut off have served none of the LAN's flows.
            if self.peers.is_returning_from_own_outage() {
                datapath.services.forget_previous_udp_backends();
            }
            self.firewall.sync_host(&applied.bpf_map_contents, datapath);
            self.peers
                .record_dsr_services(&applied.desired, dsr_frontends);
        }
        if let Some(desired) = self.addresses.desired()
            && !matches!(self.options.config_source, ConfigSource::Cluster(_))
        {
            self.peers.record_services_of_own_files(desired);
        }
        self.source.mark_pending_changes_applied();
        Ok(Some(change))
    }

    /// Adapts the host to the services that the maps now hold.
    pub(crate) async fn adapt_host_to_maps(
        &mut self,
        datapath: &mut Datapath,
    ) -> anyhow::Result<()> {
        if self.host.are_pod_veths_outdated(&self.options, datapath) {
            self.host
                .attach_to_ports_and_veths(HostConfig::new(&self.options, &self.source), datapath)
                .await?;
        }
        self.host.sync_policy_routing_of_replies(datapath).await?;
        let resolved = self
            .host
            .keep_neighbours_resolved(self.peers.list_neighbours(), false);
        resolved
            .await
            .context("no packets are forwarded to a node by DSR")
    }
}
