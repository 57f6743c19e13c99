//! Attaches the programs to the veths of pods and to the node veth, see [`lb_common::internal`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, Family, Frontend, PodVeth, Setting,
    config::MAX_DEVICES,
    internal::{LOOPBACK_IFINDEX, MAX_NODE_ADDRESSES, NodeVeth, PodCoverage},
};

use super::tc::{Direction, Site};
use crate::{
    datapath::{
        Datapath,
        error::{DatapathError, Result},
        kernel::clock::monotonic_now_ns,
        options::Options,
    },
    net,
};

/// Deletes the routes of the aliases and the node veth, if the programs pinned below `pin_dir` serve
/// them. Sockets that are connected to an alias then stop working.
pub(crate) fn delete_own_node_veth(pin_dir: &Path) -> Result<()> {
    let options = Options {
        pin_dir: pin_dir.to_owned(),
        ..Options::default()
    };
    let is_pinned = |index, direction| Site::PodVeth.hook(index, direction).is_pinned(&options);
    if is_pinned(LOOPBACK_IFINDEX, Direction::Egress) {
        net::delete_alias_routes().map_err(DatapathError::NodeVeth)?;
    }
    net::find_node_veth()
        .filter(|veth| is_pinned(veth.translating_end, Direction::Ingress))
        .map_or(Ok(()), net::delete_node_veth)
        .map_err(DatapathError::NodeVeth)
}

impl Datapath {
    /// Creates the node veth with these routes, or repairs it, and attaches the programs to it.
    pub fn set_up_node_veth(&mut self, routes: &[net::AliasRoute]) -> Result<()> {
        let veth = net::configure_node_veth().map_err(DatapathError::NodeVeth)?;
        for (index, direction) in [
            (LOOPBACK_IFINDEX, Direction::Egress),
            (veth.stack_end, Direction::Ingress),
            (veth.stack_end, Direction::Egress),
            (veth.translating_end, Direction::Ingress),
        ] {
            self.attach_tc_program(Site::PodVeth.hook(index, direction))?;
        }
        self.maps.node_veth.set(0, veth.to_word());
        // The IPv4 route comes first, so that it exists even if IPv6 is disabled on new interfaces.
        let mut routes = routes.iter();
        routes
            .try_for_each(|route| net::replace_alias_route(route, veth))
            .map_err(DatapathError::NodeVeth)
    }

    /// Names the interfaces whose packets the node veth may give the node's address. Call it before
    /// [`Self::set_up_node_veth`].
    pub fn set_podless_devices(&mut self, indices: impl Iterator<Item = u32>) -> Result<()> {
        let entries: OrdMap<u32, u8> = indices
            .take(MAX_DEVICES)
            .map(|index| (index, 1_u8))
            .collect();
        let before = self.mirrors.podless_devices.entries.clone();
        self.mirrors.podless_devices.apply_diff(&before, &entries)?;
        Ok(())
    }

    /// Names the node's own addresses. The sources of `routes` stand for the loopback addresses.
    pub fn set_node_addresses(
        &mut self,
        routes: &[net::AliasRoute],
        addresses: impl Iterator<Item = IpAddr>,
    ) -> Result<()> {
        let sources = routes.iter().map(|route| route.source);
        let loopback = sources.map(|ip| (Addr::loopback(Family::of(ip)), Addr::from(ip)));
        let others = addresses.filter(|ip| !ip.is_loopback());
        let entries: OrdMap<Addr, Addr> = loopback
            .chain(others.map(|ip| (Addr::from(ip), Addr::from(ip))))
            .take(MAX_NODE_ADDRESSES)
            .collect();
        let before = self.mirrors.node_addresses.entries.clone();
        self.mirrors.node_addresses.apply_diff(&before, &entries)?;
        Ok(())
    }

    /// Returns whether pods or the node's processes have a frontend, or may have flows from a time when
    /// they had one. Only then do their packets need the node veth and the programs on the pods' veths.
    pub fn has_work_for_internal_clients(&self) -> bool {
        !self.mirrors.socket_frontends.entries.is_empty() || self.maps.node_veth.get(0) != 0
    }

    /// Deletes the node veth that an earlier agent has left, if any.
    pub fn remove_node_veth(&mut self) -> Result<()> {
        self.maps.node_veth.set(0, NodeVeth::default().to_word());
        delete_own_node_veth(&self.options.pin_dir)
    }

    /// Attaches the programs to the host ends of the given pod veths, by interface index, and
    /// detaches them from all other pods. Returns the error of each veth that exists but could not
    /// get the programs.
    pub fn attach_to_pod_veths(
        &mut self,
        veths: &BTreeMap<u32, PodVeth>,
    ) -> Result<Vec<DatapathError>> {
        let node_veth = NodeVeth::from_word(self.maps.node_veth.get(0));
        let mut kept: BTreeSet<u32> = veths.keys().copied().collect();
        if node_veth != NodeVeth::default() {
            kept.extend([
                LOOPBACK_IFINDEX,
                node_veth.stack_end,
                node_veth.translating_end,
            ]);
        }
        self.detach_site_except(Site::PodVeth, &kept)?;
        let mut entries: OrdMap<u32, PodVeth> = veths.clone().into();
        let bridges = veths.values().filter(|veth| veth.bridge != 0);
        entries.extend(bridges.map(|veth| (veth.bridge, PodVeth::default())));
        let before = self.mirrors.pod_veths.entries.clone();
        self.mirrors.pod_veths.apply_diff(&before, &entries)?;
        let failures = veths.keys().filter_map(|&index| {
            self.attach_to_transient_device(Site::PodVeth, index, &Direction::BOTH)
        });
        let failures = failures.collect();
        let bypassing = veths.values().filter(|veth| veth.may_bypass_stack != 0);
        self.maps
            .write_setting(Setting::BypassingVeths, bypassing.count() as u64);
        Ok(failures)
    }

    /// Reports to the socket programs that pods get the TC programs at most `attach_delay` after
    /// their veth appears, or with `None` that some pod lacks them. Call it every second.
    pub fn report_pod_coverage(&self, attach_delay: Option<Duration>) -> Result<()> {
        let now = Duration::from_nanos(monotonic_now_ns()?);
        let coverage = attach_delay.map_or(PodCoverage::NONE, |delay| {
            PodCoverage::new(now.saturating_sub(delay).as_nanos() as u64, delay.is_zero())
        });
        self.maps.write_setting(Setting::PodCoverage, coverage.0);
        Ok(())
    }

    /// Leaves the pods that start from now on to the socket programs. Call it when the agent exits.
    pub fn stop_covering_new_pods(&self) {
        let coverage = PodCoverage(self.maps.read_setting(Setting::PodCoverage));
        self.maps
            .write_setting(Setting::PodCoverage, coverage.without_new_pods().0);
    }

    /// Rewrites the `CLUSTER_IPS` map from the current frontends and addresses.
    pub(crate) fn sync_cluster_ips(&mut self) -> Result<()> {
        let is_cluster_ip = |frontend: &&Frontend| {
            let roles = self.mirrors.addresses.entries.get(&frontend.addr);
            frontend.addr != Addr::loopback(frontend.addr.family())
                && (!self.mirrors.frontends.entries.contains_key(*frontend)
                    || roles.is_some_and(|roles| roles.contains(AddressRoles::CLUSTER_IP)))
        };
        let frontends = self.mirrors.socket_frontends.entries.keys();
        let cluster_ips = frontends
            .filter(is_cluster_ip)
            .map(|frontend| (frontend.addr, 1_u8));
        let cluster_ips: OrdMap<Addr, u8> = cluster_ips.collect();
        let before = self.mirrors.cluster_ips.entries.clone();
        self.mirrors.cluster_ips.apply_diff(&before, &cluster_ips)?;
        Ok(())
    }
}
