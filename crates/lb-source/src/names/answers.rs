//! Turns the resolver's answers into endpoints. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use lb_model::{Endpoint, Frontend, ServiceName};
use serde::{Deserialize, Serialize};

use crate::{LoadedSource, SourceLocation, rules};

/// The addresses of a name, or the resolver's error.
pub type Lookup = Result<BTreeSet<IpAddr>, String>;

/// A backend with a host name. Each of its addresses in the frontend's family becomes an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedBackend {
    pub(crate) service: ServiceName,
    pub(crate) frontend: Frontend,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) endpoint: Endpoint,
    pub(crate) origin: SourceLocation,
}

/// The knowledge about all names.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Answers {
    /// The last addresses that each name has had in each family. A resolver can fail for one family alone.
    addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    #[serde(skip)]
    latest_lookups: BTreeMap<String, Lookup>,
}

/// Returns the names that `source` needs from the resolver.
pub(super) fn list_names(source: &LoadedSource) -> BTreeSet<String> {
    let unknown = source
        .named_backends
        .iter()
        .filter(|backend| backend.list_node_addresses(source).is_empty());
    unknown.map(|backend| backend.host.clone()).collect()
}

impl NamedBackend {
    /// Returns the addresses that the file's `nodes` give to the name. They come before the resolver's.
    fn list_node_addresses(&self, source: &LoadedSource) -> Vec<SocketAddr> {
        self.select_usable(
            source
                .desired
                .nodes
                .get(&self.host)
                .map(|node| &node.addresses),
        )
    }

    fn select_usable(&self, addresses: Option<&BTreeSet<IpAddr>>) -> Vec<SocketAddr> {
        let addresses = addresses
            .into_iter()
            .flatten()
            .map(|ip| SocketAddr::new(*ip, self.port));
        let is_usable = |address: &SocketAddr| {
            address.is_ipv4() == self.frontend.addr.is_ipv4()
                && is_endpoint_ip(address.ip())
                && rules::validate_endpoint_for_frontend(*address, &self.frontend).is_ok()
        };
        addresses.filter(is_usable).collect()
    }
}

fn is_endpoint_ip(ip: IpAddr) -> bool {
    rules::parse_endpoint_ip(&ip.to_string()).is_ok()
}

impl Answers {
    /// Records a lookup, and returns whether it differs from the previous one.
    pub(super) fn record_lookup(&mut self, name: String, lookup: Lookup) -> bool {
        if self.latest_lookups.get(&name) == Some(&lookup) {
            return false;
        }
        let found = Vec::from_iter(
            lookup
                .iter()
                .flatten()
                .copied()
                .filter(|ip| is_endpoint_ip(*ip)),
        );
        if !found.is_empty() {
            let addresses = self.addresses.entry(name.clone()).or_default();
            addresses.retain(|old| found.iter().all(|new| new.is_ipv4() != old.is_ipv4()));
            addresses.extend(found);
        }
        self.latest_lookups.insert(name, lookup);
        true
    }

    pub(super) fn retain_names(&mut self, names: &BTreeSet<String>) {
        self.addresses.retain(|name, _| names.contains(name));
        self.latest_lookups.retain(|name, _| names.contains(name));
    }

    /// Returns whether `name` has neither saved addresses nor a finished lookup.
    pub(super) fn is_pending(&self, name: &str) -> bool {
        !self.addresses.contains_key(name) && !self.latest_lookups.contains_key(name)
    }

    /// Returns `source` with the endpoints of its names. An endpoint that a service has already keeps its settings.
    ///
    /// A service with a pending name also keeps its `previous` endpoints, because the name may replace one of them.
    pub(super) fn add_endpoints(
        &self,
        source: &LoadedSource,
        previous: Option<&LoadedSource>,
    ) -> LoadedSource {
        let (mut resolved, mut pending) = (source.clone(), BTreeSet::new());
        let mut added: BTreeMap<&ServiceName, Vec<(SocketAddr, Endpoint)>> = BTreeMap::new();
        for backend in &source.named_backends {
            let (host, mut addresses) = (&backend.host, backend.list_node_addresses(source));
            if addresses.is_empty() {
                addresses = backend.select_usable(self.addresses.get(host));
                pending.extend(self.is_pending(host).then_some(&backend.service));
                let effect = match addresses.is_empty() {
                    true => "gets no clients",
                    false => "keeps its last addresses",
                };
                let describe = |cause| {
                    (
                        host.clone(),
                        format!("backend {host} {effect}, because {cause}"),
                    )
                };
                resolved
                    .unresolved_names
                    .extend(self.explain_failure(backend).map(describe));
            }
            let endpoint = Endpoint {
                name: Some(host.clone()),
                ..backend.endpoint.clone()
            };
            added.entry(&backend.service).or_default().extend(
                addresses
                    .into_iter()
                    .map(|address| (address, endpoint.clone())),
            );
        }
        for name in pending {
            let service = previous.and_then(|previous| previous.desired.services.get(name));
            added.entry(name).or_default().extend(
                service
                    .into_iter()
                    .flat_map(|service| service.endpoints.clone()),
            );
        }
        resolved.desired.services.update_where(
            |name, _| added.contains_key(name),
            |name, service| {
                for (address, endpoint) in added.get(name).into_iter().flatten() {
                    service
                        .endpoints
                        .entry(*address)
                        .or_insert_with(|| endpoint.clone());
                }
            },
        );
        resolved
    }

    fn explain_failure(&self, backend: &NamedBackend) -> Option<String> {
        match self.latest_lookups.get(&backend.host) {
            None => self
                .is_pending(&backend.host)
                .then(|| "the resolver has not answered yet".to_owned()),
            Some(Err(error)) => Some(format!("its name does not resolve ({error})")),
            Some(Ok(found)) => backend.select_usable(Some(found)).is_empty().then(|| {
                let found = Vec::from_iter(found.iter().map(IpAddr::to_string)).join(", ");
                format!(
                    "its name resolves only to {found}, which cannot serve {}",
                    backend.frontend
                )
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_source(frontend: &str, backends: &str) -> crate::LoadResult {
        let text = format!(
            "nodes: {{nuc01: 10.0.0.101}}\nservices: [{{frontend: '{frontend}', backends: [{backends}]}}]"
        );
        crate::config::parse_config("naru.yaml", &text)
    }

    fn describe_endpoints(source: &LoadedSource) -> String {
        let endpoints = source
            .desired
            .services
            .values()
            .flat_map(|service| service.endpoints.keys());
        Vec::from_iter(endpoints.map(ToString::to_string)).join(" ")
    }

    #[test]
    fn only_a_usable_answer_replaces_the_addresses_of_a_name() {
        let (source, mut answers) = (
            parse_source("10.0.0.11:80", "web:81, nuc01:81").unwrap(),
            Answers::default(),
        );
        assert_eq!(list_names(&source), ["web".to_owned()].into());
        for (answer, endpoints, is_unresolved) in [
            ("error", "", true),
            (
                "10.0.0.1 10.0.0.2 fd00::1",
                "10.0.0.1:81 10.0.0.2:81 ",
                false,
            ),
            ("10.0.0.3 10.0.0.101", "10.0.0.3:81 ", false),
            ("error", "10.0.0.3:81 ", true),
            ("fd00::1", "10.0.0.3:81 ", true),
            ("127.0.1.1 0.0.0.0 169.254.0.1", "10.0.0.3:81 ", true),
        ] {
            answers.record_lookup(
                "web".to_owned(),
                answer
                    .split(' ')
                    .map(|ip| ip.parse().map_err(|_| ip.to_owned()))
                    .collect(),
            );
            let resolved = answers.add_endpoints(&source, None);
            assert_eq!(
                describe_endpoints(&resolved),
                format!("{endpoints}10.0.0.101:81"),
                "{answer}"
            );
            assert_eq!(
                resolved.unresolved_names.contains_key("web"),
                is_unresolved,
                "{answer}"
            );
        }
    }

    #[test]
    fn an_address_that_a_name_replaces_stays_until_the_first_answer() {
        let [before, after] =
            ["10.0.0.1:81", "web:81"].map(|backend| parse_source("10.0.0.11:80", backend).unwrap());
        let mut answers = Answers::default();
        assert_eq!(
            describe_endpoints(&answers.add_endpoints(&after, Some(&before))),
            "10.0.0.1:81"
        );
        answers.record_lookup("web".to_owned(), Ok([[10, 0, 0, 2].into()].into()));
        assert_eq!(
            describe_endpoints(&answers.add_endpoints(&after, Some(&before))),
            "10.0.0.2:81"
        );
    }

    #[test]
    fn mistakes_are_refused_without_a_lookup() {
        for (ports, backends, expected) in [
            ("80", "web", "write web:8080"),
            ("80", "10.0.0.300:80", "not an IP address"),
            ("80", "10.0.0.x:80", "not an IP address"),
            ("80", "'web 1:80'", "not an IP address"),
            ("80", "web:80, web:80", "backend web:80 is named twice"),
            ("80-90", "web:80", "write web:*"),
        ] {
            let error = parse_source(&format!("10.0.0.11:{ports}"), backends)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_addresses_that_6483342_has_saved_are_used() {
        let stored = include_str!("../../../../tests/formats/stored/6483342/names.json");
        let answers: Answers = serde_json::from_str(stored).unwrap();
        for (frontend, endpoint) in [
            ("10.0.0.11:80", "10.244.1.2:81"),
            ("[fd00::11]:80", "[2001:db8::2]:81"),
        ] {
            let source = parse_source(frontend, "web.lan:81").unwrap();
            assert_eq!(
                describe_endpoints(&answers.add_endpoints(&source, None)),
                endpoint
            );
        }
    }
}
