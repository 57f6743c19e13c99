//! Finds the conflicts of Services over frontends and node ports.

use std::{collections::BTreeMap, fmt, sync::Arc};

use k8s_openapi::api::core::v1::Service;
use lb_common::Protocol;
use lb_model::Frontend;

use super::{WithOrigin, input::CachedServiceTranslation};
use crate::{Diagnostics, object::KubeObject};

/// The Service that has each exclusive frontend and node port.
#[derive(Debug, Default)]
pub(super) struct ExclusiveFrontendOwners(
    BTreeMap<ExclusiveFrontendOrNodePort, Arc<WithOrigin<Service>>>,
);

impl ExclusiveFrontendOwners {
    /// Gives a Service its frontends, and reports a conflict for each one that is taken.
    pub(super) fn claim_frontends(
        &mut self,
        entry: &CachedServiceTranslation,
        diagnostics: &mut Diagnostics,
    ) {
        let service = &entry.input.service;
        for frontend in list_exclusive_frontends(entry) {
            let (owner, conflict, remedy) =
                if let Some((other, owner)) = find_overlapping_port_range(&self.0, &frontend) {
                    let remedy = "narrow one of the two ranges in naru.dev/port-ranges";
                    (owner, format!("{frontend} overlaps {other} of"), remedy)
                } else if let Some(owner) = self.0.get(&frontend) {
                    let remedy = "give one of the two another address or port";
                    (owner, format!("{frontend} is already taken by"), remedy)
                } else {
                    self.0.insert(frontend, Arc::clone(service));
                    continue;
                };
            let owner_name = format!("Service {}", owner.object.key());
            diagnostics.add_conflict(
                &service.origin,
                &format!("Service {}", service.object.key()),
                &owner_name,
                format!("{conflict} {owner_name} ({})", owner.origin),
                remedy,
            );
        }
    }

    /// Frees the frontends of a Service that has claimed them without a conflict.
    pub(super) fn release_frontends(&mut self, entry: &CachedServiceTranslation) {
        for frontend in list_exclusive_frontends(entry) {
            self.0.remove(&frontend);
        }
    }
}

fn list_exclusive_frontends(
    entry: &CachedServiceTranslation,
) -> impl Iterator<Item = ExclusiveFrontendOrNodePort> {
    use ExclusiveFrontendOrNodePort::{Frontend, HealthCheckPort, NodePort};
    let ports = entry.translated.ports.iter().map(|(_, port)| port);
    // All ports of a Service share one health check node port.
    let health_port = ports.clone().find_map(|port| port.health_check_node_port);
    let frontends = ports.flat_map(|port| {
        let fixed = port.frontends.union(&port.cluster_ip_frontends).copied();
        let node_port = port.node_port_unless_left_to_kube_proxy();
        let node_port = node_port.map(|node_port| NodePort(node_port.port, node_port.protocol));
        fixed.map(Frontend).chain(node_port)
    });
    frontends.chain(health_port.map(HealthCheckPort))
}

/// A frontend or node port that only one Service may use. External IPs are not among them, because
/// a conflict over one does not make a Service invalid.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ExclusiveFrontendOrNodePort {
    Frontend(Frontend),
    NodePort(u16, Protocol),
    HealthCheckPort(u16),
}

impl fmt::Display for ExclusiveFrontendOrNodePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frontend(frontend) => write!(f, "frontend {frontend}"),
            Self::NodePort(port, protocol) => write!(f, "node port {port}/{protocol}"),
            Self::HealthCheckPort(port) => write!(f, "health check node port {port}"),
        }
    }
}

/// Finds a port range in `owners` that overlaps the port range `claim` on the same IP address. Returns
/// `None` if there is none, or if `claim` is not a port range.
fn find_overlapping_port_range<'a, V>(
    owners: &'a BTreeMap<ExclusiveFrontendOrNodePort, V>,
    claim: &ExclusiveFrontendOrNodePort,
) -> Option<(&'a ExclusiveFrontendOrNodePort, &'a V)> {
    use ExclusiveFrontendOrNodePort::Frontend as Key;
    let range = match claim {
        Key(frontend) if frontend.is_range() => frontend,
        _ => return None,
    };
    let at_port = |port| {
        Key(Frontend {
            addr: (range.addr.ip(), port).into(),
            ..*range
        })
    };
    let mut on_address = owners.range(at_port(0)..=at_port(u16::MAX));
    on_address
        .find(|(other, _)| matches!(other, Key(other) if other.is_range() && other.overlaps(range)))
}
