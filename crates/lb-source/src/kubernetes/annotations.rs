//! Naru's own choices for a Service, `naru.dev/…`.

use std::{collections::BTreeMap, net::IpAddr};

use lb_common::Algorithm;
use lb_model::Service;

use crate::{
    About, health,
    rules::{self, Objection},
};

pub(super) const PREFIX: &str = "naru.dev/";
/// The annotations of a Service that Naru reads, with their meaning in Markdown.
pub const ANNOTATIONS: [(&str, &str); 9] = [
    (
        "naru.dev/algorithm",
        "`round-robin` or `maglev`, which chooses by a hash of addresses and ports. The default is \
         `round-robin`, and `maglev` for addresses that routers are told by BGP",
    ),
    (
        "naru.dev/weights",
        "each endpoint's share of new connections, as in `10.244.1.2=3,pod-name=0`. The default is \
         1; an endpoint with 0 gets none",
    ),
    (
        "naru.dev/maglev-slots",
        "size of the Maglev table: 1021, 4093, 16381 or 65537 (the default). \
         At most 4093 where Maglev is only the default of [BGP](bgp.md)",
    ),
    (
        "naru.dev/mode",
        "how packets reach pods on other nodes: `nat` or `dsr`. The default is `nat`, and `dsr` for \
         addresses that routers are told by BGP",
    ),
    (
        "naru.dev/health-check",
        "how the agents check the endpoints, as in `tcp` or \
         `http:/path interval=2s timeout=1s rise=2 fall=3 port=8080`",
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

/// Those that are Naru's own.
fn known() -> Vec<&'static str> {
    let all = ANNOTATIONS.iter().map(|(name, _)| *name);
    all.filter(|name| name.starts_with(PREFIX)).collect()
}

/// Weights by endpoint address, or by what the endpoint is called.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Weights {
    by_address: BTreeMap<IpAddr, u32>,
    by_name: BTreeMap<String, u32>,
}

impl Weights {
    /// The weight of an endpoint; its address says more than its name.
    pub(super) fn of(&self, address: IpAddr, name: Option<&str>) -> u32 {
        let by_name = || self.by_name.get(name?);
        let weight = self.by_address.get(&address).or_else(by_name);
        weight.copied().unwrap_or(1)
    }

    /// The keys that no endpoint of `(address, name)` answers to.
    pub(super) fn unused(&self, endpoints: &[(IpAddr, Option<String>)]) -> Vec<String> {
        let endpoints = endpoints
            .iter()
            .map(|(address, name)| (address, name.as_ref()));
        let (addresses, names): (Vec<_>, Vec<_>) = endpoints.unzip();
        let by_address = self.by_address.keys();
        let by_address = by_address.filter(|it| !addresses.contains(it));
        let by_name = self.by_name.keys().filter(|it| !names.contains(&Some(it)));
        let by_address = by_address.map(IpAddr::to_string);
        by_address.chain(by_name.cloned()).collect()
    }
}

/// Reads the annotations that are naru's, for each port of a Service alike.
pub(super) fn read(
    annotations: Option<&BTreeMap<String, String>>,
    service: &mut Service,
    about: &mut About<'_>,
) -> Weights {
    let mut weights = Weights::default();
    let ours = annotations.into_iter().flatten();
    for (key, value) in ours.filter(|(key, _)| key.starts_with(PREFIX)) {
        let read = match &key[PREFIX.len()..] {
            "algorithm" => rules::algorithm(value).map(|it| {
                service.algorithm = it;
                service.chosen.algorithm = true;
            }),
            "maglev-slots" => maglev_slots(value).map(|it| service.maglev_slots = it),
            "health-check" => health::read(value).map(|it| service.health_check = Some(it)),
            "mode" => rules::mode(value).map(|it| {
                service.elsewhere = it;
                service.chosen.mode = true;
            }),
            "weights" => read_weights(value).map(|it| weights = it),
            _ => Err(Objection::new(
                "naru does not know this annotation",
                format!("use one of {}", known().join(", ")),
            )),
        };
        about.read_in(&format!("annotation {key}"), read);
    }
    let sized = annotations.is_some_and(|all| all.contains_key("naru.dev/maglev-slots"));
    if sized && service.algorithm != Algorithm::Maglev {
        about.note("naru.dev/maglev-slots has no effect without `naru.dev/algorithm: maglev`");
    }
    weights
}

fn maglev_slots(value: &str) -> Result<u32, Objection> {
    match value.trim().parse() {
        Ok(slots) => rules::maglev_slots(slots),
        Err(_) => Err(Objection::new(
            format!("`{value}` is not a number of slots"),
            rules::maglev_sizes(),
        )),
    }
}

/// Reads `10.244.1.2=3,pod-name=0`.
fn read_weights(text: &str) -> Result<Weights, Objection> {
    let mut weights = Weights::default();
    let items = text.split(',').map(str::trim);
    for item in items.filter(|item| !item.is_empty()) {
        let Some((key, weight)) = item.split_once('=') else {
            return Err(Objection::new(
                format!("`{item}` is not ENDPOINT=WEIGHT"),
                "write it as 10.244.1.2=3,pod-name=0",
            ));
        };
        let (key, weight) = (key.trim(), rules::weight(weight)?);
        let former = match key.parse::<IpAddr>() {
            Ok(address) => weights.by_address.insert(address, weight),
            Err(_) => weights.by_name.insert(key.to_owned(), weight),
        };
        if former.is_some() || key.is_empty() {
            return Err(Objection::new(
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
    fn weights_go_by_address_then_by_name() {
        let weights = read_weights(" 10.244.1.2=3, pod-b=0,").expect("valid");
        let of = |ip: [u8; 4], name| weights.of(IpAddr::from(ip), name);
        assert_eq!(of([10, 244, 1, 2], Some("pod-b")), 3);
        assert_eq!(of([10, 244, 1, 3], Some("pod-b")), 0);
        assert_eq!(of([10, 244, 1, 3], Some("pod-c")), 1);
        assert_eq!(of([10, 244, 1, 3], None), 1);
        let endpoints = [(IpAddr::from([10, 244, 1, 2]), Some("pod-a".to_owned()))];
        assert_eq!(weights.unused(&endpoints), ["pod-b"]);
    }

    #[test]
    fn weights_that_cannot_be_are_refused() {
        for text in ["a", "a=", "a=-1", "a=1001", "a=1,a=2", "=3", "a=1.5"] {
            assert!(read_weights(text).is_err(), "{text}");
        }
    }
}
