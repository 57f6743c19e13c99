//! Collects the endpoints of a Service port from EndpointSlices or an Endpoints object.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::{
    api::core::v1::{Endpoints, Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use lb_common::Family;
use lb_model::{Endpoint, EndpointCondition};

use super::{
    ObjectKey, WithOrigin,
    annotations::EndpointWeights,
    input::{ParsedPort, ServiceTranslationInputs},
    slice::{self, CompactEndpointSlice, MAX_RENAMABLE_PORTS, SERVICE_LABEL, SlicePort},
};
use crate::{
    Diagnostics, ObjectDiagnostics,
    rules::{self, ValidationError},
};

/// EndpointSlices by the key of the Service that their label names.
pub(super) type SlicesByService = BTreeMap<ObjectKey, Vec<Arc<WithOrigin<CompactEndpointSlice>>>>;

/// Warns that an EndpointSlice has no Service.
pub(super) fn warn_of_slice_without_service(
    slice: &WithOrigin<CompactEndpointSlice>,
    diagnostics: &mut Diagnostics,
) {
    let message = match &slice.object.service {
        Some(service) => format!("ignored: there is no Service {service}"),
        None => format!("ignored: it has no label {SERVICE_LABEL}"),
    };
    let object = format!("EndpointSlice {}", slice.object.key);
    diagnostics.warn(&slice.origin, &object, message);
}

/// An index from each Service to its EndpointSlices and its Endpoints object.
pub(super) struct EndpointIndex<'a> {
    slices: BTreeMap<&'a ObjectKey, Vec<&'a Arc<WithOrigin<CompactEndpointSlice>>>>,
    legacy_endpoints: BTreeMap<ObjectKey, &'a Arc<WithOrigin<Endpoints>>>,
}

impl<'a> EndpointIndex<'a> {
    pub(super) fn new(
        slices: BTreeMap<ObjectKey, &'a Arc<WithOrigin<CompactEndpointSlice>>>,
        legacy: BTreeMap<ObjectKey, &'a Arc<WithOrigin<Endpoints>>>,
        services: &BTreeMap<ObjectKey, &Arc<WithOrigin<Service>>>,
        diagnostics: &mut Diagnostics,
    ) -> Self {
        let mut slices_by_service: BTreeMap<&ObjectKey, Vec<_>> = BTreeMap::new();
        for slice in slices.into_values() {
            let service = slice.object.service.as_ref();
            if service.is_none_or(|service| !services.contains_key(service)) {
                warn_of_slice_without_service(slice, diagnostics);
            }
            if let Some(service) = service {
                slices_by_service.entry(service).or_default().push(slice);
            }
        }
        for (key, endpoints) in &legacy {
            let message = if slices_by_service.contains_key(key) {
                "ignored: the same Service also has EndpointSlices"
            } else if services.contains_key(key) {
                continue;
            } else {
                "ignored: there is no Service of that name"
            };
            diagnostics.warn(&endpoints.origin, &format!("Endpoints {key}"), message);
        }
        Self {
            slices: slices_by_service,
            legacy_endpoints: legacy,
        }
    }

    /// Returns the EndpointSlices whose Service is not among `services`.
    pub(super) fn list_slices_without_service<T>(
        &self,
        services: &BTreeMap<ObjectKey, T>,
    ) -> SlicesByService {
        let slices = self.slices.iter();
        slices
            .filter(|(key, _)| !services.contains_key(key))
            .map(|(&key, slices)| (key.clone(), slices.iter().copied().cloned().collect()))
            .collect()
    }

    /// Returns all inputs for translating one Service. `pools_only` is true if addresses are
    /// allocated from pools.
    pub(super) fn translation_inputs_for_service(
        &self,
        key: &ObjectKey,
        service: &Arc<WithOrigin<Service>>,
        pools_only: bool,
    ) -> ServiceTranslationInputs {
        let slices = self.slices.get(key);
        let legacy = self.legacy_endpoints.get(key).filter(|_| slices.is_none());
        ServiceTranslationInputs {
            service: Arc::clone(service),
            slices: slices
                .into_iter()
                .flatten()
                .map(|&slice| Arc::clone(slice))
                .collect(),
            legacy_endpoints: legacy.map(|&endpoints| Arc::clone(endpoints)),
            legacy_slices: legacy
                .into_iter()
                .flat_map(|endpoints| CompactEndpointSlice::from_endpoints(key, &endpoints.object))
                .collect(),
            allocate_only_from_pools: pools_only,
        }
    }
}

impl ServiceTranslationInputs {
    fn all_slices(&self) -> impl Iterator<Item = &CompactEndpointSlice> {
        let slices = self.slices.iter().map(|slice| &slice.object);
        slices.chain(&self.legacy_slices)
    }

    /// Counts the endpoints, ready or not, that the EndpointSlices list for a Service port. Does not parse
    /// them, so that an oversized Service is cheap to refuse.
    pub(super) fn count_endpoints(&self, port: &ServicePort) -> usize {
        let name = port.name.as_deref().unwrap_or_default();
        let slices = self.all_slices();
        slices
            .map(|slice| {
                let port_count = match (slice.ports_named(name), &port.target_port) {
                    ([], Some(IntOrString::String(_))) => self.list_renamed_ports(slice).count(),
                    ([], _) => slice.renamable_ports().len().min(1),
                    (named, _) => named.len(),
                };
                port_count * slice.endpoints.len()
            })
            .sum()
    }

    /// Warns about each IP or pod name in the annotation `naru.dev/weights` that matches no endpoint of the
    /// Service.
    pub(super) fn warn_of_unused_weights(
        &self,
        weights: &EndpointWeights,
        reporter: &mut ObjectDiagnostics<'_>,
    ) {
        let endpoints = self.all_slices().flat_map(|slice| &slice.endpoints);
        let endpoints = endpoints.filter_map(|endpoint| {
            let ip: IpAddr = endpoint.address.as_deref()?.trim().parse().ok()?;
            Some((ip, endpoint.pod_name.as_deref()))
        });
        for unused in weights.keys_matching_no_endpoint(endpoints) {
            reporter.warn(format!(
                "naru.dev/weights: `{unused}` is not an endpoint of this Service now"
            ));
        }
    }

    /// Returns the ports of a slice whose names the Service does not have. A rename reaches the Service and its
    /// slices at different times, and an endpoint that was missing in between would lose its connections.
    fn list_renamed_ports<'a>(
        &'a self,
        slice: &'a CompactEndpointSlice,
    ) -> impl Iterator<Item = &'a SlicePort> {
        let spec = self.service.object.spec.as_ref();
        let ports = spec
            .and_then(|spec| spec.ports.as_deref())
            .unwrap_or_default();
        let names = LazyCell::new(|| {
            BTreeSet::from_iter(
                ports
                    .iter()
                    .map(|port| port.name.as_deref().unwrap_or_default()),
            )
        });
        let candidates = match ports.len() <= MAX_RENAMABLE_PORTS {
            true => slice.renamable_ports(),
            false => &[],
        };
        candidates
            .iter()
            .filter(move |listed| !names.contains(listed.name()))
    }

    /// Returns the renamed ports of a slice that may be `port`. With a named target port, all those of its
    /// protocol may.
    fn find_renamed_ports(
        &self,
        slice: &CompactEndpointSlice,
        port: &ParsedPort,
    ) -> Vec<SlicePort> {
        let matching = self.list_renamed_ports(slice).filter(|listed| {
            rules::parse_protocol(listed.protocol.as_deref())
                .is_ok_and(|protocol| protocol == port.protocol)
                && port
                    .target_port
                    .is_none_or(|target| listed.number == Some(target.into()))
        });
        matching
            .take(port.target_port.map_or(usize::MAX, |_| 1))
            .cloned()
            .collect()
    }

    /// Collects the endpoints of one Service port, and warns if no endpoint has that port.
    pub(super) fn collect_endpoints(
        &self,
        key: &ObjectKey,
        port: &ParsedPort,
        weights: &EndpointWeights,
        reporter: &mut ObjectDiagnostics<'_>,
    ) -> BTreeMap<SocketAddr, Endpoint> {
        let mut collector = EndpointCollector {
            port,
            weights,
            endpoints: BTreeMap::new(),
            terminating_endpoint_addresses: BTreeSet::new(),
            has_matching_port: false,
        };
        for slice in &self.slices {
            let (ports, is_guess) = match slice.object.ports_named(&port.name) {
                [] => (
                    &self.find_renamed_ports(&slice.object, port)[..],
                    port.target_port.is_none(),
                ),
                named => (named, false),
            };
            if ports.is_empty() {
                continue;
            }
            let object = format!("EndpointSlice {}", slice.object.key);
            let mut reporter = reporter.diagnostics.reporter_for(&slice.origin, &object);
            collector.add_slice(&slice.object, ports, is_guess, &mut reporter);
        }
        if let Some(endpoints) = &self.legacy_endpoints {
            let object = format!("Endpoints {key}");
            let mut reporter = reporter
                .diagnostics
                .reporter_for(&endpoints.origin, &object);
            for slice in &self.legacy_slices {
                collector.add_slice(slice, slice.ports_named(&port.name), false, &mut reporter);
            }
        }
        if !collector.has_matching_port
            && self.all_slices().any(|slice| !slice.endpoints.is_empty())
        {
            reporter.warn(format!(
                "no endpoint has a port named `{}` ({}), so port {} has no backend",
                port.name, port.protocol, port.number
            ));
        }
        collector.endpoints
    }
}

/// Collects the endpoints of one Service port from several EndpointSlices.
struct EndpointCollector<'a> {
    port: &'a ParsedPort,
    weights: &'a EndpointWeights,
    endpoints: BTreeMap<SocketAddr, Endpoint>,
    /// The keys of `endpoints` whose pods are terminating.
    terminating_endpoint_addresses: BTreeSet<SocketAddr>,
    /// Whether any slice has a port that matches the Service port.
    has_matching_port: bool,
}

impl EndpointCollector<'_> {
    /// Adds the endpoints of one slice at `ports`. If the choice of those `is_guess`, the endpoints only keep
    /// their connections. An endpoint may be in several slices while it moves between them.
    fn add_slice(
        &mut self,
        slice: &CompactEndpointSlice,
        ports: &[SlicePort],
        is_guess: bool,
        reporter: &mut ObjectDiagnostics<'_>,
    ) {
        let family = match &*slice.address_type {
            "IPv4" => Some(Family::V4),
            "IPv6" => Some(Family::V6),
            // Hand-written slices often omit `addressType`. Each address then determines its own
            // family.
            "" => None,
            // kube-proxy also ignores FQDN endpoints.
            "FQDN" => {
                return reporter
                    .warn("ignored: its endpoints are names, and Naru serves only addresses");
            }
            other => {
                let message = format!("addressType `{other}` cannot be balanced");
                return reporter.add_problem(message, "use addressType IPv4 or IPv6");
            }
        };
        for port in ports {
            let Some(number) = reporter
                .ok_or_report(self.endpoint_port_if_protocol_matches(port))
                .flatten()
            else {
                continue;
            };
            self.has_matching_port = true;
            for endpoint in &slice.endpoints {
                let Some(address) = &endpoint.address else {
                    let message = "an endpoint has no address";
                    reporter.add_problem(message, "give it one, or remove it");
                    continue;
                };
                if endpoint.has_extra_addresses {
                    // kube-proxy also uses only the first address. The API defines no meaning for
                    // the others.
                    reporter.warn(format!(
                        "Naru uses only {address} of an endpoint's addresses"
                    ));
                }
                let Some(ip) = reporter.ok_or_report(rules::parse_endpoint_ip(address)) else {
                    continue;
                };
                match family.filter(|family| *family != Family::of(ip)) {
                    None => self.add_endpoint(SocketAddr::new(ip, number), endpoint, is_guess),
                    Some(family) => reporter.add_problem(
                        format!("endpoint {ip} is not of addressType {family}"),
                        "put the endpoints of each family into a slice of their own",
                    ),
                }
            }
        }
    }

    /// Returns the port number that the endpoints listen on, if `port` has the Service port's
    /// protocol.
    fn endpoint_port_if_protocol_matches(
        &self,
        port: &SlicePort,
    ) -> Result<Option<u16>, ValidationError> {
        if rules::parse_protocol(port.protocol.as_deref())? != self.port.protocol {
            return Ok(None);
        }
        match port.number {
            Some(number) => rules::validate_port(number).map(Some),
            None => Ok(Some(self.port.target_port.unwrap_or(self.port.number))),
        }
    }

    fn add_endpoint(&mut self, addr: SocketAddr, listed: &slice::SliceEndpoint, is_guess: bool) {
        let name = listed.pod_name.as_deref();
        let condition = match is_guess {
            true => EndpointCondition::Unhealthy,
            false => listed.condition,
        };
        // A terminating pod may still be listed when its address belongs to a new one. Among other
        // duplicates, the entry that allows new flows wins.
        let before = self.endpoints.get(&addr);
        let rank_before = before.map(|before| {
            (
                self.terminating_endpoint_addresses.contains(&addr),
                before.condition,
            )
        });
        if rank_before.is_none_or(|rank| (listed.is_terminating, condition) < rank) {
            match listed.is_terminating {
                true => self.terminating_endpoint_addresses.insert(addr),
                false => self.terminating_endpoint_addresses.remove(&addr),
            };
            let node = listed.node.as_deref().filter(|node| !node.is_empty());
            let endpoint = Endpoint {
                weight: self.weights.weight_for(addr.ip(), name),
                condition,
                node: node.map(str::to_owned),
                name: name.map(str::to_owned),
                hints: listed.hints.clone(),
            };
            self.endpoints.insert(addr, endpoint);
        }
    }
}
