//! Removes the objects that a plan lacks. That needs only the pin directory, so `naru detach` loads no program.

use std::{collections::BTreeSet, path::Path};

use lb_common::internal::LOOPBACK_IFINDEX;
use lb_linux::net;

use super::plan::{HostPlan, Planned};
use crate::{
    attach::{firewall, interfaces, pod_veths, socket, tc::AttachRole, vlan},
    error::Result,
};

/// Removes those objects of the agent with `pin_dir` that the known parts of `plan` lack.
pub(crate) fn remove_unplanned(pin_dir: &Path, plan: &HostPlan) -> Result<()> {
    if plan.socket_cgroup == Planned::Exactly(None) {
        socket::detach_socket_programs(pin_dir)?;
    }
    // The node veth goes before its programs, whose pins show whose it is.
    if (plan.pods.as_known()).is_some_and(|pods| pods.node_veth.is_none()) {
        pod_veths::delete_node_veth_if_owned_by_pin_dir(pin_dir)?;
    }
    let devices = PlannedDevices::collect(plan);
    interfaces::detach_devices_except(pin_dir, |role, index| devices.may_keep(role, index))?;
    if let Some(interfaces) = &devices.interfaces {
        vlan::restore_vlan_stripping(pin_dir, interfaces)?;
    }
    // The end point goes after the programs that ask.
    if plan.firewall_end_point == Planned::Exactly(None) {
        firewall::detach_end_point(pin_dir)?;
    }
    Ok(())
}

/// The indices of the devices that have programs in a plan, for each role whose part is known.
pub(super) struct PlannedDevices {
    interfaces: Option<BTreeSet<u32>>,
    bridge_ports: Option<BTreeSet<u32>>,
    veths: Option<BTreeSet<u32>>,
}

impl PlannedDevices {
    pub(super) fn collect(plan: &HostPlan) -> Self {
        let veths = plan.pods.as_known().map(|pods| {
            let node_veth = pods.node_veth.as_ref().map(|_| {
                let pair = net::find_node_veth().into_iter();
                pair.flat_map(|pair| [pair.host_stack_end_ifindex, pair.nat_end_ifindex])
                    .chain([LOOPBACK_IFINDEX])
            });
            let pods = pods.veths.keys().copied();
            pods.chain(node_veth.into_iter().flatten()).collect()
        });
        Self {
            interfaces: (plan.interfaces.as_known())
                .map(|interfaces| interfaces.hooks.iter().map(|hook| hook.ifindex).collect()),
            bridge_ports: (plan.bridge_ports.as_known())
                .map(|ports| ports.keys().copied().collect()),
            veths,
        }
    }

    pub(super) fn may_keep(&self, role: AttachRole, ifindex: u32) -> bool {
        let planned = match role {
            AttachRole::Interface => &self.interfaces,
            AttachRole::BridgePort => &self.bridge_ports,
            AttachRole::PodVeth => &self.veths,
        };
        (planned.as_ref()).is_none_or(|indices| indices.contains(&ifindex))
    }
}
