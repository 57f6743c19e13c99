//! Parses the `naru.dev/*` annotations of a Service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_common::Algorithm;
use lb_model::Service;

use crate::{
    ObjectDiagnostics, health,
    rules::{self, ValidationError},
};

pub(super) const PREFIX: &str = "naru.dev/";
pub(super) const PORT_RANGES: &str = "naru.dev/port-ranges";
pub(super) const AFFINITY_SCOPE: &str = "naru.dev/affinity-scope";
/// The Service annotations that Naru reads, each with its description in Markdown.
pub const ANNOTATIONS: [(&str, &str); 15] = [
    (
        "naru.dev/algorithm",
        "`round-robin`, `least-connections` or `maglev`: see [algorithms](configuration.md#algorithms). The default is \
         `round-robin`, and `maglev` for addresses that are advertised by BGP",
    ),
    (
        "naru.dev/slow-start",
        "the time in which a new endpoint [reaches its full weight](configuration.md#algorithms), as in `30s`",
    ),
    (
        "naru.dev/weights",
        "each endpoint's share of new connections, as in `10.244.1.2=3,pod-name=0`. The default is \
         1; an endpoint with 0 gets none",
    ),
    (
        "naru.dev/maglev-slots",
        "size of the Maglev table: 1021, 4093, 16381 or 65537 (the default). \
         With [BGP](bgp.md), at most 4093 unless you set `naru.dev/algorithm`. Tables shrink \
         [if slots run out](limits.md#all-services-together)",
    ),
    (
        "naru.dev/mode",
        "how packets reach pods on other nodes: `nat` or `dsr`. The default is that of \
         `--default-mode`, and `dsr` for addresses that are advertised by BGP. `direct` and `dnat` are \
         for [plain servers](forwarding.md): endpoints without a `nodeName`. `announce` \
         [leaves the packets to kube-proxy](metallb.md#mode-announce)",
    ),
    (
        PORT_RANGES,
        "[port ranges](configuration.md#port-ranges) to serve in addition to `spec.ports`, as in \
         `10000-20000/udp,30000-30100/tcp`, or `*` for all ports",
    ),
    (
        AFFINITY_SCOPE,
        "with `sessionAffinity: ClientIP`, `service` keeps a client on one pod for all ports, \
         and `port` picks a pod for each port. The default is `service` with `naru.dev/port-ranges`, and `port` otherwise",
    ),
    (
        "naru.dev/snat-source",
        "the source address that pods see in mode `nat`: `node`, or `vip`, with which connections \
         [survive the loss of a node](failures.md#open-connections). The default \
         is that of `--default-snat-source`",
    ),
    (
        "naru.dev/gone-flows",
        "`leave` lets the TCP connections of a [removed endpoint](failures.md) finish, and `reset` ends them. \
         The default is that of `--gone-flows`",
    ),
    (
        "naru.dev/retry",
        "`false` stops Naru from [trying another pod](failures.md#retries) when one refuses a connection or does not answer",
    ),
    (
        "naru.dev/health-check",
        "how the agents check the endpoints, as in `tcp`, `dns:example.com`, `https:/path verify=false` or \
         `http:/path interval=2s timeout=1s rise=2 fall=3 port=8080 close_connections=true`",
    ),
    (
        "metallb.io/address-pool",
        "the pool to take an address from",
    ),
    (
        "metallb.io/allow-shared-ip",
        "Services with the same value can share an address",
    ),
    (
        "metallb.io/loadBalancerIPs",
        "the same as `spec.loadBalancerIP`. For two families, write two addresses with a comma",
    ),
    (
        "service.beta.kubernetes.io/load-balancer-source-ranges",
        "the same as `spec.loadBalancerSourceRanges`",
    ),
];

/// Returns the names of the supported `naru.dev/*` annotations.
fn naru_annotation_names() -> Vec<&'static str> {
    let all = ANNOTATIONS.iter().map(|(name, _)| *name);
    all.filter(|name| name.starts_with(PREFIX)).collect()
}

/// The weights from the `naru.dev/weights` annotation, keyed by endpoint IP or pod name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct EndpointWeights {
    by_address: BTreeMap<IpAddr, u32>,
    by_pod_name: BTreeMap<String, u32>,
}

impl EndpointWeights {
    /// Returns the weight of an endpoint, 1 by default. An entry for its IP takes precedence over
    /// one for its pod name.
    pub(super) fn weight_for(&self, address: IpAddr, name: Option<&str>) -> u32 {
        let by_name = || self.by_pod_name.get(name?);
        let weight = self.by_address.get(&address).or_else(by_name);
        weight.copied().unwrap_or(1)
    }

    /// Returns the IPs and pod names in the annotation that match none of `endpoints`.
    pub(super) fn keys_matching_no_endpoint<'a>(
        &self,
        endpoints: impl Iterator<Item = (IpAddr, Option<&'a str>)>,
    ) -> Vec<String> {
        if *self == Self::default() {
            return Vec::new();
        }
        let (addresses, names): (BTreeSet<_>, BTreeSet<_>) = endpoints.unzip();
        let by_address = self.by_address.keys();
        let by_address = by_address.filter(|ip| !addresses.contains(ip));
        let by_name = self
            .by_pod_name
            .keys()
            .filter(|name| !names.contains(&Some(name.as_str())));
        let by_address = by_address.map(IpAddr::to_string);
        by_address.chain(by_name.cloned()).collect()
    }
}

/// Parses the `naru.dev/*` annotations into `service`, which holds the settings shared by all ports of the
/// Kubernetes Service. Returns the endpoint weights from `naru.dev/weights`.
pub(super) fn apply_annotations(
    annotations: Option<&BTreeMap<String, String>>,
    service: &mut Service,
    reporter: &mut ObjectDiagnostics<'_>,
) -> EndpointWeights {
    let mut weights = EndpointWeights::default();
    let entries = annotations.into_iter().flatten();
    for (key, value) in entries.filter(|(key, _)| key.starts_with(PREFIX)) {
        let result = match &key[PREFIX.len()..] {
            "algorithm" => rules::parse_algorithm(value).map(|algorithm| {
                service.algorithm = algorithm;
                service.set_by_user.algorithm_is_set = true;
            }),
            "slow-start" => {
                rules::parse_slow_start(value).map(|duration| service.slow_start = Some(duration))
            }
            "maglev-slots" => parse_maglev_slots(value).map(|slots| service.maglev_slots = slots),
            "health-check" => {
                health::parse_health_check(value).map(|check| service.health_check = Some(check))
            }
            "mode" => set_mode(service, value),
            // These concern the ports as a whole, and are not part of the template.
            _ if key == PORT_RANGES || key == AFFINITY_SCOPE => Ok(()),
            "snat-source" => {
                rules::parse_snat_source(value).map(|source| service.snat_source = Some(source))
            }
            "gone-flows" => rules::parse_gone_flows(value)
                .map(|may_finish| service.lets_removed_endpoints_finish = Some(may_finish)),
            "retry" => rules::parse_retry(value)
                .map(|retries| service.retries_failed_flows = Some(retries)),
            "weights" => parse_weights(value).map(|parsed| weights = parsed),
            _ => Err(ValidationError::new(
                "naru does not know this annotation",
                format!("use one of {}", naru_annotation_names().join(", ")),
            )),
        };
        reporter.ok_or_report_field(&format!("annotation {key}"), result);
    }
    weights
}

/// Warns if a Service has the annotation `naru.dev/maglev-slots` but cannot use Maglev. A Service can
/// use Maglev if it selects that algorithm. It also can if it selects no algorithm and may be
/// advertised by BGP, because Maglev is the default with BGP.
pub(super) fn warn_of_unused_maglev_slots(
    annotations: Option<&BTreeMap<String, String>>,
    port: &Service,
    may_be_advertised_by_bgp: bool,
    reporter: &mut ObjectDiagnostics<'_>,
) {
    let has_slots = annotations.is_some_and(|all| all.contains_key("naru.dev/maglev-slots"));
    let may_use_maglev = port.algorithm == Algorithm::Maglev
        || may_be_advertised_by_bgp && !port.set_by_user.algorithm_is_set;
    if has_slots && !may_use_maglev {
        reporter.warn("naru.dev/maglev-slots has no effect without `naru.dev/algorithm: maglev`");
    }
}

/// Sets a forwarding mode, or mode `announce`, which only a Kubernetes Service can have.
fn set_mode(service: &mut Service, value: &str) -> Result<(), ValidationError> {
    if value.trim() == "announce" {
        service.is_announced_only = true;
        service.set_by_user.forwarding_mode_is_set = true;
        return Ok(());
    }
    rules::set_forwarding_mode(service, value).map_err(|error| {
        ValidationError::new(
            error.message,
            format!(
                "{}, or announce to leave the packets to kube-proxy",
                error.remedy
            ),
        )
    })
}

fn parse_maglev_slots(value: &str) -> Result<u32, ValidationError> {
    match value.trim().parse() {
        Ok(slots) => rules::validate_maglev_table_size(slots),
        Err(_) => Err(ValidationError::new(
            format!("`{value}` is not a number of slots"),
            rules::supported_maglev_sizes_message(),
        )),
    }
}

/// Parses a list of endpoint weights such as `10.244.1.2=3,pod-name=0`.
fn parse_weights(text: &str) -> Result<EndpointWeights, ValidationError> {
    let mut weights = EndpointWeights::default();
    let items = text.split(',').map(str::trim);
    for item in items.filter(|item| !item.is_empty()) {
        let Some((key, weight)) = item.split_once('=') else {
            return Err(ValidationError::new(
                format!("`{item}` is not ENDPOINT=WEIGHT"),
                "write it as 10.244.1.2=3,pod-name=0",
            ));
        };
        let (key, weight) = (key.trim(), rules::parse_weight(weight)?);
        let previous = match key.parse::<IpAddr>() {
            Ok(address) => weights.by_address.insert(address, weight),
            Err(_) => weights.by_pod_name.insert(key.to_owned(), weight),
        };
        if previous.is_some() || key.is_empty() {
            return Err(ValidationError::new(
                format!("`{key}` has no weight, or more than one"),
                "name each endpoint once",
            ));
        }
    }
    Ok(weights)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weight_for_an_ip_takes_precedence_over_a_weight_for_a_pod_name() {
        let weights = parse_weights(" 10.244.1.2=3, pod-b=0,").expect("valid");
        let weight = |ip: [u8; 4], name| weights.weight_for(IpAddr::from(ip), name);
        assert_eq!(weight([10, 244, 1, 2], Some("pod-b")), 3);
        assert_eq!(weight([10, 244, 1, 3], Some("pod-b")), 0);
        assert_eq!(weight([10, 244, 1, 3], Some("pod-c")), 1);
        assert_eq!(weight([10, 244, 1, 3], None), 1);
        let endpoints = [(IpAddr::from([10, 244, 1, 2]), Some("pod-a"))];
        assert_eq!(
            weights.keys_matching_no_endpoint(endpoints.into_iter()),
            ["pod-b"]
        );
    }

    #[test]
    fn malformed_duplicate_and_out_of_range_weights_are_rejected() {
        for text in ["a", "a=", "a=-1", "a=1001", "a=1,a=2", "=3", "a=1.5"] {
            assert!(parse_weights(text).is_err(), "{text}");
        }
    }
}
