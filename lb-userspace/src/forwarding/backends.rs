//! Explains the state of each backend, and why a service has none that takes connections.

use std::{collections::BTreeMap, net::SocketAddr};

use lb_common::Family;
use lb_findings::{Finding, FindingId, Symptom};
use lb_group::drain::DrainTarget;
use lb_model::{Endpoint, EndpointCondition, Service, ServiceName};
use lb_source::ConfigSource;

use super::LocalNode;
use crate::peers::addresses::NodeNamesByEndpointIp;

/// Maximum number of backends listed in the message about a service that has no usable backend.
const MAX_LISTED_BACKENDS: usize = 3;

/// The state of a backend as the CLI shows it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BackendState<'a> {
    Ready,
    /// It takes connections only once no other backend does.
    Backup,
    /// The source says that it is terminating.
    Draining,
    Unhealthy,
    /// Its node is down.
    Lost,
    /// It has left the configuration, and its connections may finish.
    Removed,
    /// `naru drain` has named it in this way.
    Drained(&'a DrainTarget),
}

impl BackendState<'_> {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Backup => "backup",
            Self::Draining => "draining",
            Self::Unhealthy => "unhealthy",
            Self::Lost => "lost",
            Self::Removed => "removed",
            Self::Drained(_) => "drained",
        }
    }
}

impl LocalNode {
    /// Returns the state of an endpoint. A manual drain or a failed node takes precedence over the
    /// endpoint's own condition.
    pub(crate) fn find_backend_state(
        &self,
        service: &ServiceName,
        (address, endpoint): (SocketAddr, &Endpoint),
        hosts: &NodeNamesByEndpointIp,
    ) -> BackendState<'_> {
        if self.finishing_endpoints.contains(service, address) {
            return BackendState::Removed;
        }
        let mut drained = self.store.state().drained_backends.iter();
        if let Some(target) =
            drained.find(|target| target.matches_endpoint(service, address, endpoint))
        {
            return BackendState::Drained(target);
        }
        let node = hosts.node_of(address, endpoint);
        if node.is_some_and(|node| self.peers.excluded_nodes().contains(node)) {
            return BackendState::Lost;
        }
        let goes_first =
            |other: &Endpoint| other.condition < endpoint.condition && other.weight > 0;
        let has_other_backend = || {
            let service = self.applied.desired.services.get(service);
            service.is_some_and(|service| service.endpoints.values().any(goes_first))
        };
        match endpoint.condition {
            EndpointCondition::Backup(_) if has_other_backend() => BackendState::Backup,
            EndpointCondition::Ready | EndpointCondition::Backup(_) => BackendState::Ready,
            EndpointCondition::Draining => BackendState::Draining,
            EndpointCondition::Unhealthy => BackendState::Unhealthy,
        }
    }

    /// Returns a finding for each service without a usable backend, and for each drain of a backend that
    /// no longer exists. If that backend returned, it would unexpectedly still be drained.
    pub(super) fn report_missing_backends(
        &self,
        is_served_elsewhere: impl Fn(&ServiceName, &Service) -> bool,
    ) -> Vec<Finding> {
        let (desired, hosts) = (&self.applied.desired, self.infer_endpoint_nodes());
        let unserved = desired.services.iter().filter_map(|(name, service)| {
            service.protocol()?;
            match self.has_backend_on_running_node(service, &hosts) {
                true => report_family_without_backend(name, service),
                false => Some(self.report_no_usable_backend(
                    name,
                    service,
                    &hosts,
                    is_served_elsewhere(name, service),
                )),
            }
        });
        let drained = self.store.state().drained_backends.iter();
        let stale = drained.filter(|target| !target.matches_any_endpoint(desired)).map(|target| {
            let cause = format!(
                "{target} is drained, but there is no such backend now; if it returns, it takes no new flows"
            );
            advise_to_undo_drain(Finding::new(FindingId::DrainedBackendMissing, target, cause), target)
        });
        let mut services = desired.services.values();
        let localhost = (self.lacks_path_to_localhost() && services.any(Service::uses_localhost)).then(|| {
            let cause = "the frontends and backends on localhost get no clients, because the agent has started without the programs for them";
            Finding::new(FindingId::BackendUnreachable, "localhost", cause).with_remedy(match self.options.datapath.serves_api_server {
                true => "write the host's address instead",
                false => "restart the agent",
            })
        });
        let checked = desired
            .services
            .iter()
            .filter(|(_, service)| service.health_check.is_some() && service.has_usable_endpoint());
        let unhealthy = checked
            .flat_map(|(name, service)| self.report_unhealthy_backends(name, service, &hosts));
        unserved
            .chain(unhealthy)
            .chain(stale)
            .chain(localhost)
            .collect()
    }

    /// Returns findings for the first backends that fail Naru's own check. A pod that is not ready is part of
    /// every rollout.
    fn report_unhealthy_backends(
        &self,
        name: &ServiceName,
        service: &Service,
        hosts: &NodeNamesByEndpointIp,
    ) -> Vec<Finding> {
        let unusable = service
            .endpoints
            .iter()
            .filter(|(_, endpoint)| !endpoint.is_usable());
        let findings = unusable.filter_map(|(&address, endpoint)| {
            let BackendState::Unhealthy = self.find_backend_state(name, (address, endpoint), hosts) else {
                return None;
            };
            let error = self.backend_health.tracker().get(&(name.clone(), address))?.last_error.as_ref()?;
            let label = endpoint.name.as_ref().map(|label| format!(" ({label})")).unwrap_or_default();
            let cause = format!("backend {address}{label} of {} fails its health check, so the others take its clients", name.label());
            let finding = Finding::new(FindingId::BackendUnhealthy, name, cause).with_failed_backends([address]);
            Some(finding.with_evidence(error.to_string()).with_symptoms([Symptom::BackendFails(address)]))
        });
        findings.take(MAX_LISTED_BACKENDS).collect()
    }

    /// Returns whether `service` has a usable endpoint on a node that is not down. The maps keep a service's last
    /// endpoints even if it is.
    fn has_backend_on_running_node(
        &self,
        service: &Service,
        hosts: &NodeNamesByEndpointIp,
    ) -> bool {
        service.endpoints.iter().any(|(&address, endpoint)| {
            let node = hosts.node_of(address, endpoint);
            endpoint.is_usable()
                && !node.is_some_and(|node| self.peers.excluded_nodes().is_down(node))
        })
    }

    /// Returns the endpoints of the applied `service`, and those that only the source has, because they are
    /// not ready and their node is down.
    pub(crate) fn list_endpoints_with_those_of_source<'a>(
        &'a self,
        name: &ServiceName,
        service: &'a Service,
    ) -> BTreeMap<SocketAddr, &'a Endpoint> {
        let in_source = self
            .addresses
            .desired()
            .and_then(|desired| desired.services.get(name));
        let in_source = in_source.into_iter().flat_map(|service| &service.endpoints);
        let all = in_source.chain(&service.endpoints);
        all.map(|(address, endpoint)| (*address, endpoint))
            .collect()
    }

    fn report_no_usable_backend(
        &self,
        name: &ServiceName,
        service: &Service,
        hosts: &NodeNamesByEndpointIp,
        is_served_elsewhere: bool,
    ) -> Finding {
        let (id, effect) = match is_served_elsewhere {
            true => (
                FindingId::NoBackendHere,
                " on this node, so another node gets its clients",
            ),
            false => (FindingId::NoBackend, ", so clients cannot connect"),
        };
        let report = |reason: &str| {
            let cause = format!(
                "{} has no backend that takes connections{effect}: {reason}",
                name.label()
            );
            let addresses = service.frontends.iter().map(|frontend| frontend.addr.ip());
            Finding::new(id, name, cause).with_symptoms(addresses.map(Symptom::NoBackendAt))
        };
        if let Some(fault) = &service.route_fault {
            return report(&fault.cause)
                .with_remedy(&fault.remedy)
                .with_symptoms([Symptom::Error(fault.cause.clone())]);
        }
        let endpoints = self.list_endpoints_with_those_of_source(name, service);
        if endpoints
            .keys()
            .all(|address| self.finishing_endpoints.contains(name, *address))
        {
            let reason = match service.route_backends.first() {
                Some((target, _)) => {
                    format!("its route leads to Service {target}, which has no endpoints")
                }
                None if self.options.config_source.is_plain() => "it has none at all".to_owned(),
                None => "it has no endpoints".to_owned(),
            };
            // A workload that is scaled to zero keeps its cluster IP.
            let is_idle = service.has_only_cluster_ips() && !self.refused_clients.has_recent(name);
            return report(&reason).demote_unless(!is_idle).with_remedy(match self.options.config_source {
                ConfigSource::Cluster(_) => {
                    "start its pods, or compare its selector and targetPort with their labels and ports"
                }
                ConfigSource::Manifests(_) => "start its pods, or correct the Service's name in its EndpointSlice",
                ConfigSource::Config(_) | ConfigSource::Flags(_) => "add a backend",
            });
        }
        let listed = endpoints.iter().take(MAX_LISTED_BACKENDS);
        let mut reasons: Vec<String> = listed
            .map(|(&address, endpoint)| {
                self.explain_unusable_backend(name, (address, endpoint), hosts)
            })
            .collect();
        let omitted = endpoints.len() - reasons.len();
        reasons.extend((omitted > 0).then(|| format!("and {omitted} more")));
        let (finding, mut lost_node) = (report(&reasons.join(", ")), None);
        for (&address, endpoint) in &endpoints {
            match self.find_backend_state(name, (address, endpoint), hosts) {
                BackendState::Drained(target) => return advise_to_undo_drain(finding, target),
                BackendState::Lost => lost_node = lost_node.or(hosts.node_of(address, endpoint)),
                _ => {}
            }
        }
        match lost_node {
            Some(node) => finding.with_remedy(format!(
                "bring node {node} back, or start a backend on another node"
            )),
            None => finding.with_failed_backends(endpoints.into_keys().take(MAX_LISTED_BACKENDS)),
        }
    }

    fn explain_unusable_backend(
        &self,
        name: &ServiceName,
        (address, endpoint): (SocketAddr, &Endpoint),
        hosts: &NodeNamesByEndpointIp,
    ) -> String {
        let is_unready_in_source = || {
            let desired = self.addresses.desired();
            let endpoint =
                desired.and_then(|desired| desired.services.get(name)?.endpoints.get(&address));
            endpoint.is_some_and(|endpoint| endpoint.condition == EndpointCondition::Unhealthy)
        };
        let health = self.backend_health.tracker().get(&(name.clone(), address));
        let error = health.and_then(|health| health.last_error.as_ref());
        match (
            self.find_backend_state(name, (address, endpoint), hosts),
            error,
        ) {
            (BackendState::Unhealthy, Some(error)) => format!("{address} is unhealthy ({error})"),
            (BackendState::Unhealthy, None) if is_unready_in_source() => {
                format!("{address} is not ready in its EndpointSlice")
            }
            (BackendState::Lost, _) => {
                let node = hosts.node_of(address, endpoint).map_or("", String::as_str);
                format!("{address} is on node {node}, which does not answer")
            }
            (BackendState::Ready, _) => format!("{address} has weight 0"),
            (state, _) => format!("{address} is {}", state.name()),
        }
    }
}

fn advise_to_undo_drain(finding: Finding, target: &DrainTarget) -> Finding {
    finding.with_command(
        "undo the drain",
        &["naru", "drain", &target.to_string(), "--undo"],
    )
}

/// Returns a finding if an external address of `service` has no usable backend of its IP family.
fn report_family_without_backend(name: &ServiceName, service: &Service) -> Option<Finding> {
    let has_backend = |family| {
        let mut endpoints = service.endpoints.iter();
        endpoints
            .any(|(address, endpoint)| Family::of(address.ip()) == family && endpoint.is_usable())
    };
    let frontends = service
        .frontends
        .iter()
        .chain(&service.external_ip_frontends);
    let mut addresses = frontends.map(|frontend| frontend.addr.ip());
    let ip = addresses.find(|ip| !has_backend(Family::of(*ip)))?;
    let family = Family::of(ip).name();
    let cause = format!(
        "{} has no {family} backend that takes connections, so clients cannot connect to {ip}",
        name.label()
    );
    Some(Finding::new(FindingId::NoBackend, name, cause).with_symptoms([Symptom::NoBackendAt(ip)]).with_remedy(
        "add one, in Kubernetes with ipFamilyPolicy: PreferDualStack on the pods' Service, or remove that address",
    ))
}
