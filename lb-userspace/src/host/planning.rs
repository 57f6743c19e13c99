//! Joins the components' parts into the [`HostPlan`], gives it to the writer, and reports what the host lacks.

use std::{collections::BTreeSet, net::IpAddr, time::Instant};

use lb_common::Family;
use lb_datapath::{Datapath, HostFailure, HostPart, HostPlan, HostSetting, HostWriter, Planned};
use lb_findings::{Finding, FindingId};
use lb_linux::net::{Link, NetError};
use lb_model::{DesiredState, Node};

use super::{
    HostNetwork,
    attach_turns::XdpAttachTimeSlot,
    devices::DeviceDemand,
    pods::{PodVethInputs, StackBypass},
};
use crate::{
    options::{Options, interfaces::is_discovery_enabled},
    runtime::outdated::{Outdated, RECONCILE_GRACE_PERIOD},
    state::source::ConfigSourceState,
};

/// The configuration and the peers on which the host's own parts of the plan depend.
pub(crate) struct PlanInputs<'a> {
    options: &'a Options,
    desired: Option<&'a DesiredState>,
    /// This node's Node object, if the configuration has one.
    node: Option<&'a Node>,
    families_of_peers: BTreeSet<Family>,
}

impl<'a> PlanInputs<'a> {
    pub(crate) fn new(
        options: &'a Options,
        source: &'a ConfigSourceState,
        on_link_peers: impl Iterator<Item = IpAddr>,
    ) -> Self {
        Self {
            options,
            desired: source.desired_with_network_facts.as_ref(),
            node: source.find_node(&options.node_name),
            families_of_peers: on_link_peers.map(Family::of).collect(),
        }
    }
}

impl HostNetwork {
    pub(crate) const fn writer(&self) -> &HostWriter {
        &self.writer
    }

    /// Returns whether the maps hold services that this agent's programs may serve.
    pub(crate) const fn are_maps_usable(&self) -> bool {
        self.are_maps_usable
    }

    /// Lets the plans have programs from now on. Until then, the host keeps those of the previous agent.
    pub(crate) const fn record_usable_maps(&mut self) {
        self.are_maps_usable = true;
    }

    /// Returns whether a plan with this agent's programs has been applied.
    pub(crate) const fn has_attached(&self) -> bool {
        self.writer.plan().interfaces.as_known().is_some()
    }

    /// Makes the next plan follow the pods' veths and the bridge ports.
    pub(crate) fn request_device_scan(&mut self) {
        self.devices.request_scan();
    }

    /// Makes the writer compare these parts with the kernel.
    pub(crate) fn recheck(&mut self, parts: impl IntoIterator<Item = HostPart>) {
        self.writer.recheck(parts);
    }

    /// Reads the bridge ports and the pods' veths, if that is due. After an error, they keep their programs.
    pub(crate) async fn scan_devices_if_due(
        &mut self,
        inputs: &PlanInputs<'_>,
        datapath: &Datapath,
    ) -> Result<(), NetError> {
        let mut interfaces = BTreeSet::from_iter(self.links.list_wanted_interfaces());
        // The clients on a port would get no reply through an interface that has failed to attach.
        if self.writer.find_failure(HostPart::Interfaces).is_some() {
            interfaces.retain(|index| self.writer.attached_hooks().contains_key(index));
        }
        let demand = DeviceDemand {
            interfaces,
            needs_service_dnat: needs_dnat_for_internal_clients(inputs.options, datapath),
        };
        if !self.are_maps_usable || !self.devices.is_scan_due(&demand) {
            return Ok(());
        }
        let scanned = self.scan_devices(demand, inputs, datapath).await;
        scanned.inspect_err(|_| self.devices.pods.serve_pods_at_sockets())
    }

    async fn scan_devices(
        &mut self,
        demand: DeviceDemand,
        inputs: &PlanInputs<'_>,
        datapath: &Datapath,
    ) -> Result<(), NetError> {
        let snapshot = self.snapshot().await?;
        let (cache, netlink) = (&mut self.cache, &self.netlink);
        let ports = netlink
            .find_bridge_ports_of_attached_interfaces(&snapshot, &demand.interfaces)
            .await?;
        let default_routes = cache.find_default_routes(netlink).await?;
        let mut links = snapshot.links.values();
        let filter_qdiscs = match links.any(|link| link.is_veth_to_other_netns) {
            true => cache.list_filter_qdiscs(netlink).await?,
            false => Default::default(),
        };
        let flows = datapath.flows();
        let pods = PodVethInputs {
            snapshot: &snapshot,
            links: &self.links,
            default_route_interfaces: &default_routes.list_interfaces(),
            filter_qdiscs: &filter_qdiscs,
            has_foreign_programs: &|index| datapath.links.has_third_party_tcx_programs(index),
            node: inputs.node,
            serves_unnamed_interfaces: is_discovery_enabled(&inputs.options.interfaces),
            tc_mechanism: datapath.links.tc_mechanism(),
            stack_bypass: StackBypass {
                is_enabled: flows.is_stack_bypass_enabled(),
                ignores_other_software: flows.bypasses_stack_despite_third_party_tc(),
            },
        };
        (self.devices).record_scan(demand, ports, pods, Instant::now());
        self.writer.recheck([HostPart::BridgePorts, HostPart::Pods]);
        Ok(())
    }

    /// Returns whether the plan has this agent's programs. It gets them all at once, because they rely on each other.
    pub(crate) const fn plans_programs(&self) -> bool {
        self.devices.ports.as_known().is_some()
    }

    /// Returns the programs and the settings, as a plan that keeps everything else.
    pub(crate) fn plan_programs(&self, inputs: &PlanInputs<'_>) -> HostPlan {
        if !self.plans_programs() {
            return HostPlan::default();
        }
        let (options, desired) = (inputs.options, inputs.desired);
        let describe_wait = |link: &Link, is_attached| {
            let turn = match is_attached {
                true => XdpAttachTimeSlot::find_for_link(options, desired, link),
                false => XdpAttachTimeSlot::find_for_first_attachment(options, desired, link),
            };
            let turn = turn.filter(|turn| !turn.may_attach_now())?;
            Some(turn.describe_wait(&link.name))
        };
        let interfaces = (self.links).plan_hooks(self.writer.attached_hooks(), describe_wait);
        let mut settings = self.route_lookups.plan_settings(&inputs.families_of_peers);
        // Beside the agent of the API server's address, the node's other agent or kube-proxy raises conntrack's limits.
        if !options.datapath.serves_api_server {
            settings.insert(HostSetting::ConntrackCloseWait);
            let replaces_kube_proxy = options.datapath.serves_internal_clients;
            settings.extend(replaces_kube_proxy.then_some(HostSetting::ConntrackSize));
        }
        HostPlan {
            interfaces: Planned::Exactly(interfaces),
            bridge_ports: self.devices.ports.clone(),
            pods: Planned::Exactly(self.devices.pods.planned.clone()),
            socket_cgroup: Planned::Exactly(options.socket_lb_cgroup.clone()),
            settings,
            ..HostPlan::default()
        }
    }

    /// Gives the host what `plan` says, and records the outcome.
    pub(crate) async fn apply(&mut self, plan: HostPlan, datapath: &mut Datapath) {
        let known_failures = self.writer.failures().to_vec();
        self.writer.apply(plan, datapath, &self.netlink).await;
        let failures = self.writer.failures();
        for failure in failures {
            if report_failure(failure).is_none() && !known_failures.contains(failure) {
                tracing::warn!("{}", failure.message);
            }
        }
        if self.has_attached() {
            self.links.record_attachments(self.writer.attached_hooks());
        }
        (self.route_lookups).record_outcome(&self.writer.plan().settings, failures);
    }

    /// Checks the hooks of the programs, and has the writer retry its failures and compare what changes without an event.
    pub(crate) fn on_tick(&mut self, datapath: &mut Datapath) -> Outdated {
        let attached = self.links.attached_interfaces();
        let have_hooks_changed = self.hook_monitor.check_hooks(&mut self.links, datapath);
        for &lost in attached.difference(&self.links.attached_interfaces()) {
            self.writer.forget_attachment(lost);
        }
        // A new firewall rule may load conntrack. An administrator who turns LRO on again keeps it.
        let settings = self.writer.plan().settings.iter().copied();
        let sysctls = settings.filter(|setting| !matches!(setting, HostSetting::LroOff(_)));
        let sysctls = Vec::from_iter(sysctls.map(HostPart::Setting));
        self.writer.recheck(sysctls);
        self.writer.recheck([HostPart::Neighbours]);
        self.writer.retry_failures();
        Outdated::HOST
            | Outdated::MAPS.when(self.links.refresh_xdp_redirect_targets() || have_hooks_changed)
    }

    /// Returns a finding for each failure of the writer.
    pub(crate) fn list_failures(&self) -> impl Iterator<Item = Finding> {
        self.writer.failures().iter().filter_map(report_failure)
    }
}

/// Returns `None` for a failure that matters only with certain services, for which the diagnosis names it as the cause.
fn report_failure(failure: &HostFailure) -> Option<Finding> {
    let report = |id, subject: &str| Some(Finding::from_error(id, subject, &failure.message));
    match failure.part {
        HostPart::Removals | HostPart::Interfaces => report(FindingId::AttachFailed, "interfaces"),
        HostPart::BridgePorts => report(FindingId::AttachFailed, "bridge ports"),
        HostPart::Pods | HostPart::Sockets => report(FindingId::AttachFailed, "pods"),
        HostPart::Setting(HostSetting::ConntrackCloseWait | HostSetting::ConntrackSize) => {
            report(FindingId::ConntrackLimitLow, "conntrack")
        }
        HostPart::Questions => report(FindingId::ReconcileFailed, "firewall questions"),
        HostPart::Neighbours => report(FindingId::ReconcileFailed, "neighbours")
            .map(|finding| finding.with_grace_period(RECONCILE_GRACE_PERIOD)),
        HostPart::FirewallEndPoint
        | HostPart::QuestionRoutes
        | HostPart::QuestionRules
        | HostPart::Setting(HostSetting::LoopbackForwarding(_) | HostSetting::LroOff(_)) => None,
    }
}

/// Returns whether the TC programs must apply DNAT to the packets that pods and the node's processes
/// send to services. While another service proxy such as kube-proxy runs, this is needed only if Naru
/// itself serves a service address for those clients.
fn needs_dnat_for_internal_clients(options: &Options, datapath: &Datapath) -> bool {
    let detector = options.kube_proxy_detector.as_ref();
    datapath.serves_internal_clients()
        && (detector.is_none_or(|detector| detector.status.borrow().is_served_by_naru())
            || datapath.services.needs_internal_client_programs())
}
