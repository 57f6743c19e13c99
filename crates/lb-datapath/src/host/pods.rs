//! Attaches the programs to the planned veths of pods, and keeps the node veth and its routes intact.

use lb_common::{
    Family,
    internal::{self, LOOPBACK_IFINDEX},
};
use lb_linux::net::{self, FrontendAliasRoute, NetError, NetlinkClient};

use super::{
    failure::HostFailure,
    plan::{HostPart, PlannedPods},
};
use crate::{
    Datapath, Direction,
    attach::tc::AttachRole,
    error::{DatapathError, Result},
};

#[derive(Default)]
pub(super) struct PodWriter {
    /// Whether a planned veth lacks its programs.
    has_failed_veth: bool,
    /// The routes of the node veth, once this agent has installed them.
    installed_routes: Option<Vec<FrontendAliasRoute>>,
}

impl PodWriter {
    /// Tells the programs of all devices which veths and addresses the node has.
    pub(super) fn write_maps(
        &mut self,
        planned: &PlannedPods,
        datapath: &mut Datapath,
    ) -> Result<()> {
        let services = &mut datapath.services;
        let written = services.set_pod_veths(&planned.veths);
        self.has_failed_veth = written.is_err();
        match &planned.node_veth {
            Some(node_veth) => {
                services.set_non_pod_interfaces(&node_veth.non_pod_interfaces)?;
                services.set_node_addresses(&node_veth.routes, &node_veth.node_addresses)?;
            }
            None => services.forget_node_veth(),
        }
        written
    }

    /// Attaches the programs to the veths that [`Self::write_maps`] has written.
    pub(super) async fn attach_all(
        &mut self,
        planned: &PlannedPods,
        datapath: &mut Datapath,
        netlink: &NetlinkClient,
    ) -> Vec<HostFailure> {
        let veths = planned.veths.keys().filter(|_| !self.has_failed_veth);
        let mut errors = Vec::from_iter(veths.filter_map(|&index| {
            (datapath.links).attach_to_transient_device(
                AttachRole::PodVeth,
                index,
                &Direction::BOTH,
            )
        }));
        self.has_failed_veth |= !errors.is_empty();
        if let Some(node_veth) = &planned.node_veth {
            let written = self.write_node_veth(&node_veth.routes, datapath, netlink);
            errors.extend(written.await.err());
        }
        let failures = errors.into_iter();
        failures
            .map(|error| HostFailure::temporary(HostPart::Pods, error))
            .collect()
    }

    /// Tells the socket programs which pods are translated on their veths, so that they serve the others. The
    /// statement has a date, and must be renewed every second.
    pub(super) fn publish_coverage(&self, planned: &PlannedPods, datapath: &Datapath) {
        let attach_delay = planned.attach_delay.filter(|_| !self.has_failed_veth);
        if let Err(error) = (datapath.services).publish_which_pods_have_tc_programs(attach_delay) {
            tracing::warn!("{error}; new pods are served at the socket");
        }
    }

    async fn write_node_veth(
        &mut self,
        routes: &[FrontendAliasRoute],
        datapath: &mut Datapath,
        netlink: &NetlinkClient,
    ) -> Result<()> {
        let failed = DatapathError::HostTrafficVethPair;
        let are_routes_intact = are_routes_intact(routes, netlink).await;
        let is_intact = are_routes_intact.map_err(|error| failed(std::io::Error::other(error)))?
            && self.installed_routes.as_deref() == Some(routes)
            && net::is_node_veth_configured().map_err(failed)?;
        if let Some(veth) = net::find_node_veth().filter(|_| is_intact) {
            return datapath.attach_to_node_veth(veth);
        }
        self.installed_routes = None;
        let veth = net::configure_node_veth().map_err(failed)?;
        datapath.attach_to_node_veth(veth)?;
        // The IPv4 route comes first, so that it exists even if IPv6 is disabled on new interfaces.
        for route in routes {
            net::install_frontend_alias_and_hairpin_routes(route, veth).map_err(failed)?;
        }
        self.installed_routes = Some(routes.to_vec());
        Ok(())
    }
}

/// Looks up the node veth's `routes`, which also subscribes to their changes.
async fn are_routes_intact(
    routes: &[FrontendAliasRoute],
    netlink: &NetlinkClient,
) -> Result<bool, NetError> {
    let stack_end = net::find_node_veth().map(|veth| veth.host_stack_end_ifindex);
    let mut are_intact = true;
    for family in routes.iter().map(|route| Family::of(route.source)) {
        let hairpin_source = internal::snat_addr_for_host_process_flows(family);
        let aliases = internal::frontend_alias_prefix(family);
        for (addr, egress) in [
            (hairpin_source, stack_end),
            (aliases, Some(LOOPBACK_IFINDEX)),
        ] {
            are_intact &= netlink.route_to(addr.to_ip()).await?.egress_ifindex == egress;
        }
    }
    Ok(are_intact)
}
