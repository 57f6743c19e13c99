//! Attaches the programs to the veths of pods, and to the node veth: the veth pair on which the packets
//! of the node's own processes are translated. See [`lb_common::internal`].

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
    internal::{HostTrafficVethPair, LOOPBACK_IFINDEX, MAX_NODE_ADDRESSES, PodsWithTcPrograms},
};
use lb_compile::image::list_entries_at_address;
use lb_linux::net;

use super::tc::{AttachRole, Direction};
use crate::{
    Datapath, ServiceMaps,
    error::{DatapathError, Result},
    options::Options,
};

/// Deletes the veth pair on which the packets of the node's own processes are load-balanced. Also
/// deletes the routes to the alias addresses, which local sockets use in place of service addresses, so
/// sockets that are connected to an alias stop working. The pair and the routes are each deleted only
/// if the TC program that handles their packets is pinned below `pin_dir`.
pub(crate) fn delete_node_veth_if_owned_by_pin_dir(pin_dir: &Path) -> Result<()> {
    let options = Options {
        pin_dir: pin_dir.to_owned(),
        ..Options::default()
    };
    let is_pinned = |index, direction| {
        AttachRole::PodVeth
            .hook(index, direction)
            .is_pinned(&options)
    };
    if is_pinned(LOOPBACK_IFINDEX, Direction::Egress) {
        net::delete_frontend_alias_routes().map_err(DatapathError::HostTrafficVethPair)?;
    }
    net::find_node_veth()
        .filter(|veth| is_pinned(veth.nat_end_ifindex, Direction::Ingress))
        .map_or(Ok(()), net::delete_node_veth)
        .map_err(DatapathError::HostTrafficVethPair)
}

impl Datapath {
    /// Attaches the programs to the veth pair that translates the packets of the node's own processes, and tells the other
    /// programs its indices.
    pub(crate) fn attach_to_node_veth(&mut self, veth: HostTrafficVethPair) -> Result<()> {
        if self.services.maps.node_veth.get(0) != veth.to_word() {
            // The stack end of a new pair has the index of the deleted one.
            self.links.find_veths_and_ports_without_programs()?;
        }
        for (index, direction) in [
            (LOOPBACK_IFINDEX, Direction::Egress),
            (veth.host_stack_end_ifindex, Direction::Ingress),
            (veth.host_stack_end_ifindex, Direction::Egress),
            (veth.nat_end_ifindex, Direction::Ingress),
        ] {
            self.links
                .attach_tc_program(AttachRole::PodVeth.hook(index, direction))?;
        }
        self.services.maps.node_veth.set(0, veth.to_word());
        Ok(())
    }
}

impl ServiceMaps {
    /// Writes the host ends of the pods' veths, by interface index.
    pub(crate) fn set_pod_veths(&mut self, veths: &BTreeMap<u32, PodVeth>) -> Result<()> {
        let mut entries: OrdMap<u32, PodVeth> = veths.clone().into();
        let bridges = veths.values().filter(|veth| veth.bridge_ifindex != 0);
        entries.extend(bridges.map(|veth| (veth.bridge_ifindex, PodVeth::default())));
        let before = self.mirrored_maps.pod_veths.entries.clone();
        self.mirrored_maps.pod_veths.apply_diff(&before, &entries)?;
        let bypassing = veths.values().filter(|veth| veth.may_bypass_stack != 0);
        (self.maps).write_setting(Setting::BypassingVeths, bypassing.count() as u64);
        Ok(())
    }

    /// Sets the interfaces behind which there is no pod. Their packets to a service may be source-NATed
    /// to the node's address, on the veth pair that translates the packets of the node's own processes.
    pub(crate) fn set_non_pod_interfaces(&mut self, indices: &BTreeSet<u32>) -> Result<()> {
        let entries: OrdMap<u32, u8> = indices
            .iter()
            .take(MAX_DEVICES)
            .map(|index| (*index, 1_u8))
            .collect();
        let before = self.mirrored_maps.podless_devices.entries.clone();
        self.mirrored_maps
            .podless_devices
            .apply_diff(&before, &entries)?;
        Ok(())
    }

    /// Writes the node's own addresses to the `NODE_ADDRESSES` map, each with the address by which pods
    /// see it. An ordinary address maps to itself. A loopback address maps to the source address of the
    /// route in `routes` that has the same address family.
    pub(crate) fn set_node_addresses(
        &mut self,
        routes: &[net::FrontendAliasRoute],
        addresses: &BTreeSet<IpAddr>,
    ) -> Result<()> {
        let sources = routes.iter().map(|route| route.source);
        let loopback = sources.map(|ip| (Addr::loopback(Family::of(ip)), Addr::from(ip)));
        let others = addresses.iter().copied().filter(|ip| !ip.is_loopback());
        let entries: OrdMap<Addr, Addr> = loopback
            .chain(others.map(|ip| (Addr::from(ip), Addr::from(ip))))
            .take(MAX_NODE_ADDRESSES)
            .collect();
        let before = self.mirrored_maps.node_addresses.entries.clone();
        self.mirrored_maps
            .node_addresses
            .apply_diff(&before, &entries)?;
        Ok(())
    }

    /// Returns whether TC programs are needed on the pods' veths and on the veth pair for the node's
    /// own processes. They are needed if any frontend is served to those clients, or if one was served
    /// earlier, because its flows may still exist.
    pub fn needs_internal_client_programs(&self) -> bool {
        !self.mirrored_maps.socket_frontends.entries.is_empty() || self.maps.node_veth.get(0) != 0
    }

    /// Tells the programs that the veth pair for the packets of the node's own processes is gone.
    pub(crate) fn forget_node_veth(&mut self) {
        (self.maps.node_veth).set(0, HostTrafficVethPair::default().to_word());
    }

    /// Tells the cgroup socket programs which pods have TC programs on their veth, and so need no load
    /// balancing at the socket. `attach_delay` is the longest time from the creation of a veth until it
    /// gets the TC programs. `None` means that some pod lacks them. Call it every second.
    pub(crate) fn publish_which_pods_have_tc_programs(
        &self,
        attach_delay: Option<Duration>,
    ) -> Result<()> {
        let now = Duration::from_nanos(self.maps.clock.read_monotonic_ns()?);
        let coverage = attach_delay.map_or(PodsWithTcPrograms::NONE, |delay| {
            PodsWithTcPrograms::new(now.saturating_sub(delay).as_nanos() as u64, delay.is_zero())
        });
        self.maps
            .write_setting(Setting::PodsWithTcPrograms, coverage.0);
        Ok(())
    }

    /// Makes the cgroup socket programs load-balance for the pods that start from now on, whose veths
    /// will get no TC programs. Call it when the agent exits.
    pub fn enable_socket_lb_for_new_pods(&self) {
        let coverage = PodsWithTcPrograms(self.maps.read_setting(Setting::PodsWithTcPrograms));
        self.maps.write_setting(
            Setting::PodsWithTcPrograms,
            coverage.excluding_future_pods().0,
        );
    }

    /// Rewrites the whole `CLUSTER_IPS` map.
    pub(crate) fn sync_all_cluster_ips(&mut self) -> Result<()> {
        let stored = self.mirrored_maps.cluster_ips.entries.keys().copied();
        let frontends = self.mirrored_maps.socket_frontends.entries.keys();
        self.sync_cluster_ips(
            stored
                .chain(frontends.map(|frontend| frontend.addr))
                .collect(),
        )
    }

    /// Updates the entries of `CLUSTER_IPS` for `addresses` from the current frontends and roles.
    pub(crate) fn sync_cluster_ips(&mut self, addresses: BTreeSet<Addr>) -> Result<()> {
        let is_cluster_ip = |(frontend, _): (&Frontend, _)| {
            let roles = self.mirrored_maps.addresses.entries.get(&frontend.addr);
            !frontend.addr.to_ip().is_loopback()
                && (!self.mirrored_maps.frontends.entries.contains_key(frontend)
                    || roles.is_some_and(|roles| roles.contains(AddressRoles::CLUSTER_IP)))
        };
        let frontends = &self.mirrored_maps.socket_frontends.entries;
        let (cluster_ips, mut others): (Vec<_>, Vec<_>) = addresses
            .into_iter()
            .partition(|&addr| list_entries_at_address(frontends, addr).any(is_cluster_ip));
        let map = &mut self.mirrored_maps.cluster_ips;
        others.retain(|addr| map.entries.contains_key(addr));
        map.remove_keys(others)?;
        map.insert_changed(cluster_ips.into_iter().map(|addr| (addr, 1)).collect())?;
        Ok(())
    }
}
