//! Implements `naru drain`, with which an operator stops sending new flows to a backend. Does no
//! I/O.

mod group;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use lb_model::{DesiredState, Endpoint, ServiceName};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

pub use self::group::{DrainProgress, DrainRecord, GroupDrains};

/// Identifies the backends to drain: by IP address and port, by IP address, or by pod name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainTarget {
    /// Drains the backend with this IP address and port.
    IpAndPort(SocketAddr),
    /// Drains all backends with this IP address, on any port.
    Ip(IpAddr),
    /// Drains the pod with this name, in the given namespace or, if none is given, in any
    /// namespace.
    Pod {
        /// The pod's namespace.
        namespace: Option<String>,
        /// The name of the pod or host, optionally with `:PORT`.
        name: String,
    },
}

/// An error from draining or undraining a backend. Each message suggests a remedy.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    /// No endpoint matches the target.
    #[error("there is no backend {0}; `naru backends` lists them")]
    UnknownBackend(DrainTarget),
    /// Several namespaces have a pod of this name.
    #[error("{target} may be any of {}; add its namespace", pods.join(", "))]
    AmbiguousPodName {
        /// The target that the command has named.
        target: DrainTarget,
        /// The matching pods, with their namespaces.
        pods: Vec<String>,
    },
    /// The target of an undrain is not drained.
    #[error("{target} is not drained; drained: {}", if drained.is_empty() { "none" } else { drained })]
    NotDrained {
        /// The target that the command has named.
        target: DrainTarget,
        /// The list of the drained targets.
        drained: String,
    },
}

impl DrainTarget {
    /// Returns whether this target matches the given endpoint of `service`.
    pub fn matches_endpoint(
        &self,
        service: &ServiceName,
        addr: SocketAddr,
        endpoint: &Endpoint,
    ) -> bool {
        match self {
            Self::IpAndPort(socket) => *socket == addr,
            Self::Ip(ip) => *ip == addr.ip(),
            Self::Pod { namespace, name } => {
                let suffix = endpoint
                    .name
                    .as_ref()
                    .and_then(|own| name.strip_prefix(own.as_str()));
                suffix.is_some_and(|suffix| {
                    suffix.is_empty() || suffix == format!(":{}", addr.port())
                }) && namespace
                    .as_deref()
                    .is_none_or(|namespace| namespace == namespace_of(service))
            }
        }
    }

    /// Returns whether this target matches an endpoint of any service.
    pub fn matches_any_endpoint(&self, desired: &DesiredState) -> bool {
        all_endpoints(desired)
            .any(|(service, addr, endpoint)| self.matches_endpoint(service, addr, endpoint))
    }

    /// Returns whether this target stands for a loopback address, which is another server on each host.
    pub fn is_on_loopback(&self, desired: Option<&DesiredState>) -> bool {
        match self {
            Self::IpAndPort(socket) => socket.ip().is_loopback(),
            Self::Ip(ip) => ip.is_loopback(),
            Self::Pod { namespace, name } => {
                let host = name.split_once(':').map_or(&**name, |(host, _)| host);
                // A drain can be undone after its backend has left the configuration.
                let is_localhost = namespace.is_none() && host.eq_ignore_ascii_case("localhost");
                let mut endpoints = desired.into_iter().flat_map(all_endpoints);
                let matches_loopback = endpoints.any(|(service, addr, endpoint)| {
                    addr.ip().is_loopback() && self.matches_endpoint(service, addr, endpoint)
                });
                matches_loopback
                    || is_localhost
                        && !desired.is_some_and(|desired| self.matches_any_endpoint(desired))
            }
        }
    }

    /// Checks that the target matches a backend, and adds the namespace to a bare pod name, so that
    /// a later pod with the same name in another namespace is not drained. Fails if the name is
    /// ambiguous.
    pub fn validate_and_add_namespace(
        self,
        desired_with_network_facts: &DesiredState,
    ) -> Result<Self, DrainError> {
        if !self.matches_any_endpoint(desired_with_network_facts) {
            return Err(DrainError::UnknownBackend(self));
        }
        let Self::Pod {
            namespace: None,
            name,
        } = &self
        else {
            return Ok(self);
        };
        let namespaces: BTreeSet<&str> = all_endpoints(desired_with_network_facts)
            .filter(|(service, addr, endpoint)| self.matches_endpoint(service, *addr, endpoint))
            .map(|(service, ..)| namespace_of(service))
            .collect();
        let pods: Vec<Self> = namespaces
            .into_iter()
            .map(|namespace| Self::Pod {
                // The services of a configuration file have no namespace.
                namespace: (namespace != "-").then(|| namespace.to_owned()),
                name: name.clone(),
            })
            .collect();
        match <[Self; 1]>::try_from(pods) {
            Ok([only_pod]) => Ok(only_pod),
            Err(several) => Err(DrainError::AmbiguousPodName {
                pods: several.iter().map(ToString::to_string).collect(),
                target: self,
            }),
        }
    }

    /// Returns whether this target is `entry` or, for a pod name without a namespace, a pod with that name.
    pub fn names_entry(&self, entry: &Self) -> bool {
        match (self, entry) {
            (
                Self::Pod {
                    namespace: None,
                    name,
                },
                Self::Pod {
                    name: entry_name, ..
                },
            ) => name == entry_name,
            _ => self == entry,
        }
    }

    /// Returns the entries to remove from `drained` in order to undrain this target.
    pub fn entries_to_undrain(
        &self,
        drained: &BTreeSet<Self>,
    ) -> Result<BTreeSet<Self>, DrainError> {
        let matching = drained.iter().filter(|entry| self.names_entry(entry));
        let matching: BTreeSet<Self> = matching.cloned().collect();
        if matching.is_empty() {
            let drained: Vec<_> = drained.iter().map(ToString::to_string).collect();
            return Err(DrainError::NotDrained {
                target: self.clone(),
                drained: drained.join(", "),
            });
        }
        Ok(matching)
    }
}

/// Sets the weight of every drained endpoint to 0.
pub fn set_drained_endpoint_weights_to_zero(
    effective_desired: &mut DesiredState,
    drained: &BTreeSet<DrainTarget>,
) {
    if drained.is_empty() {
        return;
    }
    let is_drained = |name: &ServiceName, addr: SocketAddr, endpoint: &Endpoint| {
        drained
            .iter()
            .any(|target| target.matches_endpoint(name, addr, endpoint))
    };
    effective_desired.services.update_where(
        |name, service| {
            let mut endpoints = service.endpoints.iter();
            endpoints.any(|(&addr, endpoint)| is_drained(name, addr, endpoint))
        },
        |name, service| {
            for (&addr, endpoint) in &mut service.endpoints {
                if is_drained(name, addr, endpoint) {
                    endpoint.weight = 0;
                }
            }
        },
    );
}

/// Returns the addresses of the backends that `target` matches, and the names of their services in
/// which no endpoint takes new flows now.
pub fn list_drained_backends_and_emptied_services(
    applied_desired: &DesiredState,
    target: &DrainTarget,
) -> (Vec<SocketAddr>, Vec<String>) {
    let mut services: BTreeMap<&ServiceName, bool> = BTreeMap::new();
    let mut matched = BTreeSet::new();
    for (name, addr, endpoint) in all_endpoints(applied_desired) {
        if target.matches_endpoint(name, addr, endpoint) {
            matched.insert(addr);
            services.insert(name, !applied_desired.services[name].has_usable_endpoint());
        }
    }
    let empty = services.into_iter().filter(|(_, empty)| *empty);
    let empty = empty.map(|(name, _)| name.to_string()).collect();
    (matched.into_iter().collect(), empty)
}

/// Returns a service that has other endpoints than `target`, but in which only `target` takes new flows.
pub fn find_service_relying_on<'a>(
    applied_desired: &'a DesiredState,
    target: &DrainTarget,
) -> Option<&'a ServiceName> {
    applied_desired.services.iter().find_map(|(name, service)| {
        let endpoints = service.endpoints.iter();
        let others =
            endpoints.filter(|(addr, endpoint)| !target.matches_endpoint(name, **addr, endpoint));
        let is_another_usable = others.map(|(_, endpoint)| endpoint.is_usable()).max()?;
        (service.has_usable_endpoint() && !is_another_usable).then_some(name)
    })
}

fn all_endpoints(
    desired: &DesiredState,
) -> impl Iterator<Item = (&ServiceName, SocketAddr, &Endpoint)> {
    desired.services.iter().flat_map(|(name, service)| {
        let endpoints = service.endpoints.iter();
        endpoints.map(move |(&addr, endpoint)| (name, addr, endpoint))
    })
}

/// Returns the namespace of a service, which is also the namespace of its pods.
fn namespace_of(service: &ServiceName) -> &str {
    service.0.split('/').next().unwrap_or_default()
}

// === impl DrainTarget ===

impl FromStr for DrainTarget {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        let text = text.trim();
        if let Ok(socket) = text.parse() {
            return Ok(Self::IpAndPort(socket));
        }
        if let Ok(ip) = text.trim_matches(['[', ']']).parse() {
            return Ok(Self::Ip(ip));
        }
        let (namespace, name) = match text.split_once('/') {
            Some((namespace, name)) => (Some(namespace.to_owned()), name),
            None => (None, text),
        };
        Ok(Self::Pod {
            namespace,
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for DrainTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::IpAndPort(socket) => socket.fmt(f),
            Self::Ip(ip) => ip.fmt(f),
            Self::Pod { namespace, name } => match namespace {
                Some(namespace) => write!(f, "{namespace}/{name}"),
                None => f.write_str(name),
            },
        }
    }
}

impl Serialize for DrainTarget {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for DrainTarget {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use lb_model::EndpointCondition;
    use proptest::prelude::*;

    use super::*;

    fn parse_target(text: &str) -> DrainTarget {
        text.parse().expect("every string is a valid target")
    }

    /// Builds a desired state from one `(service name, pod name, address)` tuple per endpoint.
    fn desired_with_endpoints(rows: &[(&str, &str, &str)]) -> DesiredState {
        let mut desired = DesiredState::default();
        for (service, pod, addr) in rows {
            let endpoint = Endpoint {
                weight: 1,
                condition: EndpointCondition::Ready,
                node: None,
                name: Some((*pod).to_owned()),
                hints: None,
            };
            let name = ServiceName((*service).to_owned());
            let mut service = desired.services.get(&name).cloned().unwrap_or_default();
            let addr = addr.parse().expect("address");
            service.endpoints.insert(addr, endpoint);
            desired.services.insert(name, service);
        }
        desired
    }

    fn endpoints_with_nonzero_weight(desired: &DesiredState) -> Vec<String> {
        all_endpoints(desired)
            .filter(|(.., endpoint)| endpoint.weight > 0)
            .map(|(service, addr, _)| format!("{service} {addr}"))
            .collect()
    }

    #[test]
    fn backends_can_be_drained_by_ip_and_port_by_ip_or_by_pod_name() {
        let initial = desired_with_endpoints(&[
            ("default/web:80", "web-0", "10.0.0.1:80"),
            ("default/web:443", "web-0", "10.0.0.1:443"),
            ("test/web:80", "web-0", "10.0.0.2:80"),
        ]);
        let remaining_after_drain = |text: &str| {
            let mut desired = initial.clone();
            set_drained_endpoint_weights_to_zero(
                &mut desired,
                &BTreeSet::from([parse_target(text)]),
            );
            endpoints_with_nonzero_weight(&desired)
        };
        let [a, b, c] = [
            "default/web:443 10.0.0.1:443",
            "default/web:80 10.0.0.1:80",
            "test/web:80 10.0.0.2:80",
        ];
        assert_eq!(remaining_after_drain("10.0.0.1:80"), [a, c]);
        assert_eq!(remaining_after_drain("10.0.0.1"), [c]);
        assert_eq!(remaining_after_drain("default/web-0"), [c]);
        assert_eq!(remaining_after_drain("test/web-0"), [a, b]);
        assert_eq!(remaining_after_drain("10.0.0.9"), [a, b, c]);
    }

    #[test]
    fn draining_an_unknown_or_ambiguous_backend_or_undraining_an_active_one_gives_a_clear_error() {
        let initial = desired_with_endpoints(&[
            ("default/web:80", "web-0", "10.0.0.1:80"),
            ("test/web:80", "web-0", "10.0.0.2:80"),
            ("test/web:80", "web-1", "10.0.0.3:80"),
        ]);
        let resolve = |text: &str| {
            let resolved = parse_target(text).validate_and_add_namespace(&initial);
            resolved.map_or_else(|error| error.to_string(), |target| target.to_string())
        };
        assert_eq!(resolve("web-1"), "test/web-1");
        assert_eq!(resolve("10.0.0.3"), "10.0.0.3");
        assert_eq!(
            resolve("web-0"),
            "web-0 may be any of default/web-0, test/web-0; add its namespace"
        );
        assert_eq!(
            resolve("10.0.0.1:81"),
            "there is no backend 10.0.0.1:81; `naru backends` lists them"
        );
        let drained = BTreeSet::from([parse_target("test/web-1"), parse_target("10.0.0.1")]);
        let undrain = |text: &str| {
            let entries = parse_target(text).entries_to_undrain(&drained);
            entries.map_or_else(|error| error.to_string(), |entries| format!("{entries:?}"))
        };
        assert!(undrain("web-1").contains("web-1"));
        assert_eq!(
            undrain("10.0.0.1:80"),
            "10.0.0.1:80 is not drained; drained: 10.0.0.1, test/web-1"
        );
    }

    #[test]
    fn a_target_is_on_loopback_by_its_address_or_by_that_of_the_backends_that_it_names() {
        let desired = desired_with_endpoints(&[
            ("-/web:80", "localhost", "127.0.0.1:8080"),
            ("-/dns:53", "resolver", "[::1]:5353"),
            ("-/db:5432", "db1", "10.0.0.1:5432"),
        ]);
        let is_on_loopback = |text: &str| parse_target(text).is_on_loopback(Some(&desired));
        let local = "localhost localhost:8080 localhost:9 127.0.0.1 127.0.1.1:80 ::1 [::1]:5353 resolver:5353";
        for text in local.split(' ') {
            assert!(is_on_loopback(text), "{text}");
        }
        for text in ["db1", "10.0.0.1", "10.0.0.1:5432", "default/localhost"] {
            assert!(!is_on_loopback(text), "{text}");
        }
        let of_cluster = desired_with_endpoints(&[("default/web:80", "localhost", "10.0.0.1:80")]);
        assert!(!parse_target("localhost").is_on_loopback(Some(&of_cluster)));
    }

    #[test]
    fn drain_summary_names_the_services_that_are_left_without_a_backend() {
        let mut desired = desired_with_endpoints(&[
            ("a/web:80", "web-0", "10.0.0.1:80"),
            ("a/api:80", "web-0", "10.0.0.1:80"),
            ("a/api:80", "web-1", "10.0.0.2:80"),
        ]);
        let target = parse_target("a/web-0");
        set_drained_endpoint_weights_to_zero(&mut desired, &BTreeSet::from([target.clone()]));
        let (matched, empty) = list_drained_backends_and_emptied_services(&desired, &target);
        assert_eq!(matched, ["10.0.0.1:80".parse().expect("address")]);
        assert_eq!(empty, ["a/web:80"]);
    }

    proptest! {
        #[test]
        fn drain_targets_round_trip_through_display_and_parse(text in "[a-z0-9.:/\\[\\]-]{1,24}") {
            let parsed = parse_target(&text);
            prop_assert_eq!(parse_target(&parsed.to_string()), parsed);
        }
    }
}
