//! The known differences from kube-proxy. Each has a row in `docs/kube-proxy-differences.md`.

use crate::{
    compare::{Difference, Fate, Reach, Source},
    machine::{LAN_SUBNET, Machine, format_subnet},
    scenario::{Frontend, Probe},
    service::{EndpointState, Service},
    worker::{Failure, SocketKind},
};

/// A difference, with the circumstances in which it was seen.
pub(crate) struct Finding<'a> {
    pub(crate) probe: &'a Probe,
    /// The Service at the previous step, or the current one at the first step.
    pub(crate) previous: &'a Service,
    pub(crate) service: &'a Service,
    pub(crate) difference: Difference,
}

/// The identifier of a known difference, and the function that recognizes it.
type AllowedDifference = (&'static str, fn(&Finding<'_>) -> bool);

pub(crate) const ALLOWED_DIFFERENCES: [AllowedDifference; 12] = [
    ("routed-cluster-ip", is_routed_cluster_ip),
    ("node-port-addresses", is_node_port_on_other_address),
    ("no-masquerade", is_masquerade_omitted),
    ("hairpin-source", is_hairpin_source),
    ("remote-node-port", is_remote_node_port_with_local_policy),
    ("refusal", is_refused_instead_of_dropped),
    ("silent-drop", is_dropped_without_error),
    ("unknown-port", is_unknown_port),
    ("removed-backend", is_removed_backend),
    ("removed-frontend", is_removed_frontend),
    ("source-range-change", is_excluded_by_new_source_ranges),
    ("udp-without-endpoints", is_udp_flow_without_endpoints),
];

impl Finding<'_> {
    /// Returns the identifier of the known difference that explains this finding.
    pub(crate) fn find_explanation(&self) -> Option<&'static str> {
        let mut allowed = ALLOWED_DIFFERENCES.into_iter();
        allowed.find_map(|(identifier, applies)| applies(self).then_some(identifier))
    }

    /// Returns the failures with kube-proxy and with Naru, if all requests failed in both clusters.
    fn find_failures(&self) -> Option<(&Failure, &Failure)> {
        match &self.difference {
            Difference::Reach { kube_proxy, naru } => {
                Some((find_only_failure(kube_proxy)?, find_only_failure(naru)?))
            }
            Difference::OpenSocket {
                kube_proxy: Fate::Fails(kube_proxy),
                naru: Fate::Fails(naru),
                ..
            } => Some((kube_proxy, naru)),
            _ => None,
        }
    }

    /// Returns the endpoint and the failure of an open socket that works only with kube-proxy.
    fn find_broken_socket(&self) -> Option<(Machine, &Failure)> {
        match &self.difference {
            Difference::OpenSocket {
                endpoint,
                kube_proxy: Fate::Stays,
                naru: Fate::Fails(failure),
            } => Some((*endpoint, failure)),
            _ => None,
        }
    }
}

/// Returns the failure if no request was answered. Failures sort after backends.
fn find_only_failure(reach: &Reach) -> Option<&Failure> {
    reach.first()?.as_ref().err()
}

fn is_routed_cluster_ip(finding: &Finding<'_>) -> bool {
    finding.probe.client == Machine::Outside
        && finding.probe.frontend == Frontend::ClusterIp
        && matches!(&finding.difference, Difference::Reach { naru, .. }
            if find_only_failure(naru) == Some(&Failure::Timeout))
}

fn is_node_port_on_other_address(finding: &Finding<'_>) -> bool {
    matches!(
        finding.probe.frontend,
        Frontend::GatewayNodePort | Frontend::LoopbackNodePort
    ) && finding.probe.is_frontend_of(finding.service)
        && matches!(&finding.difference, Difference::Reach { kube_proxy, naru }
            if find_only_failure(kube_proxy).is_some() && naru.iter().all(Result::is_ok))
}

/// Recognizes a source that kube-proxy replaces with a node's address, and Naru leaves alone. The
/// pod network may still masquerade a pod's packets for another node.
fn is_masquerade_omitted(finding: &Finding<'_>) -> bool {
    let client = finding.probe.client;
    let is_node = |source: &Source| matches!(source, Source::Machine(machine) if machine.is_node());
    let is_client = |source: &Source| matches!(*source, Source::Machine(machine) if machine == client || Some(machine) == client.node());
    matches!(&finding.difference, Difference::Source { kube_proxy, naru, .. }
        if kube_proxy.iter().all(is_node) && naru.iter().all(is_client))
}

fn is_hairpin_source(finding: &Finding<'_>) -> bool {
    let client = finding.probe.client;
    matches!(&finding.difference, Difference::Source { endpoint, naru, .. }
        if client.is_pod() && *endpoint == client && naru.iter().eq([&Source::ServiceAddress]))
}

fn is_remote_node_port_with_local_policy(finding: &Finding<'_>) -> bool {
    let Frontend::NodePort(node) = finding.probe.frontend else {
        return false;
    };
    let client = finding.probe.client;
    client.is_pod()
        && client.node() != Some(node)
        && finding.service.is_external_policy_local
        && match &finding.difference {
            Difference::Reach { naru, .. } => naru
                .iter()
                .flatten()
                .all(|(endpoint, _)| endpoint.node() == Some(node)),
            // kube-proxy can move a UDP flow to the client's own node, whose replies then miss the
            // reverse NAT.
            Difference::OpenSocket {
                kube_proxy, naru, ..
            } => {
                *kube_proxy == Fate::Fails(Failure::Timeout)
                    && matches!(naru, Fate::Moves | Fate::Strays)
            }
            Difference::Source { .. } => false,
        }
}

fn is_refused_instead_of_dropped(finding: &Finding<'_>) -> bool {
    finding.probe.client.is_node()
        && matches!(
            finding.find_failures(),
            Some((Failure::Timeout | Failure::NotPermitted, Failure::Refused))
        )
}

fn is_dropped_without_error(finding: &Finding<'_>) -> bool {
    finding.probe.client.is_node()
        && finding.find_failures() == Some((&Failure::NotPermitted, &Failure::Timeout))
}

fn is_unknown_port(finding: &Finding<'_>) -> bool {
    !finding.probe.is_frontend_of(finding.service) && finding.find_failures().is_some()
}

fn is_removed_backend(finding: &Finding<'_>) -> bool {
    let Some((endpoint, Failure::Reset)) = finding.find_broken_socket() else {
        return false;
    };
    let target_port = |service: &Service| service.ports[finding.probe.port_index].target_port;
    let is_removed = !finding.service.endpoints.contains_key(&endpoint)
        || target_port(finding.service) != target_port(finding.previous);
    let was_ready = finding.previous.endpoints.get(&endpoint) == Some(&EndpointState::Ready);
    is_removed && !(was_ready && endpoint.node().is_some())
}

fn is_removed_frontend(finding: &Finding<'_>) -> bool {
    (finding.probe.is_from_other_machine() || finding.probe.socket_kind != SocketKind::Tcp)
        && !finding.probe.is_frontend_of(finding.service)
        && finding.find_broken_socket().is_some()
}

fn is_excluded_by_new_source_ranges(finding: &Finding<'_>) -> bool {
    let Probe {
        client,
        frontend,
        family,
        ..
    } = *finding.probe;
    let admits_client = [(client.ipv4_address(), 32), LAN_SUBNET]
        .iter()
        .any(|subnet| {
            finding
                .service
                .source_ranges
                .contains(&format_subnet(*subnet, family))
        });
    (client, frontend) == (Machine::Outside, Frontend::LoadBalancerIp)
        && finding.service.source_ranges != finding.previous.source_ranges
        && !finding.service.source_ranges.is_empty()
        && !admits_client
        && matches!(finding.find_broken_socket(), Some((_, Failure::Timeout)))
}

/// Recognizes a flow to a node port. kube-proxy clears those to the Service's addresses, as Naru does.
fn is_udp_flow_without_endpoints(finding: &Finding<'_>) -> bool {
    finding.probe.socket_kind != SocketKind::Tcp
        && matches!(
            finding.probe.frontend,
            Frontend::NodePort(_) | Frontend::GatewayNodePort | Frontend::LoopbackNodePort
        )
        && finding.find_broken_socket().is_some()
        && !finding
            .service
            .endpoints
            .values()
            .any(|state| state.is_serving())
}
