//! Converts a scenario's services into the input of the map compiler.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use lb_common::{ForwardingMode, Protocol, maglev};
use lb_model::{Endpoint, EndpointCondition, Frontend};

use crate::{
    node,
    scenario::{Backend, BackendState, Service},
};

/// Converts a scenario's service into the desired state that the map compiler takes.
pub(crate) fn to_desired_service(service: &Service) -> lb_model::Service {
    let protocol =
        Protocol::from_number(service.protocol).expect("the protocol is not TCP, UDP or SCTP");
    let frontends = service
        .frontends
        .iter()
        .map(|&addr| Frontend::new(addr, protocol));
    let cluster_ip = service.cluster_ip.map(|addr| Frontend::new(addr, protocol));
    let endpoint = |backend: &Backend| -> (SocketAddr, Endpoint) {
        let endpoint = Endpoint {
            weight: match backend.state {
                BackendState::Weight(weight) => weight,
                BackendState::Draining | BackendState::Unhealthy => 1,
            },
            condition: match backend.state {
                BackendState::Weight(_) => EndpointCondition::Ready,
                BackendState::Draining => EndpointCondition::Draining,
                BackendState::Unhealthy => EndpointCondition::Unhealthy,
            },
            node: endpoint_node_name(backend.addr.ip()).map(str::to_owned),
            name: None,
            hints: None,
        };
        (backend.addr, endpoint)
    };
    let endpoints = service.backends.iter().map(endpoint);
    lb_model::Service {
        frontends: frontends.collect(),
        cluster_ip_frontends: cluster_ip.into_iter().collect(),
        algorithm: service.algorithm,
        // Use the smallest table size. The table's contents come from the agent and are not under
        // test.
        maglev_slots: maglev::TABLE_SIZES[0],
        remote_forwarding_mode: if service.uses_dsr {
            ForwardingMode::Dsr
        } else {
            ForwardingMode::Nat
        },
        affinity_timeout: service.affinity_seconds.map(Duration::from_secs),
        source_ranges: service
            .source_ranges
            .iter()
            .map(|(ip, len)| format!("{ip}/{len}").parse().expect("a network"))
            .collect(),
        endpoints: endpoints.collect(),
        ..lb_model::Service::default()
    }
}

/// Returns the node name of a remote endpoint. Returns `None` for local endpoints and for addresses
/// that belong to no known node.
fn endpoint_node_name(ip: IpAddr) -> Option<&'static str> {
    if node::is_host_address(ip) || node::is_local_pod(ip) {
        return None;
    }
    node::peer_hosting(ip).map(|(name, _)| name)
}
