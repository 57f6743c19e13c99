//! Applies the difference between two plans to the host, in the one order of [`HostWriter::apply`].

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    path::Path,
};

use lb_common::BridgePort;
use lb_linux::net::NetlinkClient;
use lb_model::format_error_chain;

use super::{
    failure::{FailureKind, HostFailure},
    interfaces::{AttachedHook, InterfaceWriter},
    plan::{HostPart, HostPlan, HostSetting, Planned},
    pods::PodWriter,
    questions::QuestionWriter,
    removal::{PlannedDevices, remove_unplanned},
    settings::write_setting,
};
use crate::{
    Datapath, Direction,
    attach::{firewall::PlannedEndPoint, tc::AttachRole},
    error::Result,
};

/// The only writer of what a [`HostPlan`] describes.
#[derive(Default)]
pub struct HostWriter {
    /// The last plan. The host has it, apart from the `failures`.
    plan: HostPlan,
    failures: Vec<HostFailure>,
    /// The parts that the next call writes even if they have not changed.
    due: BTreeSet<HostPart>,
    interfaces: InterfaceWriter,
    pods: PodWriter,
    questions: QuestionWriter,
}

impl HostWriter {
    /// Writes the parts of `plan` that have changed or are due. A failed part holds up only those that need it, and is
    /// written again after [`Self::retry_failures`].
    ///
    /// The process may die after any step, so each leaves a host that serves no client against its firewall.
    pub async fn apply(
        &mut self,
        plan: HostPlan,
        datapath: &mut Datapath,
        netlink: &NetlinkClient,
    ) {
        use HostPart::*;
        let last = mem::take(&mut self.plan);
        let is_first_attach = last.interfaces == Planned::Keep && plan.interfaces != Planned::Keep;
        let end_point = self.select_part(
            FirewallEndPoint,
            &plan.firewall_end_point,
            &last.firewall_end_point,
        );
        let interfaces = self.select_part(Interfaces, &plan.interfaces, &last.interfaces);
        let ports = self.select_part(BridgePorts, &plan.bridge_ports, &last.bridge_ports);
        let pods = self.select_part(Pods, &plan.pods, &last.pods);
        let cgroup = self.select_part(Sockets, &plan.socket_cgroup, &last.socket_cgroup);

        // 1. A device loses the programs of its former role before it gets those of another.
        if self.begin_part(Removals, plan != last) {
            let devices = PlannedDevices::collect(&plan);
            (datapath.links.own_tc_hooks).retain(|hook| devices.may_keep(hook.role, hook.ifindex));
            self.record_result(Removals, remove_unplanned(&datapath.options.pin_dir, &plan));
        }

        // 2. The end point exists before a program can ask the firewall.
        if let Some(&end_point) = end_point {
            self.write_end_point(end_point, datapath);
        }
        if self.begin_part(Questions, plan.questions != last.questions) {
            let written = self
                .questions
                .write_maps(&plan.questions, &datapath.services.maps);
            self.record_result(Questions, written);
        }

        // 3. The maps describe the devices before any program runs on one. They are empty in a new agent.
        if let Some(interfaces) = interfaces {
            let services = &mut datapath.services;
            self.record_result(
                Interfaces,
                services.set_attached_vlans(&interfaces.attached_vlans),
            );
            self.record_result(
                Interfaces,
                services.set_interfaces_with_own_routing(&interfaces.with_own_routing),
            );
        }
        let ports = ports.filter(|ports| {
            self.record_result(BridgePorts, datapath.services.set_bridge_ports(ports))
        });
        if let Some(pods) = pods {
            let written = self.pods.write_maps(pods, datapath);
            self.record_result(Pods, written);
        }

        // 4. The interfaces translate the replies, so they come before the ports and veths, which translate requests.
        if let Some(interfaces) = interfaces {
            if is_first_attach {
                self.record_result(Interfaces, datapath.copy_flows_of_interrupted_resize());
            }
            let failures = self.interfaces.attach_all(interfaces, datapath);
            self.failures.extend(failures);
        }
        if is_first_attach && self.list_fatal_failures().next().is_some() {
            return;
        }
        for &setting in &plan.settings {
            self.write_setting(setting, &last, datapath);
        }
        if let Some(ports) = ports {
            self.attach_to_bridge_ports(ports, datapath);
        }

        // 5. The routes follow the programs, which keep the kernel from answering ARP for their addresses. A question
        //    without a route counts as refused meanwhile.
        self.write_question_routes(&plan, &last);

        // 6. The socket programs leave the pods to the programs on their veths, so those come first.
        if let Some(pods) = pods {
            let failures = self.pods.attach_all(pods, datapath, netlink).await;
            self.failures.extend(failures);
        }
        if let Some(pods) = plan.pods.as_known() {
            self.pods.publish_coverage(pods, datapath);
        }
        if let Some(cgroup) = cgroup
            && let Err(error) = replace_last_programs(cgroup.as_deref(), datapath)
        {
            let message = format_error_chain(error);
            (self.failures).push(HostFailure::new(Sockets, FailureKind::Fatal, message));
        }

        // 7. The neighbours take a dump of their table, for which nothing else should wait.
        if self.begin_part(Neighbours, plan.neighbours != last.neighbours) {
            let resolved = netlink.keep_neighbours_resolved(&plan.neighbours).await;
            let describe = |error| {
                let error = format_error_chain(error);
                format!("no packets are forwarded to a node by DSR: {error}")
            };
            self.record_result(Neighbours, resolved.map_err(describe));
        }
        self.failures.retain(|failure| match failure.part {
            Setting(setting) => plan.settings.contains(&setting),
            _ => true,
        });
        self.plan = plan;
    }

    /// Makes the next [`Self::apply`] compare these parts with the kernel, because other software may have changed them.
    pub fn recheck(&mut self, parts: impl IntoIterator<Item = HostPart>) {
        self.due.extend(parts);
    }

    /// Makes the next [`Self::apply`] write the failed parts again.
    pub fn retry_failures(&mut self) {
        (self.due).extend(self.failures.iter().map(|failure| failure.part));
    }

    /// Makes the next [`Self::apply`] attach to an interface again, which has lost a program.
    pub fn forget_attachment(&mut self, ifindex: u32) {
        self.interfaces.attached.remove(&ifindex);
        self.due.insert(HostPart::Interfaces);
    }

    /// Returns the last plan.
    pub const fn plan(&self) -> &HostPlan {
        &self.plan
    }

    /// Returns the interfaces that have this agent's programs, by index.
    pub const fn attached_hooks(&self) -> &BTreeMap<u32, AttachedHook> {
        &self.interfaces.attached
    }

    /// Returns the reasons why the host differs from the last plan.
    pub fn failures(&self) -> &[HostFailure] {
        &self.failures
    }

    /// Returns the first failure of `part`.
    pub fn find_failure(&self, part: HostPart) -> Option<&HostFailure> {
        self.failures.iter().find(|failure| failure.part == part)
    }

    /// Returns the failures with which the node cannot serve.
    pub fn list_fatal_failures(&self) -> impl Iterator<Item = &HostFailure> {
        (self.failures.iter()).filter(|failure| failure.kind == FailureKind::Fatal)
    }

    /// Returns whether `part` must be written, and then forgets its failures.
    fn begin_part(&mut self, part: HostPart, has_changed: bool) -> bool {
        let must_write = self.due.remove(&part) || has_changed;
        if must_write {
            self.failures.retain(|failure| failure.part != part);
        }
        must_write
    }

    /// Returns the `wanted` state of `part`, if it is known and must be written.
    fn select_part<'a, T: PartialEq>(
        &mut self,
        part: HostPart,
        wanted: &'a Planned<T>,
        last: &Planned<T>,
    ) -> Option<&'a T> {
        self.begin_part(part, wanted != last)
            .then(|| wanted.as_known())?
    }

    /// Returns whether the step has succeeded.
    fn record_result(&mut self, part: HostPart, result: Result<(), impl ToString>) -> bool {
        let failure = result
            .err()
            .map(|error| HostFailure::temporary(part, error));
        let has_succeeded = failure.is_none();
        self.failures.extend(failure);
        has_succeeded
    }

    fn write_end_point(&mut self, end_point: Option<PlannedEndPoint>, datapath: &mut Datapath) {
        let Some(end_point) = end_point else {
            return datapath.forget_firewall_end_point();
        };
        let attached = datapath.attach_firewall_end_point(end_point);
        let attached = attached.map_err(|error| {
            let error = format_error_chain(error);
            format!("this kernel has neither netfilter BPF links nor nftables' `socket`: {error}")
        });
        self.record_result(HostPart::FirewallEndPoint, attached);
    }

    fn write_setting(&mut self, setting: HostSetting, last: &HostPlan, datapath: &Datapath) {
        let part = HostPart::Setting(setting);
        if self.begin_part(part, !last.settings.contains(&setting)) {
            self.record_result(part, write_setting(setting, &datapath.options.pin_dir));
        }
    }

    fn attach_to_bridge_ports(
        &mut self,
        ports: &BTreeMap<u32, BridgePort>,
        datapath: &mut Datapath,
    ) {
        let links = &mut datapath.links;
        let errors = ports.keys().filter_map(|&index| {
            links.attach_to_transient_device(AttachRole::BridgePort, index, &[Direction::Ingress])
        });
        self.failures.extend(errors.map(|error| {
            let message =
                format!("{error}; with br_netfilter, clients on this port may get no answer");
            HostFailure::temporary(HostPart::BridgePorts, message)
        }));
    }

    fn write_question_routes(&mut self, plan: &HostPlan, last: &HostPlan) {
        let part = HostPart::QuestionRoutes;
        let are_rules_due = self.due.remove(&HostPart::QuestionRules);
        // Without the end point's pin, nothing would show whose the routes are.
        if self.find_failure(HostPart::FirewallEndPoint).is_some() {
            self.due.insert(part);
            return;
        }
        let result = match (
            self.select_part(part, &plan.question_routes, &last.question_routes),
            plan.question_routes.as_known(),
        ) {
            (Some(routes), _) => routes.sync_routes_and_rules(),
            (None, Some(routes))
                if are_rules_due
                    && !routes.vips.is_empty()
                    && self.find_failure(part).is_none() =>
            {
                routes.sync_rules()
            }
            _ => Ok(()),
        };
        self.failures.extend(result.err().map(|error| {
            let kind = match error.kind() {
                io::ErrorKind::Unsupported => FailureKind::Unsupported,
                _ => FailureKind::Temporary,
            };
            let message = format!("a virtual IP can get no route to INPUT: {error}");
            HostFailure::new(part, kind, message)
        }));
    }
}

/// Attaches the socket programs, after which none of a previous agent is left to read its maps.
fn replace_last_programs(cgroup: Option<&Path>, datapath: &mut Datapath) -> Result<()> {
    datapath.copy_flows_of_interrupted_resize()?;
    if let Some(cgroup) = cgroup {
        datapath.attach_socket_programs(cgroup)?;
    }
    datapath.remove_maps_of_other_abi_versions()
}
