//! Decides how to treat the addresses of services that are also on an interface of a host.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_common::AddressRoles;
use lb_findings::{Finding, FindingId};
use lb_linux::net::NetworkSnapshot;
use lb_model::describe_unusable_snat_source;

use super::LocalNode;

impl LocalNode {
    /// Returns the VIPs of services in mode `direct` that this host has only on its loopback or on a
    /// dummy interface. Every backend of such a service has the VIP configured in this way, so the VIP
    /// does not count as this host's own address, and still needs an elected node to announce it.
    pub(super) fn find_direct_mode_vips_on_loopback(
        &self,
        snapshot: &NetworkSnapshot,
    ) -> BTreeSet<IpAddr> {
        let internal = snapshot.list_addresses_only_on_loopback();
        let desired = self.addresses.desired();
        let Some(desired) = desired.filter(|_| !internal.is_empty()) else {
            return BTreeSet::new();
        };
        let services = desired.services.values();
        let direct = services.filter(|service| service.uses_direct_routing());
        let frontends = direct.flat_map(|service| &service.frontends);
        let vips = frontends.map(|frontend| frontend.addr.ip());
        vips.filter(|ip| internal.contains(ip)).collect()
    }

    /// Returns the VIPs that this host has on its loopback or on a dummy interface, as an anycast server does,
    /// and that have a usable backend. BGP may advertise them. They stay addresses of the host, so the
    /// kernel keeps their other ports.
    pub(crate) fn list_anycast_vips(&self) -> impl Iterator<Item = IpAddr> {
        let desired = self.addresses.desired();
        let addresses = self.host.links().addresses_only_on_loopback.iter().copied();
        addresses.filter(move |ip| {
            desired.is_some_and(|desired| desired.bgp_advertisements_for(*ip).next().is_some())
                && self.applied.has_role(*ip, AddressRoles::VIP)
                && self.applied.vip_has_usable_backend(*ip)
        })
    }

    /// Returns the floating addresses that must not be used as a SNAT source, because a backend of
    /// theirs runs on one of the nodes. The value is the address of such a backend.
    pub(super) fn find_unusable_snat_sources(&self) -> BTreeMap<IpAddr, SocketAddr> {
        let Some(desired) = self.addresses.desired() else {
            return BTreeMap::new();
        };
        desired.find_unusable_snat_sources(|ip| {
            let mut of_nodes = self.list_node_addresses();
            // This host counts too, so that all nodes decide alike.
            self.options.gossip.is_some()
                && (self.addresses.host_addresses().contains(&ip)
                    || of_nodes.any(|(address, _)| address == ip))
        })
    }

    /// Returns a finding for each floating address that services request as their SNAT source but that
    /// cannot be one. Skips those that the validation of the configuration file has reported.
    pub(crate) fn report_refused_snat_sources(&self) -> Vec<Finding> {
        let Some(configured) = &self.source.desired_with_network_facts else {
            return Vec::new();
        };
        let reported = configured.find_unusable_snat_sources(|_| false);
        let unusable = self.find_unusable_snat_sources().into_iter();
        unusable
            .filter(|(ip, _)| {
                configured.is_requested_as_snat_source(*ip) && !reported.contains_key(ip)
            })
            .map(|(ip, backend)| {
                Finding::from_error(
                    FindingId::SnatAddressUnusable,
                    ip,
                    describe_unusable_snat_source(ip, backend),
                )
            })
            .collect()
    }
}
