//! Writes the desired state to the maps, and the plan to the host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_datapath::{Datapath, DatapathError, HostPlan};
use lb_linux::net::{Link, NetError, NetworkSnapshot};
use lb_model::FirewallScope;
use lb_source::ConfigSource;

use super::{LocalNode, firewall::FirewallEvent, wildcards};
use crate::{
    host::{HostNetwork, PlanInputs, SelectionInputs},
    runtime::outdated::Outdated,
};

/// The results of the host's plan on which the maps depend.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct HostReadiness {
    /// The attached interfaces by index, each with whether it runs native XDP.
    devices: BTreeMap<u32, bool>,
    firewall_scope: Option<FirewallScope>,
}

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

    /// Takes over what the previous agent has left on the host.
    pub(crate) fn adopt_previous_agent(
        &mut self,
        snapshot: &NetworkSnapshot,
        datapath: &Datapath,
    ) -> Result<(), DatapathError> {
        let (host, inputs) = self.borrow_for_selection(datapath);
        host.adopt_previous_agent(snapshot, &inputs)
    }

    /// Selects the interfaces for the present services and routes.
    pub(crate) async fn select_interfaces(
        &mut self,
        snapshot: &NetworkSnapshot,
        datapath: &Datapath,
    ) -> Result<(), NetError> {
        let (host, inputs) = self.borrow_for_selection(datapath);
        host.select_interfaces(snapshot, &inputs).await?;
        (self.firewall).follow_network(&self.options, snapshot, self.host.links());
        Ok(())
    }

    /// Collects each component's part of the host's plan, and applies it.
    ///
    /// # Errors
    ///
    /// Fails if the pods' veths cannot be read. The rest of the plan is applied all the same.
    pub(crate) async fn apply_host_plan(
        &mut self,
        datapath: &mut Datapath,
    ) -> Result<(), NetError> {
        let peers = self.peers.forwarding().on_link_addresses();
        let inputs = PlanInputs::new(&self.options, &self.source, peers.map(|(_, ip)| ip));
        let scanned = self.host.scan_devices_if_due(&inputs, datapath).await;
        if !self.host.has_attached() {
            self.firewall.review_now(&self.applied.bpf_map_contents);
        }
        let questions = (self.firewall).plan_questions(&self.applied, self.host.plans_programs());
        let plan = HostPlan {
            firewall_end_point: questions.firewall_end_point,
            questions: questions.questions,
            question_routes: questions.question_routes,
            neighbours: self.peers.list_neighbours(),
            ..self.host.plan_programs(&inputs)
        };
        self.host.apply(plan, datapath).await;
        self.firewall.record_outcome(self.host.writer(), datapath);
        scanned
    }

    pub(crate) fn on_firewall_event(&mut self, event: FirewallEvent) -> Outdated {
        let (outdated, suspect_part) = self
            .firewall
            .on_event(event, &self.applied.bpf_map_contents);
        self.host.recheck(suspect_part);
        outdated
    }

    /// Tells the peers and the health checks about the attached links, which were `previous_links` before.
    pub(crate) fn follow_attached_links(
        &mut self,
        snapshot: &NetworkSnapshot,
        previous_links: &BTreeMap<u32, Link>,
    ) {
        self.host.refresh_xdp_redirect_targets();
        self.peers
            .follow_links(snapshot, self.host.links(), previous_links);
        if self.peers.has_own_outage_ended(self.host.links()) {
            self.backend_health.restart_checks();
        }
    }

    /// Returns whether the last plan has changed the host in a way that the maps must follow.
    pub(crate) fn are_maps_behind_host(&self) -> bool {
        self.read_host_readiness() != self.readiness_in_maps
    }

    fn read_host_readiness(&self) -> HostReadiness {
        HostReadiness {
            devices: self.host.links().list_devices(),
            firewall_scope: self.firewall.describe_scope(self.host.has_attached()),
        }
    }

    /// Translates the desired state, after health checks and drains, into BPF map contents and
    /// writes them. Without a valid configuration, writes only the interfaces and returns `None`.
    pub(crate) async fn write_maps(
        &mut self,
        snapshot: &NetworkSnapshot,
        datapath: &mut Datapath,
    ) -> anyhow::Result<Option<MapChange>> {
        self.readiness_in_maps = self.read_host_readiness();
        let HostReadiness {
            devices,
            firewall_scope,
        } = self.readiness_in_maps.clone();
        let mut node_facts = self.collect_node_facts(snapshot, &devices).await?;
        node_facts.firewall_scope = firewall_scope;
        let attached: BTreeSet<u32> = devices.into_keys().collect();
        let client_facing = attached
            .iter()
            .filter(|index| self.host.links().is_client_facing(**index));
        let mtus = client_facing.filter_map(|index| Some(snapshot.links.get(index)?.mtu));
        self.peers.configure_forwarding(mtus.min(), datapath);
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
            applied.compile_and_apply(&effective_desired, &node_facts, datapath)?;
            // The backends that this node has chosen while it was cut off have served none of the LAN's flows.
            if self.peers.is_returning_from_own_outage() {
                datapath.services.forget_previous_udp_backends();
            }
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
}
