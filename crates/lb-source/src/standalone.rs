//! Translates services from a configuration file or from flags into the [`DesiredState`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use lb_common::{
    Addr, Family, ForwardingMode, Protocol, config::MAX_SLOTS, port_range::PortRanges,
};
use lb_model::{
    DesiredState, Endpoint, EndpointCondition, Frontend, FrontendPorts, LoadBalancerName, Node,
    Service, ServiceName, ServiceSize, SnatSourceKind,
};

use super::{
    Diagnostics, LoadResult, SourceLocation,
    names::NamedBackend,
    rules::{self, BackendAddress, ValidationError},
    wildcard,
};

/// The address that stands for a host name while the port of its backend is checked.
const UNRESOLVED_IP: IpAddr = IpAddr::V4(Ipv4Addr::BROADCAST);

/// A service as the user defined it, with its addresses already parsed.
#[derive(Clone, Debug)]
pub(super) struct ServiceDefinition {
    pub(super) origin: SourceLocation,
    /// The service's name. If `None`, the frontend's IP address is used as the name.
    pub(super) name: Option<String>,
    /// The frontends, each of which becomes a [`Service`].
    pub(super) frontends: Vec<Frontend>,
    /// The service's settings other than name, frontend and backends, such as its algorithm and
    /// health check.
    pub(super) settings: Service,
    /// The backends, each with the location of its definition. Port 0 means that the backend listens on the
    /// port to which the client connected.
    pub(super) backends: Vec<(SourceLocation, BackendAddress, Endpoint)>,
}

/// Creates an endpoint with the given weight. One with a `backup_order` is used only when no regular
/// endpoint and no earlier backup is available.
pub(super) fn new_endpoint(
    weight: u32,
    backup_order: Option<u8>,
    node: Option<String>,
) -> Endpoint {
    let condition = backup_order.map_or(EndpointCondition::Ready, EndpointCondition::Backup);
    Endpoint {
        weight,
        condition,
        node,
        name: None,
        hints: None,
    }
}

impl ServiceDefinition {
    /// Returns the name of the service for one frontend as `-/NAME:PORT`, where `-` stands for the
    /// absent Kubernetes namespace. Appends the protocol unless it is TCP, since protocols can share
    /// a port.
    fn service_name(&self, frontend: &Frontend) -> ServiceName {
        let ip = match frontend.addr.ip() {
            IpAddr::V6(ip) if ip.is_unspecified() => "[::]".to_owned(),
            ip => ip.to_string(),
        };
        let name = self.name.as_deref().unwrap_or(&ip);
        let ports = frontend.ports().to_string();
        ServiceName(format!("-/{name}:{}", ports.trim_end_matches("/tcp")))
    }

    /// Returns the reason for each service that is too large. Building the services would take the memory for all
    /// pairs of a frontend and a backend.
    fn refuse_oversized_services(&self) -> BTreeMap<LoadBalancerName, String> {
        let ports = BTreeSet::from_iter(
            self.frontends
                .iter()
                .map(|frontend| self.service_name(frontend)),
        );
        let mut port_counts = BTreeMap::new();
        for port in &ports {
            *port_counts
                .entry(port.service_or_gateway_name())
                .or_insert(0) += 1;
        }
        let addresses = self
            .backends
            .iter()
            .filter(|(_, address, _)| matches!(address, BackendAddress::Ip(_)));
        let (address_count, pair_count) = (addresses.count(), ports.len() * self.backends.len());
        let refusals = port_counts.into_iter().filter_map(|(name, port_count)| {
            let size = ServiceSize {
                frontend_count: port_count,
                backend_count: port_count * address_count,
                source_range_count: port_count * self.settings.source_ranges.len(),
            };
            // An entry without a name is a service for each of its addresses, and they share the slots.
            let refusal = size.check_limits().err().or_else(|| {
                (pair_count > MAX_SLOTS).then(|| format!(
                    "its entry has {pair_count} pairs of a frontend and a backend, and a node has room for {MAX_SLOTS}; \
                     make it smaller"
                ))
            });
            Some((LoadBalancerName(name.to_owned()), refusal?))
        });
        refusals.collect()
    }

    /// Returns a warning if the definition has a setting about localhost that `service` cannot use, or the reverse.
    fn describe_unused_setting(&self, service: &Service) -> Option<&'static str> {
        let settings = &self.settings;
        let is_for_other_machines = !settings.source_ranges.is_empty()
            || settings.snat_source == Some(SnatSourceKind::Vip)
            || settings.remote_forwarding_mode != ForwardingMode::Nat
            || settings.has_external_servers_without_snat;
        let is_on_localhost = |frontend: &Frontend| frontend.addr.ip().is_loopback();
        if settings.uses_localhost_as_source && !service.has_loopback_endpoint() {
            Some("`snat_source: localhost` has no effect, because no backend is on localhost")
        } else if is_for_other_machines && self.frontends.iter().all(is_on_localhost) {
            Some(
                "`mode`, `source_ranges` and `snat_source: vip` have no effect on a frontend on localhost",
            )
        } else {
            None
        }
    }

    /// Builds the service for one frontend. A backend without a port gets that of the frontend. Those with
    /// a host name are added to `named` instead.
    fn build_service(
        &self,
        frontend: Frontend,
        named: &mut Vec<NamedBackend>,
        diagnostics: &mut Diagnostics,
    ) -> Service {
        let object = format!("service {frontend}");
        diagnostics.warn_if_no_host_can_use(&self.origin, &object, frontend.addr.ip().into());
        let mut service = self.settings.clone();
        if frontend.is_wildcard() {
            diagnostics
                .reporter_for(&self.origin, &object)
                .ok_or_report(wildcard::add_wildcard(&mut service, frontend));
        } else if frontend.addr.ip().is_loopback() {
            service.loopback_frontends = BTreeSet::from([frontend]);
            // These modes need a client on another machine.
            service.remote_forwarding_mode = ForwardingMode::Nat;
            service.has_external_servers_without_snat = false;
        } else {
            service.frontends = BTreeSet::from([frontend]);
        }
        if let ([first, _, ..], Some(_)) = (&self.frontends[..], service.affinity_timeout) {
            service.affinity_group = Some(self.service_name(first).0);
        }
        let mut names = BTreeSet::new();
        for (origin, address, endpoint) in &self.backends {
            let port = frontend.addr.port();
            let mut endpoint = endpoint.clone();
            let (mut addr, host) = match address {
                BackendAddress::Ip(addr) => {
                    diagnostics.warn_if_no_host_can_use(origin, &object, addr.ip().into());
                    (*addr, None)
                }
                BackendAddress::Name(host, port) if host.eq_ignore_ascii_case("localhost") => {
                    endpoint.name = Some(host.clone());
                    let ip = Addr::loopback(Family::of(frontend.addr.ip())).to_ip();
                    (SocketAddr::new(ip, *port), None)
                }
                BackendAddress::Name(host, port) => {
                    (SocketAddr::new(UNRESOLVED_IP, *port), Some(host))
                }
            };
            if addr.port() == 0 && !frontend.is_range() {
                addr.set_port(port);
            }
            let mut reporter = diagnostics.reporter_for(origin, &object);
            let checked = rules::validate_endpoint_for_frontend(addr, &frontend).and_then(|()| {
                match addr.ip().is_loopback() {
                    true => rules::validate_loopback_backend(&endpoint, frontend.protocol),
                    false => rules::reject_port_rewrite_in_direct_mode(
                        &service,
                        (&addr, &endpoint),
                        port,
                    ),
                }
            });
            let name_host = |text: String| match host {
                Some(host) => text.replace(&UNRESOLVED_IP.to_string(), host),
                None => text,
            };
            reporter.ok_or_report(checked.map_err(|error| {
                ValidationError::new(name_host(error.message), name_host(error.remedy))
            }));
            named.extend(host.map(|host| NamedBackend {
                service: self.service_name(&frontend),
                frontend,
                host: host.clone(),
                port: addr.port(),
                endpoint: endpoint.clone(),
                origin: origin.clone(),
            }));
            let is_repeated = match host {
                Some(host) => !names.insert((host, addr.port())),
                None => service.endpoints.insert(addr, endpoint).is_some(),
            };
            if is_repeated {
                let message = name_host(format!("backend {addr} is named twice"));
                reporter.add_problem(
                    message,
                    "name it once, with a larger weight if it is to get more flows",
                );
            }
        }
        let mut reporter = diagnostics.reporter_for(&self.origin, &object);
        if let Some(warning) = self.describe_unused_setting(&service) {
            reporter.warn(warning);
        }
        if service.loopback_frontends.is_empty() && service.shuts_family_of(frontend.addr.ip()) {
            let (family, everybody) = match frontend.addr.is_ipv4() {
                true => ("IPv4", "0.0.0.0/0"),
                false => ("IPv6", "::/0"),
            };
            reporter.warn(format!(
                "`source_ranges` names no {family} network, so this frontend admits no client; add the clients' network, \
                 or \"{everybody}\" for all"
            ));
        }
        if !names.is_empty() {
            service.has_named_backends = true;
            if frontend.protocol == Protocol::Tcp {
                service.lets_removed_endpoints_finish.get_or_insert(true);
            }
        } else if service.endpoints.is_empty() {
            reporter.warn("it has no backends, so clients are refused");
        } else if service
            .endpoints
            .keys()
            .all(|addr| addr.is_ipv4() != frontend.addr.is_ipv4())
        {
            let (own, other) = match frontend.addr.is_ipv4() {
                true => ("IPv4", "IPv6"),
                false => ("IPv6", "IPv4"),
            };
            diagnostics.warn_of_misconfigured_entry(
                &self.origin,
                &object,
                &format!(
                    "the frontend is {own} and all backends are {other}, so clients are refused"
                ),
                &format!("add an {own} backend, or remove the frontend"),
            );
        }
        service
    }
}

/// The frontends (IP, port and protocol) of the services processed so far, each with the location of its
/// definition. Used to detect duplicates and overlapping port ranges.
#[derive(Default)]
struct DefinedFrontends(BTreeMap<Frontend, SourceLocation>);

impl DefinedFrontends {
    fn insert_unless_conflicting(
        &mut self,
        frontend: Frontend,
        origin: &SourceLocation,
    ) -> Result<(), ValidationError> {
        if let Some(first_origin) = self.0.get(&frontend) {
            return Err(ValidationError::new(
                format!("this frontend is already taken at {first_origin}"),
                "give one of the two another address or port",
            ));
        }
        if frontend.is_range() {
            self.check_range_count_and_overlap(&frontend)?;
        }
        self.0.insert(frontend, origin.clone());
        Ok(())
    }

    fn check_range_count_and_overlap(&self, range: &Frontend) -> Result<(), ValidationError> {
        let all_ports = FrontendPorts {
            first: 0,
            last: Some(u16::MAX),
            ..range.ports()
        }
        .to_frontend_at(range.addr.ip());
        let later = self.0.range(all_ports..);
        let on_address = later.take_while(|(other, _)| other.addr.ip() == range.addr.ip());
        let mut ranges =
            on_address.filter(|(other, _)| other.is_range() && other.overlaps(&all_ports));
        if ranges.clone().count() >= PortRanges::CAPACITY {
            return Err(ValidationError::new(
                format!(
                    "its address has more than {} port ranges",
                    PortRanges::CAPACITY
                ),
                "merge ranges, or use another address",
            ));
        }
        match ranges.find(|(other, _)| other.overlaps(range)) {
            None => Ok(()),
            Some((other, origin)) => Err(ValidationError::new(
                format!("this frontend overlaps the port range {other} at {origin}"),
                "narrow one of the two ranges; only a single port may be inside a range",
            )),
        }
    }
}

/// Warns about each floating IP that is configured as an SNAT source but cannot work as one, because a
/// backend in mode `nat` runs on a Naru node. `file` is the configuration file that the warnings name.
pub(super) fn warn_of_unusable_snat_sources(file: &str, loaded: &mut crate::LoadedSource) {
    let mut diagnostics = Diagnostics::default();
    for (ip, backend) in loaded.desired.find_unusable_snat_sources(|_| false) {
        let message = lb_model::describe_unusable_snat_source(ip, backend);
        diagnostics.warn(&SourceLocation::whole_file(file), "", message);
    }
    loaded.warnings.extend(diagnostics.warnings);
    loaded.warnings.sort();
}

/// Builds the desired state from service definitions. Rejects duplicate frontends, backends and
/// names.
pub(super) fn build_desired_state(
    entries: Vec<ServiceDefinition>,
    nodes: BTreeMap<String, Node>,
    mut diagnostics: Diagnostics,
) -> LoadResult {
    let mut desired = DesiredState {
        nodes,
        ..DesiredState::default()
    };
    let (mut taken, mut named_backends) = (DefinedFrontends::default(), Vec::new());
    for entry in &entries {
        let mut own_names = BTreeSet::new();
        let refusals = entry.refuse_oversized_services();
        for &frontend in &entry.frontends {
            let object = format!("service {frontend}");
            let mut reporter = diagnostics.reporter_for(&entry.origin, &object);
            if reporter
                .ok_or_report(taken.insert_unless_conflicting(frontend, &entry.origin))
                .is_none()
            {
                continue;
            }
            let name = entry.service_name(&frontend);
            let owner = LoadBalancerName(name.service_or_gateway_name().to_owned());
            if let Some(refusal) = refusals.get(&owner) {
                desired.refused_services.insert(owner, refusal.clone());
                continue;
            }
            let service = entry.build_service(frontend, &mut named_backends, &mut diagnostics);
            let is_own_name = !own_names.insert(name.clone());
            let is_added = match desired.services.get_mut(&name) {
                Some(earlier) => is_own_name && wildcard::try_merge_families(earlier, service),
                None => desired.services.insert(name.clone(), service).is_none(),
            };
            if !is_added {
                let message = format!("two services are called {name}");
                let mut reporter = diagnostics.reporter_for(&entry.origin, &object);
                let remedy = match is_own_name {
                    true => "remove `name`, or write one service for each address of this port",
                    false => "give each a name of its own",
                };
                reporter.add_problem(message, remedy);
            }
        }
    }
    Ok(crate::LoadedSource {
        named_backends,
        ..diagnostics.into_result(desired)?
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use itertools::Itertools;

    use crate::{manifest::ChangedFiles, reader::FileSourceReloader};

    #[test]
    fn a_service_with_too_many_pairs_of_a_port_and_a_backend_is_refused_alone() {
        let frontends = (1..=2000).map(|port| format!("192.0.2.1:{port}"));
        let backends = (0..2000).map(|host| format!("10.0.{}.{}:80", host / 250, host % 250 + 1));
        let text = format!(
            "services:
- {{name: large, frontends: [{}], backends: [{}]}}
- {{name: small, frontends: [192.0.2.2:80], backends: [10.0.0.1:80]}}",
            frontends.format(", "),
            backends.format(", ")
        );
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        let mut reloader = FileSourceReloader::new(file.path().to_owned(), false, None);
        let desired = reloader.reload(&ChangedFiles::All).unwrap().desired;
        assert_eq!(desired.services.len(), 1);
        assert_eq!(desired.refused_services.len(), 2000);
        let reason = desired.refused_services.values().next().unwrap();
        assert!(reason.contains("make it smaller"), "{reason}");
    }
}
