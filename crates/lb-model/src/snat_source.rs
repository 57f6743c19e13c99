//! Finds the floating addresses that cannot be used as the SNAT address, although a service asks for
//! that with `snat_source: vip`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use lb_common::ForwardingMode;

use super::{DesiredState, Endpoint, Service, SnatSourceKind};

impl DesiredState {
    /// Returns the floating addresses that a service requests as its SNAT address but cannot use, each
    /// with a backend that prevents the use. A backend prevents it if it is in mode `nat` and runs on a
    /// Naru node: once that node takes over the floating address, its kernel drops incoming packets
    /// with that source address.
    ///
    /// `is_on_node` tells whether a backend's IP address is on a Naru node, for backends that the
    /// configuration does not assign to a node.
    pub fn find_unusable_snat_sources(
        &self,
        is_on_node: impl Fn(IpAddr) -> bool,
    ) -> BTreeMap<IpAddr, SocketAddr> {
        let runs_on_node = |(address, endpoint): &(&SocketAddr, &Endpoint)| {
            let mut nodes = self.nodes.values();
            endpoint.node.is_some()
                || nodes.any(|node| node.addresses.contains(&address.ip()))
                || is_on_node(address.ip())
        };
        let wanted = self
            .floating_ips()
            .filter(|&ip| self.is_requested_as_snat_source(ip));
        let unusable = wanted.filter_map(|ip| {
            let services = self.services.values().filter(|service| {
                service.remote_forwarding_mode == ForwardingMode::Nat && service.has_frontend_at(ip)
            });
            let mut endpoints = services.flat_map(|service| &service.endpoints);
            Some((ip, *endpoints.find(runs_on_node)?.0))
        });
        unusable.collect()
    }

    /// Returns whether a service on `ip` wants that address as the source of its `nat` flows.
    pub fn is_requested_as_snat_source(&self, ip: IpAddr) -> bool {
        self.services.values().any(|service| {
            service.snat_source == Some(SnatSourceKind::Vip) && service.has_frontend_at(ip)
        })
    }

    /// Makes the services on `ip` use the node's address as the source of their `nat` flows.
    pub fn use_node_address_for_snat(&mut self, ip: IpAddr) {
        self.services.update_where(
            |_, service| service.snat_source.is_some() && service.has_frontend_at(ip),
            |_, service| service.snat_source = None,
        );
    }
}

impl Service {
    fn has_frontend_at(&self, ip: IpAddr) -> bool {
        let mut frontends = self.frontends.iter();
        frontends.any(|frontend| frontend.addr.ip() == ip)
    }
}

/// Returns the message which tells the user that the floating address `ip` cannot be the SNAT address,
/// because `backend` runs on a node.
pub fn describe_unusable_snat_source(ip: IpAddr, backend: SocketAddr) -> String {
    let backend = backend.ip();
    format!(
        "`snat_source: vip` does not apply to the floating address {ip}: the backend {backend} is on \
         a node, which would drop packets from that address once it has the address itself; use mode \
         dsr, or a virtual IP that is no floating address"
    )
}
