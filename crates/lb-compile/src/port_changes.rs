//! Finds the backends whose flows must continue when a single port becomes part of a port range, or
//! the reverse.
//!
//! A backend for a port range is stored with port 0. Such a change therefore gives a server a new
//! `BACKENDS` entry, although the server receives the same packets as before. Existing flow entries
//! refer to the old entry, so it stays in the map for as long as the server has the new one.

use std::{collections::BTreeMap, net::SocketAddr};

use lb_common::{Backend, Port};
use lb_model::Frontend;

use super::{
    frontend_key,
    image::{BackendTable, LiveMapState},
    variants::{ResolvedEndpoint, ServiceFamilyPolicyKey, ServiceVariant},
};

/// Returns the backends in the maps that are replaced because a single port has become part of a port
/// range, or the reverse. Each comes with the endpoint that replaces it. Another service may still use
/// such a backend.
///
/// A backend that still accepts new flows counts as replaced only if this compile changes the service's
/// frontends. If they stay the same, the backend's server has left the service, and its connections
/// end.
pub(super) fn find_backends_replaced_by_port_range_change<'a>(
    variants: &'a BTreeMap<ServiceFamilyPolicyKey, ServiceVariant<'a>>,
    live_backends: &'a BackendTable,
    live_state: &LiveMapState,
) -> Vec<(&'a Backend, &'a ResolvedEndpoint<'a>)> {
    let is_live = |frontend: &Frontend| {
        let key = frontend_key(frontend);
        live_state.frontends.contains_key(&key) || live_state.socket_lb_frontends.contains_key(&key)
    };
    let is_removed = |frontend: &Frontend| {
        let mut remaining = variants.values().flat_map(list_frontends);
        is_live(frontend) && !remaining.any(|other| other == frontend)
    };
    let mut replaced = Vec::new();
    for variant in variants.values() {
        let protocol = variant.protocol;
        for endpoint in &variant.endpoints {
            let (addr, port) = (endpoint.addr.ip().into(), endpoint.addr.port());
            let is_replaced = |backend: &&Backend| {
                let is_idle = backend.accepts_new_flows == 0;
                let mut frontends = list_frontends(variant);
                match (backend.port.get(), port) {
                    _ if backend.liveness == 0 || backend.protocol != protocol as u8 => false,
                    (0, 0) => false,
                    (0, _) => frontends
                        .any(|single| single.addr.port() == port && (is_idle || !is_live(single))),
                    (old_port, _) => frontends.any(|range| {
                        let single = SocketAddr::new(range.addr.ip(), old_port);
                        range.ports().numbers().contains(&old_port)
                            && (is_idle || is_removed(&Frontend::new(single, protocol)))
                    }),
                }
            };
            let with_successor = |backend| (backend, endpoint);
            if port == 0 {
                let candidates = live_backends.at_address(addr);
                replaced.extend(candidates.filter(is_replaced).map(with_successor));
            } else {
                let of_range = lb_common::Frontend::new(addr, Port::new(0), protocol as u8);
                let candidates = live_backends.for_endpoint(of_range);
                replaced.extend(candidates.filter(is_replaced).map(with_successor));
            }
        }
    }
    replaced
}

fn list_frontends<'a>(variant: &'a ServiceVariant<'_>) -> impl Iterator<Item = &'a Frontend> {
    (variant.external_frontends).union(&variant.socket_lb_frontends)
}
