//! What the compiler is told of services.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use lb_common::{Mode, Protocol, maglev};
use lb_model::{Condition, Endpoint, Frontend};

use crate::{
    node,
    scenario::{Backend, Service, Share},
};

/// A service as the compiler takes it.
pub(crate) fn desired(service: &Service) -> lb_model::Service {
    let protocol = Protocol::from_number(service.protocol).expect("a balanced protocol");
    let frontends = service
        .frontends
        .iter()
        .map(|&addr| Frontend { addr, protocol });
    let endpoint = |backend: &Backend| -> (SocketAddr, Endpoint) {
        let endpoint = Endpoint {
            weight: match backend.share {
                Share::Weight(weight) => weight,
                Share::Drain | Share::Failed => 1,
            },
            condition: match backend.share {
                Share::Weight(_) => Condition::Ready,
                Share::Drain => Condition::Draining,
                Share::Failed => Condition::Unhealthy,
            },
            node: node_of(backend.addr.ip()).map(str::to_owned),
            name: None,
            hints: None,
        };
        (backend.addr, endpoint)
    };
    let endpoints = service.backends.iter().map(endpoint);
    lb_model::Service {
        frontends: frontends.collect(),
        algorithm: service.algorithm,
        // The smallest: what stands in the table is not the program's doing.
        maglev_slots: maglev::LADDER[0],
        elsewhere: if service.dsr { Mode::Dsr } else { Mode::Nat },
        affinity: service.sticky.map(Duration::from_secs),
        source_ranges: service
            .sources
            .iter()
            .map(|(ip, len)| format!("{ip}/{len}").parse().expect("a network"))
            .collect(),
        endpoints: endpoints.collect(),
        ..lb_model::Service::default()
    }
}

/// The node that an endpoint is on; None where nobody says so.
fn node_of(ip: IpAddr) -> Option<&'static str> {
    if node::is_host(ip) || node::is_pod(ip) {
        return None;
    }
    node::peer_of(ip).map(|(name, _)| name)
}
